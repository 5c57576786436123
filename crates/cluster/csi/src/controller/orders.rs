//! The courier of a cluster: gets a snapshot taken or deleted, which only the volume's writer can do.
//!
//! The controller sends an [order](SnapshotOrder) to the nodes, and watches the `Volume` for the result or a refusal.
//! It repeats the order, because a node may miss one. If no process serves the volume, the [manager](manager::orders)
//! borrows the volume for the moment.
//!
//! An order is stored nowhere but in the notices, and expires before the call ends. So a call that has failed, or whose
//! process was killed, leaves nothing that a node would carry out later.

use std::cell::Cell;
use std::time::{Duration, Instant, UNIX_EPOCH};

use tonic::{Code, Status};

use super::ControllerService;
use super::snapshots::committed;
use crate::notices::{SnapshotOrder, tag};
use crate::request::{CallError, file_system_of, no_volume, of_order, of_refusal, of_store, unavailable};
use admin::snapshots::{Edited, SnapshotEdit, SnapshotList};
use manager::operations::snapshots;
use manager::orders::{Courier, Delivery, Errand, Order, Refusal, Terms, Unsettled};
use manager::{Handle, ManagerError, in_cluster};
use model::{ClaimKind, Layer, View};
use process::wait;
use replication::presence::Availability;
use replication_io::presence;
use view_store::kubernetes::{ClusterVolume, Found, SnapshotRefusal, Spec, VolumeName};

impl ControllerService {
    /// Gets an edit made, and returns a view that shows it. The call has run since `began`.
    pub(super) fn edit_snapshots(
        &self,
        volume: &VolumeName,
        spec: &Spec,
        view: View,
        edit: SnapshotEdit,
        began: Instant,
    ) -> Result<View, Status> {
        if began.elapsed() + validity(&edit, spec) + WRITER_TIME > CALL_TIME {
            return Err(unavailable("other calls, or the API server, have taken too long: try again"));
        }
        let handle = Handle::of_object(&in_cluster(volume, &self.cluster), view.volume, self.host());
        let courier = ByNotices::new(self, volume, spec, Some(view));
        // Kubernetes deletes no volume that a pod uses, and no pod can come that would settle a deleted volume.
        let unsettled = if spec.kept_for_snapshots { Unsettled::Settle } else { Unsettled::Refuse };
        let terms = Terms { courier: &courier, unsettled, ..Terms::default() };
        snapshots::edit(&handle, edit, terms).map_err(|error| of_order(&error))?;
        courier.present_view()
    }
}

/// The [`Courier`] for one volume of a cluster. It carries only edits of snapshots: other changes travel in the spec.
pub(super) struct ByNotices<'a> {
    service: &'a ControllerService,
    volume: &'a VolumeName,
    spec: &'a Spec,
    /// A view that has just been read, and saves the next request.
    fresh_view: Cell<Option<View>>,
}

impl<'a> ByNotices<'a> {
    pub fn new(service: &'a ControllerService, volume: &'a VolumeName, spec: &'a Spec, view: Option<View>) -> Self {
        ByNotices { service, volume, spec, fresh_view: Cell::new(view) }
    }

    fn deliver(&self, errand: &Errand<'_>) -> Result<Delivery, Status> {
        let Order::EditSnapshots(edit) = errand.order else { return Ok(Delivery::NoWriter) };
        let view = self.present_view()?;
        let valid_for = validity(edit, self.spec);
        let expiry = errand.given_by_clock + valid_for;
        let order = SnapshotOrder {
            id: errand.id.to_string(),
            volume: tag(&self.volume.to_string()),
            edit: edit.clone(),
            expires_seconds: expiry.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs(),
        };
        let layer = view.snapshot(edit.name()).map(|snapshot| snapshot.layer);
        OpenOrder { courier: self, errand, view, order, layer, valid_for }.pursue()
    }

    fn present_view(&self) -> Result<View, Status> {
        match self.fresh_view.take() {
            Some(view) => Ok(view),
            None => Ok(self.read_object()?.view),
        }
    }

    fn read_object(&self) -> Result<Stored, Status> {
        let object = ClusterVolume { timeout: ORDER_TIME, ..in_cluster(self.volume, &self.service.cluster) };
        let Some(Found { view: Some(view), snapshot_refusal, .. }) = object.find().map_err(of_store)? else {
            return Err(no_volume(&self.volume.to_string()));
        };
        Ok(Stored { view: view.sized(self.spec.size.0), refusal: snapshot_refusal })
    }
}

impl Courier for ByNotices<'_> {
    fn carry(&self, errand: &Errand<'_>) -> Result<Delivery, ManagerError> {
        self.deliver(errand).map_err(|status| ManagerError::Order(Box::new(CallError(status))))
    }

    fn is_persistent(&self) -> bool {
        true
    }

    /// The sidecars repeat their calls after the same errors.
    fn may_pass(&self, error: &ManagerError) -> bool {
        matches!(of_order(error).code(), Code::Unavailable | Code::Aborted)
    }
}

/// What the status of a `Volume` says of orders.
struct Stored {
    view: View,
    /// The last refusal of a node, which may be that of another order.
    refusal: Option<SnapshotRefusal>,
}

/// How long an order for this edit is valid.
fn validity(edit: &SnapshotEdit, spec: &Spec) -> Duration {
    let is_frozen = matches!(edit, SnapshotEdit::Take(_)) && file_system_of(spec.kind).is_some();
    if is_frozen { ORDER_TIME + FREEZE_TIME } else { ORDER_TIME }
}

/// An order whose result the controller has not seen yet.
struct OpenOrder<'a> {
    courier: &'a ByNotices<'a>,
    errand: &'a Errand<'a>,
    /// The view that was read last.
    view: View,
    order: SnapshotOrder,
    /// The layer of the snapshot, if it existed before the order.
    layer: Option<Layer>,
    valid_for: Duration,
}

impl OpenOrder<'_> {
    /// Repeats the order until the view shows the result, a node refuses, no node seems to serve the volume, or the
    /// time is up.
    fn pursue(mut self) -> Result<Delivery, Status> {
        let ByNotices { service, volume, spec, fresh_view } = self.courier;
        let given = self.errand.given;
        let mut next_attempt = Instant::now();
        // After an objection a node serves the volume after all, and may still answer.
        let mut may_borrow = self.errand.objection.is_none();
        loop {
            if !self.is_expired() && Instant::now() >= next_attempt {
                if may_borrow && !self.may_be_served() {
                    self.errand.volume.supply_key(|| service.key_of(volume, spec, &self.view))?;
                    return Ok(Delivery::NoWriter);
                }
                self.send();
                may_borrow = self.unsettled().is_none();
                next_attempt = Instant::now() + REPETITION;
            }
            wait::pause((given.elapsed() / 8).clamp(POLL_INTERVAL_MIN, REPETITION));
            let Stored { view, refusal } = self.courier.read_object()?;
            self.view = view;
            if self.is_carried_out() {
                let edited = self.edited();
                fresh_view.set(Some(self.view));
                return Ok(Delivery::Done(edited.into()));
            }
            if let Some(refusal) = refusal.filter(|refusal| refusal.request == self.order.id) {
                return Err(Status::new(code_of(&refusal), refusal.message));
            }
            if given.elapsed() >= self.valid_for + WRITER_TIME {
                return Err(self.unanswered());
            }
        }
    }

    fn is_expired(&self) -> bool {
        self.errand.given.elapsed() >= self.valid_for
    }

    /// Why the controller could not borrow the volume, if the last writer has left writes unfinished.
    fn unsettled(&self) -> Option<&Refusal> {
        self.errand.objection.as_ref().filter(|objection| matches!(objection, Refusal::Unsettled(_)))
    }

    /// Whether a process on the node that the view names may still be the writer.
    fn may_be_served(&self) -> bool {
        let Some(writer) = &self.view.writer else { return false };
        if ClaimKind::of(writer.attachment) != ClaimKind::Service || self.view.history.is_handed_back() {
            return false;
        }
        if self.errand.given.elapsed() < NODE_TIME {
            return true;
        }
        // That the copies know no writer is no proof. The loan of the volume makes sure.
        let ControllerService { name, sockets, tls, .. } = self.courier.service;
        let (availability, _) = presence::ask(&self.view, name, sockets, &tls.current(), PRESENCE_TIME);
        availability != Availability::Free
    }

    fn send(&self) {
        let sent = self.courier.service.notify(ORDER_TIME, async |notices| notices.order(&self.order).await);
        if let Err(reason) = sent {
            log::warn!("the order for snapshot {} may not have reached the nodes: {reason}", self.order.edit.name());
        }
    }

    fn is_carried_out(&self) -> bool {
        match &self.order.edit {
            SnapshotEdit::Take(name) => committed(&self.view, name).is_some(),
            SnapshotEdit::DeleteHeld(name) => self.view.snapshot(name).is_none(),
            SnapshotEdit::Delete(name) => {
                // The writer hides the snapshot first, and then drops it. The snapshot stays hidden only if a clone has
                // just come to need it.
                let is_hidden = self.view.layers().any(|layer| Some(layer) == self.layer);
                self.view.snapshot(name).is_none() && (!is_hidden || self.is_expired())
            }
        }
    }

    /// The result of an order that is carried out, as far as the view shows it.
    fn edited(&self) -> Edited {
        let snapshot = SnapshotList::of(committed(&self.view, self.order.edit.name()), None).snapshots.pop();
        Edited { snapshot, is_changed: self.layer.is_some() == self.order.edit.is_deletion(), pause_us: 0 }
    }

    /// The error for an order that was neither carried out nor refused.
    fn unanswered(self) -> Status {
        if let Some(refusal) = self.unsettled() {
            return of_refusal(refusal);
        }
        let node = match &self.view.writer {
            Some(writer) => writer.node.as_str(),
            None => "?",
        };
        let version = if matches!(self.order.edit, SnapshotEdit::DeleteHeld(_)) { "0.6" } else { "0.5" };
        unavailable(format!(
            "node {node} has volume {} and has not answered: check that sealblk-csi runs there, in version {version} \
             or later",
            self.courier.volume
        ))
    }
}

/// The code with which a node's refusal ends the call.
fn code_of(refusal: &SnapshotRefusal) -> Code {
    match Code::from(refusal.code) {
        Code::Ok => Code::Unavailable,
        // Nodes of version 0.6 and earlier send this code for a final refusal: see `of_refusal`.
        Code::ResourceExhausted => Code::FailedPrecondition,
        code => code,
    }
}

/// A call orders nothing whose result could come later than this. Its caller waits one minute.
const CALL_TIME: Duration = Duration::from_secs(59);
/// How long an order is valid. The clock of a node may be ahead by nearly as much.
const ORDER_TIME: Duration = Duration::from_secs(5);
/// How much longer an order is valid if the node has to write out and freeze a file system first.
const FREEZE_TIME: Duration = Duration::from_secs(20);
/// How long the controller waits for the result after the order's last moment. A writer gets five seconds for the
/// copies' files, and five for their flush.
const WRITER_TIME: Duration = Duration::from_secs(12);
/// How long the last writer's node may take to answer, before the controller tries to borrow the volume.
const NODE_TIME: Duration = Duration::from_millis(900);
/// How long the replicas may take to say whether a writer is connected.
const PRESENCE_TIME: Duration = Duration::from_secs(1);
/// The pause between two attempts.
const REPETITION: Duration = Duration::from_millis(450);
const POLL_INTERVAL_MIN: Duration = Duration::from_millis(40);

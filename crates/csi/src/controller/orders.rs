//! Gets a snapshot taken or deleted, which only the volume's writer can do.
//!
//! The controller sends an [order](SnapshotOrder) to the nodes, and watches the `Volume` for the result or a refusal.
//! It repeats the order, because a node may miss one. If no process serves the volume, the controller borrows the
//! volume for the moment, and does the work itself.
//!
//! An order is stored nowhere but in the notices, and expires before the call ends. So a call that has failed, or whose
//! process was killed, leaves nothing that a node would carry out later.

use std::thread;
use std::time::{Duration, Instant};

use tonic::{Code, Status};
use uuid::Uuid;

use super::ControllerService;
use super::snapshots::committed;
use crate::notices::{SnapshotOrder, tag};
use crate::request::{file_system_of, no_volume, of_snapshot, of_store, unavailable};
use admin::snapshots::{Cause, SnapshotEdit, SnapshotFailure, now_s};
use manager::operations::snapshots::{Unsettled, edit_here};
use manager::{ManagerError, in_cluster};
use model::{ClaimKind, Layer, View};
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
        let is_frozen = matches!(edit, SnapshotEdit::Take(_)) && file_system_of(spec.kind).is_some();
        let valid_for = if is_frozen { ORDER_TIME + FREEZE_TIME } else { ORDER_TIME };
        if began.elapsed() + valid_for + WRITER_TIME > CALL_TIME {
            return Err(unavailable("other calls, or the API server, have taken too long: try again"));
        }
        let layer = view.snapshot(edit.name()).map(|snapshot| snapshot.layer);
        let order = SnapshotOrder {
            id: Uuid::new_v4().to_string(),
            volume: tag(&volume.to_string()),
            edit,
            expires_seconds: now_s() + valid_for.as_secs(),
        };
        let given = Instant::now();
        OpenOrder { service: self, volume, spec, view, order, layer, given, valid_for, unsettled: None }.pursue()
    }
}

/// An order whose result the controller has not seen yet.
struct OpenOrder<'a> {
    service: &'a ControllerService,
    volume: &'a VolumeName,
    spec: &'a Spec,
    /// The view that was read last.
    view: View,
    order: SnapshotOrder,
    /// The layer of the snapshot, if it existed before the order.
    layer: Option<Layer>,
    given: Instant,
    valid_for: Duration,
    /// Why the controller could not borrow the volume, if the last writer has left writes unfinished.
    unsettled: Option<SnapshotFailure>,
}

impl OpenOrder<'_> {
    /// Repeats the order until the view shows the result, a node refuses, or the time is up.
    fn pursue(mut self) -> Result<View, Status> {
        let mut next_attempt = self.given;
        loop {
            if !self.is_expired() && Instant::now() >= next_attempt {
                self.attempt()?;
                next_attempt = Instant::now() + REPETITION;
            }
            thread::sleep((self.given.elapsed() / 8).clamp(POLL_INTERVAL_MIN, REPETITION));
            let refusal = self.read_object()?;
            if self.is_carried_out() {
                return Ok(self.view);
            }
            if let Some(refusal) = refusal {
                return Err(Status::new(code_of(&refusal), refusal.message));
            }
            if self.given.elapsed() >= self.valid_for + WRITER_TIME {
                return Err(self.unanswered());
            }
        }
    }

    fn is_expired(&self) -> bool {
        self.given.elapsed() >= self.valid_for
    }

    /// Sends the order to the nodes, or carries it out in this process if no node seems to serve the volume.
    fn attempt(&mut self) -> Result<(), Status> {
        if self.may_be_served() {
            self.send();
            return Ok(());
        }
        let volume = self.volume;
        let key = self.service.key_of(volume, self.spec, &self.view)?;
        let handle = self.service.handle(volume, &self.view, key);
        // Kubernetes deletes no volume that a pod uses, and no pod can come that would settle a deleted volume.
        let unsettled = if self.spec.kept_for_snapshots { Unsettled::Settle } else { Unsettled::Refuse };
        let failure = match edit_here(&handle, &self.order.edit, unsettled) {
            Ok(_) => return Ok(()),
            Err(ManagerError::Snapshots { source, .. }) => source,
            Err(error) => {
                // The key does not fit, for example.
                let is_final = matches!(error, ManagerError::Volume(_));
                let code = if is_final { Code::FailedPrecondition } else { Code::Unavailable };
                return Err(Status::new(code, format!("cannot open volume {volume}: {error}")));
            }
        };
        match failure.cause {
            // A node serves the volume after all, and may still answer.
            Cause::Elsewhere => self.send(),
            Cause::Unsettled => self.unsettled = Some(failure),
            _ => return Err(of_snapshot(failure)),
        }
        Ok(())
    }

    /// Whether a process on the node that the view names may still be the writer.
    fn may_be_served(&self) -> bool {
        let Some(writer) = &self.view.writer else { return false };
        if ClaimKind::of(writer.attachment) != ClaimKind::Service || self.view.history.is_handed_back() {
            return false;
        }
        if self.given.elapsed() < NODE_TIME || self.unsettled.is_some() {
            return true;
        }
        // That the copies know no writer is no proof. The loan of the volume makes sure.
        let ControllerService { name, sockets, tls, .. } = self.service;
        let (availability, _) = presence::ask(&self.view, name, sockets, &tls.current(), PRESENCE_TIME);
        availability != Availability::Free
    }

    fn send(&self) {
        let sent = self.service.notify(ORDER_TIME, async |notices| notices.order(&self.order).await);
        if let Err(reason) = sent {
            log::warn!("the order for snapshot {} may not have reached the nodes: {reason}", self.order.edit.name());
        }
    }

    /// Reads the view anew. Returns a node's refusal of this order.
    fn read_object(&mut self) -> Result<Option<SnapshotRefusal>, Status> {
        let object = ClusterVolume { timeout: ORDER_TIME, ..in_cluster(self.volume, &self.service.cluster) };
        let Some(Found { view: Some(view), snapshot_refusal, .. }) = object.find().map_err(of_store)? else {
            return Err(no_volume(&self.volume.to_string()));
        };
        self.view = view.sized(self.spec.size.0);
        Ok(snapshot_refusal.filter(|refusal| refusal.request == self.order.id))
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

    /// The error for an order that was neither carried out nor refused.
    fn unanswered(self) -> Status {
        if let Some(failure) = self.unsettled {
            return of_snapshot(failure);
        }
        let node = match &self.view.writer {
            Some(writer) => writer.node.as_str(),
            None => "?",
        };
        let version = if matches!(self.order.edit, SnapshotEdit::DeleteHeld(_)) { "0.6" } else { "0.5" };
        unavailable(format!(
            "node {node} has volume {} and has not answered: check that sealblk-csi runs there, in version {version} \
             or later",
            self.volume
        ))
    }
}

/// The code with which a node's refusal ends the call.
fn code_of(refusal: &SnapshotRefusal) -> Code {
    match Code::from(refusal.code) {
        Code::Ok => Code::Unavailable,
        // Nodes of version 0.6 and earlier send this code for a final refusal: see `of_snapshot`.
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

//! Has a snapshot taken or deleted. Only a volume's writer can do that.
//!
//! The controller sends an [order](SnapshotOrder) to the nodes, and watches the `Volume` for the result or a refusal. It repeats the
//! order, as a node may miss one. If no process has the volume, the controller borrows it for the moment: see
//! [`ownership::copies`].
//!
//! An order is stored nowhere but in the notices, and expires before the call ends. So a call that has failed, or whose process was
//! killed, leaves nothing that a node would carry out later.

use std::thread;
use std::time::{Duration, Instant};

use tokio::runtime::Handle;
use tonic::{Code, Status};
use uuid::Uuid;

use super::ControllerService;
use super::snapshots::committed;
use crate::notices::{Notices, SnapshotOrder, tag};
use crate::request::{no_volume, of_snapshot, of_store};
use admin::snapshots::{Cause, SnapshotEdit, SnapshotFailure, Snapshots, now_s};
use manager::in_cluster;
use model::{ClaimKind, View};
use ownership::service::Ownership;
use view_store::kubernetes::{ClusterVolume, Found, SnapshotRefusal, Spec, VolumeName};

impl ControllerService {
    /// Returns a view in which the edit is made. The call has run since `began`.
    pub(super) fn edit_snapshots(
        &self,
        volume: &VolumeName,
        (spec, mut view): (&Spec, View),
        edit: SnapshotEdit,
        began: Instant,
    ) -> Result<View, Status> {
        if began.elapsed() > DELAY_MAX {
            return Err(Status::unavailable("other calls, or the API server, have taken too long: try again"));
        }
        let object = ClusterVolume { timeout: ORDER_TIME, ..in_cluster(volume, &self.cluster) };
        let (id, expires_seconds) = (Uuid::new_v4().to_string(), now_s() + ORDER_TIME.as_secs());
        let order = SnapshotOrder { id, volume: tag(&volume.to_string()), edit, expires_seconds };
        let deleted = view.snapshot(order.edit.name()).map(|snapshot| snapshot.layer);
        let ordered = Instant::now();
        let mut next = ordered;
        let mut unsettled = None;
        loop {
            if ordered.elapsed() < ORDER_TIME && Instant::now() >= next {
                let is_unanswered = ordered.elapsed() >= NODE_TIME && unsettled.is_none();
                if !has_service(&view) || is_unanswered && self.opener.is_free(&view) {
                    match self.edit_here(volume, spec, &view, &order.edit)? {
                        Ok(()) => {}
                        // The node may still answer.
                        Err(failure) if failure.cause == Cause::Elsewhere => self.send(&order),
                        Err(failure) if failure.cause == Cause::Unsettled => unsettled = Some(failure),
                        Err(failure) => return Err(of_snapshot(failure)),
                    }
                } else {
                    self.send(&order);
                }
                next = Instant::now() + REPETITION;
            }
            thread::sleep((ordered.elapsed() / 8).clamp(LOOK_MIN, REPETITION));
            let Some(Found { view: Some(stored), snapshot_refusal, .. }) = object.find().map_err(of_store)? else {
                return Err(no_volume(&volume.to_string()));
            };
            view = stored.sized(spec.size.0);
            // The writer hides a snapshot first, and drops it unless a clone has just come to hold it.
            let is_between = matches!(order.edit, SnapshotEdit::Delete(_))
                && view.layers().any(|layer| Some(layer) == deleted)
                && ordered.elapsed() < ORDER_TIME;
            if is_made(&order.edit, &view) && !is_between {
                return Ok(view);
            }
            if let Some(refusal) = snapshot_refusal.filter(|refusal| refusal.request == order.id) {
                return Err(Status::new(code_of(&refusal), refusal.message));
            }
            if ordered.elapsed() >= RESULT_TIME {
                if let Some(failure) = unsettled {
                    return Err(of_snapshot(failure));
                }
                let node = view.writer.as_ref().map_or("?", |writer| writer.node.as_str());
                let version = if matches!(order.edit, SnapshotEdit::DeleteHeld(_)) { "0.6" } else { "0.5" };
                return Err(Status::unavailable(format!(
                    "node {node} has volume {volume} and has not answered: check that sealblk-csi runs there, in version {version} or later"
                )));
            }
        }
    }

    fn send(&self, order: &SnapshotOrder) {
        let sent = Handle::current().block_on(async {
            let client = kubernetes::connect(&self.cluster.access).await.map_err(|error| error.to_string())?;
            let sent = tokio::time::timeout(ORDER_TIME, Notices::new(client, &self.namespace).order(order)).await;
            sent.map_err(|error| error.to_string())?.map_err(|error| error.to_string())
        });
        if let Err(reason) = sent {
            log::warn!("the order for snapshot {} may not have reached the nodes: {reason}", order.edit.name());
        }
    }

    /// Borrows the volume for the edit. The outer error says that it could not be opened.
    fn edit_here(
        &self,
        volume: &VolumeName,
        spec: &Spec,
        view: &View,
        edit: &SnapshotEdit,
    ) -> Result<Result<(), SnapshotFailure>, Status> {
        let copies = self.opener.open(volume, view, &self.key_of(volume, spec, view)?)?.copies;
        let mut edited = copies.edit(edit);
        // Kubernetes deletes no volume that a pod uses, and no pod can come that would settle this one.
        if spec.kept_for_snapshots && edited.as_ref().is_err_and(|failure| failure.cause == Cause::Unsettled) {
            edited = copies.claim_for_command().map_err(SnapshotFailure::other).and_then(|_| copies.edit(edit));
        }
        let closed = copies.close().map_err(SnapshotFailure::other);
        Ok(edited.and(closed))
    }
}

/// Whether a process on the node that the view names may still be the writer.
fn has_service(view: &View) -> bool {
    let is_service = view.writer.as_ref().is_some_and(|writer| ClaimKind::of(writer.attachment) == ClaimKind::Service);
    is_service && !view.history.is_handed_back()
}

/// The code with which a node's refusal ends the call.
fn code_of(refusal: &SnapshotRefusal) -> Code {
    match Code::from(refusal.code) {
        Code::Ok => Code::Unavailable,
        // From a node of version 0.6 or earlier: see `of_snapshot`.
        Code::ResourceExhausted => Code::FailedPrecondition,
        code => code,
    }
}

fn is_made(edit: &SnapshotEdit, view: &View) -> bool {
    match edit {
        SnapshotEdit::Take(name) => committed(view, name).is_some(),
        SnapshotEdit::Delete(name) | SnapshotEdit::DeleteHeld(name) => view.snapshot(name).is_none(),
    }
}

/// A call that has run so long orders nothing: its caller, which waits a minute, would be gone before the result.
const DELAY_MAX: Duration = Duration::from_secs(42);
/// How long an order holds. The clock of a node may be ahead by nearly as much.
const ORDER_TIME: Duration = Duration::from_secs(5);
/// After the order's last moment, a writer has five seconds for the copies' files, and five for their flush.
const RESULT_TIME: Duration = Duration::from_secs(17);
/// How long the node that had the volume last may take to answer, before the controller tries to borrow the volume.
const NODE_TIME: Duration = Duration::from_millis(900);
const REPETITION: Duration = Duration::from_millis(450);
const LOOK_MIN: Duration = Duration::from_millis(40);

//! Has a snapshot taken or deleted. Only a volume's writer can do that.
//!
//! The controller sends an [order](SnapshotOrder) to the nodes, and watches the `Volume` for the result or a refusal. It repeats the
//! order, as a node may miss one. If the copies say that the volume has no writer, the controller claims it for the moment.
//!
//! An order is stored nowhere but in the notices, and expires before the call ends. So a call that has failed, or whose process was
//! killed, leaves nothing that a node would carry out later.

use std::thread;
use std::time::{Duration, Instant};

use tokio::runtime::Handle;
use tonic::{Code, Status};
use uuid::Uuid;

use super::ControllerService;
use super::snapshots::sealed;
use crate::notices::{Notices, SnapshotOrder, tag};
use crate::request::{no_volume, of_snapshot, of_store};
use admin::snapshots::{SnapshotEdit, SnapshotFailure, Snapshots, now_s};
use ownership::service::Ownership;
use provision::in_cluster;
use replication::View;
use view_store::kubernetes::{ClusterVolume, Found, Spec, VolumeName};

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
            return Err(Status::unavailable("the API server has answered too slowly: try again"));
        }
        let object = ClusterVolume { timeout: ORDER_TIME, ..in_cluster(volume, &self.cluster) };
        let (id, expires_seconds) = (Uuid::new_v4().to_string(), now_s() + ORDER_TIME.as_secs());
        let order = SnapshotOrder { id, volume: tag(&volume.to_string()), edit, expires_seconds };
        let deleted = view.snapshot(order.edit.name()).map(|snapshot| snapshot.layer);
        let (ordered, mut next) = (Instant::now(), Instant::now());
        loop {
            if ordered.elapsed() < ORDER_TIME && Instant::now() >= next {
                let is_of_node = view.writer.as_ref().is_some_and(|writer| writer.node != self.name);
                // A node that is restarting the disk's process says so meanwhile. A claim would take a ReadWriteOnce volume from it.
                if !is_of_node || ordered.elapsed() >= NODE_TIME && self.opener.is_free(&view) {
                    self.edit_here(volume, spec, &view, &order.edit)?;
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
                // A node must not end the call with OK.
                let code = Some(Code::from(refusal.code)).filter(|code| *code != Code::Ok);
                return Err(Status::new(code.unwrap_or(Code::Unavailable), refusal.message));
            }
            if ordered.elapsed() >= RESULT_TIME {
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

    /// Claims the volume for the edit.
    fn edit_here(&self, volume: &VolumeName, spec: &Spec, view: &View, edit: &SnapshotEdit) -> Result<(), Status> {
        let copies = self.opener.open(volume, view, &self.key_of(volume, spec, view.volume)?)?.copies;
        let (edited, closed) = (copies.edit(edit), copies.close().map_err(SnapshotFailure::other));
        edited.and(closed).map_err(of_snapshot)
    }
}

fn is_made(edit: &SnapshotEdit, view: &View) -> bool {
    match edit {
        SnapshotEdit::Take(name) => sealed(view, name).is_some(),
        SnapshotEdit::Delete(name) | SnapshotEdit::DeleteHeld(name) => view.snapshot(name).is_none(),
    }
}

/// A call that has run so long orders nothing: its caller, which waits a minute, would be gone before the result.
const DELAY_MAX: Duration = Duration::from_secs(20);
/// How long an order holds. The clock of a node may be ahead by nearly as much.
const ORDER_TIME: Duration = Duration::from_secs(5);
/// After the order's last moment, a writer has five seconds for the copies' files, and five for their flush.
const RESULT_TIME: Duration = Duration::from_secs(17);
/// How long the node that had the volume last may take to answer, before the controller claims a volume without a writer.
const NODE_TIME: Duration = Duration::from_millis(900);
const REPETITION: Duration = Duration::from_millis(450);
const LOOK_MIN: Duration = Duration::from_millis(40);

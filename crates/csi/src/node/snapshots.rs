//! Carries out the controller's [orders](SnapshotOrder) for the volumes whose view names this node as their writer.
//!
//! A guest may be frozen meanwhile. So each order has a thread of its own, and waits neither for other disks nor for the kubelet's
//! calls. The controller sees success in the view, and a failure in the status of the `Volume`.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Duration;

use tonic::Status;

use super::NodeService;
use crate::notices::{Notice, SnapshotOrder};
use crate::request::of_snapshot;
use admin::client;
use admin::snapshots::now_s;
use manager::in_cluster;
use process::locks::lock;
use view_store::ViewStoreError;
use view_store::kubernetes::{ClusterVolume, SnapshotRefusal};

/// The orders that this node has heard.
pub struct Orders {
    node: Arc<NodeService>,
    /// The order in the last notice.
    last: Option<(SnapshotOrder, String)>,
    /// By volume, the id of the order that is being carried out, or was last.
    taken: Arc<Mutex<HashMap<String, String>>>,
}

impl Orders {
    pub fn new(node: Arc<NodeService>) -> Orders {
        Orders { node, last: None, taken: Arc::default() }
    }

    /// Begins with the order in a notice if it is new, and returns at once.
    pub fn hear(&mut self, notice: &Notice) {
        let before = std::mem::replace(&mut self.last, notice.snapshot.clone());
        // The order in a first notice may be over. Otherwise the controller repeats it.
        let new = notice.snapshot.clone().filter(|_| !notice.is_first && before != self.last);
        let Some((order, _)) = new else { return };
        let volumes = self.node.disks.volumes();
        lock(&self.taken).retain(|volume, _| volumes.contains(volume));
        let Some(volume) = volumes.into_iter().find(|volume| crate::notices::tag(volume) == order.volume) else {
            return;
        };
        if lock(&self.taken).insert(volume.clone(), order.id.clone()).as_ref() == Some(&order.id) {
            return;
        }
        let (node, taken) = (self.node.clone(), self.taken.clone());
        let work = move || {
            let is_over = answer(&node, &volume, &order).unwrap_or_else(|error| {
                log::warn!("cannot answer the order for snapshot {} of volume {volume}: {error}", order.edit.name());
                false
            });
            if !is_over {
                lock(&taken).retain(|_, id| *id != order.id);
            }
        };
        if let Err(error) = thread::Builder::new().name("snapshot".to_owned()).spawn(work) {
            log::warn!("cannot start a thread for a snapshot: {error}");
        }
    }
}

/// Returns false if the order is for another node. It may be for this one when it is repeated, as after a migration.
fn answer(node: &NodeService, volume: &str, order: &SnapshotOrder) -> Result<bool, ViewStoreError> {
    let Ok(name) = volume.parse() else { return Ok(true) };
    let object = ClusterVolume { timeout: ANSWER_TIME, ..in_cluster(&name, &node.cluster) };
    let writer = object.read()?.1.and_then(|view| view.writer);
    if writer.is_none_or(|writer| writer.node != node.name) {
        return Ok(false);
    }
    if let Err(refused) = carry_out(node, volume, order) {
        let message = format!("node {}: {}", node.name, refused.message());
        log::warn!("snapshot {} of volume {volume} is as it was: {}", order.edit.name(), refused.message());
        let message = message.chars().take(MESSAGE_CHARACTERS_MAX).collect();
        object.refuse_snapshot(&SnapshotRefusal { request: order.id.clone(), code: refused.code().into(), message })?;
    }
    Ok(true)
}

fn carry_out(node: &NodeService, volume: &str, order: &SnapshotOrder) -> Result<(), Status> {
    let socket = node.disks.disk(volume).admin_socket();
    let silent = |error| Status::unavailable(format!("the process that serves the disk does not answer: {error}"));
    let absent = || Status::unavailable("the process that serves the disk is starting or ending: try again");
    // A process that hangs would find the order in its socket later.
    client::volume_status(&socket).map_err(silent)?.ok_or_else(absent)?;
    if now_s() > order.expires_seconds {
        return Err(Status::failed_precondition(TOO_LATE));
    }
    let turn_time = Duration::from_secs(order.expires_seconds.saturating_sub(now_s()));
    let edited = client::edit_snapshots_within(&socket, &order.edit, turn_time).map_err(|error| match error.kind() {
        // It refuses a request that it does not know.
        std::io::ErrorKind::Other if !client::is_crowded(&error) => Status::failed_precondition(format!(
            "{error}: if an older sealblk serves the disk, restart sealblk-csi when no machine runs on its disk.img"
        )),
        _ => silent(error),
    });
    edited?.ok_or_else(absent)?.map(drop).map_err(of_snapshot)
}

const TOO_LATE: &str = "the order has come too late: if this repeats, check the node's clock";
/// How long the API server may take.
const ANSWER_TIME: Duration = Duration::from_secs(3);
/// As in the schema of a `Volume`.
const MESSAGE_CHARACTERS_MAX: usize = 1024;

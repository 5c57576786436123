//! Carries out the controller's [orders](SnapshotOrder) for the volumes whose view names this node as their writer.
//!
//! A guest may be frozen meanwhile. So each order has a thread of its own, and waits neither for other disks nor for
//! the kubelet's calls. The controller sees success in the view, and a failure in the status of the `Volume`.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use tonic::Status;

use super::NodeService;
use crate::notices::{Notice, SnapshotOrder, tag};
use crate::request::of_order;
use admin::snapshots::now_s;
use manager::in_cluster;
use manager::orders::{Addressee, Device, Order, Outcome, Terms, execute};
use process::locks::lock;
use view_store::ViewStoreError;
use view_store::kubernetes::{ClusterVolume, SnapshotRefusal};

/// The orders that this node has heard.
pub struct Orders {
    node: Arc<NodeService>,
    /// The field [`Notice::snapshot`] of the last notice.
    last: Option<(SnapshotOrder, String)>,
    /// For each volume, the id of the order that is being carried out, or was carried out last.
    taken: Arc<Mutex<HashMap<String, String>>>,
}

impl Orders {
    pub fn new(node: Arc<NodeService>) -> Orders {
        Orders { node, last: None, taken: Arc::default() }
    }

    /// Starts a thread for the order in a notice, if the order is new and for a disk of this node.
    pub fn hear(&mut self, notice: &Notice) {
        let is_new = notice.snapshot != self.last;
        self.last.clone_from(&notice.snapshot);
        // The order in a first notice may be over. If it is not, the controller repeats it.
        if !is_new || notice.is_first {
            return;
        }
        let Some((order, _)) = &notice.snapshot else { return };
        let volumes = self.node.disks.volumes();
        let mut taken = lock(&self.taken);
        taken.retain(|volume, _| volumes.contains(volume));
        let Some(volume) = volumes.into_iter().find(|volume| tag(volume) == order.volume) else { return };
        if taken.get(&volume) == Some(&order.id) {
            return;
        }
        taken.insert(volume.clone(), order.id.clone());
        drop(taken);
        self.start(volume, order.clone());
    }

    fn start(&self, volume: String, order: SnapshotOrder) {
        let node = self.node.clone();
        let taken = self.taken.clone();
        let work = move || {
            match answer(&node, &volume, &order) {
                Ok(Answer::Given) => return,
                Ok(Answer::ForAnotherNode) => {}
                Err(error) => {
                    log::warn!("cannot answer the order for snapshot {} of volume {volume}: {error}", order.edit.name())
                }
            }
            // The next repetition of the order is tried again.
            lock(&taken).retain(|_, id| *id != order.id);
        };
        if let Err(error) = thread::Builder::new().name("snapshot".to_owned()).spawn(work) {
            log::warn!("cannot start a thread for a snapshot: {error}");
        }
    }
}

enum Answer {
    /// The order was carried out or refused.
    Given,
    /// Another node is the writer. This node may be the writer when the order is repeated, as after a migration.
    ForAnotherNode,
}

/// Carries out an order if this node is the volume's writer, and stores a refusal in the `Volume`.
fn answer(node: &NodeService, volume: &str, order: &SnapshotOrder) -> Result<Answer, ViewStoreError> {
    let Ok(name) = volume.parse() else { return Ok(Answer::Given) };
    let object = ClusterVolume { timeout: ANSWER_TIME, ..in_cluster(&name, &node.cluster) };
    let (_, view) = object.read()?;
    match view.and_then(|view| view.writer) {
        Some(writer) if writer.node == node.name => {}
        _ => return Ok(Answer::ForAnotherNode),
    }
    if let Err(refused) = carry_out(node, volume, order) {
        log::warn!("snapshot {} of volume {volume} is as it was: {}", order.edit.name(), refused.message());
        let message = format!("node {}: {}", node.name, refused.message());
        let message = message.chars().take(MESSAGE_CHARACTERS_MAX).collect();
        object.refuse_snapshot(&SnapshotRefusal { request: order.id.clone(), code: refused.code().into(), message })?;
    }
    Ok(Answer::Given)
}

/// Hands an order to the process that serves the disk. A mounted file system is frozen while a snapshot is taken.
fn carry_out(node: &NodeService, volume: &str, order: &SnapshotOrder) -> Result<(), Status> {
    let disk = node.disks.disk(volume);
    // The order is valid until the end of its last second.
    let time_left = Duration::from_secs(order.expires_seconds.saturating_add(1).saturating_sub(now_s()));
    let freezer = disk.freezer();
    let terms = Terms {
        deadline: Instant::now().checked_add(time_left),
        device: freezer.as_ref().map_or(Device::None, Device::Known),
        ..Terms::default()
    };
    let edit = Order::EditSnapshots(order.edit.clone());
    let outcome = execute(Addressee::Process(&disk.admin_socket()), &edit, terms).map_err(|error| of_order(&error))?;
    if let Outcome::Snapshot(snapshot) = outcome {
        for warning in snapshot.warnings {
            log::warn!("snapshot {} of volume {volume}: {warning}", order.edit.name());
        }
    }
    Ok(())
}

/// How long the API server may take.
const ANSWER_TIME: Duration = Duration::from_secs(3);
/// The longest refusal that the schema of a `Volume` allows.
const MESSAGE_CHARACTERS_MAX: usize = 1024;

//! Takes the orders that commands give for the volumes of this node's pods, as [a host of a site](manager::orders::site) does.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use k8s_openapi::api::core::v1::Node;
use serde_json::{Value, json};
use uuid::Uuid;

use super::NodeService;
use super::linger::Plans;
use crate::controller::replica_address;
use admin::client::volume_status;
use admin::snapshots::SnapshotEdit;
use backup::snapshot_name::is_of_backup;
use keys::KeySource;
use manager::copies::origin::Host;
use manager::orders::site::{Desk, Inquiry, Listener, ServedVolumes};
use manager::orders::{FoundDevice, Order, Refusal};
use manager::{Handle, ManagerError, in_cluster};
use model::SnapshotName;
use process::log_limit::LogLimit;
use replication_io::each;

/// The port on which this node takes orders.
pub struct NodeDesk {
    node: Arc<NodeService>,
    listener: Listener,
    log_limit: LogLimit,
}

impl NodeDesk {
    /// Opens no port yet, because only the Node tells the address.
    pub fn new(node: Arc<NodeService>, port: u16) -> NodeDesk {
        NodeDesk { node, listener: Listener::new(port), log_limit: LogLimit::new(1, Duration::from_secs(3600)) }
    }

    /// Listens on the present address of the Node `object`. Returns that address with the port, unless that fails.
    pub(super) fn keep_open(&mut self, object: &Node) -> Option<String> {
        let replica = replica_address(object)?;
        let node = self.node.clone();
        let reporter = Arc::new(move |inquiry, _: &_| match inquiry {
            Inquiry::Guests => json!(Plans { is_shutting_down: node.is_shutting_down.load(Ordering::Relaxed) }),
            _ => Value::Null,
        });
        let desk = Desk { tls: self.node.tls.clone(), volumes: self.node.clone(), reporter };
        self.listener.open_beside(desk, &self.node.name, replica).unwrap_or_else(|error| {
            if let Some(held_back) = self.log_limit.allow() {
                log::warn!("commands cannot change the disks of this node's pods: {error}{held_back}");
            }
            None
        })
    }
}

impl NodeService {
    /// The CSI id of the volume with this UUID, if a process of this node serves it.
    fn served_as(&self, id: Uuid) -> Option<String> {
        let if_served = |volume: String| {
            let status = volume_status(&self.disks.disk(&volume).admin_socket()).ok()??;
            (status.device.volume == id.to_string()).then_some(volume)
        };
        each(self.disks.volumes(), if_served).into_iter().flatten().next()
    }
}

impl ServedVolumes for NodeService {
    fn handle(&self, id: Uuid) -> Result<Option<Handle>, ManagerError> {
        let Some(volume) = self.served_as(id) else { return Ok(None) };
        let Ok(name) = volume.parse() else { return Ok(None) };
        let disk = self.disks.disk(&volume);
        let socket = disk.admin_socket();
        let host =
            Host { node: self.name.clone(), tls: self.tls.clone(), root: self.root.clone(), socket: socket.clone() };
        let key = KeySource::File(disk.key()).load(None, &self.cluster)?;
        let handle = Handle::of_object(&in_cluster(&name, &self.cluster), id, host);
        Ok(Some(handle.served_at(socket).with_key(Some(key))))
    }

    /// Kubernetes would not learn of these changes, or would undo them.
    fn objection(&self, order: &Order) -> Option<Refusal> {
        let advice = match order {
            Order::Resize { .. } => "request more storage in the PVC",
            Order::SetLimits(_) => "give the PVC a VolumeAttributesClass",
            Order::EditSnapshots(SnapshotEdit::Take(_)) => "create a VolumeSnapshot",
            _ => return None,
        };
        Some(Refusal::Unfit(format!("a pod uses it, so {advice}")))
    }

    /// Kubernetes need not learn of the snapshots of backups.
    fn device_for_group(&self, id: Uuid, snapshot: &SnapshotName) -> Result<FoundDevice, Refusal> {
        let order = Order::EditSnapshots(SnapshotEdit::Take(snapshot.clone()));
        if let Some(refusal) = self.objection(&order).filter(|_| !is_of_backup(snapshot)) {
            return Err(refusal);
        }
        let volume = self.served_as(id).ok_or(Refusal::NotServed)?;
        Ok(self.disks.disk(&volume).freezer().map_or(FoundDevice::None, FoundDevice::Known))
    }
}

//! A minimal front end, connected to a vhost-user-blk socket.
//!
//! libblkio cannot take its place: it has no huge pages, and needs a feature of the protocol that SPDK lacks.

use std::path::Path;

use vhost::VhostBackend;
use vhost::vhost_user::message::{VhostUserProtocolFeatures, VhostUserVirtioFeatures};
use vhost::vhost_user::{Frontend, VhostUserFrontend};
use virtio_bindings::virtio_blk::{VIRTIO_BLK_F_FLUSH, VIRTIO_BLK_F_MQ};
use virtio_bindings::virtio_config::VIRTIO_F_VERSION_1;
use virtio_bindings::virtio_ring::VIRTIO_RING_F_EVENT_IDX;

use super::Outcome;
use super::guest_memory::GuestMemory;
use super::virtqueue::Virtqueue;
use super::workload::Workload;

/// A connection with its queues.
pub struct FrontEnd {
    pub queues: Vec<Virtqueue>,
    _connection: Frontend,
    // The last: the queues point into it.
    _memory: GuestMemory,
}

impl FrontEnd {
    pub fn connect(socket: &Path, workload: &Workload) -> Outcome<Self> {
        Self::negotiate(socket, workload).map_err(|error| format!("{}: {error}", socket.display()).into())
    }

    fn negotiate(socket: &Path, workload: &Workload) -> Outcome<Self> {
        let mut connection = Frontend::connect(socket, workload.queues as u64)?;
        connection.set_owner()?;
        let features = connection.get_features()? & WANTED_FEATURES;
        let protocol = connection.get_protocol_features()? & VhostUserProtocolFeatures::MQ;
        connection.set_protocol_features(protocol)?;
        connection.set_features(features)?;
        let mut memory = GuestMemory::new(workload.queues * Virtqueue::bytes_needed(workload))?;
        connection.set_mem_table(&[memory.region()])?;
        let has_event_index = features & 1 << VIRTIO_RING_F_EVENT_IDX != 0;
        let mut queues = Vec::new();
        for index in 0..workload.queues {
            let queue = Virtqueue::new(&mut memory, workload, has_event_index)?;
            queue.start(&mut connection, index)?;
            queues.push(queue);
        }
        // The answer shows that the back end has handled all earlier messages.
        connection.get_features()?;
        Ok(Self { queues, _connection: connection, _memory: memory })
    }
}

const WANTED_FEATURES: u64 = 1 << VIRTIO_F_VERSION_1
    | 1 << VIRTIO_RING_F_EVENT_IDX
    | 1 << VIRTIO_BLK_F_FLUSH
    | 1 << VIRTIO_BLK_F_MQ
    | VhostUserVirtioFeatures::PROTOCOL_FEATURES.bits();

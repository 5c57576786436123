//! How full a volume is, and whether its copies are in order.

use std::time::{Duration, Instant};

use crate::messages::{BYTES, VolumeCondition, VolumeUsage};
use admin::volume_status::{CopyState, MemberStatus, ReplicationStatus, VolumeStatus};
use replication_io::transport;
use tls::Configs;

/// The disk's size, and the space that a copy takes: the one on this node, or else another in sync. A disk has no inodes.
pub fn usage(status: &VolumeStatus, configs: &Configs) -> VolumeUsage {
    let total = status.device.size_bytes;
    let used = status.device.allocated_bytes.or_else(|| {
        let mut copies =
            status.copies.iter().flat_map(ReplicationStatus::present).filter(|copy| copy.state == CopyState::InSync);
        copies.find_map(|copy| copy_bytes(copy, &status.device.volume, configs))
    });
    // The file system of the copy takes some blocks for itself.
    let used = used.map(|bytes| bytes.min(total));
    VolumeUsage {
        available: used.map_or(0, |used| total - used) as i64,
        total: total as i64,
        used: used.unwrap_or(0) as i64,
        unit: BYTES,
    }
}

/// What a copy on another node takes. None if that does not answer.
fn copy_bytes(copy: &MemberStatus, volume: &str, configs: &Configs) -> Option<u64> {
    let (node, volume) = (copy.node.parse().ok()?, volume.parse().ok()?);
    let room = transport::measure(&copy.address, &node, configs, Some(volume), Instant::now() + ANSWER_TIME);
    room.ok().map(|room| room.copy_bytes)
}

/// A volume is abnormal while a copy is not in sync.
pub fn condition(copies: Option<&ReplicationStatus>) -> VolumeCondition {
    let Some(copies) = copies else { return VolumeCondition { abnormal: false, message: String::new() } };
    let (in_sync, all) = (copies.in_sync, copies.present().count());
    let writes = copies.writes.as_ref().map_or(String::new(), |writes| format!(", and writes {writes}"));
    VolumeCondition {
        abnormal: in_sync < all || copies.writes.is_some(),
        message: format!("{in_sync} of {all} copies are in sync{writes}"),
    }
}

const ANSWER_TIME: Duration = Duration::from_secs(2);

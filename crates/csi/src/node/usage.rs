//! Reports how full a volume is, and whether its copies are in sync.

use std::time::{Duration, Instant};

use crate::messages::volume_usage::Unit;
use crate::messages::{VolumeCondition, VolumeUsage};
use admin::volume_status::{CopyState, MemberStatus, ReplicationStatus, VolumeStatus};
use replication_io::transport;
use tls::Configs;

/// Returns the disk's size, and the space that one copy takes. A disk has no inodes.
pub fn usage(status: &VolumeStatus, configs: &Configs) -> VolumeUsage {
    let total = status.device.size_bytes;
    // Zero stands for a number that is not known.
    let mut usage = VolumeUsage { available: 0, total: total as i64, used: 0, unit: Unit::Bytes.into() };
    if let Some(allocated) = allocated_bytes(status, configs) {
        // A full copy takes more than the disk's size, because its file system needs some blocks for itself.
        let used = allocated.min(total);
        usage.used = used as i64;
        usage.available = (total - used) as i64;
    }
    usage
}

/// The space that the copy on this node takes, or else the first copy in sync that answers.
fn allocated_bytes(status: &VolumeStatus, configs: &Configs) -> Option<u64> {
    if let Some(bytes) = status.device.allocated_bytes {
        return Some(bytes);
    }
    let members = status.copies.as_ref()?.present();
    let mut in_sync = members.filter(|member| member.state == CopyState::InSync);
    in_sync.find_map(|member| remote_bytes(member, &status.device.volume, configs))
}

/// The space that a copy on another node takes. `None` if that node does not answer.
fn remote_bytes(member: &MemberStatus, volume: &str, configs: &Configs) -> Option<u64> {
    let node = member.node.parse().ok()?;
    let volume = volume.parse().ok()?;
    let space = transport::measure(&member.address, &node, configs, Some(volume), Instant::now() + ANSWER_TIME).ok()?;
    Some(space.copy_bytes)
}

/// Returns the volume's condition, which is abnormal while a copy is not in sync or writes are held up.
pub fn condition(copies: Option<&ReplicationStatus>) -> VolumeCondition {
    let Some(copies) = copies else { return VolumeCondition::default() };
    let all = copies.present().count();
    let mut message = format!("{} of {all} copies are in sync", copies.in_sync);
    if let Some(writes) = &copies.writes {
        message += &format!(", and writes {writes}");
    }
    VolumeCondition { abnormal: copies.in_sync < all || copies.writes.is_some(), message }
}

const ANSWER_TIME: Duration = Duration::from_secs(2);

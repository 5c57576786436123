//! Reports how full a volume is, and whether its copies are in sync.

use std::io;
use std::path::Path;
use std::time::{Duration, Instant};

use tonic::Status;

use super::disks::NodeDisk;
use crate::messages::volume_usage::Unit;
use crate::messages::{NodeGetVolumeStatsResponse, VolumeCondition, VolumeUsage};
use crate::request;
use admin::client;
use admin::volume_status::{CopyState, MemberStatus, ReplicationStatus, VolumeStatus};
use block_device::loop_device::LoopDevice;
use block_device::mapping::MappingState;
use block_device::mounts;
use replication_io::transport;
use tls::Configs;
use view_store::kubernetes::VolumeKind;

/// Returns the figures of a block device or a file system that is mounted at `path`.
pub fn of_device(disk: &NodeDisk<'_>, path: &Path, configs: &Configs) -> Result<NodeGetVolumeStatsResponse, Status> {
    let Some(mounted) = mounts::at(path).map_err(request::of_device)? else {
        return Err(Status::not_found(format!("no volume is at {}", path.display())));
    };
    let abnormal = |message: &str| VolumeCondition { abnormal: true, message: message.to_owned() };
    let status = client::volume_status(&disk.admin_socket()).unwrap_or_default();
    let is_working = matches!(disk.mapping().state(), MappingState::Working(device) if is_on(path, device));
    let has_shut_down = is_working && disk.kind() != VolumeKind::Block && mounted.has_failed();
    let condition = match &status {
        _ if has_shut_down => abnormal("the file system has shut down after an error: start the pod again"),
        _ if !is_working => abnormal("the block device has failed: start the pod again"),
        None => abnormal("the process of the disk does not answer, and requests wait for it"),
        Some(status) => condition(status.copies.as_ref()),
    };
    let usage = match (disk.kind(), &status) {
        (VolumeKind::Block, Some(status)) => vec![usage(status, configs)],
        (VolumeKind::Ext4 | VolumeKind::Xfs, _) if is_working && !has_shut_down => {
            of_file_system(path).map_err(|error| request::unavailable(format!("{}: {error}", path.display())))?
        }
        _ => Vec::new(),
    };
    Ok(NodeGetVolumeStatsResponse { usage, volume_condition: Some(condition) })
}

/// Whether `path` is this device, its read-only twin, or its file system. An earlier pod may have an earlier device.
fn is_on(path: &Path, device: LoopDevice) -> bool {
    match LoopDevice::at(path) {
        Some(published) => published == device || device.stacked().contains(&published),
        None => matches!(mounts::at(path), Ok(Some(mounted)) if mounted.source == device.path()),
    }
}

/// The bytes and the inodes of a file system, as `df` shows them.
fn of_file_system(path: &Path) -> io::Result<Vec<VolumeUsage>> {
    let found = rustix::fs::statvfs(path)?;
    let bytes = |blocks: u64| blocks.saturating_mul(found.f_frsize) as i64;
    Ok(vec![
        VolumeUsage {
            available: bytes(found.f_bavail),
            total: bytes(found.f_blocks),
            used: bytes(found.f_blocks.saturating_sub(found.f_bfree)),
            unit: Unit::Bytes.into(),
        },
        VolumeUsage {
            available: found.f_ffree as i64,
            total: found.f_files as i64,
            used: found.f_files.saturating_sub(found.f_ffree) as i64,
            unit: Unit::Inodes.into(),
        },
    ])
}

/// Whether all copies in sync say that they store nothing. False if one of them does not answer.
pub fn is_nothing_stored(status: &VolumeStatus, configs: &Configs) -> bool {
    let Some(copies) = &status.copies else { return false };
    let mut in_sync = copies.present().filter(|member| member.state == CopyState::InSync);
    copies.in_sync > 0 && in_sync.all(|member| remote_bytes(member, &status.device.volume, configs) == Some(0))
}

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

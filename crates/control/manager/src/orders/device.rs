//! The block device that this host has made of a volume. Its file systems are frozen for a snapshot, and it follows a
//! new size.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use super::process::{Process, time_left};
use super::{Order, Refusal};
use crate::Handle;
use crate::handle::option_value;
use crate::installed::{find_disk, is_same};
use admin::discovery::SERVED;
use admin::snapshots::SnapshotEdit;
use block_device::freeze::{Freezer, Frozen};
use block_device::mapping::Mapping;
use process::wait::poll_until;

/// How the executor finds the block device of a volume.
#[derive(Clone, Copy)]
pub enum Device<'a> {
    /// The device is that of `sealblk disk map`, or of the `sealblk map` that is connected to the volume's process.
    Search,
    /// The caller knows the device.
    Known(&'a Freezer),
    /// The volume has no device, or this host must leave its content alone.
    None,
}

/// A [`Device`] that has its own freezer.
pub enum FoundDevice {
    Search,
    Known(Freezer),
    None,
}

impl FoundDevice {
    pub(super) fn as_device(&self) -> Device<'_> {
        match self {
            FoundDevice::Search => Device::Search,
            FoundDevice::Known(freezer) => Device::Known(freezer),
            FoundDevice::None => Device::None,
        }
    }
}

impl Device<'_> {
    /// Freezes the file systems on the device. Returns `None` if the volume has no device.
    pub(super) fn freeze(self, process: &Process, deadline: Option<Instant>) -> Result<Option<Frozen>, Refusal> {
        let Some(freezer) = self.find(process) else { return Ok(None) };
        match freezer.freeze(time_left(deadline, FREEZE_TIME)?) {
            Ok(frozen) => Ok(Some(frozen)),
            Err(error) => Err(Refusal::NotFrozen(error.to_string())),
        }
    }

    /// Waits until the device has followed its volume to this size, so that its file system can be grown at once.
    pub(super) fn await_size(self, process: &Process, size_bytes: u64) {
        let Some(Freezer { device, .. }) = self.find(process) else { return };
        let is_too_small = || device.size_bytes().is_ok_and(|present_bytes| present_bytes < size_bytes);
        if !poll_until(POLL_INTERVAL, GROWTH_TIME, || !is_too_small()) {
            log::warn!("{} has not grown yet, as requests wait for the disk", device.path().display());
        }
    }

    fn find(self, process: &Process) -> Option<Freezer> {
        match self {
            Device::Search => of_disk(&process.place).or_else(|| of_front_end(process.front_end()?)),
            Device::Known(freezer) => Some(freezer.clone()),
            Device::None => None,
        }
    }
}

/// Warns before a snapshot of a disk that has a block device and no process. The device's requests wait meanwhile.
pub(super) fn warn_if_waiting(volume: &Handle, order: &Order) {
    if matches!(order, Order::EditSnapshots(SnapshotEdit::Take(_)))
        && let Some(disk) = volume.disk()
        && of_name(&disk.name).is_some()
    {
        log::warn!("disk {} is not served, so its block device waits with its latest writes", disk.name);
    }
}

/// The device of the disk whose process is at this place.
fn of_disk(place: &Path) -> Option<Freezer> {
    let is_place = |path: &Path| is_same(path, place);
    let disk = find_disk(|disk| {
        let has_socket = disk.socket.as_deref().is_some_and(is_place);
        has_socket || (!disk.is_read_only && disk.folder().as_deref().is_some_and(is_place))
    })?;
    of_name(&disk.name)
}

/// The device that `sealblk-map@.service` keeps for a disk.
fn of_name(name: &str) -> Option<Freezer> {
    Freezer::of(&Mapping::new(Path::new(SERVED).join(format!("{name}.device"))))
}

/// The device of a front end, if that is a `sealblk map`.
fn of_front_end(pid: i32) -> Option<Freezer> {
    let process = Path::new("/proc").join(pid.to_string());
    let command_line = fs::read(process.join("cmdline")).ok()?;
    let words: Vec<&[u8]> = command_line.split(|byte| *byte == 0).collect();
    let mut link = PathBuf::from(option_value(&words, "--link")?);
    if link.is_relative() {
        link = fs::read_link(process.join("cwd")).ok()?.join(link);
    }
    // A device of the CSI driver may be a tenant's own.
    if link.starts_with(Path::new(SERVED).join("csi")) {
        return None;
    }
    let mapping = Mapping::new(link);
    if mapping.bridge()?.as_raw_pid() != pid {
        return None;
    }
    Freezer::of(&mapping)
}

/// How long the file systems may take to write their changes, if the order has no deadline.
const FREEZE_TIME: Duration = Duration::from_secs(120);
const GROWTH_TIME: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

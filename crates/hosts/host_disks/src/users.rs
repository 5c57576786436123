//! Finds the virtual machine or the block device that uses a disk.

use std::path::Path;
use std::time::{Duration, Instant};

use crate::backlog::waiting_at;
use crate::libvirt::Domain;
use crate::{DiskError, Root, Service};
use admin::client::volume_status;
use admin::volume_status::VolumeStatus;
use block_device::bridge::PROCESS_NAME;
use block_device::mapping::{Mapping, MappingState};
use block_io::statistics::Machine;
use manager::ManagerError;
use manager::installed::DiskFile;
use model::NodeName;
use process::wait::{self, FOREVER, poll_until, poll_while};

/// The user of a disk, as the reason why a command cannot go on.
#[derive(Debug, thiserror::Error)]
pub enum InUse {
    #[error("it is a block device of this host: run `sealblk disk unmap {disk}` first")]
    Mapped { disk: String },
    #[error("`sealblk map` (process {process}) uses it: end that first")]
    Bridge { process: i32 },
    #[error("virtual machine {name} (process {process}) uses it: shut that down first")]
    Machine { name: String, process: i32 },
    #[error("a virtual machine waits for its service to start: wait, or stop both")]
    Waiting,
    #[error(
        "a virtual machine on {node} uses it, or may wait for it: shut that down, and stop the disk's service there"
    )]
    Elsewhere { node: NodeName },
}

impl From<Machine> for InUse {
    fn from(Machine { name, process, .. }: Machine) -> InUse {
        if name == PROCESS_NAME { InUse::Bridge { process } } else { InUse::Machine { name, process } }
    }
}

/// Waits while the disk's service restarts, and until its virtual machine has had time to connect again. The disk looks
/// unused meanwhile. Fails if the start takes too long, and a machine waits for it.
pub(crate) fn await_reconnection(service: &Service, disk: &DiskFile) -> Result<(), InUse> {
    // systemd limits the time of a stop.
    let is_stopping = || service.property("ActiveState").is_ok_and(|state| state == "deactivating");
    poll_until(RESTART_LOOK, FOREVER, || !is_stopping());
    let deadline = Instant::now() + RESTART_PATIENCE;
    while Instant::now() < deadline {
        let Ok(Some(since_restart)) = service.time_since_restart() else { return Ok(()) };
        if since_restart >= RECONNECTION_TIME || (!since_restart.is_zero() && has_running_guest(disk)) {
            return Ok(());
        }
        wait::pause(RESTART_LOOK);
    }
    match disk.socket.as_deref().and_then(waiting_at) {
        Some(1..) => Err(InUse::Waiting),
        Some(0) | None => Ok(()),
    }
}

fn has_running_guest(disk: &DiskFile) -> bool {
    let status = disk.socket.as_deref().map(status_at);
    matches!(status, Some(Ok(Some(status))) if status.device.activity.queues > 0)
}

/// Finds the block device or the virtual machine that uses a disk.
pub(crate) fn user_of(root: &Root, disk: &DiskFile) -> Result<Option<InUse>, DiskError> {
    if is_mapped(root, &disk.name) {
        return Ok(Some(InUse::Mapped { disk: disk.name.clone() }));
    }
    Ok(machine_of(disk)?.or_else(|| libvirt_vm_of(root, disk)))
}

/// Finds the VM of libvirt that has a disk. A VM that has arrived paused has no claim, and may have no connection.
pub fn libvirt_vm_of(root: &Root, disk: &DiskFile) -> Option<InUse> {
    let domain = Domain::running_with(root, disk.socket.as_deref()?)?;
    Some(InUse::Machine { process: domain.process?, name: domain.name })
}

/// Finds the virtual machine that is connected to a disk, also through another socket than the settings say.
///
/// It waits briefly for a `sealblk map` to leave, because that process disconnects only after its device has gone.
pub fn machine_of(disk: &DiskFile) -> Result<Option<InUse>, DiskError> {
    poll_while(PAUSE, BRIDGE_PATIENCE, || connected_to(disk), |user| matches!(user, Ok(Some(InUse::Bridge { .. }))))
}

fn connected_to(disk: &DiskFile) -> Result<Option<InUse>, DiskError> {
    for place in [disk.socket.clone(), disk.folder()].into_iter().flatten() {
        if let Some(machine) = status_at(&place)?.and_then(|status| status.device.machine) {
            return Ok(Some(machine.into()));
        }
    }
    Ok(None)
}

/// The status of the process that serves a socket or a folder. `None` if there is no such process.
pub(crate) fn status_at(place: &Path) -> Result<Option<VolumeStatus>, DiskError> {
    Ok(volume_status(place).map_err(|source| ManagerError::Silent { place: place.to_owned(), source })?)
}

/// Whether a disk has a block device, or gets one at the next boot.
pub fn is_mapped(root: &Root, name: &str) -> bool {
    let mapping = Mapping::new(root.device_link(name));
    mapping.state() != MappingState::Absent || root.map_at_boot(name).is_symlink()
}

/// How long a `sealblk map` that is ending may take to flush and disconnect.
const BRIDGE_PATIENCE: Duration = Duration::from_secs(3);
const PAUSE: Duration = Duration::from_millis(50);
/// How long a command waits for a restart. A start takes some seconds longer for each copy that does not answer.
const RESTART_PATIENCE: Duration = Duration::from_secs(20);
/// How long a virtual machine takes to connect again. QEMU usually tries once a second.
pub(crate) const RECONNECTION_TIME: Duration = Duration::from_secs(3);
const RESTART_LOOK: Duration = Duration::from_millis(200);

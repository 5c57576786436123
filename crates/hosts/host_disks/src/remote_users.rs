//! Asks the other hosts of a site whether a virtual machine uses a volume, and answers that question.
//!
//! The copies know only a writer. A machine has none while its service restarts, and a paused machine may have none.

use std::path::Path;
use std::time::{Duration, Instant};

use uuid::Uuid;

use crate::backlog::waiting_at;
use crate::libvirt::{Domain, notes};
use crate::users::{RECONNECTION_TIME, status_at};
use crate::{DiskError, Host, Root};
use manager::installed::DiskFile;
use manager::orders::site::{Inquiry, RemoteUsage, Usage};
use manager::wrapped_keys::site_of;
use manager::{Handle, Kind, ManagerError};
use model::NodeName;
use process::wait;
use view_store::ViewStoreError;

/// The use of a volume on this host. `None` if no machine has it.
pub fn usage_of(root: &Root, disks: &[DiskFile], volume: Uuid) -> Option<Usage> {
    let socket = socket_of(disks, volume);
    let at_socket = socket.and_then(usage_at);
    if matches!(at_socket, Some(Usage::Machine(_))) {
        return at_socket;
    }
    // A paused VM does not connect to a service that has restarted.
    if let Some(domain) = socket.and_then(|socket| Domain::running_with(root, socket)) {
        return Some(Usage::Machine(domain.name));
    }
    if notes::is_reserved(root, volume) { Some(Usage::Starting { has_client: true }) } else { at_socket }
}

/// As [`usage_of`], but only for a VM of libvirt that neither starts nor migrates.
pub fn arrival_at(root: &Root, disks: &[DiskFile], volume: Uuid) -> Option<Usage> {
    let domain = Domain::running_with(root, socket_of(disks, volume)?)?;
    (!domain.is_in_transit).then_some(Usage::Machine(domain.name))
}

fn socket_of(disks: &[DiskFile], volume: Uuid) -> Option<&Path> {
    disks.iter().find(|disk| !disk.is_read_only && disk.replicated_id() == Some(volume))?.socket.as_deref()
}

fn usage_at(path: &Path) -> Option<Usage> {
    let Ok(Some(status)) = status_at(path) else {
        // systemd keeps the listener during a restart.
        return waiting_at(path).map(|waiting| Usage::Starting { has_client: waiting > 0 });
    };
    let may_connect = match status.device.machine {
        Some(machine) if !machine.has_left => return Some(Usage::Machine(machine.name)),
        Some(_) => true,
        None => Duration::from_micros(status.device.activity.elapsed_us) < RECONNECTION_TIME,
    };
    let has_client = waiting_at(path).is_some_and(|waiting| waiting > 0);
    (may_connect || has_client).then_some(Usage::Starting { has_client })
}

/// Asks all other hosts. Those that do not answer are left out.
pub(crate) fn ask(volume: &Handle) -> Result<Vec<RemoteUsage>, DiskError> {
    let Kind::Copies(replicated) = volume.kind()? else { return Ok(Vec::new()) };
    let Some(mut store) = site_of(replicated.options())? else { return Ok(Vec::new()) };
    let tls = replicated.host()?.tls.current();
    Ok(RemoteUsage::ask(&mut *store, None, Inquiry::Machine(replicated.id), &tls)?)
}

/// Finds another host on which a machine would lose its disk if the volume were deleted. Waits for services that start.
///
/// A volume that cannot be looked up has no such host, because its deletion meets the same error. But a store that is away
/// may be back by then.
pub(crate) fn host_with_machine(host: &Host, disk: &DiskFile) -> Result<Option<NodeName>, DiskError> {
    if disk.replicated_id().is_none() {
        return Ok(None);
    }
    match host.volume_of(disk).and_then(|volume| await_answers(&volume)) {
        Err(error @ DiskError::Manager(ManagerError::Views(ViewStoreError::Unavailable { .. }))) => Err(error),
        found => Ok(found.unwrap_or_default()),
    }
}

/// Asks until some host has a machine, or no service starts any more.
fn await_answers(volume: &Handle) -> Result<Option<NodeName>, DiskError> {
    let deadline = Instant::now() + START_PATIENCE;
    loop {
        let usages = ask(volume)?;
        if usages.is_empty() || matches!(volume.is_deleted(), Ok(true)) {
            return Ok(None);
        }
        // A paused machine does not connect to a service that starts.
        let is_late = Instant::now() >= deadline;
        let counts = |remote: &RemoteUsage| is_late || remote.has_machine();
        if let Some(remote) = usages.into_iter().find(counts) {
            return Ok(Some(remote.node));
        }
        wait::pause(LOOK);
    }
}

/// How long a service may take to start, and to show that it has no machine.
const START_PATIENCE: Duration = Duration::from_secs(20);
const LOOK: Duration = Duration::from_millis(200);

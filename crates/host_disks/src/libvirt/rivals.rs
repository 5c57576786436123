//! Checks that no VM on another host has a disk.
//!
//! `serve` refuses a second guest by itself, but only once that guest runs, and it lets the disk of a paused VM go.

use std::thread;
use std::time::{Duration, Instant};

use super::VmRefusal;
use crate::{DiskError, Host};
use block_io::statistics::Machine;
use manager::handle::StateElsewhere;
use manager::installed::DiskFile;
use manager::{Handle, Kind};
use model::ClaimKind;
use replication::presence::Availability;

/// Finds the reason why a VM on this host would not get a disk from another host, or must not take it.
pub fn find_rival(host: &Host, disk: &DiskFile) -> Result<Option<VmRefusal>, DiskError> {
    if disk.is_read_only || disk.replicated_id().is_none() {
        return Ok(None);
    }
    find_elsewhere(&host.volume_of(disk)?)
}

/// As [`find_rival`], for a volume that need not be attached.
///
/// The copies take the guest of a host that has just died for running. So this may wait until that host's lease ends.
pub(super) fn find_elsewhere(volume: &Handle) -> Result<Option<VmRefusal>, DiskError> {
    let Kind::Copies(replicated) = volume.kind()? else { return Ok(None) };
    let own_node = replicated.host()?.node;
    let begun = Instant::now();
    loop {
        let view = replicated.view()?;
        let has_lease_ended = begun.elapsed() > Duration::from_millis(view.lease_ms.into());
        let is_running = match replicated.availability(&view)? {
            Availability::Free => return Ok(None),
            Availability::Unknown => return Ok(Some(VmRefusal::NoCopyAnswers)),
            Availability::AtRest => false,
            Availability::Running => view.claim_kind() == Some(ClaimKind::Service),
        };
        let Some(node) = view.serving_node().filter(|node| **node != own_node).cloned() else { return Ok(None) };
        if let StateElsewhere::Served(status) = volume.state_elsewhere()
            && let Some(Machine { name, has_left: false, .. }) = status.device.machine
        {
            return Ok(Some(VmRefusal::MachineElsewhere { name, node }));
        }
        if !is_running {
            return Ok(None);
        }
        if has_lease_ended {
            return Ok(Some(VmRefusal::InUseElsewhere { node }));
        }
        thread::sleep(LOOK);
    }
}

const LOOK: Duration = Duration::from_millis(200);

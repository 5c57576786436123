//! Checks that no VM on another host has a disk.
//!
//! `serve` refuses a second guest by itself, but only once that guest runs.

use std::time::{Duration, Instant};

use super::VmRefusal;
use crate::remote_users;
use crate::{DiskError, Host};
use manager::installed::DiskFile;
use manager::orders::site::{RemoteUsage, Usage};
use manager::wrapped_keys::site_of;
use manager::{Handle, Kind, VolumeOptions};
use model::ClaimKind;
use process::wait::{self, poll_while};
use replication::presence::Availability;
use view_store::ViewStoreError;
use view_store::site::RecordKind;

/// Finds the reason why a VM on this host would not get a disk from another host, or must not take it.
pub fn find_rival(host: &Host, disk: &DiskFile) -> Result<Option<VmRefusal>, DiskError> {
    if !can_change_hosts(disk) {
        return Ok(None);
    }
    find_elsewhere(&host.volume_of(disk)?)
}

/// Whether VMs on other hosts of the site could claim a disk's volume.
pub(super) fn can_change_hosts(disk: &DiskFile) -> bool {
    !disk.is_read_only && disk.replicated_id().is_some()
}

/// Fails unless the store of views answers soon. The death of a host may have left etcd without a leader for a moment.
pub(super) fn await_store(options: &VolumeOptions) -> Result<(), DiskError> {
    let Some(mut store) = site_of(options)? else { return Ok(()) };
    let list = || store.list(RecordKind::Host);
    poll_while(LOOK, ELECTION_TIME, list, |listed| matches!(listed, Err(ViewStoreError::Unavailable { .. })))?;
    Ok(())
}

/// As [`find_rival`], for a volume that need not be attached.
///
/// The copies take the guest of a host that has just died for running. So this may wait until that host's lease ends.
pub(super) fn find_elsewhere(volume: &Handle) -> Result<Option<VmRefusal>, DiskError> {
    if let Some(refusal) = ask_hosts(volume)? {
        return Ok(Some(refusal));
    }
    let Kind::Copies(replicated) = volume.kind()? else { return Ok(None) };
    let own_node = replicated.host()?.node;
    let begun = Instant::now();
    loop {
        let view = replicated.view()?;
        let has_lease_ended = begun.elapsed() > Duration::from_millis(view.lease_ms.into());
        match replicated.availability(&view)? {
            Availability::Running if view.claim_kind() == Some(ClaimKind::Service) => {}
            Availability::Unknown => return Ok(Some(VmRefusal::NoCopyAnswers)),
            Availability::Running | Availability::AtRest | Availability::Free => return Ok(None),
        }
        let Some(node) = view.serving_node().filter(|node| **node != own_node).cloned() else { return Ok(None) };
        if has_lease_ended {
            return Ok(Some(VmRefusal::InUseElsewhere { node }));
        }
        wait::pause(LOOK);
    }
}

/// Asks all other hosts for a VM with the volume. The view does not name the host at which a paused VM has arrived.
///
/// Of two hosts on which a VM is just starting, the one whose name comes later gives way.
pub(super) fn ask_hosts(volume: &Handle) -> Result<Option<VmRefusal>, DiskError> {
    let Kind::Copies(replicated) = volume.kind()? else { return Ok(None) };
    let own_node = replicated.host()?.node;
    let deadline = Instant::now() + GIVING_WAY_TIME;
    loop {
        let mut starting = Vec::new();
        for RemoteUsage { node, usage } in remote_users::ask(volume)? {
            match usage {
                Usage::Machine(name) => return Ok(Some(VmRefusal::MachineElsewhere { name, node })),
                Usage::Starting { has_client: true } => starting.push(node),
                Usage::Starting { has_client: false } => {}
            }
        }
        let Some(node) = starting.into_iter().min() else { return Ok(None) };
        if node < own_node || Instant::now() >= deadline {
            return Ok(Some(VmRefusal::StartsElsewhere { node }));
        }
        wait::pause(LOOK);
    }
}

const GIVING_WAY_TIME: Duration = Duration::from_secs(10);
const ELECTION_TIME: Duration = Duration::from_secs(10);
const LOOK: Duration = Duration::from_millis(200);

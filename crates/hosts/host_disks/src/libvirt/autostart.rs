//! Starts a VM that comes with its host, once its disks can be had.
//!
//! libvirt starts such VMs one after the other, and tries each only once. A VM that waited for a disk would keep the others down,
//! among them perhaps the router that the disk needs. So its start fails at once, and a service of its own tries again.

use std::fs;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::domain::ACTIVE;
use super::notes::{Note, Notes};
use super::start::{Start, VmStart, is_rival};
use super::{Domain, VmRefusal, virsh};
use crate::namesakes::Names;
use crate::{DiskError, Host, Root, Service};
use model::NodeName;
use process::wait::{self, FOREVER, poll_until};

/// A VM that waits for its disks.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub struct Waiting {
    pub vm: String,
    /// Why the VM has not started at the last try.
    pub reason: String,
}

/// A VM that has moved, and still has `virsh autostart` on this host.
pub struct LeftBehind {
    pub vm: String,
    /// The node on which the VM has last run.
    pub home: NodeName,
}

/// Why a VM starts without a person.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Cause {
    /// The VM has `virsh autostart`.
    Autostart,
    /// The VM ran when the host was shut down, and `libvirt-guests` brings it back.
    Resumption,
}

impl Cause {
    pub fn of(root: &Root, domain: &Domain) -> Option<Cause> {
        let resumed = fs::read_to_string(root.below(RESUMED)).unwrap_or_default();
        if resumed.contains(&domain.id.to_string()) {
            return Some(Cause::Resumption);
        }
        domain.autostart_since(root).map(|_| Cause::Autostart)
    }
}

/// Whether a VM's `virsh autostart` has made libvirt try it at this boot.
pub(super) fn is_since_boot(root: &Root, domain: &Domain) -> bool {
    let boot = root.below(ACTIVE).join("autostarted").metadata().and_then(|file| file.modified());
    boot.is_ok_and(|boot| domain.autostart_since(root) < Some(boot))
}

/// The VMs of a host that wait.
pub fn waiting(root: &Root) -> Vec<Waiting> {
    Note::Waiting.of_all(root).iter().filter_map(|text| serde_json::from_str(text).ok()).collect()
}

/// The VMs that this host would start at its next boot, although they have moved. Their new host may have saved them.
pub fn left_behind(host: &Host) -> Vec<LeftBehind> {
    let mut domains = Domain::all(&host.root);
    domains.retain(|domain| !domain.is_active && domain.autostart_since(&host.root).is_some());
    if domains.is_empty() {
        return Vec::new();
    }
    let Some(names) = Names::on_drive(host) else { return Vec::new() };
    let left_behind = |domain: Domain| Some(LeftBehind { home: names.other_home(host, domain.id)?, vm: domain.name });
    domains.into_iter().filter_map(left_behind).collect()
}

/// Has the service of a VM run [`start_when_ready`]. That service is enabled while the VM is to be resumed.
pub(super) fn defer(host: &Host, domain: &Domain, cause: Cause, reason: &DiskError) -> Result<(), DiskError> {
    let notes = Notes::of(&host.root, domain.id);
    Waiting { vm: domain.name.clone(), reason: reason.to_string() }.leave(&notes)?;
    let service = service_of(host, domain.id);
    // `libvirt-guests` forgets the VM after this try, and the host may boot again before the disks can be had.
    if cause == Cause::Resumption {
        service.enable()?;
    }
    Ok(service.start_in_background()?)
}

/// Whether `libvirt-guests` is bringing the host's VMs back, one after the other.
pub(super) fn is_resuming(host: &Host) -> bool {
    libvirt_guests(host).property("ActiveState").is_ok_and(|state| state == "activating")
}

fn service_of(host: &Host, vm: Uuid) -> Service {
    Service::new(host.systemd.clone(), format!("sealblk-vm@{vm}"))
}

fn libvirt_guests(host: &Host) -> Service {
    Service::new(host.systemd.clone(), "libvirt-guests".to_owned())
}

/// Tries to start a VM until it has got its disks, runs elsewhere, or is no longer meant to start.
pub fn start_when_ready(host: &Host, vm: Uuid) -> Result<(), DiskError> {
    let notes = Notes::of(&host.root, vm);
    let service = service_of(host, vm);
    let find = || Domain::all(&host.root).into_iter().find(|domain| domain.id == vm);
    if service.state()?.is_enabled {
        // The note of an earlier boot is gone.
        if let (None, Some(domain)) = (Waiting::read(&notes), find()) {
            let reason = VmRefusal::NotReady.to_string();
            Waiting { vm: domain.name, reason }.leave(&notes)?;
        }
        revive_libvirt_guests(host)?;
    }
    // The hook removes the note when the VM gets its disks.
    while let Some(waiting) = Waiting::read(&notes) {
        let is_resumed = service.state()?.is_enabled;
        let is_wanted = |domain: &Domain| is_resumed || domain.autostart_since(&host.root).is_some();
        let Some(domain) = find().filter(|domain| !domain.is_active && is_wanted(domain)) else { break };
        let (reason, pause) = match (VmStart { host, domain: &domain }).provide_disks(Start::Usual) {
            Ok(()) => match virsh::start(vm) {
                Ok(()) => {
                    log::info!("started the VM {}", domain.name);
                    break;
                }
                Err(error) => (error.to_string(), LIBVIRT_PAUSE),
            },
            Err(error) if is_rival(&error) => {
                log::warn!("the VM {} stays off: {error}", domain.name);
                break;
            }
            Err(error) => (error.to_string(), PAUSE),
        };
        notes.take(Note::Reserving);
        if reason != waiting.reason {
            log::warn!("the VM {} waits: {reason}", domain.name);
            Waiting { reason, ..waiting }.leave(&notes)?;
        }
        wait::pause(pause);
    }
    notes.take(Note::Waiting);
    if service.state()?.is_enabled {
        service.disable()?;
    }
    Ok(())
}

/// Starts `libvirt-guests` again, which has failed with the VM's start. It would otherwise not look after the guests at the next shutdown.
fn revive_libvirt_guests(host: &Host) -> Result<(), DiskError> {
    let service = libvirt_guests(host);
    poll_until(PAUSE, FOREVER, || !is_resuming(host));
    if service.property("ActiveState")? == "failed" {
        service.start_in_background()?;
    }
    Ok(())
}

impl Waiting {
    fn read(notes: &Notes) -> Option<Waiting> {
        serde_json::from_str(&notes.read(Note::Waiting)?).ok()
    }

    fn leave(&self, notes: &Notes) -> Result<(), DiskError> {
        notes.leave(Note::Waiting, &serde_json::to_string(self).expect("a record of strings"))
    }
}

/// The file with the ids of the VMs that `libvirt-guests` has yet to bring back.
const RESUMED: &str = "/var/lib/libvirt/libvirt-guests";
const PAUSE: Duration = Duration::from_secs(2);
/// The pause after libvirt has refused the start, which it logs each time.
const LIBVIRT_PAUSE: Duration = Duration::from_secs(15);

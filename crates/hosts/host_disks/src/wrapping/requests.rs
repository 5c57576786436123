//! Wraps the key of a disk that a user keeps outside `/etc/sealblk`, or takes its wrapped forms away again.

use super::ledger::{KnownTarget, Ledger};
use super::{WrappingError, evidence, required_ring, site_targets, with_own_defaults};
use crate::{DiskError, Host};
use backup::{Archive, Target};
use manager::{Handle, ManagerError, wrapped_keys};
use model::DiskName;

/// Stores the wrapped key of a disk with its volume. [`wrap_all`](super::wrap_all) then gives it to the disk's backups.
pub fn wrap(host: &Host, name: &DiskName) -> Result<(), DiskError> {
    let host = &with_own_defaults(host);
    required_ring(host)?;
    let _lock = host.lock_settled(name)?;
    let volume = host.volume_of(&host.read_disk(name)?)?;
    let id = volume.id()?;
    Ledger::of(&host.root).change(|entries| _ = entries.requested.insert(id))?;
    wrapped_keys::store_on_request(&volume)?;
    if wrapped_keys::is_kept_elsewhere(&volume)? {
        return Err(WrappingError::NotWrapped(name.clone()).into());
    }
    Ok(())
}

/// Deletes the wrapped key of a disk from its volume and its backups. Returns the targets of other hosts that this one does not
/// reach. The volume comes first, as its wrapped key would give the backups theirs again.
pub fn withdraw(host: &Host, name: &DiskName) -> Result<Vec<KnownTarget>, DiskError> {
    let host = &with_own_defaults(host);
    let _lock = host.lock_settled(name)?;
    let disk = host.read_disk(name)?;
    if !disk.has_key_elsewhere() {
        return Err(WrappingError::KeyNotElsewhere(name.clone()).into());
    }
    let volume = host.volume_of(&disk)?;
    let targets = Targets::open(host)?;
    wrapped_keys::withdraw(&volume)?;
    let id = volume.id()?;
    Ledger::of(&host.root).change(|entries| _ = entries.requested.remove(&id))?;
    for target in &targets.reached {
        withdraw_from(host, &volume, target)?;
    }
    Ok(targets.unreached)
}

fn withdraw_from(host: &Host, volume: &Handle, target: &Target) -> Result<(), DiskError> {
    let archive = Archive::new(target, volume.id()?);
    if archive.wrapping_keys().map_err(ManagerError::from)?.is_empty() {
        return Ok(());
    }
    withdraw_keys(host, target, archive)
}

/// Deletes the wrapped keys of an archive, and lets the status know.
pub(crate) fn withdraw_keys(host: &Host, target: &Target, archive: Archive<'_>) -> Result<(), DiskError> {
    archive.withdraw_keys().map_err(ManagerError::from)?;
    evidence::note_archive(host, target, archive.volume, evidence::ArchiveEvent::Deleted)
}

/// All targets of a host and its site.
pub(crate) struct Targets {
    pub reached: Vec<Target>,
    /// The targets that only other hosts reach.
    pub unreached: Vec<KnownTarget>,
}

impl Targets {
    /// Opens the targets. Fails if one of this host's own is away.
    pub fn open(host: &Host) -> Result<Targets, DiskError> {
        let own = Ledger::of(&host.root).targets()?;
        let mut targets = Targets { reached: Vec::new(), unreached: Vec::new() };
        for known in &own {
            let away = |source| WrappingError::TargetAway { place: known.place.clone(), source: Box::new(source) };
            targets.reached.push(known.open().map_err(away)?);
        }
        for other in site_targets::of_other_hosts(host, &own)? {
            match other.target.open() {
                Ok(target) => targets.reached.push(target),
                Err(_) => targets.unreached.push(other.target),
            }
        }
        Ok(targets)
    }
}

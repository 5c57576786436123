//! Wraps the key of a disk that a user keeps outside `/etc/sealblk`, or takes its wrapped forms away again.

use uuid::Uuid;

use super::ledger::{KnownTarget, Ledger, Predecessor};
use super::targets::Targets;
use super::{WrappingError, evidence, required_ring, with_own_defaults};
use crate::key_holders::{Holder, Search};
use crate::old_keys::predecessors;
use crate::{DiskError, Host};
use backup::{Archive, BackupError, Target};
use crypto::xts::XtsKey;
use keys::ring::KeyId;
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

/// The places in which a withdrawn key may stay.
pub struct Withdrawn {
    /// The targets of other hosts that this one does not reach.
    pub unreached: Vec<KnownTarget>,
    /// The other volumes that have the same key, as after a restore.
    pub same_key: Vec<Holder>,
    /// The backups of other volumes that have the disk's key or its name, and keep their wrapped keys.
    pub related: Vec<RelatedBackups>,
    /// True if other hosts may have attached the disk, and have its key in a file.
    pub is_replicated: bool,
    /// The clones that still read the disk.
    pub clones: Vec<String>,
}

/// The backups of the volume that a disk has had before a rekey or a restore.
pub struct RelatedBackups {
    pub place: String,
    pub volume: Uuid,
    /// True if their key also opens the disk as it is now.
    pub has_same_key: bool,
}

/// Deletes the wrapped key of a disk from its volume and its backups. The volume comes first, as its wrapped key would give the backups theirs again.
pub fn withdraw(host: &Host, name: &DiskName) -> Result<Withdrawn, DiskError> {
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
    let search = Search { keys: Vec::from_iter(volume.key()?), ids: &[], own_volumes: &[id] };
    let same_key = search.run(host, &host.other_disks(&disk)?)?;
    let clones = volume.clones().into_iter().flatten().map(|(_, clone)| clone.name).collect();
    let key = volume.key()?;
    let earlier = predecessors(&Ledger::of(&host.root).read()?, key.map(KeyId::of));
    let mut related = Vec::new();
    for target in &targets.reached {
        related.extend(related_in(target, name, key, &earlier).map_err(ManagerError::from)?);
    }
    Ok(Withdrawn { unreached: targets.unreached, same_key, related, is_replicated: disk.is_replicated(), clones })
}

fn related_in(
    target: &Target,
    name: &DiskName,
    key: Option<&XtsKey>,
    earlier: &[Predecessor],
) -> Result<Vec<RelatedBackups>, BackupError> {
    let mut related = Vec::new();
    for archive in Archive::all(target)? {
        if wrapped_keys::archive::wrapping_keys(archive)?.is_empty() {
            continue;
        }
        let Some(newest) = archive.newest_usable_manifest()? else { continue };
        let has_same_key = key.is_some_and(|key| newest.check_key(key).is_ok());
        let is_earlier = earlier.iter().any(|one| one.volume == archive.volume);
        if has_same_key || is_earlier || newest.disk.name == name.as_str() {
            related.push(RelatedBackups { place: target.place().to_string(), volume: archive.volume, has_same_key });
        }
    }
    Ok(related)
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

//! Proves each night that the wrapping key opens a disk's backups.

use super::NightlyDisk;
use backup::{Archive, Manifest, Target};
use keys::ring::KeyRing;
use manager::operations::backup::BackupKey;
use manager::wrapped_keys::archive::{self, StoredKey};
use manager::{Handle, ManagerError, wrapped_keys};

/// Tries the wrapped key in a disk's target, replaces one that does not open, and notes the result in the disk's state.
/// `note_target` gets the target before it stores a key.
pub fn prove(disk: &mut NightlyDisk, target: &Target, note_target: fn(&Target)) {
    disk.state.key = try_and_mend(&disk.volume, target, note_target).unwrap_or_else(|error| {
        log::warn!("the wrapped key in the backups of {} was not tried: {error}", disk.volume);
        BackupKey::Untried
    });
    if disk.state.key == BackupKey::Broken {
        log::error!("the wrapping key does not open the backups of {}", disk.volume);
    }
}

fn try_and_mend(volume: &Handle, target: &Target, note_target: fn(&Target)) -> Result<BackupKey, ManagerError> {
    let archive = Archive::new(target, volume.id()?);
    let Some(newest) = archive.newest_usable_manifest()? else {
        return Ok(if matches!(volume.key(), Ok(None)) { BackupKey::Unneeded } else { BackupKey::Untried });
    };
    let options = volume.options()?;
    let Some(ring) = archive::ring_for(volume)? else {
        // The target may have a key from the time before `backup-keys: off`.
        let ring = wrapped_keys::ring_of(options)?;
        return Ok(archive::examine(ring.as_ref(), archive, &newest)?.as_recorded(false));
    };
    if let StoredKey::Opens(id) = archive::examine(Some(&ring), archive, &newest)? {
        return Ok(BackupKey::Opens(id));
    }
    note_target(target);
    match store(volume, &ring, archive, &newest) {
        Ok(()) => log::info!("the backups of {volume} have got their wrapped key anew"),
        Err(error) => log::warn!("the backups of {volume} do not get their wrapped key: {error}"),
    }
    Ok(archive::examine(Some(&ring), archive, &newest)?.as_recorded(true))
}

fn store(volume: &Handle, ring: &KeyRing, archive: Archive<'_>, newest: &Manifest) -> Result<(), ManagerError> {
    let key = volume.key()?.ok_or_else(|| ManagerError::usage("the disk's settings name no key"))?;
    newest.check_key(key)?;
    archive::put(ring, archive, key)
}

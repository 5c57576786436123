//! The wrapped key in the folder of a volume. It goes where the folder goes, and is deleted with the volume.

use std::fs::File;
use std::io;
use std::path::Path;

use super::{Unwrapped, is_in_cluster, opening_ring_of, ring_of};
use crate::{Handle, ManagerError, VolumeOptions};
use crypto::xts::XtsKey;
use disk_format::{Cipher, WRAPPED_KEY_FILE};
use keys::ring::{KeyId, KeyRing};
use keys::wrapped::{UnwrapError, WrappedKey};
use process::durable::{Access, create_for_move, move_durably, remove_durably, shred, sync_folder_of};
use process::small_file;
use volume::Volume;

/// Loads the key of a folder from its record. `None` if the folder has no record, or this host no wrapping key.
pub fn load(options: &VolumeOptions, dir: &Path) -> Result<Option<XtsKey>, ManagerError> {
    if !dir.join(WRAPPED_KEY_FILE).exists() {
        return Ok(None);
    }
    let Some(ring) = opening_ring_of(options)? else { return Ok(None) };
    Ok(get(&ring, dir)?.map(|found| found.key))
}

/// The key of a folder, from a key that a user has given.
pub struct GivenKey {
    pub key: XtsKey,
    /// The given key, if that is the wrapping key which opens the folder's record.
    pub wrapping_key: Option<XtsKey>,
}

/// Takes a given key for the wrapping key of a folder's record, or else for the folder's own key.
pub fn open_with(given: XtsKey, dir: &Path) -> GivenKey {
    let ring = KeyRing::of_key(given);
    match get(&ring, dir) {
        Ok(Some(found)) => GivenKey { key: found.key, wrapping_key: Some(ring.present) },
        Ok(None) | Err(_) => GivenKey { key: ring.present, wrapping_key: None },
    }
}

/// Deletes the record in a folder.
pub(super) fn withdraw(volume: &Handle, dir: &Path) -> Result<(), ManagerError> {
    // The disk's key file may have the wrapping key, so the folder must open without its record.
    Volume::elsewhere(disk_format::read_superblock(dir)?, volume.options()?.load_key(None)?.as_ref())?;
    let path = dir.join(WRAPPED_KEY_FILE);
    shred(&path).map_err(|source| ManagerError::Open { path, source })
}

/// Reads and opens the record in a folder. `None` if there is none.
pub fn get(ring: &KeyRing, dir: &Path) -> Result<Option<Unwrapped>, ManagerError> {
    let path = dir.join(WRAPPED_KEY_FILE);
    let content = match small_file::read(&path, 1) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        read => read.map_err(|source| ManagerError::Open { path, source })?,
    };
    let volume = disk_format::read_superblock(dir)?.id;
    match ring.open(volume, &content) {
        Ok(found) => Ok(Some(found)),
        Err(source) => Err(ManagerError::WrappedKey { volume, file: ring.file.clone(), source }),
    }
}

/// The wrapping key that the record in a folder names.
pub fn wrapping_key_of(dir: &Path) -> Option<KeyId> {
    let content = small_file::read(&dir.join(WRAPPED_KEY_FILE), 1).ok()?;
    WrappedKey::parse(&content).ok()?.wrapping_key
}

/// Wraps the record in a folder anew, if only an earlier wrapping key opens it.
pub fn rewrap(ring: &KeyRing, dir: &Path) -> Result<(), ManagerError> {
    match get_unless_foreign(ring, dir)? {
        Some(found) if found.is_outdated => put(ring, dir, &found.key, found.serial.as_deref()),
        // A command that was killed may have written the record, which is then not durable yet.
        Some(_) => {
            let path = dir.join(WRAPPED_KEY_FILE);
            sync_folder_of(&path).map_err(|source| ManagerError::Open { path, source })
        }
        None => Ok(()),
    }
}

/// Stores the record unless the present wrapping key opens the one that is there.
pub(super) fn store_if_missing(volume: &Handle, dir: &Path, serial: Option<&str>) -> Result<(), ManagerError> {
    let options = volume.options()?;
    let Some(ring) = ring_of(options)? else { return Ok(()) };
    let superblock = disk_format::read_superblock(dir)?;
    if superblock.cipher == Cipher::None || is_in_cluster(options) {
        return Ok(());
    }
    if let Some(found) = get_unless_foreign(&ring, dir)? {
        let serial = serial.or(found.serial.as_deref());
        let is_current = !found.is_outdated && serial == found.serial.as_deref();
        return if is_current { Ok(()) } else { put(&ring, dir, &found.key, serial) };
    }
    let Some(key) = volume.key()? else { return Ok(()) };
    // Checks the key.
    Volume::elsewhere(superblock, Some(key))?;
    put(&ring, dir, key, serial)
}

/// As [`get`], but a record that is damaged, or wrapped under a key of another host, counts as none.
pub fn get_unless_foreign(ring: &KeyRing, dir: &Path) -> Result<Option<Unwrapped>, ManagerError> {
    match get(ring, dir) {
        Err(ManagerError::WrappedKey { source: UnwrapError::Mismatch { .. } | UnwrapError::Damaged, .. }) => Ok(None),
        found => found,
    }
}

/// Creates or replaces the record in a folder. The caller has checked that `key` opens the volume.
pub fn put(ring: &KeyRing, dir: &Path, key: &XtsKey, serial: Option<&str>) -> Result<(), ManagerError> {
    let content = ring.wrap(disk_format::read_superblock(dir)?.id, key, serial);
    let path = dir.join(WRAPPED_KEY_FILE);
    let draft = dir.join(format!("{WRAPPED_KEY_FILE}.new"));
    let write = || {
        // A command and the service `sealblk-keys` may both find the record missing, and have one name for their drafts.
        let turn = ring.file.is_file().then(|| File::open(&ring.file)).and_then(Result::ok);
        turn.iter().try_for_each(File::lock)?;
        // The folder may belong to another user, whose link must not lead root to another file.
        remove_durably(&draft)?;
        create_for_move(&draft, Access::Exactly(0o644), &content)?;
        move_durably(&draft, &path)
    };
    write().map_err(|source| ManagerError::Open { path: path.clone(), source })
}

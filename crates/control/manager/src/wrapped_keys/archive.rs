//! The wrapped key beside the backups of a volume. It is deleted with the last of them.

use super::{is_in_cluster, is_kept_elsewhere, ring_of};
use crate::operations::backup::BackupKey;
use crate::{Handle, ManagerError, VolumeOptions, defaults};
use backup::{Archive, BackupError, Manifest};
use crypto::xts::XtsKey;
use keys::ring::{KeyId, KeyRing};
use keys::wrapped::{UnwrapError, WrappedKey};

/// The outcome of [`examine`].
#[derive(Debug)]
pub enum StoredKey {
    /// This wrapping key opens it, and it fits the manifest.
    Opens(KeyId),
    Missing,
    /// A user has erased the disk, or has taken its key out of the target.
    Withdrawn,
    /// It is named after another wrapping key, and looks whole.
    Foreign,
    /// It is named after a key of the ring, and yields no key for the backups.
    Damaged(BackupError),
    /// It is named after another wrapping key, and no key could open it.
    Malformed(BackupError),
}

impl StoredKey {
    /// What is wrong with the key. `None` also if there is none, or only one of another site.
    pub fn into_damage(self) -> Option<BackupError> {
        match self {
            StoredKey::Damaged(error) | StoredKey::Malformed(error) => Some(error),
            StoredKey::Opens(_) | StoredKey::Missing | StoredKey::Withdrawn | StoredKey::Foreign => None,
        }
    }

    /// The form for the record of nightly backups. `is_expected` is true if this host is meant to have stored a key.
    pub fn as_recorded(&self, is_expected: bool) -> BackupKey {
        match self {
            StoredKey::Opens(id) => BackupKey::Opens(*id),
            StoredKey::Withdrawn => BackupKey::Absent,
            StoredKey::Missing | StoredKey::Foreign if !is_expected => BackupKey::Absent,
            _ => BackupKey::Broken,
        }
    }
}

/// Loads the wrapping keys, if the backups of a volume are to have its key.
pub fn ring_for(volume: &Handle) -> Result<Option<KeyRing>, ManagerError> {
    let options = volume.options()?;
    let given = volume.given_wrapping_key();
    if given.is_some() && !are_keys_allowed(options)? {
        return Err(ManagerError::usage(
            "the defaults have `backup-keys: off`, and the saved file alone will NOT open it. `sealblk disk attach` writes a key file",
        ));
    }
    if is_in_cluster(options) || !are_keys_allowed(options)? || is_kept_elsewhere(volume)? {
        return Ok(None);
    }
    match (ring_of(options)?, given) {
        (None, Some(given)) => Ok(Some(KeyRing::of_key(given.try_clone()?))),
        (own, _) => Ok(own),
    }
}

/// Whether the host's defaults let targets have wrapped keys.
pub fn are_keys_allowed(options: &VolumeOptions) -> Result<bool, ManagerError> {
    let Some(file) = &options.defaults else { return Ok(true) };
    Ok(defaults::allows_keys_in_backups(&defaults::read(file)?))
}

/// Reads and opens the key of an archive. `None` if the archive has none that the ring opens.
pub fn get(ring: &KeyRing, archive: Archive<'_>) -> Result<Option<XtsKey>, ManagerError> {
    for id in ring.keys().map(KeyId::of) {
        let Some(content) = archive.wrapped_key(&id.to_string())? else { continue };
        match ring.open(archive.volume, &content) {
            Ok(found) => return Ok(Some(found.key)),
            Err(UnwrapError::Damaged | UnwrapError::Mismatch { .. }) => {
                log::warn!("the wrapped key in the backups of volume {} is damaged", archive.volume);
            }
            Err(source) => {
                return Err(ManagerError::WrappedKey { volume: archive.volume, file: ring.file.clone(), source });
            }
        }
    }
    Ok(None)
}

/// Reads the wrapped key of an archive back, and tries it on a manifest. Without a ring, only its form is checked.
pub fn examine(ring: Option<&KeyRing>, archive: Archive<'_>, newest: &Manifest) -> Result<StoredKey, BackupError> {
    let stored = wrapping_keys(archive)?;
    let mut damage = None;
    for wrapping_key in ring.into_iter().flat_map(KeyRing::keys).filter(|key| stored.contains(&KeyId::of(key))) {
        match try_out(wrapping_key, archive, newest) {
            Ok(()) => return Ok(StoredKey::Opens(KeyId::of(wrapping_key))),
            Err(error) if error.is_of_one_object() => damage = Some(error),
            Err(error) => return Err(error),
        }
    }
    if let Some(damage) = damage {
        return Ok(StoredKey::Damaged(damage));
    }
    for &id in &stored {
        match read_record(archive, id) {
            // The keys of others may be withheld on purpose.
            Ok(_) | Err(BackupError::Unreadable { .. }) => {}
            Err(error) if error.is_of_one_object() => return Ok(StoredKey::Malformed(error)),
            Err(error) => return Err(error),
        }
    }
    if !stored.is_empty() {
        return Ok(StoredKey::Foreign);
    }
    Ok(if archive.are_keys_withdrawn()? { StoredKey::Withdrawn } else { StoredKey::Missing })
}

/// The wrapping keys under which an archive has its key.
pub fn wrapping_keys(archive: Archive<'_>) -> Result<Vec<KeyId>, BackupError> {
    Ok(archive.wrapping_keys()?.iter().filter_map(|name| name.parse().ok()).collect())
}

/// Fails unless the object that is named after a wrapping key yields the key of a manifest.
fn try_out(wrapping_key: &XtsKey, archive: Archive<'_>, manifest: &Manifest) -> Result<(), BackupError> {
    let id = KeyId::of(wrapping_key);
    match read_record(archive, id)?.open(wrapping_key, archive.volume) {
        Ok(key) => manifest.check_key(&key).map_err(|_| damaged(archive, id, "it is not the key of the newest backup")),
        Err(UnwrapError::Memory(error)) => Err(std::io::Error::other(error).into()),
        Err(_) => Err(damaged(archive, id, "its wrapping key does not open it")),
    }
}

fn read_record(archive: Archive<'_>, id: KeyId) -> Result<WrappedKey, BackupError> {
    let name = id.to_string();
    let content = archive.wrapped_key(&name)?.unwrap_or_default();
    match WrappedKey::parse(&content) {
        Ok(record) if record.is_well_formed() => Ok(record),
        Err(UnwrapError::Newer(format)) => {
            Err(BackupError::Newer { object: archive.key_name(&name), format: format.into() })
        }
        Ok(_) | Err(_) => Err(damaged(archive, id, "it is not a wrapped key")),
    }
}

fn damaged(archive: Archive<'_>, id: KeyId, reason: &str) -> BackupError {
    BackupError::Damaged { object: archive.key_name(&id.to_string()), reason: reason.to_owned() }
}

/// Stores the key under the present wrapping key, unless the archive has that. Then deletes what earlier ones open.
///
/// The caller has checked that `key` is the volume's.
pub fn put(ring: &KeyRing, archive: Archive<'_>, key: &XtsKey) -> Result<(), ManagerError> {
    add(ring, archive, key)?;
    for id in ring.earlier_ids() {
        // A bucket may forbid deletions. The object is useless once the earlier key is destroyed.
        if let Err(error) = archive.delete_wrapped_key(&id.to_string()) {
            log::warn!("the earlier wrapping key still opens the backups of volume {}: {error}", archive.volume);
        }
    }
    Ok(())
}

/// As [`put`], but deletes nothing.
pub fn add(ring: &KeyRing, archive: Archive<'_>, key: &XtsKey) -> Result<(), ManagerError> {
    let name = ring.id().to_string();
    // The name of the object says which key opens it.
    let content = WrappedKey::new(&ring.present, archive.volume, key).render();
    let stored = match archive.wrapped_key(&name) {
        Err(BackupError::Unreadable { .. }) => None,
        stored => stored?,
    };
    if stored.as_ref() != Some(&content) {
        archive.store_wrapped_key(&name, &content)?;
    }
    Ok(())
}

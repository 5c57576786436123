//! The wrapped key beside the backups of a volume. It is deleted with the last of them.

use super::{is_in_cluster, ring_of};
use crate::{ManagerError, VolumeOptions, defaults};
use backup::Archive;
use crypto::xts::XtsKey;
use keys::ring::{KeyId, KeyRing};
use keys::wrapped::UnwrapError;

/// Loads the wrapping keys, if the backups of a volume with these options are to have its key.
pub fn ring_for(options: &VolumeOptions) -> Result<Option<KeyRing>, ManagerError> {
    if is_in_cluster(options) || !are_keys_allowed(options)? {
        return Ok(None);
    }
    ring_of(options)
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
            Err(UnwrapError::Damaged | UnwrapError::Mismatch) => {
                log::warn!("the wrapped key in the backups of volume {} is damaged", archive.volume);
            }
            Err(source) => {
                return Err(ManagerError::WrappedKey { volume: archive.volume, file: ring.file.clone(), source });
            }
        }
    }
    Ok(None)
}

/// Stores the key under the present wrapping key, unless the archive has that. Then deletes what earlier ones open.
///
/// The caller has checked that `key` is the volume's.
pub fn put(ring: &KeyRing, archive: Archive<'_>, key: &XtsKey) -> Result<(), ManagerError> {
    let name = ring.id().to_string();
    let content = ring.wrap(archive.volume, key, None);
    if archive.wrapped_key(&name)?.as_ref() != Some(&content) {
        archive.store_wrapped_key(&name, &content)?;
    }
    for id in ring.earlier_ids() {
        // A bucket may forbid deletions. The object is useless once the earlier key is destroyed.
        if let Err(error) = archive.delete_wrapped_key(&id.to_string()) {
            log::warn!("the earlier wrapping key still opens the backups of volume {}: {error}", archive.volume);
        }
    }
    Ok(())
}

//! The key in the backup of a PVC, which the key of the PVC's namespace has wrapped.

use backup::{Archive, BackupError, Manifest, WrappedKey};
use crypto::xts::XtsKey;
use keys::secret::{self, Wrapping};
use keys::{KeyError, NamespaceKeys};

/// Wraps a volume's key for its backup. The next key of an unfinished rotation is not used, as nobody has saved it.
pub fn wrap_key(key: &XtsKey, namespace_keys: &NamespaceKeys) -> Result<WrappedKey, KeyError> {
    let Wrapping { iv, vuk, hmac } = secret::wrap(key, &namespace_keys.current)?;
    Ok(WrappedKey { iv, vuk: vuk.to_vec(), hmac })
}

/// Opens the key in a manifest. Returns `None` if the manifest has none, or if another namespace key has wrapped it.
pub fn unwrap_key(manifest: &Manifest, namespace_keys: &NamespaceKeys) -> Option<XtsKey> {
    unwrap(manifest.disk.pvc.as_ref()?.wrapped_key.as_ref()?, namespace_keys)
}

/// Opens the key of a volume in any of its backups, also a deleted one, as different namespace keys may have wrapped it.
pub fn unwrap_any_key(archive: Archive<'_>, namespace_keys: &NamespaceKeys) -> Result<Option<XtsKey>, BackupError> {
    let mut newest = None;
    for manifest in archive.usable_manifests(&archive.backups()?) {
        let manifest = manifest?;
        if let Some(key) = unwrap_key(&manifest, namespace_keys).filter(|key| manifest.check_key(key).is_ok()) {
            return Ok(Some(key));
        }
        newest.get_or_insert(manifest);
    }
    let Some(newest) = newest else { return Ok(None) };
    let mut keys = archive.earlier_keys()?.into_iter().filter_map(|wrapped| unwrap(&wrapped, namespace_keys));
    Ok(keys.find(|key| newest.check_key(key).is_ok()))
}

fn unwrap(wrapped: &WrappedKey, namespace_keys: &NamespaceKeys) -> Option<XtsKey> {
    let WrappedKey { iv, vuk, hmac } = wrapped.clone();
    let wrapping = Wrapping { iv, vuk: vuk.try_into().ok()?, hmac };
    secret::unwrap(&wrapping, namespace_keys).unwrap_or_else(|error| {
        log::warn!("the key in a backup cannot be used: {error}");
        None
    })
}

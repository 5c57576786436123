//! Names and wraps a PVC's key for a backup, and finds the key again for a restore.
//!
//! A PVC's Secret goes with the PVC, and each new PVC has another key. So a backup contains the key, wrapped under the
//! key of the namespace. One saved Secret then opens all backups of the namespace, also those of later PVCs.

use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use kube::ResourceExt;

use super::{BoundVolume, PvcBackupError, PvcBackups, PvcName};
use backup::{Archive, Manifest, WrappedKey};
use crypto::xts::XtsKey;
use keys::cluster::secret_of_volume;
use keys::names::{NAMESPACE_KEY_SECRET, SECRET_NAME_ANNOTATION, namespace_key_secret};
use keys::{KeyError, KeySource, Namespace, NamespaceKeys, ObjectName};
use manager::operations::backup::{unwrap_key, wrap_key};

/// What a backup says of its key.
pub(super) struct DescribedKey {
    /// The Secret with the key, as a key source.
    pub source: String,
    pub wrapped: Option<WrappedKey>,
}

impl PvcBackups {
    /// Names the Secret with a volume's key, and wraps the key if the PVC's namespace has it anyway. A key that a
    /// StorageClass has chosen may open the volumes of other tenants, so the key of this namespace must not open it.
    pub(super) fn describe_key(
        &self,
        name: &PvcName,
        pvc: &PersistentVolumeClaim,
        volume: &BoundVolume,
    ) -> Result<DescribedKey, PvcBackupError> {
        let key = volume.handle.key()?.ok_or(PvcBackupError::NotEncrypted)?;
        let of_volume = || DescribedKey { source: format!("kubernetes:{}", volume.name), wrapped: None };
        let secret = pvc.annotations().get(SECRET_NAME_ANNOTATION).and_then(|name| name.parse::<ObjectName>().ok());
        let Some(secret) = secret else { return Ok(of_volume()) };
        let is_own = volume.spec.has_own_key
            || secret_of_volume::is_in((name.namespace.clone(), secret.clone()), key, &self.service.cluster)?;
        if !is_own {
            return Ok(of_volume());
        }
        let source = format!("kubernetes:{}/{secret}", name.namespace);
        let Some(namespace_keys) = self.namespace_keys(&name.namespace)? else {
            return Ok(DescribedKey { source, wrapped: None });
        };
        Ok(DescribedKey { source, wrapped: Some(wrap_key(key, &namespace_keys)?) })
    }

    /// Finds the key of a backup among the Secrets of these namespaces.
    ///
    /// Anybody who can write to the target can forge a manifest for a key of their own. So the manifest does not choose
    /// the namespace, and a tenant's key cannot vouch for the backup of another tenant.
    pub(super) fn find_key(
        &self,
        archive: Archive<'_>,
        manifest: &Manifest,
        namespaces: &[&Namespace],
    ) -> Result<XtsKey, PvcBackupError> {
        let secret = secret_in(manifest);
        let is_right = |key: &XtsKey| manifest.check_key(key).is_ok();
        for &namespace in namespaces {
            if let Some(keys) = self.namespace_keys(namespace)?
                && let Some(key) = unwrap_any(archive, manifest, &keys)?.filter(is_right)
            {
                return Ok(key);
            }
            let Some(name) = secret.clone() else { continue };
            let source = KeySource::Kubernetes { namespace: namespace.clone(), name };
            if let Some(key) = if_present(source.load(None, &self.service.cluster))?.filter(is_right) {
                return Ok(key);
            }
        }
        let has_wrapped_key = manifest.disk.pvc.as_ref().is_some_and(|pvc| pvc.wrapped_key.is_some());
        let wanted = match secret {
            Some(secret) if !has_wrapped_key => secret.to_string(),
            _ => NAMESPACE_KEY_SECRET.to_owned(),
        };
        Err(PvcBackupError::NoKey { wanted })
    }

    fn namespace_keys(&self, namespace: &Namespace) -> Result<Option<NamespaceKeys>, KeyError> {
        let source = KeySource::Kubernetes { namespace: namespace.clone(), name: namespace_key_secret() };
        if_present(source.load_namespace_keys(&self.service.cluster))
    }
}

/// The name of the Secret that had the key at the backup.
fn secret_in(manifest: &Manifest) -> Option<ObjectName> {
    match manifest.disk.key.as_ref()?.parse() {
        Ok(KeySource::Kubernetes { name, .. }) => Some(name),
        _ => None,
    }
}

/// Opens the key in a backup, or else in the newest backup of its volume. A later namespace key may have wrapped that.
pub(super) fn unwrap_any(
    archive: Archive<'_>,
    manifest: &Manifest,
    keys: &NamespaceKeys,
) -> Result<Option<XtsKey>, PvcBackupError> {
    if let Some(key) = unwrap_key(manifest, keys) {
        return Ok(Some(key));
    }
    let newest = archive.backups()?.finished.last().and_then(|&id| archive.manifest(id).ok());
    Ok(newest.and_then(|newest| unwrap_key(&newest, keys)))
}

/// Turns the error for a missing Secret into `None`.
fn if_present<T>(loaded: Result<T, KeyError>) -> Result<Option<T>, KeyError> {
    match loaded {
        Err(KeyError::Cluster(error)) if error.is_no_secret() => Ok(None),
        loaded => loaded.map(Some),
    }
}

//! Names and wraps a PVC's key for a backup, and finds the key again for a restore.
//!
//! A PVC's Secret goes with the PVC, and each new PVC has another key. So a backup contains the key, wrapped under the
//! key of the namespace. One saved Secret then opens all backups of the namespace, also those of later PVCs.

use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use kube::ResourceExt;

use super::saved::{Evidence, has_wrapped_key};
use super::{BoundVolume, PvcBackupError, PvcBackupRequest, PvcBackups, PvcName};
use crate::controller::records::may_wrap;
use backup::key_objects::saved_namespace_keys;
use backup::{Archive, KeyProof, Manifest, WrappedKey};
use crypto::xts::XtsKey;
use health::status::site::cluster::BackupKey;
use keys::cluster::secret_of_volume;
use keys::names::{NAMESPACE_KEY_SECRET, SECRET_NAME_ANNOTATION, namespace_key_secret};
use keys::{KeyError, KeySource, Namespace, NamespaceKeys, ObjectName};
use manager::operations::backup::{unwrap_any_key, wrap_key};
use manager::wrapped_keys;
use view_store::kubernetes::Mark;

/// What a backup says of its key.
pub(super) struct DescribedKey {
    /// The Secret with the key, as a key source.
    pub source: String,
    pub wrapped: Option<WrappedKey>,
    /// What opens the backup, apart from a wrapping key.
    pub opened_by: BackupKey,
    pub proof: KeyProof,
}

impl PvcBackups {
    /// Names the Secret with a volume's key, and wraps the key if the PVC's namespace has it anyway. A key that a
    /// StorageClass has chosen may open the volumes of other tenants, so the key of this namespace must not open it.
    pub(super) fn describe_key(
        &self,
        name: &PvcName,
        pvc: &PersistentVolumeClaim,
        volume: &BoundVolume,
        request: &PvcBackupRequest<'_>,
    ) -> Result<DescribedKey, PvcBackupError> {
        let key = volume.handle.key()?.ok_or(PvcBackupError::NotEncrypted)?;
        let secret = pvc.annotations().get(SECRET_NAME_ANNOTATION).and_then(|name| name.parse::<ObjectName>().ok());
        let mut source = format!("kubernetes:{}", volume.name);
        let mut keys = None;
        let mut is_own = false;
        if let Some(secret) = secret {
            is_own = volume.spec.has_own_key
                || secret_of_volume::is_in((name.namespace.clone(), secret.clone()), key, &self.service.cluster)?;
            if is_own {
                source = format!("kubernetes:{}/{secret}", name.namespace);
                keys = self.namespace_keys(&name.namespace)?;
            }
        }
        let wrapped = keys.as_ref().map(|keys| wrap_key(key, keys)).transpose()?;
        // The wrapping key opens this backup, which confirms no other key.
        if may_wrap(&volume.spec, &volume.marks) && self.ring()?.is_some() {
            return Ok(DescribedKey { source, wrapped, opened_by: BackupKey::Unconfirmed, proof: KeyProof::Proven });
        }
        let evidence = Evidence {
            archive: Archive::new(request.target, volume.handle.id()?),
            target: request.target,
            namespace: &name.namespace,
            key_is_saved: request.key_is_saved,
            earlier: volume.marks.get(Mark::BackupKey).and_then(|text| serde_json::from_str(text).ok()),
        };
        let opened_by = match &keys {
            Some(keys) => evidence.of_namespace_key(keys)?,
            None if is_own && !saved_namespace_keys(request.target, name.namespace.as_str())?.is_empty() => {
                BackupKey::Changed
            }
            None => evidence.of_volume_key(volume.spec.has_own_key)?,
        };
        let proof = match opened_by {
            BackupKey::Saved => KeyProof::Proven,
            _ => KeyProof::Unproven { namespace_key: keys.map(|keys| keys.current.id().to_string()) },
        };
        Ok(DescribedKey { source, wrapped, opened_by, proof })
    }

    /// Finds the key of a backup by the cluster's wrapping key, or among the Secrets of these namespaces.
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
        if let Some(ring) = self.ring()?
            && let Some(key) = wrapped_keys::archive::get(&ring, archive)?.filter(is_right)
        {
            return Ok(key);
        }
        for &namespace in namespaces {
            if let Some(keys) = self.namespace_keys(namespace)?
                && let Some(key) = unwrap_any_key(archive, &keys)?.filter(is_right)
            {
                return Ok(key);
            }
            let Some(name) = secret.clone() else { continue };
            let source = KeySource::Kubernetes { namespace: namespace.clone(), name };
            if let Some(key) = if_present(source.load(None, &self.service.cluster))?.filter(is_right) {
                return Ok(key);
            }
        }
        if let Some(&id) = wrapped_keys::archive::wrapping_keys(archive)?.first() {
            return Err(PvcBackupError::NoWrappingKey(id));
        }
        let wanted = match secret {
            Some(secret) if !has_wrapped_key(manifest) => secret.to_string(),
            _ => NAMESPACE_KEY_SECRET.to_owned(),
        };
        Err(PvcBackupError::NoKey { wanted })
    }

    pub(super) fn namespace_keys(&self, namespace: &Namespace) -> Result<Option<NamespaceKeys>, KeyError> {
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

/// Turns the error for a missing Secret into `None`.
fn if_present<T>(loaded: Result<T, KeyError>) -> Result<Option<T>, KeyError> {
    match loaded {
        Err(KeyError::Cluster(error)) if error.is_no_secret() => Ok(None),
        loaded => loaded.map(Some),
    }
}

//! Names and wraps a PVC's key for a backup, and finds the key again for a restore.
//!
//! A PVC's Secret goes with the PVC, and each new PVC has another key. So a backup contains the key, wrapped under the
//! key of the namespace. One saved Secret then opens all backups of the namespace, also those of later PVCs.
//!
//! A namespace gets another key by a rotation, or after the loss of its Secret. So the target notes the ids of the keys that were saved.

use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use kube::ResourceExt;

use super::create::object_of;
use super::{BoundVolume, PvcBackupError, PvcBackupRequest, PvcBackups, PvcName};
use admin::snapshots::now_s;
use backup::key_objects::{note_namespace_key, saved_namespace_keys};
use backup::{Archive, BackupError, Manifest, Target, WrappedKey};
use crypto::xts::XtsKey;
use health::status::site::cluster::BackupKey;
use keys::cluster::secret_of_volume;
use keys::names::{NAMESPACE_KEY_SECRET, SECRET_NAME_ANNOTATION, namespace_key_secret};
use keys::{KeyError, KeySource, Namespace, NamespaceKeys, ObjectName};
use manager::operations::backup::{unwrap_any_key, unwrap_key, wrap_key};
use manager::wrapped_keys;

/// What a backup says of its key.
pub(super) struct DescribedKey {
    /// The Secret with the key, as a key source.
    pub source: String,
    pub wrapped: Option<WrappedKey>,
    /// What opens the backup, apart from a wrapping key.
    pub opened_by: BackupKey,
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
        let archive = Archive::new(request.target, volume.handle.id()?);
        // A wrapping key makes each backup count as saved, which says nothing of other keys.
        let last_saved = if archive.wrapping_keys()?.is_empty() { last_saved(archive, &name.namespace)? } else { None };
        let is_confirmed = request.key_is_saved || last_saved.is_some();
        let opened_by = if is_confirmed { BackupKey::Saved } else { BackupKey::Unconfirmed };
        let of_volume = || DescribedKey { source: format!("kubernetes:{}", volume.name), wrapped: None, opened_by };
        let secret = pvc.annotations().get(SECRET_NAME_ANNOTATION).and_then(|name| name.parse::<ObjectName>().ok());
        let Some(secret) = secret else { return Ok(of_volume()) };
        let is_own = volume.spec.has_own_key
            || secret_of_volume::is_in((name.namespace.clone(), secret.clone()), key, &self.service.cluster)?;
        if !is_own {
            return Ok(of_volume());
        }
        let source = format!("kubernetes:{}/{secret}", name.namespace);
        let keys = self.namespace_keys(&name.namespace)?;
        let saved_ids = saved_namespace_keys(request.target, name.namespace.as_str())?;
        // Release 0.9.0 has noted no ids.
        let wrapped_before = last_saved.filter(has_wrapped_key);
        let opened_by = match &keys {
            Some(keys) if saved_ids.contains(&keys.current.id().to_string()) => BackupKey::Saved,
            _ if !saved_ids.is_empty() => BackupKey::Changed,
            None if wrapped_before.is_some() => BackupKey::Changed,
            None => opened_by,
            Some(keys) if wrapped_before.as_ref().is_some_and(|manifest| unwrap_key(manifest, keys).is_none()) => {
                BackupKey::Changed
            }
            Some(keys) if request.key_is_saved || wrapped_before.is_some() => {
                note_first_saved_key(request.target, &name.namespace, keys)?
            }
            Some(_) => BackupKey::Unconfirmed,
        };
        let wrapped = keys.map(|keys| wrap_key(key, &keys)).transpose()?;
        Ok(DescribedKey { source, wrapped, opened_by })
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

/// Notes a namespace's key as saved, unless the namespace's last saved backup has another one. A new PVC has no backup to tell that.
fn note_first_saved_key(
    target: &Target,
    namespace: &Namespace,
    keys: &NamespaceKeys,
) -> Result<BackupKey, BackupError> {
    let mut saved = Vec::new();
    for archive in Archive::all(target)? {
        match last_saved(archive, namespace) {
            Ok(manifest) => saved.extend(manifest.filter(has_wrapped_key)),
            Err(error) => {
                log::warn!("the backups of volume {} do not say which key was saved: {error}", archive.volume)
            }
        }
    }
    if saved.iter().max_by_key(|manifest| manifest.begun_s()).is_some_and(|last| unwrap_key(last, keys).is_none()) {
        return Ok(BackupKey::Changed);
    }
    note_namespace_key(target, namespace.as_str(), &keys.current.id().to_string(), now_s())?;
    Ok(BackupKey::Saved)
}

/// The newest backup of a PVC in this namespace of which a person has said that its key is saved.
fn last_saved(archive: Archive<'_>, namespace: &Namespace) -> Result<Option<Manifest>, BackupError> {
    let prefix = format!("{namespace}/");
    let backups = archive.backups()?;
    for manifest in archive.usable_manifests(&backups) {
        let manifest = manifest?;
        // The volume of a host's disk has had no PVC.
        if manifest.disk.pvc.is_none() && object_of(&manifest).is_none() {
            break;
        }
        if manifest.disk.key_is_saved && manifest.disk.pvc.is_some() {
            return Ok(Some(manifest).filter(|manifest| manifest.disk.name.starts_with(&prefix)));
        }
    }
    Ok(None)
}

/// Whether a backup has its key under the key of its PVC's namespace.
fn has_wrapped_key(manifest: &Manifest) -> bool {
    manifest.disk.pvc.as_ref().is_some_and(|pvc| pvc.wrapped_key.is_some())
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

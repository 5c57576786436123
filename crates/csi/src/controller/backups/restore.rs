//! Makes a new PVC from a backup.
//!
//! The volume is filled under a [helper PVC](super::helper), and the user's PVC is created last. So no pod ever sees a
//! part of the data, and a restore that is interrupted at any point can be repeated.

use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use serde_json::{Value, json};

use super::helper::{Helper, Order, is_restore_of};
use super::key::unwrap_any;
use super::objects::{phase, volume_name};
use super::{BoundVolume, FoundPvc, PvcBackupError, PvcBackups, PvcName};
use backup::{Backup, BackupError, Manifest, Pvc};
use crypto::xts::XtsKey;
use keys::NamespaceKeys;
use manager::operations::Progress;
use manager::operations::backup::write_pieces;
use view_store::kubernetes::Size;

/// A request for the restore of one PVC.
pub struct PvcRestoreRequest<'a> {
    pub backup: &'a FoundPvc<'a>,
    /// The PVC to make.
    pub destination: PvcName,
    /// `None` for the class of the original.
    pub class: Option<&'a str>,
    pub key: &'a GivenKey,
}

/// What the user has given to open the backups.
pub enum GivenKey {
    /// The key is looked for in the namespaces of the new PVC and of the original.
    None,
    OfVolume(XtsKey),
    OfNamespace(NamespaceKeys),
}

/// When a PVC was restored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Restored {
    Now,
    /// An earlier command has made the PVC from the same backup.
    Earlier,
}

impl PvcBackups {
    /// Restores one PVC, and returns when it is bound.
    pub fn restore(
        &self,
        request: &PvcRestoreRequest<'_>,
        progress: &mut dyn Progress,
    ) -> Result<Restored, PvcBackupError> {
        let _runtime = self.runtime.enter();
        let FoundPvc { name, id, archive } = request.backup;
        let destination = &request.destination;
        let label = format!("{name}@{id}");
        let helper = Helper::new(&self.objects, &self.service.namespace, destination);
        if let Some(existing) = self.objects.pvc(destination)? {
            return finish_earlier(&helper, &existing, &label, progress);
        }
        if !self.objects.has_namespace(&destination.namespace)? {
            return Err(PvcBackupError::NoNamespace(destination.namespace.to_string()));
        }

        let backup = archive.open(*id)?;
        let found_key;
        let key = match request.key {
            GivenKey::OfVolume(key) => key,
            GivenKey::OfNamespace(keys) => {
                found_key = unwrap_any(*archive, &backup.manifest, keys)?.ok_or(BackupError::WrongNamespaceKey)?;
                &found_key
            }
            GivenKey::None => {
                found_key = self.find_key(*archive, &backup.manifest, &[&destination.namespace, &name.namespace])?;
                &found_key
            }
        };
        backup.manifest.check_key(key)?;
        let record = record_in(&backup.manifest, name)?;
        let order = order_for(&backup.manifest, record, request.class, label)?;
        self.objects.try_pvc(destination, &manifest_of(destination, &order, None))?;

        let bound = helper.provide(&order, progress)?;
        let volume = self.volume_of(&bound)?.expect("the helper has a class of this driver");
        if let Some(reason) = misfit(&volume, &backup.manifest, record) {
            helper.delete(&bound)?;
            return Err(PvcBackupError::UnfitClass { reason: format!("StorageClass {} makes {reason}", order.class) });
        }
        self.fill(&Filling { helper: &helper, bound: &bound, volume, destination }, &backup, key, progress)?;

        self.objects.create_pvc(destination, &manifest_of(destination, &order, volume_name(&bound)))?;
        let created =
            self.objects.pvc(destination)?.ok_or_else(|| PvcBackupError::Driver("the new PVC was deleted".into()))?;
        helper.hand_over(&bound, &created, progress)?;
        Ok(Restored::Now)
    }

    /// Writes a backup to the helper's volume, durably.
    fn fill(
        &self,
        filling: &Filling<'_>,
        backup: &Backup<'_>,
        key: &XtsKey,
        progress: &mut dyn Progress,
    ) -> Result<(), PvcBackupError> {
        let finished = filling.volume.handle.write_content(|claimed| {
            // Another process may have finished the same restore before this one has claimed the volume.
            if self.objects.pvc(filling.destination)?.is_some() || !filling.helper.has_its_volume(filling.bound)? {
                return Err(PvcBackupError::Exists);
            }
            Ok(write_pieces(backup, key, claimed.content(), progress)?)
        })?;
        finished.outcome?;
        Ok(finished.released.map_err(BackupError::Disk)?)
    }
}

/// The volume that a restore writes to.
struct Filling<'a> {
    helper: &'a Helper<'a>,
    /// The helper's object.
    bound: &'a PersistentVolumeClaim,
    volume: BoundVolume,
    destination: &'a PvcName,
}

/// Ends a restore whose PVC exists already. Fails unless a restore of this backup has made that PVC.
fn finish_earlier(
    helper: &Helper<'_>,
    existing: &PersistentVolumeClaim,
    backup: &str,
    progress: &mut dyn Progress,
) -> Result<Restored, PvcBackupError> {
    if existing.metadata.deletion_timestamp.is_some() {
        return Err(PvcBackupError::BeingDeleted);
    }
    if let Some(earlier) = helper.read()?
        && is_restore_of(&earlier, backup)
        && volume_name(&earlier).is_some_and(|volume| volume_name(existing) == Some(volume))
        && earlier.metadata.deletion_timestamp.is_none()
    {
        helper.hand_over(&earlier, existing, progress)?;
        return Ok(Restored::Now);
    }
    let is_restored = is_restore_of(existing, backup) && phase(existing) == "Bound";
    if is_restored { Ok(Restored::Earlier) } else { Err(PvcBackupError::Exists) }
}

/// The PVC in a manifest whose key is checked. The search has read the manifest before that check.
fn record_in<'a>(manifest: &'a Manifest, name: &PvcName) -> Result<&'a Pvc, PvcBackupError> {
    let record = manifest.disk.pvc.as_ref().filter(|_| manifest.disk.name == name.to_string());
    record.ok_or_else(|| PvcBackupError::Driver("the backup has changed while it was read".to_owned()))
}

fn order_for(manifest: &Manifest, record: &Pvc, class: Option<&str>, label: String) -> Result<Order, PvcBackupError> {
    let Some(class) = class.or(record.storage_class.as_deref()) else {
        return Err(PvcBackupError::UnfitClass { reason: "the PVC had no StorageClass".to_owned() });
    };
    let spec = json!({
        "accessModes": record.access_modes,
        "volumeMode": record.volume_mode,
        "storageClassName": class,
        "resources": {"requests": {"storage": Size(manifest.snapshot.size_bytes)}},
    });
    Ok(Order { backup: label, class: class.to_owned(), labels: record.labels.clone(), spec })
}

/// The user's PVC, for the PersistentVolume of this name.
fn manifest_of(destination: &PvcName, order: &Order, volume: Option<&str>) -> Value {
    let mut spec = order.spec.clone();
    spec["volumeName"] = json!(volume);
    json!({
        "apiVersion": "v1",
        "kind": "PersistentVolumeClaim",
        "metadata": {"name": destination.name.as_str(), "labels": order.labels},
        "spec": spec,
    })
}

/// How a new volume differs from that of the backup. `None` if the backup fits.
///
/// A node mounts only file systems that a node has made, so the disk of a VM must not become a file system.
fn misfit(volume: &BoundVolume, manifest: &Manifest, record: &Pvc) -> Option<String> {
    let kind = volume.spec.kind.name();
    if kind != record.kind {
        return Some(format!("volumes of the kind {kind}, and the backup has the kind {}", record.kind));
    }
    let sector_bytes = manifest.disk.sector_size_bytes;
    if volume.spec.sector_size != sector_bytes {
        return Some(format!(
            "sectors of {} bytes, and the backup needs the sectorSize {sector_bytes}",
            volume.spec.sector_size
        ));
    }
    None
}

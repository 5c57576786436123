//! Makes a new PVC from a backup.
//!
//! The volume is filled under a [helper PVC](super::helper), and the user's PVC is created last. So no pod ever sees a
//! part of the data, and a restore that is interrupted at any point can be repeated.

use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use serde_json::{Value, json};

use super::helper::{Helper, Order, is_restore_of, lost_bytes, origin_of};
use super::objects::{Objects, phase, volume_name};
use super::{BoundVolume, FoundPvc, PvcBackupError, PvcBackups, PvcName, WantedPvcs};
use backup::{BackupError, LostRanges, Manifest, OnDamage, Pvc};
use crypto::xts::XtsKey;
use keys::NamespaceKeys;
use keys::ring::KeyRing;
use manager::operations::Watcher;
use manager::operations::backup::{Bookmark, Filling, unwrap_any_key};
use manager::wrapped_keys;
use view_store::kubernetes::Size;

/// A request for the restore of one PVC.
pub struct PvcRestoreRequest<'a> {
    pub backup: &'a FoundPvc<'a>,
    /// The PVC to make.
    pub destination: PvcName,
    /// `None` for the class of the original.
    pub class: Option<&'a str>,
    pub key: &'a GivenKey,
    pub on_damage: OnDamage,
    /// True if a missing namespace is made.
    pub makes_namespace: bool,
}

/// What the user has given to open the backups.
pub enum GivenKey {
    /// The key is looked for by the cluster's wrapping key, and in the namespaces of the new PVC and of the original.
    None,
    OfVolume(XtsKey),
    OfNamespace(NamespaceKeys),
    Wrapping(KeyRing),
}

/// A PVC that is restored.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Restored {
    /// True if an earlier command has made the PVC from the same backup.
    pub is_earlier: bool,
    /// How many bytes the PVC lacks.
    pub lost_bytes: u64,
    /// Where they are. Empty if an earlier command has written the data.
    pub lost: LostRanges,
}

impl PvcBackups {
    /// Restores one PVC, and returns when it is bound.
    pub fn restore(
        &self,
        request: &PvcRestoreRequest<'_>,
        progress: &mut dyn Watcher,
    ) -> Result<Restored, PvcBackupError> {
        let _runtime = self.runtime.enter();
        let FoundPvc { name, id, archive } = request.backup;
        let destination = &request.destination;
        let label = format!("{name}@{id}");
        let helper = Helper::new(&self.objects, &self.service.namespace, destination);
        if let Some(existing) = self.objects.pvc(destination)? {
            return finish_earlier(&helper, &existing, &label, progress);
        }
        let has_namespace = self.objects.has_namespace(&destination.namespace)?;
        if !has_namespace && !request.makes_namespace {
            return Err(PvcBackupError::NoNamespace(destination.namespace.to_string()));
        }

        let backup = archive.open(*id)?;
        let found_key;
        let key = match request.key {
            GivenKey::OfVolume(key) => key,
            GivenKey::OfNamespace(keys) => {
                found_key = unwrap_any_key(*archive, keys)?.ok_or(BackupError::WrongNamespaceKey)?;
                &found_key
            }
            GivenKey::Wrapping(ring) => {
                found_key = wrapped_keys::archive::get(ring, *archive)?.ok_or(BackupError::WrongWrappingKey)?;
                &found_key
            }
            GivenKey::None => {
                found_key = self.find_key(*archive, &backup.manifest, &[&destination.namespace, &name.namespace])?;
                &found_key
            }
        };
        backup.manifest.check_key(key)?;
        let record = record_in(&backup.manifest, name)?;
        if !has_namespace {
            self.objects.create_namespace(&destination.namespace)?;
        }
        let order = order_for(&backup.manifest, record, request.class, label)?;
        self.objects.try_pvc(destination, &manifest_of(destination, &order, None))?;

        let bound = helper.provide(&order, progress)?;
        let volume = self.volume_of(&bound)?.expect("the helper has a class of this driver");
        if let Some(reason) = misfit(&volume, &backup.manifest, record) {
            helper.delete(&bound)?;
            return Err(PvcBackupError::UnfitClass { reason: format!("StorageClass {} makes {reason}", order.class) });
        }
        self.warn_of_absent_copies(&volume, destination)?;
        let place = format!("{} {destination}", self.schedule()?);
        let mut filling = Filling::new(&backup, key, &volume.handle, request.on_damage, &place);
        let mut bookmark = OnHelper { objects: &self.objects, helper: &helper, bound: &bound, destination };
        let lost = filling.run(&mut bookmark, progress)?.joined_with(&backup.manifest.contents.lost);
        helper.note_loss(lost.bytes())?;
        let filled = bookmark.present_helper()?;

        self.objects.create_pvc(destination, &manifest_of(destination, &order, volume_name(&filled)))?;
        filling.end();
        let created =
            self.objects.pvc(destination)?.ok_or_else(|| PvcBackupError::Driver("the new PVC was deleted".into()))?;
        helper.hand_over(&filled, &created, progress)?;
        Ok(Restored { is_earlier: false, lost_bytes: lost.bytes(), lost })
    }

    /// The backup from which an existing PVC was restored.
    pub fn origin_of(&self, pvc: &PvcName) -> Result<Option<WantedPvcs>, PvcBackupError> {
        let _runtime = self.runtime.enter();
        Ok(self.objects.pvc(pvc)?.as_ref().and_then(origin_of))
    }

    /// Says so if a new volume begins without some of its copies, as while a node is cordoned.
    fn warn_of_absent_copies(&self, volume: &BoundVolume, destination: &PvcName) -> Result<(), PvcBackupError> {
        let Some((_, view)) = self.service.with_copies(&volume.name)? else { return Ok(()) };
        let present = view.in_sync().count();
        let wanted = view.wanted_copies();
        if present < wanted {
            log::warn!(
                "{destination} begins with {present} of {wanted} copies, and upkeep adds the rest when it finds nodes"
            );
        }
        Ok(())
    }
}

/// The progress of a restore, as an annotation of its helper.
struct OnHelper<'a> {
    objects: &'a Objects,
    helper: &'a Helper<'a>,
    /// The helper's object, as it was when it got its volume.
    bound: &'a PersistentVolumeClaim,
    destination: &'a PvcName,
}

impl OnHelper<'_> {
    /// Reads the helper's object anew. Fails if another process has ended the restore.
    fn present_helper(&self) -> Result<PersistentVolumeClaim, PvcBackupError> {
        let present = self.helper.read()?.filter(|present| present.metadata.uid == self.bound.metadata.uid);
        present.ok_or(PvcBackupError::Exists)
    }
}

impl Bookmark for OnHelper<'_> {
    type Error = PvcBackupError;

    fn read(&mut self) -> Result<u64, PvcBackupError> {
        // Another process may have finished the same restore before this one has claimed the volume.
        if self.objects.pvc(self.destination)?.is_some() || !self.helper.has_its_volume(self.bound)? {
            return Err(PvcBackupError::Exists);
        }
        Ok(self.helper.done_offset(&self.present_helper()?))
    }

    fn store(&mut self, offset: u64) -> Result<(), PvcBackupError> {
        self.helper.note_done_offset(self.bound, offset)
    }
}

/// Ends a restore whose PVC exists already. Fails unless a restore of this backup has made that PVC.
fn finish_earlier(
    helper: &Helper<'_>,
    existing: &PersistentVolumeClaim,
    backup: &str,
    progress: &mut dyn Watcher,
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
        return Ok(Restored { is_earlier: false, lost_bytes: lost_bytes(&earlier), lost: LostRanges::default() });
    }
    if !is_restore_of(existing, backup) || phase(existing) != "Bound" {
        return Err(PvcBackupError::Exists);
    }
    Ok(Restored { is_earlier: true, lost_bytes: lost_bytes(existing), lost: LostRanges::default() })
}

/// The PVC in a manifest whose key is checked. The search has read the manifest before that check.
fn record_in<'a>(manifest: &'a Manifest, name: &PvcName) -> Result<&'a Pvc, PvcBackupError> {
    let record = manifest.disk.pvc.as_ref().filter(|_| manifest.disk.name == name.to_string());
    record.ok_or_else(|| PvcBackupError::Driver("the backup has changed while it was read".to_owned()))
}

fn order_for(manifest: &Manifest, record: &Pvc, class: Option<&str>, label: String) -> Result<Order, PvcBackupError> {
    let is_class_chosen = class.is_some();
    let Some(class) = class.or(record.storage_class.as_deref()) else {
        return Err(PvcBackupError::UnfitClass { reason: "the PVC had no StorageClass".to_owned() });
    };
    let spec = json!({
        "accessModes": record.access_modes,
        "volumeMode": record.volume_mode,
        "storageClassName": class,
        "resources": {"requests": {"storage": Size(manifest.snapshot.size_bytes)}},
    });
    Ok(Order {
        backup: label,
        class: class.to_owned(),
        labels: record.labels.clone(),
        spec,
        data_bytes: manifest.contents.pieces.saturating_mul(backup::PIECE_BYTES),
        redundancy: record.redundancy,
        is_class_chosen,
    })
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

//! Chooses the PVCs that get backups, and backs one up.

use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use kube::ResourceExt;
use uuid::Uuid;

use super::objects::phase;
use super::{BoundVolume, PvcBackupError, PvcBackups, PvcName};
use crate::controller::in_cluster;
use crate::controller::orders::ByNotices;
use admin::snapshots::now_s;
use backup::create::Created;
use backup::{Manifest, Pvc, Target};
use keys::Namespace;
use manager::operations::Watcher;
use manager::operations::backup::{BackupJob, BackupRequest, PvcOfVolume, Right};
use manager::{ManagerError, ViewPlace};
use view_store::kubernetes::{BackupNote, Found, VolumeName};

/// The label that turns backups on for a namespace with `true`, and off for one PVC with `false`.
pub const BACKUP_LABEL: &str = "sealblk.io/backup";

/// What all backups of one run share.
pub struct PvcBackupRequest<'a> {
    pub target: &'a Target,
    /// True if every piece is read and stored anew.
    pub is_full: bool,
    /// True if the user confirms that the keys are backed up elsewhere.
    pub key_is_saved: bool,
    /// See [`PvcBackups::schedule`].
    pub schedule: &'a str,
}

/// What has become of one PVC.
pub enum Outcome {
    BackedUp(Box<Created>),
    Skipped(Skipped),
    /// The backup of the volume with this id has failed.
    Failed {
        volume: Uuid,
        error: PvcBackupError,
    },
}

/// Why a PVC needs no backup.
#[derive(Debug, thiserror::Error)]
pub enum Skipped {
    #[error("it has the label {BACKUP_LABEL}=false")]
    Exempt,
    #[error("it has no volume yet")]
    Pending,
    #[error("its volume is not one of sealblk")]
    OtherDriver,
    #[error("it was deleted")]
    Deleted,
}

impl PvcBackups {
    /// The namespaces that ask for backups by their label.
    pub fn labelled_namespaces(&self) -> Result<Vec<Namespace>, PvcBackupError> {
        self.objects.namespaces_with(BACKUP_LABEL)
    }

    /// The [name of this cluster's schedule](backup::Provenance::schedule): the UID of the driver's namespace.
    pub fn schedule(&self) -> Result<String, PvcBackupError> {
        let namespace = &self.service.namespace;
        self.objects.uid_of(namespace)?.ok_or_else(|| PvcBackupError::NoNamespace(namespace.to_string()))
    }

    /// Whether the volume of a backup that this cluster has made is deleted.
    pub fn is_deleted(&self, manifest: &Manifest) -> Result<bool, PvcBackupError> {
        let _runtime = self.runtime.enter();
        let Some(name) = object_of(manifest) else { return Ok(false) };
        match in_cluster(&name, &self.service.cluster).find().map_err(ManagerError::from)? {
            None => Ok(true),
            Some(Found { view: Some(view), .. }) => Ok(view.is_deleted() || view.volume != manifest.disk.volume),
            // The object has lost its view, and the backups may be all that is left.
            Some(Found { view: None, .. }) => Ok(false),
        }
    }

    /// Tells the status of a backup by the nightly job, and whether damage was found beside it.
    pub fn note_backup(&self, manifest: &Manifest, has_damage: bool) {
        let note = BackupNote { seen_s: now_s(), newest_s: Some(manifest.id.begun_s()), has_damage };
        let _runtime = self.runtime.enter();
        if let Some(name) = object_of(manifest)
            && let Err(error) = in_cluster(&name, &self.service.cluster).note_backup(&note)
        {
            log::warn!("`sealblk status` may not learn of the backup of {}: {error}", manifest.disk.name);
        }
    }

    /// The PVCs of a namespace. Fails if the namespace does not exist.
    pub fn pvcs_in(&self, namespace: &Namespace) -> Result<Vec<PvcName>, PvcBackupError> {
        if !self.objects.has_namespace(namespace)? {
            return Err(PvcBackupError::NoNamespace(namespace.to_string()));
        }
        self.objects.pvcs_in(namespace)
    }

    /// Backs one PVC up. Fails if its volume cannot even be found.
    pub fn back_up(
        &self,
        name: &PvcName,
        request: &PvcBackupRequest<'_>,
        progress: &mut dyn Watcher,
    ) -> Result<Outcome, PvcBackupError> {
        let _runtime = self.runtime.enter();
        let Some(pvc) = self.objects.pvc(name)? else { return Ok(Outcome::Skipped(Skipped::Deleted)) };
        if is_exempt(&pvc) {
            return Ok(Outcome::Skipped(Skipped::Exempt));
        }
        if phase(&pvc) == "Pending" {
            return Ok(Outcome::Skipped(Skipped::Pending));
        }
        let Some(volume) = self.volume_of(&pvc)? else { return Ok(Outcome::Skipped(Skipped::OtherDriver)) };
        match self.back_up_volume(name, &pvc, &volume, request, progress) {
            Ok(created) => Ok(Outcome::BackedUp(Box::new(created))),
            Err(_) if matches!(self.objects.pvc(name), Ok(None)) => Ok(Outcome::Skipped(Skipped::Deleted)),
            Err(error) => Ok(Outcome::Failed { volume: volume.handle.id()?, error }),
        }
    }

    fn back_up_volume(
        &self,
        name: &PvcName,
        pvc: &PersistentVolumeClaim,
        volume: &BoundVolume,
        request: &PvcBackupRequest<'_>,
        progress: &mut dyn Watcher,
    ) -> Result<Created, PvcBackupError> {
        let key = self.describe_key(name, pvc, volume)?;
        let spec = pvc.spec.clone().unwrap_or_default();
        let record = Pvc {
            storage_class: spec.storage_class_name.filter(|class| !class.is_empty()),
            access_modes: spec.access_modes.unwrap_or_default(),
            volume_mode: spec.volume_mode,
            labels: pvc.labels().clone(),
            kind: volume.spec.kind.name().to_owned(),
            wrapped_key: key.wrapped,
        };
        let courier = ByNotices::new(&self.service, &volume.name, &volume.spec, None);
        let mut job = BackupJob::prepare(BackupRequest {
            volume: &volume.handle,
            target: request.target,
            snapshot: None,
            right: Right::Key,
            is_full: request.is_full,
            key_is_saved: request.key_is_saved,
            courier: &courier,
            pvc: Some(PvcOfVolume { name: name.to_string(), key_source: key.source, record }),
            schedule: Some(request.schedule),
        })?;
        job.take_snapshot()?;
        Ok(job.run(progress)?)
    }
}

/// Whether the label of a PVC turns its backups off.
pub fn is_exempt(pvc: &PersistentVolumeClaim) -> bool {
    pvc.labels().get(BACKUP_LABEL).is_some_and(|value| value == "false")
}

/// The `Volume` of which a backup was made.
fn object_of(manifest: &Manifest) -> Option<VolumeName> {
    match manifest.provenance.home.as_ref()?.object.as_ref()?.parse() {
        Ok(ViewPlace::Kubernetes(name)) => Some(name),
        _ => None,
    }
}

//! Chooses the PVCs that get backups, and backs a group of them up.

use std::cell::LazyCell;
use std::collections::HashSet;

use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use kube::ResourceExt;
use uuid::Uuid;

use super::archives::{note_backup_key, note_target};
use super::freeze::FrozenGuest;
use super::groups::{GroupMember, PvcGroup};
use super::objects::phase;
use super::{BoundVolume, PvcBackupError, PvcBackups, PvcName};
use crate::controller::in_cluster;
use crate::controller::orders::ByNotices;
use crate::controller::placement::storage_nodes;
use crate::controller::records::{Witnesses, may_wrap};
use crate::controller::requests::request;
use crate::controller::upkeep::destroyed;
use admin::snapshots::now_s;
use backup::create::Created;
use backup::{Archive, Manifest, Pvc, PvcRedundancy, Target};
use health::status::site::cluster::BackupKey;
use keys::Namespace;
use manager::operations::Watcher;
use manager::operations::backup::group::{GroupRequest, Prepared, take_snapshots};
use manager::operations::backup::{BackupJob, BackupRequest, PvcOfVolume, Right, issue_permit, object_of};
use manager::orders::instant::Flaw;
use manager::{ManagerError, wrapped_keys};
use view_store::kubernetes::{BackupNote, Found, Mark};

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
    BackedUp {
        created: Box<Created>,
        opened_by: BackupKey,
    },
    Skipped(Skipped),
    Failed {
        /// `None` if the volume cannot even be found.
        volume: Option<Uuid>,
        error: Box<PvcBackupError>,
    },
}

/// What has become of the PVCs of a group.
pub struct GroupOutcome {
    pub pvcs: Vec<(PvcName, Outcome)>,
    /// Why the backups are not of one instant.
    pub flaw: Option<Flaw>,
}

/// A PVC that is to get a backup.
struct Due<'a> {
    name: &'a PvcName,
    volume: BoundVolume,
    described: Described,
}

/// What the backup of a PVC records beside the data.
struct Described {
    pvc: PvcOfVolume,
    opened_by: BackupKey,
    /// What opens the backup without the cluster's wrapping key.
    opened_otherwise_by: BackupKey,
}

/// The volumes that the driver has destroyed last.
pub struct Deletions(HashSet<Uuid>);

/// What has become of the volume of a backup.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum VolumeFate {
    Exists,
    Deleted,
    /// The `Volume` is missing, and nobody is known to have deleted it.
    Unknown,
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

    /// Reads which volumes are known to be deleted.
    pub fn deletions(&self) -> Result<Deletions, PvcBackupError> {
        let action = format!("read the ConfigMap {}", destroyed::NAME);
        let read = async |client| destroyed::read(client, &self.service.namespace).await;
        match request(&self.service.cluster, &action, read) {
            Err(error) if error.has_code(403) => {
                log::warn!("no further backups begin to expire: {error}. Apply deploy/backup of this release");
                Ok(Deletions(HashSet::new()))
            }
            read => Ok(Deletions(read?.ids())),
        }
    }

    /// Finds out what has become of the volume of a backup that this cluster has made.
    pub fn fate_of(&self, manifest: &Manifest, deletions: &Deletions) -> Result<VolumeFate, PvcBackupError> {
        let _runtime = self.runtime.enter();
        let Some(name) = object_of(manifest) else { return Ok(VolumeFate::Exists) };
        let volume = manifest.disk.volume;
        Ok(match in_cluster(&name, &self.service.cluster).find().map_err(ManagerError::from)? {
            Some(Found { view: Some(view), .. }) if view.volume == volume && view.is_deleted() => VolumeFate::Deleted,
            Some(Found { view: Some(view), .. }) if view.volume == volume => VolumeFate::Exists,
            // The object has lost its view, and the backups may be all that is left.
            Some(Found { view: None, .. }) => VolumeFate::Exists,
            _ if deletions.0.contains(&volume) => VolumeFate::Deleted,
            _ => VolumeFate::Unknown,
        })
    }

    /// Tells the status of a backup by the nightly job, and whether damage was found beside it.
    pub fn note_backup(&self, manifest: &Manifest, opened_by: BackupKey, has_damage: bool) {
        let note = BackupNote { seen_s: now_s(), newest_s: Some(manifest.id.begun_s()), has_damage };
        let _runtime = self.runtime.enter();
        let Some(name) = object_of(manifest) else { return };
        note_backup_key(&name, opened_by, &self.service.cluster);
        if let Err(error) = in_cluster(&name, &self.service.cluster).note_backup(&note) {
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

    /// Takes the snapshots of a group at one instant, and backs them up.
    pub fn back_up(
        &self,
        group: &PvcGroup,
        request: &PvcBackupRequest<'_>,
        progress: &mut dyn Watcher,
    ) -> GroupOutcome {
        let _runtime = self.runtime.enter();
        let mut pvcs = Vec::new();
        let mut absent = Vec::new();
        let mut all_due = Vec::new();
        for GroupMember { pvc: name, volume } in &group.members {
            match self.find_due(name, request) {
                Ok(due) => all_due.push(due),
                Err(outcome) => {
                    absent.extend(volume.filter(|_| matches!(outcome, Outcome::Failed { .. })));
                    pvcs.push((name.clone(), outcome));
                }
            }
        }

        let couriers: Vec<ByNotices<'_>> = all_due.iter().map(|due| self.courier_of(due)).collect();
        let mut jobs = Vec::new();
        for (due, courier) in all_due.iter().zip(&couriers) {
            let job = prepare(due, request, courier);
            absent.extend(due.volume.handle.id().ok().filter(|_| job.is_err()));
            jobs.push(job);
        }
        let is_any_due = jobs.iter().any(Result::is_ok);
        let frozen = LazyCell::new(|| {
            let machines = group.machines.iter().filter(|_| is_any_due);
            machines.map(|name| FrozenGuest::freeze(&self.objects, &group.namespace, name)).collect::<Vec<_>>()
        });
        let freeze_guest = &|| _ = LazyCell::force(&frozen);
        // KubeVirt may end a freeze by itself, so only the pause proves the instant.
        let taken = take_snapshots(&mut jobs, GroupRequest { absent, is_guest_frozen: false, freeze_guest });
        drop(frozen);
        let flaw = taken.into_flaw();

        for (due, job) in all_due.iter().zip(jobs) {
            let finished = self.finish(job, due, request, progress);
            let outcome = finished.unwrap_or_else(|error| self.failure(due.name, &due.volume, error));
            pvcs.push((due.name.clone(), outcome));
        }
        GroupOutcome { pvcs, flaw }
    }

    /// Finds the volume of a PVC. The error is the outcome of a PVC that gets no backup.
    fn find_due<'a>(&self, name: &'a PvcName, request: &PvcBackupRequest<'_>) -> Result<Due<'a>, Outcome> {
        let failed = |error| Outcome::Failed { volume: None, error: Box::new(error) };
        let pvc = self.objects.pvc(name).map_err(failed)?.ok_or(Outcome::Skipped(Skipped::Deleted))?;
        if is_exempt(&pvc) {
            return Err(Outcome::Skipped(Skipped::Exempt));
        }
        if phase(&pvc) == "Pending" {
            return Err(Outcome::Skipped(Skipped::Pending));
        }
        let volume = self.volume_of(&pvc).map_err(failed)?.ok_or(Outcome::Skipped(Skipped::OtherDriver))?;
        let described =
            self.describe(name, &pvc, &volume, request).map_err(|error| self.failure(name, &volume, error))?;
        Ok(Due { name, volume, described })
    }

    fn courier_of<'a>(&'a self, due: &'a Due<'_>) -> ByNotices<'a> {
        ByNotices::new(&self.service, &due.volume.name, &due.volume.spec, None)
    }

    /// The outcome of a backup that has failed, unless its PVC was deleted meanwhile.
    fn failure(&self, name: &PvcName, volume: &BoundVolume, error: PvcBackupError) -> Outcome {
        match self.objects.pvc(name) {
            Ok(None) => Outcome::Skipped(Skipped::Deleted),
            _ => Outcome::Failed { volume: volume.handle.id().ok(), error: Box::new(error) },
        }
    }

    /// Describes a PVC, and stores its wrapped key.
    fn describe(
        &self,
        name: &PvcName,
        pvc: &PersistentVolumeClaim,
        volume: &BoundVolume,
        request: &PvcBackupRequest<'_>,
    ) -> Result<Described, PvcBackupError> {
        self.service.check_binding_is_current(&volume.name, Witnesses::Any)?;
        let key = self.describe_key(name, pvc, volume, request)?;
        let opened_by = self.store_wrapped_key(volume, request.target)?.unwrap_or(key.opened_by);
        let redundancy = self.redundancy_of(volume)?;
        let spec = pvc.spec.clone().unwrap_or_default();
        let record = Pvc {
            storage_class: spec.storage_class_name.filter(|class| !class.is_empty()),
            access_modes: spec.access_modes.unwrap_or_default(),
            volume_mode: spec.volume_mode,
            labels: pvc.labels().clone(),
            kind: volume.spec.kind.name().to_owned(),
            wrapped_key: key.wrapped,
            key_proof: Some(key.proof),
            is_key_kept_apart: !may_wrap(&volume.spec, &volume.marks),
            redundancy,
        };
        let pvc = PvcOfVolume { name: name.to_string(), key_source: key.source, record };
        Ok(Described { pvc, opened_by, opened_otherwise_by: key.opened_by })
    }

    /// Copies the snapshot of a PVC to the target.
    fn finish(
        &self,
        job: Prepared<'_>,
        due: &Due<'_>,
        request: &PvcBackupRequest<'_>,
        progress: &mut dyn Watcher,
    ) -> Result<Outcome, PvcBackupError> {
        let created = Box::new(job?.run(progress)?);
        // Meanwhile a prune may have deleted the key of an archive that had no backup, or a rotation may have ended.
        let opened_by =
            self.store_wrapped_key(&due.volume, request.target)?.unwrap_or(due.described.opened_otherwise_by);
        Ok(Outcome::BackedUp { created, opened_by })
    }

    /// The copies and the mode of a volume. A wish for more copies counts as far as the cluster has nodes.
    fn redundancy_of(&self, volume: &BoundVolume) -> Result<Option<PvcRedundancy>, PvcBackupError> {
        let Some((spec, view)) = self.service.with_copies(&volume.name)? else { return Ok(None) };
        let copies = view.wanted_copies();
        let mut redundancy = PvcRedundancy { copies, asked_copies: None, failure_mode: view.failure_mode };
        if let Some(asked) = spec.copies.filter(|asked| *asked > copies) {
            let nodes = storage_nodes(&self.service.cluster.access)?.len();
            redundancy.asked_copies = (nodes > copies).then_some(asked.min(nodes));
        }
        Ok(Some(redundancy))
    }

    /// Stores a volume's key with its backups, if the cluster has a wrapping key.
    fn store_wrapped_key(&self, volume: &BoundVolume, target: &Target) -> Result<Option<BackupKey>, PvcBackupError> {
        let archive = Archive::new(target, volume.handle.id()?);
        let is_taken_back = !volume.spec.has_own_key && volume.marks.get(Mark::WrapKey) == Some("false");
        if is_taken_back && !wrapped_keys::archive::wrapping_keys(archive)?.is_empty() {
            archive.withdraw_keys()?;
        }
        let (true, Some(key)) = (may_wrap(&volume.spec, &volume.marks), volume.handle.key()?) else { return Ok(None) };
        let Some(ring) = self.ring()? else { return Ok(None) };
        // This checks the key.
        issue_permit(&volume.handle)?;
        note_target(target, &self.service.cluster)?;
        wrapped_keys::archive::put(&ring, archive, key)?;
        Ok(Some(BackupKey::Wrapping(ring.id())))
    }
}

fn prepare<'a>(due: &'a Due<'_>, request: &PvcBackupRequest<'a>, courier: &'a ByNotices<'_>) -> Prepared<'a> {
    BackupJob::prepare(BackupRequest {
        vm: None,
        volume: &due.volume.handle,
        target: request.target,
        snapshot: None,
        right: Right::Key,
        is_full: request.is_full,
        key_is_saved: due.described.opened_by.counts_as_saved(),
        courier,
        pvc: Some(due.described.pvc.clone()),
        schedule: Some(request.schedule),
    })
}

/// Whether the label of a PVC turns its backups off.
pub fn is_exempt(pvc: &PersistentVolumeClaim) -> bool {
    pvc.labels().get(BACKUP_LABEL).is_some_and(|value| value == "false")
}

/// Whether a backup is of a host's disk. One that `backup create` has made in a cluster records no PVC either, but names its `Volume`.
pub(super) fn is_of_host_disk(manifest: &Manifest) -> bool {
    manifest.disk.pvc.is_none() && object_of(manifest).is_none()
}

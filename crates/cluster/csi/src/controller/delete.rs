//! Deletes volumes and snapshots. The [manager](manager::driver) decides what goes and what stays.

use std::collections::HashMap;
use std::error::Error;
use std::time::Instant;

use k8s_openapi::api::core::v1::PersistentVolume;
use kube::ResourceExt;
use tonic::Status;

use super::records::{NotCurrent, Witnesses};
use super::snapshots::{SnapshotId, view_is_lost};
use super::{ControllerService, status};
use crate::messages::{DeleteVolumeRequest, DeleteVolumeResponse};
use crate::request::{BusyVolume, has_key, key, of_store, persistent_volumes_of, read_pvc, volume_name};
use admin::snapshots::SnapshotEdit;
use crypto::xts::XtsKey;
use keys::cluster::secret_of_volume;
use keys::{KeyError, Namespace};
use manager::catalog::{Driver, DriverTurn};
use manager::copies::create::NewVolume;
use manager::driver::{DriverVolume, has_had_view};
use manager::{ManagerError, in_cluster};
use model::View;
use view_store::kubernetes::{Found, Mark, Spec, VolumeName};

impl ControllerService {
    pub fn delete_volume(&self, request: DeleteVolumeRequest) -> Result<DeleteVolumeResponse, Status> {
        let Some(name) = volume_name(&request.volume_id)? else { return Ok(DeleteVolumeResponse {}) };
        let _turn = self.await_turn(&name)?;
        if self.passes_to_other_owner(&name)? {
            return Ok(DeleteVolumeResponse {});
        }
        self.fills.stop(&name)?;
        let Some(found) = in_cluster(&name, &self.cluster).find().map_err(of_store)? else {
            // A deletion removes the key before the object. So beside a PersistentVolume, this is the key of copies that have lost their object.
            if persistent_volumes_of(&self.cluster.access, &name)?.is_empty() {
                self.remove_key(&name)?;
            }
            return Ok(DeleteVolumeResponse {});
        };
        // The provisioner goes on without the key if its Secret is lost, as after the deletion of a namespace.
        let secrets = if has_key(&request.secrets) { request.secrets } else { HashMap::new() };
        let mut volume_key = None;
        if !secrets.is_empty() {
            volume_key = Some(key(&secrets, "csi.storage.k8s.io/provisioner-secret-name")?.0);
        }
        let Some(view) = &found.view else {
            self.delete_unfinished(&name, &found, volume_key.as_ref())?;
            return Ok(DeleteVolumeResponse {});
        };
        self.check_binding_is_current(&name, Witnesses::All)
            .map_err(|doubt| Status::unavailable(format!("volume {name} stays: {doubt}")))?;
        self.hold_for_unheard_nodes(&name, None)?;
        let call = Call::new(self, Instant::now());
        let deleted = call.volume(&name, &found.spec, view).delete(volume_key.as_ref(), secrets);
        deleted.map_err(|error| failure(&name, error, volume_key.is_some()))?;
        Ok(DeleteVolumeResponse {})
    }

    /// Deletes a volume whose creation was interrupted before it had a view.
    fn delete_unfinished(&self, name: &VolumeName, found: &Found, key: Option<&XtsKey>) -> Result<(), Status> {
        let failed = |error| status(name, error, key.is_some());
        if has_had_view(name, &found.spec, found.uid, &self.cluster).map_err(failed)?
            || !persistent_volumes_of(&self.cluster.access, name)?.is_empty()
        {
            return Err(view_is_lost(name));
        }
        let configs = self.tls.current();
        let unfinished = NewVolume::plan(found.uid, &found.spec, key, self.maker(&configs)).map_err(failed)?;
        unfinished.withdraw(&in_cluster(name, &self.cluster), false).map_err(failed)?;
        self.remove_key(name)
    }

    /// Deletes a volume that the driver of version 0.5 has left half copied, and keeps its key.
    pub(super) fn discard_half_copied(
        &self,
        name: &VolumeName,
        spec: &Spec,
        view: &View,
        key: &XtsKey,
    ) -> Result<(), Status> {
        let call = Call::new(self, Instant::now());
        let discarded = call.volume(name, spec, view).discard_half_copied(key);
        discarded.map_err(|error| Status::aborted(failure(name, error, true).message()))
    }

    /// Deletes a snapshot, if it exists. The caller has the volume's turn, and its call has run since `began`.
    pub(super) fn remove_snapshot(&self, id: &SnapshotId, began: Instant) -> Result<(), Status> {
        let Some(found) = in_cluster(&id.volume, &self.cluster).find().map_err(of_store)? else { return Ok(()) };
        let Some(view) = &found.view else { return Err(view_is_lost(&id.volume)) };
        // The volume would go with its last snapshot.
        self.check_is_not_wanted_again(&id.volume, &found.spec)?;
        let call = Call::new(self, began);
        let volume = call.volume(&id.volume, &found.spec, view);
        if let Err(error) = volume.delete_snapshot(&id.name) {
            let is_key_lost = matches!(error, ManagerError::CopiesLeft { .. }) && matches!(volume.find_key(), Ok(None));
            return Err(failure(&id.volume, error, !is_key_lost));
        }
        log::info!("deleted snapshot {id}");
        Ok(())
    }

    /// Whether a volume stays because a restore has given it a second PersistentVolume, which is not being reclaimed.
    ///
    /// The call for the first one then succeeds. After a refusal it would be repeated, and would get through as soon as a person
    /// makes the second one anew.
    fn passes_to_other_owner(&self, name: &VolumeName) -> Result<bool, Status> {
        let all = persistent_volumes_of(&self.cluster.access, name)?;
        let Some(owner) = all.iter().find(|found| !is_reclaimed(found)).map(ResourceExt::name_any) else {
            return Ok(false);
        };
        if !all.iter().any(is_reclaimed) {
            return Err(Status::failed_precondition(format!(
                "volume {name} stays, as the PersistentVolume {owner} needs it"
            )));
        }
        log::warn!("volume {name} is not deleted, as the PersistentVolume {owner} needs it, too");
        Ok(true)
    }

    /// Fails for a retired volume that has a PVC again, or that has had a later PVC than the deleted one.
    pub(super) fn check_is_not_wanted_again(&self, name: &VolumeName, spec: &Spec) -> Result<(), Status> {
        if !spec.kept_for_snapshots {
            return Ok(());
        }
        if self.is_claimed_again(name, spec)? {
            return Err(Status::failed_precondition(format!(
                "volume {name} is deleted, and a PVC or a PersistentVolume names it again: see `sealblk status`"
            )));
        }
        let checked = self.check_binding_is_current(name, Witnesses::Any);
        // Upkeep compares the bindings only of volumes that have a PersistentVolume.
        if let Err(NotCurrent::Behind { pvc: Some(pvc) }) = &checked {
            in_cluster(name, &self.cluster).mark(Mark::MovedTo, Some(pvc)).map_err(of_store)?;
        }
        match checked {
            Ok(()) | Err(NotCurrent::Behind { pvc: None }) => Ok(()),
            Err(doubt) => Err(Status::unavailable(format!("volume {name} stays: {doubt}"))),
        }
    }

    /// Whether a deleted volume has a PVC again. That PVC may still lack its PersistentVolume.
    fn is_claimed_again(&self, name: &VolumeName, spec: &Spec) -> Result<bool, Status> {
        if let Some(noted) = spec.pvc_of(name)
            && let Some(pvc) = read_pvc(&self.cluster.access, &noted)?
            && pvc.status.and_then(|status| status.phase).as_deref() == Some("Lost")
            && pvc.spec.and_then(|spec| spec.volume_name).as_deref() == Some(name.name())
        {
            return Ok(true);
        }
        Ok(persistent_volumes_of(&self.cluster.access, name)?.iter().any(|found| !is_reclaimed(found)))
    }

    /// Deletes the Secret with the key of a volume that does not exist.
    pub(super) fn remove_key(&self, name: &VolumeName) -> Result<(), Status> {
        if name.namespace() != self.namespace.as_str() {
            return Ok(());
        }
        let removed = secret_of_volume::remove(name.parts(), &self.cluster);
        removed.map_err(|error| Status::unavailable(error.to_string()))
    }

    /// Loads the key of a volume. No call on snapshots brings the key: a VolumeSnapshotClass cannot name a PVC's Secret.
    pub(super) fn key_of(&self, name: &VolumeName, spec: &Spec, view: &View) -> Result<XtsKey, Status> {
        let lost = format!(
            "the key of volume {name} is lost: restore the Secret that its spec names. The snapshots of a shredded volume go after that volume"
        );
        self.find_key(name, spec, view)?.ok_or_else(|| Status::failed_precondition(lost))
    }

    /// Loads the key of a volume. `None` if it is lost.
    pub(super) fn find_key(&self, name: &VolumeName, spec: &Spec, view: &View) -> Result<Option<XtsKey>, Status> {
        let call = Call::new(self, Instant::now());
        call.volume(name, spec, view).find_key().map_err(|error| failure(name, error, true))
    }
}

/// Whether Kubernetes wants the volume of a PersistentVolume deleted.
fn is_reclaimed(volume: &PersistentVolume) -> bool {
    let phase = volume.status.as_ref().and_then(|status| status.phase.as_deref());
    let policy = volume.spec.as_ref().and_then(|spec| spec.persistent_volume_reclaim_policy.as_deref());
    let is_given_up = matches!(phase, Some("Released" | "Failed")) || volume.metadata.deletion_timestamp.is_some();
    is_given_up && phase != Some("Bound") && policy == Some("Delete")
}

/// One call of the controller, as the manager needs it.
pub(super) struct Call<'a> {
    service: &'a ControllerService,
    began: Instant,
}

impl<'a> Call<'a> {
    pub(super) fn new(service: &'a ControllerService, began: Instant) -> Call<'a> {
        Call { service, began }
    }

    /// A volume on which this call works.
    pub(super) fn volume(&'a self, name: &'a VolumeName, spec: &'a Spec, view: &'a View) -> DriverVolume<'a> {
        DriverVolume { name, spec, view, cluster: &self.service.cluster, host: self.service.host(), driver: self }
    }
}

impl Driver for Call<'_> {
    fn namespace(&self) -> &Namespace {
        &self.service.namespace
    }

    fn try_turn(&self, volume: &VolumeName) -> Option<Box<dyn DriverTurn + '_>> {
        let turn = self.service.pending.try_enter(&volume.to_string())?;
        Some(Box::new(turn))
    }

    fn note_destruction(&self, view: &View) {
        self.service.note_destroyed(view);
    }

    fn order(
        &self,
        volume: &VolumeName,
        spec: &Spec,
        view: View,
        edit: &SnapshotEdit,
    ) -> Result<(), Box<dyn Error + Send + Sync>> {
        self.service.edit_snapshots(volume, spec, view, edit.clone(), self.began)?;
        Ok(())
    }
}

impl DriverTurn for BusyVolume<'_> {}

/// The status with which a failed deletion ends its call.
pub(super) fn failure(name: &VolumeName, error: ManagerError, has_key: bool) -> Status {
    match error {
        ManagerError::Order(source) => Status::from_error(source),
        ManagerError::Views(_) | ManagerError::Obstacle(_) => Status::aborted(error.to_string()),
        ManagerError::StaleView { .. } => Status::unavailable(error.to_string()),
        ManagerError::Key(error) if is_final(&error) => Status::failed_precondition(error.to_string()),
        ManagerError::Key(error) => Status::unavailable(error.to_string()),
        error => status(name, error, has_key),
    }
}

/// Whether the API server has answered that a key cannot be used: see [`of_refusal`](crate::request::of_refusal).
fn is_final(error: &KeyError) -> bool {
    use keys::cluster::ClusterError::{Action, Request, Runtime};
    !matches!(error, KeyError::Cluster(Request { .. } | Action { .. } | Runtime(_)) | KeyError::Thread(_))
}

//! Deletes volumes and snapshots, and finds the key of a volume that stays for its snapshots.

use std::collections::HashMap;
use std::time::Instant;

use tonic::Status;
use uuid::Uuid;

use super::snapshots::{self, SnapshotId, offered, view_is_lost};
use super::{ControllerService, TIME_EACH, status};
use crate::messages::{DeleteVolumeRequest, DeleteVolumeResponse};
use crate::request::{is_provisioned, key, of_store, volume_name};
use admin::snapshots::SnapshotEdit;
use crypto::xts::XtsKey;
use keys::cluster::{ClusterError, secret_of_volume};
use keys::names::ObjectName;
use keys::{KeyError, KeySource, Namespace};
use manager::copies::create::NewVolume;
use manager::copies::delete::{Deleted, Deletion};
use manager::{ManagerError, in_cluster};
use model::View;
use view_store::ViewStore;
use view_store::kubernetes::{Found, KeyPlace, Spec, VolumeName};

impl ControllerService {
    /// Deletes the Secret with a volume's key, when there is no volume.
    pub(super) fn remove_key(&self, name: &VolumeName) -> Result<(), Status> {
        if name.namespace() != self.namespace.as_str() {
            return Ok(());
        }
        let removed = secret_of_volume::remove(name.parts(), &self.cluster);
        removed.map_err(|error| Status::unavailable(error.to_string()))
    }

    pub fn delete_volume(&self, request: DeleteVolumeRequest) -> Result<DeleteVolumeResponse, Status> {
        let id = &request.volume_id;
        let Some(name) = volume_name(id)? else { return Ok(DeleteVolumeResponse {}) };
        let _turn = self.await_turn(&name)?;
        self.fills.stop(&name)?;
        let volume = in_cluster(&name, &self.cluster);
        let Some(Found { uid, spec, view, .. }) = volume.find().map_err(of_store)? else {
            self.remove_key(&name)?;
            return Ok(DeleteVolumeResponse {});
        };
        // The provisioner goes on without the key if its Secret is lost, as after the deletion of a namespace.
        let key = match request.secrets.is_empty() {
            true => None,
            false => Some(key(&request.secrets, "csi.storage.k8s.io/provisioner-secret-name")?.0),
        };
        let (key, configs) = (key.as_ref(), self.tls.current());
        let failed = |error| status(&name, error, key.is_some());
        let Some(view) = view else {
            let is_held = !self.views(&name, uid).holds().map_err(of_store)?.is_empty();
            if is_held || spec.kept_for_snapshots || is_provisioned(&self.cluster.access, &name)? {
                return Err(snapshots::view_is_lost(&name));
            }
            let unfinished = NewVolume::plan(uid, &spec, key, self.maker(&configs)).map_err(failed)?;
            unfinished.withdraw(&volume, false).map_err(failed)?;
            self.remove_key(&name)?;
            return Ok(DeleteVolumeResponse {});
        };
        if view.committed_snapshots().next().is_some() {
            let (id, last) = (view.volume, Some(view.clone()).filter(|view| snapshots::offered(view).next().is_none()));
            // A volume that is served is not deleted, with snapshots or without.
            let mut deletion = Deletion::begin(view, &configs, TIME_EACH).map_err(failed)?;
            if key.is_some() {
                deletion.unlock(key).map_err(failed)?;
            }
            self.keep_for_snapshots(&name, (&spec, id), request.secrets)?;
            if let Some(view) = last {
                self.destroy_kept(&name, &Spec { kept_for_snapshots: true, ..spec }, view)?;
            }
        } else {
            self.destroy(&name, view, key)?;
        }
        Ok(DeleteVolumeResponse {})
    }

    /// Deletes the copies of a volume, its object and its key.
    fn destroy(&self, name: &VolumeName, view: View, key: Option<&XtsKey>) -> Result<(), Status> {
        let id = view.volume;
        self.delete_copies(name, view, key)?;
        self.remove_kept_key(id)?;
        in_cluster(name, &self.cluster).delete(id).map_err(of_store)?;
        self.remove_key(name)
    }

    pub(super) fn delete_copies(&self, name: &VolumeName, view: View, key: Option<&XtsKey>) -> Result<Deleted, Status> {
        let (id, configs) = (view.volume, self.tls.current());
        let parent = view.parent().cloned();
        let failed = |error| status(name, error, key.is_some());
        let mut deletion = Deletion::begin(view, &configs, TIME_EACH).map_err(failed)?;
        if key.is_some() {
            deletion.unlock(key).map_err(failed)?;
        }
        let deleted = deletion.carry_out(&mut self.views(name, id));
        if let (Some(parent), Ok(Deleted::Gone(_))) = (parent, &deleted) {
            self.release(id, &parent);
        }
        deleted.map_err(|error| match error {
            ManagerError::Views(error) => Status::aborted(error.to_string()),
            error => failed(error),
        })
    }

    /// The caller has the volume's turn.
    pub(super) fn remove_snapshot(&self, id: &SnapshotId, began: Instant) -> Result<(), Status> {
        let found = in_cluster(&id.volume, &self.cluster).find().map_err(of_store)?;
        let Some(Found { spec, view, .. }) = found else { return Ok(()) };
        let view = view.ok_or_else(|| view_is_lost(&id.volume))?;
        if spec.kept_for_snapshots && offered(&view).all(|snapshot| snapshot.name == id.name) {
            return self.destroy_kept(&id.volume, &spec, view);
        }
        if let Some(snapshot) = view.snapshot(&id.name).filter(|snapshot| !snapshot.is_hidden()) {
            let holds = self.views(&id.volume, view.volume).holds().map_err(of_store)?;
            let is_held = holds.iter().any(|hold| hold.layer == snapshot.layer);
            let edit = if is_held { SnapshotEdit::DeleteHeld } else { SnapshotEdit::Delete }(id.name.clone());
            self.edit_snapshots(&id.volume, (&spec, view.sized(spec.size.0)), edit, began)?;
            log::info!("deleted snapshot {id}");
        }
        Ok(())
    }

    /// Deletes a volume that has stayed for its snapshots, unless clones still need one. The caller has its turn.
    pub(super) fn destroy_kept(&self, name: &VolumeName, spec: &Spec, view: View) -> Result<(), Status> {
        let (id, key) = (view.volume, self.find_key(name, spec, view.volume)?);
        if self.delete_copies(name, view, key.as_ref())? == Deleted::Kept {
            return Ok(());
        }
        // The key goes first, as a repeated call needs the object to find it.
        self.remove_kept_key(id)?;
        if spec.claim.is_some() {
            self.remove_key(name)?;
        }
        in_cluster(name, &self.cluster).delete(id).map_err(of_store)?;
        log::info!("deleted volume {name} with its last snapshot");
        Ok(())
    }

    /// Notes that Kubernetes has deleted a volume with snapshots. `secrets` are those of that call.
    fn keep_for_snapshots(
        &self,
        volume: &VolumeName,
        (spec, id): (&Spec, Uuid),
        secrets: HashMap<String, String>,
    ) -> Result<(), Status> {
        let has_secret = volume.namespace() == self.namespace.as_str() && spec.claim.is_some();
        if !has_secret && !secrets.is_empty() {
            secret_of_volume::keep(self.kept_key(id), secrets, &self.cluster).map_err(unread)?;
        }
        in_cluster(volume, &self.cluster).keep_for_snapshots().map_err(of_store)?;
        log::info!("volume {volume} is deleted, and its copies stay for its snapshots");
        Ok(())
    }

    /// Where the key of a deleted volume stays that has no Secret of its own. Volumes up to version 0.3 find their key by their claim,
    /// which is gone then.
    fn kept_key(&self, id: Uuid) -> (Namespace, ObjectName) {
        (self.namespace.clone(), format!("snapshots-of-{id}").parse().expect("it has letters, digits and hyphens"))
    }

    fn remove_kept_key(&self, id: Uuid) -> Result<(), Status> {
        secret_of_volume::remove(self.kept_key(id), &self.cluster).map_err(unread)
    }

    /// The key of a volume. No call on snapshots brings it: a VolumeSnapshotClass cannot name the Secret of a claim.
    pub(super) fn key_of(&self, volume: &VolumeName, spec: &Spec, id: Uuid) -> Result<XtsKey, Status> {
        let lost = || format!("the key of volume {volume} is lost: restore the Secret that its spec names");
        self.find_key(volume, spec, id)?.ok_or_else(|| Status::failed_precondition(lost()))
    }

    /// `None` if its Secret does not exist.
    fn find_key(&self, volume: &VolumeName, spec: &Spec, id: Uuid) -> Result<Option<XtsKey>, Status> {
        let namespace = volume.parts().0;
        let named = match &spec.key {
            Some(KeyPlace::SecretName(name)) => name.parse().ok().map(|name| KeySource::Kubernetes { namespace, name }),
            Some(KeyPlace::ClaimName(name)) => name.parse().ok().map(|name| KeySource::Pvc { namespace, name }),
            None => None,
        };
        let kept = spec.kept_for_snapshots.then(|| self.kept_key(id));
        // Another claim may have the name of a deleted volume's claim.
        let named = named.filter(|named| kept.is_none() || !matches!(named, KeySource::Pvc { .. }));
        for source in kept.map(|(namespace, name)| KeySource::Kubernetes { namespace, name }).into_iter().chain(named) {
            match source.load(None, &self.cluster) {
                Err(KeyError::Cluster(ClusterError::NoSecret { .. })) => {}
                loaded => return loaded.map(Some).map_err(unusable),
            }
        }
        Ok(None)
    }
}

fn unread(error: KeyError) -> Status {
    Status::unavailable(error.to_string())
}

/// The error for a key that was not loaded. It is final if the API server has answered: see [`of_snapshot`](crate::request::of_snapshot).
fn unusable(error: KeyError) -> Status {
    match error {
        KeyError::Cluster(ClusterError::Request { .. } | ClusterError::Runtime(_)) | KeyError::Thread(_) => {
            unread(error)
        }
        error => Status::failed_precondition(error.to_string()),
    }
}

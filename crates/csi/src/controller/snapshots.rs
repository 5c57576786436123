//! The calls on snapshots. The views are the only record of them, and the id of one is `NAMESPACE/VOLUME@NAME`.
//!
//! A snapshot is a part of its volume's copies. So a volume that Kubernetes deletes stays, with its key, until its last snapshot goes.
//! A snapshot that clones need is only hidden: see `parents`.

use std::collections::HashMap;
use std::fmt;
use std::time::Instant;

use tokio::runtime::Handle;
use tonic::Status;
use uuid::Uuid;

use super::clones::is_temporary;
use super::parameters::snapshot_name;
use super::{ControllerService, PAGE_ENTRIES_MAX, is_offered};
use crate::messages::{
    CreateSnapshotRequest, Empty, ListSnapshotsRequest, ListSnapshotsResponse, SnapshotMessage, SnapshotRequest,
    SnapshotResponse, Timestamp,
};
use crate::request::{no_volume, of_store, required};
use admin::snapshots::SnapshotEdit;
use crypto::xts::XtsKey;
use keys::cluster::{ClusterError, secret_of_volume};
use keys::names::ObjectName;
use keys::{KeyError, KeySource, Namespace};
use manager::copies::delete::Deleted;
use manager::in_cluster;
use model::{Snapshot, SnapshotName, View};
use view_store::ViewStore;
use view_store::kubernetes::{Found, KeyPlace, Spec, VolumeName, list};

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotId {
    pub volume: VolumeName,
    pub name: SnapshotName,
}

impl SnapshotId {
    /// `None` if no snapshot can have this id.
    pub fn parse(id: &str) -> Option<SnapshotId> {
        let (volume, name) = id.split_once('@')?;
        Some(SnapshotId { volume: volume.parse().ok()?, name: name.parse().ok()? })
    }
}

impl fmt::Display for SnapshotId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}@{}", self.volume, self.name)
    }
}

impl ControllerService {
    pub fn create_snapshot(&self, request: CreateSnapshotRequest) -> Result<SnapshotResponse, Status> {
        let began = Instant::now();
        let name = snapshot_name(required("name", &request.name)?);
        let id = required("source_volume_id", &request.source_volume_id)?;
        if let Some(unknown) = request.parameters.keys().find(|name| !name.starts_with("csi.storage.k8s.io/")) {
            return Err(Status::invalid_argument(format!(
                "the VolumeSnapshotClass has an unknown parameter: {unknown}"
            )));
        }
        let volume: VolumeName = id.parse().map_err(|_| no_volume(id))?;
        let _name_turn = self.pending.enter(&format!("@{name}"))?;
        let _turn = self.await_turn(&volume)?;
        if let Some(snapshot) = self.with_copies(&volume)?.as_ref().and_then(|(_, view)| committed(view, &name)) {
            return Ok(response(&volume, snapshot));
        }
        self.source_of_snapshots(&volume)?;
        if let Some((other, _)) = self.all_snapshots()?.iter().find(|(of, one)| one.name == name && *of != volume) {
            return Err(Status::already_exists(format!("snapshot {name} exists, and is one of volume {other}")));
        }
        let id = SnapshotId { volume, name };
        let view = self.take_snapshot(&id, began)?;
        let snapshot = committed(&view, &id.name).ok_or_else(|| Status::aborted("the snapshot was deleted at once"))?;
        log::info!("took snapshot {} of volume {} in {} ms", id.name, id.volume, began.elapsed().as_millis());
        Ok(response(&id.volume, snapshot))
    }

    /// Returns a view with the snapshot, which may have been there before. The caller has the volume's turn.
    pub(super) fn take_snapshot(&self, id: &SnapshotId, began: Instant) -> Result<View, Status> {
        let (spec, view) = self.source_of_snapshots(&id.volume)?;
        if committed(&view, &id.name).is_some() {
            return Ok(view);
        }
        self.edit_snapshots(&id.volume, (&spec, view), SnapshotEdit::Take(id.name.clone()), began)
    }

    fn source_of_snapshots(&self, volume: &VolumeName) -> Result<(Spec, View), Status> {
        match self.with_copies(volume)?.filter(|(spec, view)| is_offered(spec) && !view.is_kept) {
            Some((spec, _)) if !spec.encrypted => {
                Err(Status::failed_precondition(format!("volume {volume} is not encrypted, and cannot have snapshots")))
            }
            found => found.ok_or_else(|| no_volume(&volume.to_string())),
        }
    }

    pub fn delete_snapshot(&self, request: SnapshotRequest) -> Result<Empty, Status> {
        let began = Instant::now();
        let Some(id) = SnapshotId::parse(required("snapshot_id", &request.snapshot_id)?) else { return Ok(Empty {}) };
        let _turn = self.await_turn(&id.volume)?;
        self.remove_snapshot(&id, began).map(|()| Empty {})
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

    pub fn get_snapshot(&self, request: SnapshotRequest) -> Result<SnapshotResponse, Status> {
        let id = required("snapshot_id", &request.snapshot_id)?;
        let parsed = SnapshotId::parse(id).ok_or_else(|| no_snapshot(id))?;
        let (_, view) = self.with_copies(&parsed.volume)?.ok_or_else(|| no_snapshot(id))?;
        let snapshot = offered(&view).find(|snapshot| snapshot.name == parsed.name);
        Ok(response(&parsed.volume, snapshot.ok_or_else(|| no_snapshot(id))?))
    }

    /// Lists snapshots in the order of their ids. A token has the last id of its page, so it never becomes too old.
    pub fn list_snapshots(&self, request: ListSnapshotsRequest) -> Result<ListSnapshotsResponse, Status> {
        let ListSnapshotsRequest { max_entries, starting_token, source_volume_id, snapshot_id } = &request;
        let limit = usize::try_from(*max_entries).map_err(|_| Status::invalid_argument("max_entries is negative"))?;
        let limit = if limit == 0 { SNAPSHOT_ENTRIES_MAX } else { limit.min(SNAPSHOT_ENTRIES_MAX) };
        if !starting_token.is_empty() && SnapshotId::parse(starting_token).is_none() {
            return Err(Status::aborted("starting_token is not valid: list the snapshots from the beginning"));
        }
        let found = match (snapshot_id.as_str(), source_volume_id.as_str()) {
            ("", "") => self.all_snapshots()?,
            ("", volume) => self.snapshots_of(volume.parse().ok())?,
            (id, _) => self.snapshots_of(SnapshotId::parse(id).map(|id| id.volume))?,
        };
        let passes = |filter: &str, value: &str| filter.is_empty() || filter == value;
        let mut found: Vec<_> = found.iter().map(|(volume, snapshot)| message(volume, snapshot)).collect();
        found.retain(|one| {
            passes(snapshot_id, &one.snapshot_id)
                && passes(source_volume_id, &one.source_volume_id)
                && one.snapshot_id > *starting_token
        });
        found.sort_unstable_by(|a, b| a.snapshot_id.cmp(&b.snapshot_id));
        let next_token = if found.len() > limit { found[limit - 1].snapshot_id.clone() } else { String::new() };
        let entries = found.into_iter().take(limit).map(|snapshot| SnapshotResponse { snapshot: Some(snapshot) });
        Ok(ListSnapshotsResponse { entries: entries.collect(), next_token })
    }

    fn snapshots_of(&self, volume: Option<VolumeName>) -> Result<Vec<(VolumeName, Snapshot)>, Status> {
        let Some(volume) = volume else { return Ok(Vec::new()) };
        Ok(self.with_copies(&volume)?.iter().flat_map(|(_, view)| listed(&volume, view)).collect())
    }

    fn all_snapshots(&self) -> Result<Vec<(VolumeName, Snapshot)>, Status> {
        let (mut found, mut from) = (Vec::new(), String::new());
        loop {
            let page = Handle::current().block_on(list(&self.cluster.access, PAGE_ENTRIES_MAX, &from));
            let page = page.map_err(|error| Status::unavailable(error.to_string()))?;
            found.extend(page.volumes.iter().flat_map(|(volume, _, view)| listed(volume, view)));
            if page.next.is_empty() {
                return Ok(found);
            }
            from = page.next;
        }
    }

    /// The spec and the view of a volume that has copies, also if it has them only for its snapshots.
    pub(super) fn with_copies(&self, volume: &VolumeName) -> Result<Option<(Spec, View)>, Status> {
        let found = in_cluster(volume, &self.cluster).find().map_err(of_store)?;
        let Some(Found { spec, view: Some(view), .. }) = found else { return Ok(None) };
        let view = view.sized(spec.size.0);
        Ok((!view.is_deleted()).then_some((spec, view)))
    }

    /// Notes that Kubernetes has deleted a volume with snapshots. `secrets` are those of that call.
    pub(super) fn keep_for_snapshots(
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

    pub(super) fn remove_kept_key(&self, id: Uuid) -> Result<(), Status> {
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

/// The snapshot of this name, once it may be read.
pub fn committed<'a>(view: &'a View, name: &SnapshotName) -> Option<&'a Snapshot> {
    view.committed_snapshots().find(|snapshot| snapshot.name == *name)
}

/// The snapshots that exist for Kubernetes. Hidden ones stay only for their clones, and temporary ones are the controller's own.
pub fn offered(view: &View) -> impl Iterator<Item = &Snapshot> {
    view.committed_snapshots().filter(|snapshot| !snapshot.is_hidden() && !is_temporary(&snapshot.name))
}

/// For a volume that has had copies, and whose object was restored without its status.
pub fn view_is_lost(volume: &VolumeName) -> Status {
    Status::failed_precondition(format!(
        "volume {volume} has lost its list of copies: see `sealblk volume restore-view`"
    ))
}

pub fn no_snapshot(id: &str) -> Status {
    Status::not_found(format!("there is no snapshot {id}"))
}

fn listed(volume: &VolumeName, view: &View) -> impl Iterator<Item = (VolumeName, Snapshot)> {
    offered(view).map(|snapshot| (volume.clone(), snapshot.clone()))
}

fn response(volume: &VolumeName, snapshot: &Snapshot) -> SnapshotResponse {
    SnapshotResponse { snapshot: Some(message(volume, snapshot)) }
}

fn message(volume: &VolumeName, snapshot: &Snapshot) -> SnapshotMessage {
    SnapshotMessage {
        size_bytes: snapshot.size_bytes as i64,
        snapshot_id: SnapshotId { volume: volume.clone(), name: snapshot.name.clone() }.to_string(),
        source_volume_id: volume.to_string(),
        creation_time: Some(Timestamp { seconds: snapshot.taken_s as i64 }),
        ready_to_use: true,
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

/// An entry has some 200 bytes, and gRPC's clients take answers of 4 MiB.
const SNAPSHOT_ENTRIES_MAX: usize = 5000;

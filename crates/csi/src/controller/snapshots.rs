//! The calls on snapshots. The views are the only record of them, and the id of one is `NAMESPACE/VOLUME@NAME`.
//!
//! A snapshot is a part of its volume's copies. So a volume that Kubernetes deletes stays, with its key, until its last snapshot goes.
//! A snapshot that clones need is only hidden: see `parents`.

use std::fmt;
use std::time::Instant;

use prost_types::Timestamp;
use tokio::runtime::Handle;
use tonic::Status;

use super::parameters::snapshot_name;
use super::{ControllerService, PAGE_ENTRIES_MAX, is_offered};
use crate::messages::list_snapshots_response::Entry;
use crate::messages::{
    self, CreateSnapshotRequest, CreateSnapshotResponse, DeleteSnapshotRequest, DeleteSnapshotResponse,
    GetSnapshotRequest, GetSnapshotResponse, ListSnapshotsRequest, ListSnapshotsResponse,
};
use crate::request::{no_volume, of_store, page_length, required};
use admin::snapshots::SnapshotEdit;
use manager::catalog::offered_snapshots;
use manager::in_cluster;
use model::{Snapshot, SnapshotName, View};
use view_store::kubernetes::{Found, Spec, VolumeName, list};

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
    pub fn create_snapshot(&self, request: CreateSnapshotRequest) -> Result<CreateSnapshotResponse, Status> {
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
            return Ok(CreateSnapshotResponse { snapshot: Some(message(&volume, snapshot)) });
        }
        self.source_of_snapshots(&volume)?;
        if let Some((other, _)) = self.all_snapshots()?.iter().find(|(of, one)| one.name == name && *of != volume) {
            return Err(Status::already_exists(format!("snapshot {name} exists, and is one of volume {other}")));
        }
        let id = SnapshotId { volume, name };
        let view = self.take_snapshot(&id, began)?;
        let snapshot = committed(&view, &id.name).ok_or_else(|| Status::aborted("the snapshot was deleted at once"))?;
        log::info!("took snapshot {} of volume {} in {} ms", id.name, id.volume, began.elapsed().as_millis());
        Ok(CreateSnapshotResponse { snapshot: Some(message(&id.volume, snapshot)) })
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

    pub fn delete_snapshot(&self, request: DeleteSnapshotRequest) -> Result<DeleteSnapshotResponse, Status> {
        let began = Instant::now();
        let Some(id) = SnapshotId::parse(required("snapshot_id", &request.snapshot_id)?) else {
            return Ok(DeleteSnapshotResponse {});
        };
        let _turn = self.await_turn(&id.volume)?;
        self.remove_snapshot(&id, began).map(|()| DeleteSnapshotResponse {})
    }

    pub fn get_snapshot(&self, request: GetSnapshotRequest) -> Result<GetSnapshotResponse, Status> {
        let id = required("snapshot_id", &request.snapshot_id)?;
        let parsed = SnapshotId::parse(id).ok_or_else(|| no_snapshot(id))?;
        let (_, view) = self.with_copies(&parsed.volume)?.ok_or_else(|| no_snapshot(id))?;
        let snapshot = offered_snapshots(&view).find(|snapshot| snapshot.name == parsed.name);
        let snapshot = snapshot.ok_or_else(|| no_snapshot(id))?;
        Ok(GetSnapshotResponse { snapshot: Some(message(&parsed.volume, snapshot)) })
    }

    /// Lists snapshots in the order of their ids. A token has the last id of its page, so it never becomes too old.
    pub fn list_snapshots(&self, request: ListSnapshotsRequest) -> Result<ListSnapshotsResponse, Status> {
        let ListSnapshotsRequest { max_entries, starting_token, source_volume_id, snapshot_id, .. } = &request;
        let limit = page_length(*max_entries, SNAPSHOT_ENTRIES_MAX)?;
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
        let entries = found.into_iter().take(limit).map(|snapshot| Entry { snapshot: Some(snapshot) });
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
}

/// The snapshot of this name, once it may be read.
pub fn committed<'a>(view: &'a View, name: &SnapshotName) -> Option<&'a Snapshot> {
    view.committed_snapshots().find(|snapshot| snapshot.name == *name)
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
    offered_snapshots(view).map(|snapshot| (volume.clone(), snapshot.clone()))
}

fn message(volume: &VolumeName, snapshot: &Snapshot) -> messages::Snapshot {
    messages::Snapshot {
        size_bytes: snapshot.size_bytes as i64,
        snapshot_id: SnapshotId { volume: volume.clone(), name: snapshot.name.clone() }.to_string(),
        source_volume_id: volume.to_string(),
        creation_time: Some(Timestamp { seconds: snapshot.taken_s as i64, nanos: 0 }),
        ready_to_use: true,
        group_snapshot_id: String::new(),
    }
}

/// An entry has some 200 bytes, and gRPC's clients take answers of 4 MiB.
const SNAPSHOT_ENTRIES_MAX: usize = 5000;

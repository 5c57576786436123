//! The calls on snapshots.
//!
//! The views are the only record of snapshots. A snapshot is a part of its volume's copies. So a volume that Kubernetes
//! deletes stays, with its key, until its last snapshot goes: see [`manager::driver`].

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
use crate::request::{no_volume, page_length, required, unavailable};
use admin::snapshots::SnapshotEdit;
use manager::catalog::offered_snapshots;
use model::{Snapshot, SnapshotName, View};
use view_store::kubernetes::{Spec, VolumeName, list};

/// The id of a snapshot in Kubernetes: `NAMESPACE/VOLUME@NAME`.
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
            let reason = format!("the VolumeSnapshotClass has an unknown parameter: {unknown}");
            return Err(Status::invalid_argument(reason));
        }
        let volume: VolumeName = id.parse().map_err(|_| no_volume(id))?;
        // A snapshot's name is unique among all volumes, so calls with the same name take turns, too.
        let _name_turn = self.pending.enter(&format!("@{name}"))?;
        let _turn = self.await_turn(&volume)?;
        self.check_has_not_moved(&volume)?;
        if let Some((_, view)) = self.with_copies(&volume)?
            && let Some(snapshot) = committed(&view, &name)
        {
            return Ok(CreateSnapshotResponse { snapshot: Some(message(&volume, snapshot)) });
        }
        // The errors of the volume come before the error of a name that is taken.
        self.read_for_new_snapshot(&volume)?;
        for other in self.all_snapshots()? {
            if other.snapshot.name == name && other.volume != volume {
                let reason = format!("snapshot {name} exists, and is one of volume {}", other.volume);
                return Err(Status::already_exists(reason));
            }
        }

        let id = SnapshotId { volume, name };
        let view = self.take_snapshot(&id, began)?;
        let snapshot = committed(&view, &id.name).ok_or_else(|| Status::aborted("the snapshot was deleted at once"))?;
        log::info!("took snapshot {} of volume {} in {} ms", id.name, id.volume, began.elapsed().as_millis());
        Ok(CreateSnapshotResponse { snapshot: Some(message(&id.volume, snapshot)) })
    }

    /// Takes a snapshot unless it exists, and returns a view that contains it. The caller has the volume's turn.
    pub(super) fn take_snapshot(&self, id: &SnapshotId, began: Instant) -> Result<View, Status> {
        let (spec, view) = self.read_for_new_snapshot(&id.volume)?;
        if committed(&view, &id.name).is_some() {
            return Ok(view);
        }
        self.edit_snapshots(&id.volume, &spec, view, SnapshotEdit::Take(id.name.clone()), began)
    }

    /// Reads the spec and the view of a volume. Fails if the volume can get no new snapshot.
    fn read_for_new_snapshot(&self, volume: &VolumeName) -> Result<(Spec, View), Status> {
        let absent = || no_volume(&volume.to_string());
        let (spec, view) = self.with_copies(volume)?.ok_or_else(absent)?;
        if !is_offered(&spec) || view.is_kept {
            return Err(absent());
        }
        if !spec.encrypted {
            let reason = format!("volume {volume} is not encrypted, and cannot have snapshots");
            return Err(Status::failed_precondition(reason));
        }
        Ok((spec, view))
    }

    pub fn delete_snapshot(&self, request: DeleteSnapshotRequest) -> Result<DeleteSnapshotResponse, Status> {
        let began = Instant::now();
        let Some(id) = SnapshotId::parse(required("snapshot_id", &request.snapshot_id)?) else {
            return Ok(DeleteSnapshotResponse {});
        };
        let _turn = self.await_turn(&id.volume)?;
        self.hold_for_unheard_nodes(&id.volume, Some(&id.name))?;
        self.remove_snapshot(&id, began)?;
        Ok(DeleteSnapshotResponse {})
    }

    pub fn get_snapshot(&self, request: GetSnapshotRequest) -> Result<GetSnapshotResponse, Status> {
        let id = required("snapshot_id", &request.snapshot_id)?;
        let parsed = SnapshotId::parse(id).ok_or_else(|| no_snapshot(id))?;
        let (_, view) = self.with_copies(&parsed.volume)?.ok_or_else(|| no_snapshot(id))?;
        let snapshot = offered_snapshots(&view).find(|snapshot| snapshot.name == parsed.name);
        let snapshot = snapshot.ok_or_else(|| no_snapshot(id))?;
        Ok(GetSnapshotResponse { snapshot: Some(message(&parsed.volume, snapshot)) })
    }

    /// Lists snapshots in the order of their ids. A token is the last id of its page, so it never becomes too old.
    pub fn list_snapshots(&self, request: ListSnapshotsRequest) -> Result<ListSnapshotsResponse, Status> {
        let ListSnapshotsRequest { max_entries, starting_token, source_volume_id, snapshot_id, .. } = &request;
        let limit = page_length(*max_entries, SNAPSHOT_ENTRIES_MAX)?;
        if !starting_token.is_empty() && SnapshotId::parse(starting_token).is_none() {
            return Err(Status::aborted("starting_token is not valid: list the snapshots from the beginning"));
        }
        let candidates = if !snapshot_id.is_empty() {
            self.snapshots_of(SnapshotId::parse(snapshot_id).map(|id| id.volume))?
        } else if !source_volume_id.is_empty() {
            self.snapshots_of(source_volume_id.parse().ok())?
        } else {
            self.all_snapshots()?
        };

        let passes = |filter: &str, value: &str| filter.is_empty() || filter == value;
        let mut page = Vec::new();
        for Listed { volume, snapshot } in &candidates {
            let snapshot = message(volume, snapshot);
            if passes(snapshot_id, &snapshot.snapshot_id)
                && passes(source_volume_id, &snapshot.source_volume_id)
                && snapshot.snapshot_id > *starting_token
            {
                page.push(snapshot);
            }
        }
        page.sort_unstable_by(|a, b| a.snapshot_id.cmp(&b.snapshot_id));
        let mut next_token = String::new();
        if page.len() > limit {
            page.truncate(limit);
            next_token.clone_from(&page[limit - 1].snapshot_id);
        }
        let entries = page.into_iter().map(|snapshot| Entry { snapshot: Some(snapshot) });
        Ok(ListSnapshotsResponse { entries: entries.collect(), next_token })
    }

    /// Lists the snapshots of one volume. `None` stands for an id that no volume can have.
    fn snapshots_of(&self, volume: Option<VolumeName>) -> Result<Vec<Listed>, Status> {
        let Some(volume) = volume else { return Ok(Vec::new()) };
        let Some((_, view)) = self.with_copies(&volume)? else { return Ok(Vec::new()) };
        Ok(listed(&volume, &view))
    }

    /// Lists the snapshots of all volumes in the cluster.
    fn all_snapshots(&self) -> Result<Vec<Listed>, Status> {
        let mut snapshots = Vec::new();
        let mut token = String::new();
        loop {
            let page = Handle::current().block_on(list(&self.cluster.access, PAGE_ENTRIES_MAX, &token));
            let page = page.map_err(unavailable)?;
            for (volume, _, view) in &page.volumes {
                snapshots.extend(listed(volume, view));
            }
            if page.next.is_empty() {
                return Ok(snapshots);
            }
            token = page.next;
        }
    }
}

/// A snapshot that exists for Kubernetes, and its volume.
struct Listed {
    volume: VolumeName,
    snapshot: Snapshot,
}

/// The snapshot of this name, once it may be read.
pub fn committed<'a>(view: &'a View, name: &SnapshotName) -> Option<&'a Snapshot> {
    view.committed_snapshots().find(|snapshot| snapshot.name == *name)
}

/// The error for a volume that has had copies, and whose object was restored without its status.
pub fn view_is_lost(volume: &VolumeName) -> Status {
    Status::failed_precondition(format!("volume {volume} has lost its list of copies: see `sealblk disk recover`"))
}

pub fn no_snapshot(id: &str) -> Status {
    Status::not_found(format!("there is no snapshot {id}"))
}

fn listed(volume: &VolumeName, view: &View) -> Vec<Listed> {
    offered_snapshots(view).map(|snapshot| Listed { volume: volume.clone(), snapshot: snapshot.clone() }).collect()
}

/// A snapshot as answers describe it.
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

/// The most snapshots in one answer. An entry takes some 200 bytes, and gRPC's clients accept 4 MiB.
const SNAPSHOT_ENTRIES_MAX: usize = 5000;

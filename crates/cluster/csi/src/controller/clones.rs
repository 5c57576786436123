//! The steps that CreateVolume adds for a volume that is made from a snapshot, or from another volume.
//!
//! Such a volume is a clone, so nothing is copied. To clone a volume, the controller takes a temporary snapshot first,
//! and deletes that snapshot once the clone exists. The snapshot's name follows from the clone's name, so a repeated
//! call finds it.

use std::fmt;
use std::time::{Duration, Instant};

use tonic::Status;

use super::fills::Fill;
use super::parameters::snapshot_name;
use super::records::{has_records, record_holds};
use super::snapshots::{SnapshotId, committed, no_snapshot};
use super::{ControllerService, placement, status};
use crate::messages::volume_content_source::Type as SourceType;
use crate::messages::{CapacityRange, VolumeContentSource};
use crate::request::{UNIT_BYTES, is_in_range, missing, no_volume, of_store, required, unavailable};
use block_io::size::{exact, rounded};
use crypto::derive::key_check;
use crypto::xts::XtsKey;
use manager::operations::clone::ClonePlan;
use manager::operations::fill::{Remedy, fill_here};
use manager::{ManagerError, in_cluster};
use model::{Member, Parent, View};
use view_store::kubernetes::{Size, Spec, VolumeName};
use volume::VolumeError;
use volume::origin::FillSettings;

/// What a request names as the source of a new volume.
pub struct CloneSource {
    pub snapshot: SnapshotId,
    /// True if the request names a volume, of which the controller takes the snapshot itself.
    is_temporary: bool,
}

impl CloneSource {
    /// Parses the source of the volume `clone`. An id that nothing can have is NOT_FOUND.
    pub fn of(source: &VolumeContentSource, clone: &VolumeName) -> Result<CloneSource, Status> {
        match &source.r#type {
            Some(SourceType::Snapshot(source)) => {
                let id = required("snapshot_id", &source.snapshot_id)?;
                let snapshot = SnapshotId::parse(id).ok_or_else(|| no_snapshot(id))?;
                Ok(CloneSource { snapshot, is_temporary: false })
            }
            Some(SourceType::Volume(source)) => {
                let id = required("volume_id", &source.volume_id)?;
                let volume = id.parse().map_err(|_| no_volume(id))?;
                let name = snapshot_name(&format!("for-{}", clone.name()));
                Ok(CloneSource { snapshot: SnapshotId { volume, name }, is_temporary: true })
            }
            None => Err(missing("volume_content_source.snapshot")),
        }
    }

    /// The size of the source, given its volume's view. `None` if the source does not exist.
    fn size_bytes(&self, view: &View) -> Option<u64> {
        match committed(view, &self.snapshot.name) {
            Some(snapshot) if !snapshot.is_hidden() => Some(snapshot.size_bytes),
            _ if self.is_temporary => Some(view.size_bytes),
            _ => None,
        }
    }
}

impl fmt::Display for CloneSource {
    /// Names the source as the request does.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.is_temporary {
            write!(f, "volume {}", self.snapshot.volume)
        } else {
            write!(f, "snapshot {}", self.snapshot)
        }
    }
}

impl ControllerService {
    /// Checks that the source suits the request, and has the manager plan the clone. Changes the `spec` of an empty
    /// volume into the spec of that clone. `key` is the clone's key.
    ///
    /// The checks are here because the specification prescribes their codes.
    pub(super) fn prepare_clone(
        &self,
        source: &CloneSource,
        spec: &mut Spec,
        range: Option<CapacityRange>,
        key: &XtsKey,
    ) -> Result<ClonePlan, Status> {
        let id = &source.snapshot;
        let absent = || Status::not_found(format!("there is no {source}"));
        let (parent_spec, parent_view) = self.with_copies(&id.volume)?.ok_or_else(absent)?;
        self.check_has_not_moved(&id.volume)?;
        let source_bytes = source.size_bytes(&parent_view).ok_or_else(absent)?;
        if range.unwrap_or_default().required_bytes == 0 {
            spec.size = Size(source_bytes.next_multiple_of(UNIT_BYTES));
        }
        if spec.size.0 < source_bytes || !is_in_range(range, spec.size.0) {
            let size = exact(source_bytes);
            return Err(Status::out_of_range(format!("{source} has {size}, and a volume from it cannot be smaller")));
        }
        // Partition tables count in sectors.
        if spec.sector_size != parent_spec.sector_size {
            let bytes = parent_spec.sector_size;
            let reason = format!("{source} has sectors of {bytes} bytes: use a StorageClass with that sectorSize");
            return Err(Status::invalid_argument(reason));
        }
        if !parent_spec.encrypted {
            return Err(Status::invalid_argument(format!("{source} is not encrypted, and cannot have clones")));
        }
        let parent_key = self.key_of(&id.volume, &parent_spec, &parent_view)?;
        // The operator replaces an annotation that was copied from the parent's PVC, but the provisioner can be faster.
        let is_parents_key = key_check(key, parent_view.volume) == key_check(&parent_key, parent_view.volume);
        if parent_spec.has_own_key && is_parents_key {
            return Err(unavailable("the PVC names the key of the snapshot's disk, and waits for one of its own"));
        }

        if source.is_temporary {
            let began = Instant::now();
            let _turn = self.await_turn(&id.volume)?;
            self.take_snapshot(id, began)?;
        }
        let parent = self.handle(&id.volume, &parent_view, parent_key);
        let plan = ClonePlan::of(&parent, &id.name).map_err(|error| match error {
            ManagerError::Volume(VolumeError::Unfit { .. }) => status(&id.volume, error, true),
            error => unavailable(format!("cannot read snapshot {id}: {error}")),
        })?;
        *spec = plan.complete(spec.clone());
        Ok(plan)
    }

    /// The most data that a volume has, with what it still reads from its ancestors. `None` if that is not known.
    pub(super) fn data_bytes(&self, volume: &VolumeName) -> Option<u64> {
        let (spec, view) = self.with_copies(volume).ok()??;
        let mut bytes = placement::copy_bytes(&view, &self.tls.current())?;
        if view.origin.as_ref().is_some_and(|origin| !origin.is_filled()) {
            let parent = SnapshotId::parse(&spec.source?.snapshot)?.volume;
            bytes += self.data_bytes(&parent)?;
        }
        Some(bytes.min(view.size_bytes))
    }

    /// Deletes the snapshot that the controller has taken for a clone. Its data stays while the clone needs it.
    pub(super) fn delete_temporary_snapshot(&self, source: &CloneSource) -> Result<(), Status> {
        if !source.is_temporary {
            return Ok(());
        }
        let id = &source.snapshot;
        let Some((_, view)) = self.with_copies(&id.volume)? else { return Ok(()) };
        if view.snapshot(&id.name).is_none() {
            return Ok(());
        }
        // After other codes than UNAVAILABLE, the provisioner would not repeat its call for a deleted PVC.
        let repeat = |error: Status| unavailable(error.message());
        let _turn = self.await_turn(&id.volume).map_err(repeat)?;
        self.remove_snapshot(id, Instant::now()).map_err(repeat)
    }

    /// Has the copies of a parent record the hold of a new `clone`, before that has data which a restore of etcd could lose.
    ///
    /// Returns true if one drive could hide the clone and all records of it, while the parent goes on with another copy.
    fn tell_copies_of_parent(&self, parent: &VolumeName, clone: &View) -> Result<bool, Status> {
        let Some((spec, view)) = self.with_copies(parent)? else { return Ok(false) };
        if !has_records(parent, &spec, self.namespace.as_str()) {
            return Ok(false);
        }
        let Some(key) = self.find_key(parent, &spec, &view)? else { return Ok(false) };
        let in_sync = || view.present().filter(|member| view.is_in_sync(&member.node));
        // The clones of one parent take turns, so none should wait for a node that is known to be down.
        let mut members: Vec<_> =
            in_sync().filter(|member| !self.was_silent(&member.node)).map(Member::as_new).collect();
        if members.is_empty() {
            members = in_sync().map(Member::as_new).collect();
        }
        let _turn = self.record_turn(parent)?;
        let witnesses =
            record_holds(&in_cluster(parent, &self.cluster), view.volume, members, &key, &self.tls.current())
                .map_err(|error| unavailable(format!("no copy of volume {parent} has noted its new clone: {error}")))?;
        let [witness] = &witnesses[..] else { return Ok(false) };
        let is_only_on_witness = |view: &View| view.in_sync().eq(view.place_of(witness));
        Ok(is_only_on_witness(clone) && view.present().count() > 1)
    }

    /// Makes a new clone known to its parent's copies. Fills the clone if it would read through too many ancestors, or if its parent
    /// is weaker than it. ABORTED while the fill goes on.
    pub(super) fn secure_clone(&self, name: &VolumeName, parent: &VolumeName, key: XtsKey) -> Result<(), Status> {
        // The view is read second. Otherwise a fill that ends in between would be started again.
        let running = self.fills.of(name);
        let (spec, view) = in_cluster(name, &self.cluster).read().map_err(of_store)?;
        let view = view.ok_or_else(|| Status::aborted("the volume was deleted meanwhile"))?;
        let is_too_deep = view.parent().is_some_and(Parent::is_too_deep);
        let mut has_weak_parent = false;
        if view.parent().is_some() && running.is_none() {
            let is_known_to_one_drive = self.tell_copies_of_parent(parent, &view)?;
            has_weak_parent = is_known_to_one_drive || self.is_weaker(parent, asked_copies(&spec, &view))?;
        }
        let fill = match running {
            Some(fill) => fill,
            None if is_too_deep || has_weak_parent => {
                let clone = self.handle(name, &view, key);
                self.fills.start(name, move |mut fill: &Fill| {
                    fill_here(&clone, Remedy::None, FillSettings::default().rate, &mut fill).map_err(unavailable)
                })?
            }
            None => return Ok(()),
        };
        match self.fills.wait(&fill, CALL_TIME) {
            Some(result) if is_too_deep => result,
            // The clone of a weak parent works without the fill, and its status names the risk.
            Some(_) => Ok(()),
            None => {
                let reason =
                    if is_too_deep { "ends a long line of clones" } else { "has a source with too few copies" };
                let filled = rounded(fill.reached_bytes());
                Err(Status::aborted(format!("volume {name} {reason}, and is filled first: it has {filled}")))
            }
        }
    }

    /// Whether a volume is meant to have fewer than this many copies.
    fn is_weaker(&self, volume: &VolumeName, copies: usize) -> Result<bool, Status> {
        let found = self.with_copies(volume)?;
        Ok(found.is_some_and(|(spec, view)| asked_copies(&spec, &view) < copies))
    }
}

/// The number of copies that a volume has, or is to get.
fn asked_copies(spec: &Spec, view: &View) -> usize {
    spec.copies.unwrap_or(view.wanted_copies())
}

/// How long a call waits for a fill. The provisioner gives a call one minute.
const CALL_TIME: Duration = Duration::from_secs(30);

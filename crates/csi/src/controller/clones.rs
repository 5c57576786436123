//! Makes a volume from a snapshot, or from another volume, as a clone: nothing is copied.
//!
//! Of a volume the controller takes a snapshot first, and deletes that once the clone holds it. Its name follows from the clone's, so
//! a repeated call finds it.

use std::time::{Duration, Instant};

use tonic::Status;

use super::ControllerService;
use super::fills::Fill;
use super::opener::Opener;
use super::parameters::snapshot_name;
use super::snapshots::{SnapshotId, committed, no_snapshot};
use crate::messages::volume_content_source::Type as SourceType;
use crate::messages::{CapacityRange, VolumeContentSource};
use crate::request::{UNIT_BYTES, missing, no_volume, of_store, required};
use block_io::size::{exact, rounded};
use crypto::derive::key_check;
use crypto::xts::XtsKey;
use manager::in_cluster;
use model::{Parent, Snapshot, View};
use view_store::kubernetes::{Size, Source, Spec, VolumeName};
use volume::origin::{self, FillSettings, NewOrigin};

/// What a request names as the source of a volume.
pub struct Wanted {
    pub id: SnapshotId,
    /// The request names the volume, and the snapshot is the controller's own.
    is_temporary: bool,
}

impl Wanted {
    /// # Errors
    ///
    /// INVALID_ARGUMENT without an id, and NOT_FOUND for one that nothing can have.
    pub fn of(source: &VolumeContentSource, new: &VolumeName) -> Result<Wanted, Status> {
        match &source.r#type {
            Some(SourceType::Snapshot(snapshot)) => {
                let id = required("snapshot_id", &snapshot.snapshot_id)?;
                Ok(Wanted { id: SnapshotId::parse(id).ok_or_else(|| no_snapshot(id))?, is_temporary: false })
            }
            Some(SourceType::Volume(volume)) => {
                let id = required("volume_id", &volume.volume_id)?;
                let (volume, name) = (id.parse().map_err(|_| no_volume(id))?, format!("for-{}", new.name()));
                Ok(Wanted { id: SnapshotId { volume, name: snapshot_name(&name) }, is_temporary: true })
            }
            None => Err(missing("volume_content_source.snapshot")),
        }
    }
}

impl ControllerService {
    /// Turns the spec of an empty volume into a clone's, and returns its origin. `key` is the new volume's.
    ///
    /// # Errors
    ///
    /// NOT_FOUND if there is no such source, OUT_OF_RANGE if it is larger than the range, and INVALID_ARGUMENT for another sector
    /// size.
    pub(super) fn plan_clone(
        &self,
        Wanted { id, is_temporary }: &Wanted,
        (new, range): (Spec, Option<CapacityRange>),
        key: &XtsKey,
    ) -> Result<(Spec, NewOrigin), Status> {
        let what = if *is_temporary { format!("volume {}", id.volume) } else { format!("snapshot {id}") };
        let absent = || Status::not_found(format!("there is no {what}"));
        let (spec, mut view) = self.with_copies(&id.volume)?.ok_or_else(absent)?;
        let offered = committed(&view, &id.name).filter(|snapshot| !snapshot.is_hidden());
        let size_bytes = offered.map(|snapshot| snapshot.size_bytes).or(is_temporary.then_some(view.size_bytes));
        let size_bytes = size_bytes.ok_or_else(absent)?;
        let is_open = range.is_none_or(|range| range.required_bytes == 0);
        let size = if is_open { size_bytes.next_multiple_of(UNIT_BYTES) } else { new.size.0 };
        if size < size_bytes || !super::is_in_range(range, size) {
            let has = exact(size_bytes);
            return Err(Status::out_of_range(format!("{what} has {has}, and a volume from it cannot be smaller")));
        }
        // Partition tables count in sectors.
        if new.sector_size != spec.sector_size {
            let has = spec.sector_size;
            let what = format!("{what} has sectors of {has} bytes: use a StorageClass with that sectorSize");
            return Err(Status::invalid_argument(what));
        }
        if !spec.encrypted {
            return Err(Status::invalid_argument(format!("{what} is not encrypted, and cannot have clones")));
        }
        let parent_key = self.key_of(&id.volume, &spec, &view)?;
        // The provisioner can be faster than the controller that replaces a copied annotation.
        if spec.has_own_key && key_check(key, view.volume) == key_check(&parent_key, view.volume) {
            let what = "the PVC names the key of the snapshot's disk, and waits for one of its own";
            return Err(Status::unavailable(what));
        }
        if *is_temporary {
            let began = Instant::now();
            let _turn = self.await_turn(&id.volume)?;
            view = self.take_snapshot(id, began)?;
        }
        let content = self.opener.read(id, &view, &parent_key)?;
        let Snapshot { layer, size_bytes, .. } = *content.snapshot();
        let source = Source { snapshot: id.to_string(), layer, size_bytes, copied_bytes: size_bytes };
        let object = id.volume.to_string();
        let origin = NewOrigin::of_snapshot(&content, parent_key, &object, Some(object.clone()));
        Ok((Spec { size: Size(size), source: Some(source), ..new }, origin))
    }

    /// Deletes the snapshot that the controller has taken for a clone. It stays for as long as that needs it.
    pub(super) fn let_go(&self, Wanted { id, is_temporary }: &Wanted) -> Result<(), Status> {
        let is_there = |(_, view): (Spec, View)| view.snapshot(&id.name).is_some();
        if !is_temporary || !self.with_copies(&id.volume)?.is_some_and(is_there) {
            return Ok(());
        }
        let removed = self.await_turn(&id.volume);
        let removed = removed.and_then(|_turn| self.remove_snapshot(id, Instant::now()));
        // After other codes, the provisioner would not repeat its call for a PVC that is deleted.
        removed.map_err(|error| Status::unavailable(error.message()))
    }

    /// Returns when a new clone does not read through too many volumes.
    ///
    /// # Errors
    ///
    /// ABORTED while it is being filled.
    pub(super) fn fill_if_deep(&self, volume: &VolumeName, key: XtsKey) -> Result<(), Status> {
        // A fill that ends between the two must not be started again.
        let running = self.fills.of(volume);
        let gone = || Status::aborted("the volume was deleted meanwhile");
        let view = in_cluster(volume, &self.cluster).read().map_err(of_store)?.1.ok_or_else(gone)?;
        let fill = match running {
            Some(fill) => fill,
            None if view.parent().is_some_and(Parent::is_too_deep) => {
                let (opener, name) = (self.opener.clone(), volume.clone());
                self.fills.start(volume, move |progress| fill(&opener, (&name, &view, &key), progress))?
            }
            None => return Ok(()),
        };
        self.fills.wait(&fill, CALL_TIME).unwrap_or_else(|| {
            let has = rounded(fill.reached_bytes());
            Err(Status::aborted(format!(
                "volume {volume} ends a long line of clones, and is filled first: it has {has}"
            )))
        })
    }
}

fn fill(opener: &Opener, (name, view, key): (&VolumeName, &View, &XtsKey), progress: &Fill) -> Result<(), Status> {
    let failed = |error: &dyn std::fmt::Display| Status::unavailable(error.to_string());
    let claimed = opener.open(name, view, key)?.borrow().map_err(|error| failed(&error))?;
    let goes_on = &mut |reached| progress.reach(reached).is_ok();
    let filled = origin::fill(claimed.attachment(), FillSettings::default().rate, goes_on);
    filled.map_err(|error| failed(&error)).and(claimed.release().map_err(|error| failed(&error)))
}

/// How long a call waits for a fill. The provisioner gives it a minute.
const CALL_TIME: Duration = Duration::from_secs(30);

//! The list of the files above `data`, and of the snapshots that began them. It is the field `layers` of `volume.json`.

use std::ops::Range;
use std::path::Path;

use serde::{Deserialize, Serialize};

use super::{FEATURE, SnapshotError};
use model::{Layer, ORIGIN_FEATURE, Origin, SNAPSHOTS_MAX, Snapshot, SnapshotName};

/// The files of a copy above `data`, from the lowest to the top one. Empty if the whole volume is in `data`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct LayerList(pub(super) Vec<Entry>);

/// The record of one file above `data`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Entry {
    /// The number of the file, which is also its name in the folder `layers`.
    pub(super) layer: Layer,
    /// The snapshot that began this file, and whose content is in the files below. `None` from the snapshot's deletion
    /// until the file is merged.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) snapshot: Option<Taken>,
    /// The origin from which `data` is being filled. Set only for the first file of a clone.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) origin: Option<Box<Origin>>,
}

/// The stored fields of a [`Snapshot`], besides its layer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Taken {
    name: SnapshotName,
    taken_s: u64,
    size_bytes: u64,
}

impl LayerList {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The snapshots, oldest first. This includes hidden ones.
    pub fn snapshots(&self) -> Vec<Snapshot> {
        self.0.iter().filter_map(Entry::snapshot).collect()
    }

    pub fn find(&self, name: &SnapshotName) -> Option<Snapshot> {
        self.snapshots().into_iter().find(|snapshot| snapshot.name == *name)
    }

    /// The origin of a clone. `None` for other volumes, and once the clone is independent.
    pub fn origin(&self) -> Option<&Origin> {
        self.0.first()?.origin.as_deref()
    }

    /// The range in which `data` must not be read, because the fill has not reached it. Empty without an origin.
    pub(super) fn unfilled(&self) -> Range<u64> {
        match self.origin() {
            Some(origin) => origin.unfilled(),
            None => 0..0,
        }
    }

    /// Returns true if the copy keeps an origin that its volume has dropped: see [`Origin::is_dropped`].
    pub(super) fn keeps_dropped_origin(&self) -> bool {
        self.origin().is_some_and(|origin| origin.is_dropped)
    }

    /// Returns true if a deleted snapshot or a finished fill has left a file to be merged.
    pub fn needs_merge(&self) -> bool {
        self.0.iter().any(Entry::is_to_merge)
    }

    /// Whether nothing but new snapshots sets this list apart from an `earlier` one, so that no merge or fill was at work.
    pub(crate) fn only_adds_to(&self, earlier: &LayerList) -> bool {
        self.0.starts_with(&earlier.0) && !self.needs_merge() && self.origin().is_none()
    }

    /// Whether the list has the file with this number.
    pub(super) fn has(&self, layer: Layer) -> bool {
        self.0.iter().any(|entry| entry.layer == layer)
    }

    /// Whether the file with this number waits to be merged, or the file above it does.
    pub(super) fn takes_part_in_merge(&self, layer: Layer) -> bool {
        self.0.iter().skip_while(|entry| entry.layer != layer).take(2).any(Entry::is_to_merge)
    }

    /// The feature flags that a program must know to open a copy with this list.
    pub(crate) fn features(&self) -> &'static [&'static str] {
        match self.origin() {
            Some(_) => &[FEATURE, ORIGIN_FEATURE],
            None if self.is_empty() => &[],
            None => &[FEATURE],
        }
    }

    /// The number of the top file.
    pub fn top(&self) -> Layer {
        match self.0.last() {
            Some(entry) => entry.layer,
            None => Layer::LOWEST,
        }
    }

    pub(crate) fn is_valid(&self) -> bool {
        let layers = std::iter::once(Layer::LOWEST).chain(self.0.iter().map(|entry| entry.layer));
        layers.is_sorted_by(|lower, upper| lower < upper)
            && self.0.len() <= FILES_MAX
            && self.0.iter().all(Entry::is_valid)
    }

    /// Returns this list, changed to have exactly `snapshots` and `origin`. `dir` is only for error messages.
    ///
    /// Fails if the copy has already dropped one of them, because the data may have been merged since.
    pub fn changed(&self, dir: &Path, snapshots: &[Snapshot], origin: Option<&Origin>) -> Result<Self, SnapshotError> {
        let list = self.with_origin(origin).ok_or_else(|| SnapshotError::OriginGivenUp(dir.to_owned()))?;
        list.with(snapshots).map_err(|name| SnapshotError::GivenUp { dir: dir.to_owned(), name })
    }

    /// Returns this list with its origin set, replaced or removed.
    ///
    /// `None` if an origin is to be added to a list that already has files, because those may have been merged into
    /// `data`.
    pub(crate) fn with_origin(&self, origin: Option<&Origin>) -> Option<LayerList> {
        let mut list = self.clone();
        let origin = origin.cloned().map(Box::new);
        match list.0.first_mut() {
            Some(entry) if entry.origin.is_some() => entry.origin = origin,
            _ if origin.is_none() => {}
            Some(_) => return None,
            None => list.0.push(Entry { layer: Layer::ABOVE_ORIGIN, snapshot: None, origin }),
        }
        Some(list)
    }

    /// Returns this list with exactly `snapshots`. Each new snapshot begins a file. The files of dropped ones stay, to
    /// be merged.
    ///
    /// The error is the name of a snapshot that cannot be added, because it is neither in the list nor newer than all
    /// files.
    pub(super) fn with(&self, snapshots: &[Snapshot]) -> Result<LayerList, SnapshotName> {
        let mut list = self.clone();
        for entry in &mut list.0 {
            if !snapshots.iter().any(|snapshot| snapshot.layer == entry.layer) {
                entry.snapshot = None;
            }
        }
        for Snapshot { layer, name, taken_s, size_bytes, .. } in snapshots {
            let snapshot = Some(Taken { name: name.clone(), taken_s: *taken_s, size_bytes: *size_bytes });
            let is_new = *layer > list.top();
            match list.0.iter_mut().find(|entry| entry.layer == *layer) {
                Some(entry) if entry.snapshot.is_some() => entry.snapshot = snapshot,
                None if is_new => list.0.push(Entry { layer: *layer, snapshot, origin: None }),
                _ => return Err(name.clone()),
            }
        }
        Ok(list)
    }
}

impl Entry {
    /// Returns true if the file is to be merged into the one below, because neither a snapshot nor an origin separates
    /// them.
    pub(super) fn is_to_merge(&self) -> bool {
        self.snapshot.is_none() && self.origin.is_none()
    }

    fn is_valid(&self) -> bool {
        let Some(origin) = &self.origin else { return true };
        self.layer == Layer::ABOVE_ORIGIN && self.snapshot.is_none() && origin.is_valid(u64::MAX)
    }

    pub(super) fn snapshot(&self) -> Option<Snapshot> {
        let Taken { name, taken_s, size_bytes } = self.snapshot.clone()?;
        Some(Snapshot { layer: self.layer, name, taken_s, size_bytes, committed: None })
    }
}

/// The most files above `data`. A chunk's map stores the index of a file in one byte.
pub(super) const FILES_MAX: usize = u8::MAX as usize;
/// The number of files from which on no new snapshot is prepared. The rest is for a copy that was offline, and gets all
/// snapshots at once.
pub(super) const FILES_PREPARED_MAX: usize = FILES_MAX - SNAPSHOTS_MAX;

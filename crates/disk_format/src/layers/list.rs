//! The files above `data` and the snapshots that they began with: the member `layers` of `volume.json`.

use std::ops::Range;
use std::path::Path;

use serde::{Deserialize, Serialize};

use super::{FEATURE, SnapshotError};
use model::{Layer, ORIGIN_FEATURE, Origin, SNAPSHOTS_MAX, Snapshot, SnapshotName};

/// From the lowest to the top. Empty for a volume that is all in `data`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct LayerList(pub(super) Vec<Entry>);

/// One file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Entry {
    pub(super) layer: Layer,
    /// What the files below have. None after it was deleted, until the file is merged.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) snapshot: Option<Taken>,
    /// For the first file of a clone: `data` is being filled from this.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) origin: Option<Box<Origin>>,
}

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

    /// Oldest first.
    pub fn snapshots(&self) -> Vec<Snapshot> {
        self.0.iter().filter_map(Entry::snapshot).collect()
    }

    pub fn find(&self, name: &SnapshotName) -> Option<Snapshot> {
        self.snapshots().into_iter().find(|snapshot| snapshot.name == *name)
    }

    /// Of a clone, until it needs that no more.
    pub fn origin(&self) -> Option<&Origin> {
        self.0.first()?.origin.as_deref()
    }

    /// Where `data` does not count yet.
    pub(super) fn unfilled(&self) -> Range<u64> {
        self.origin().map_or(0..0, Origin::unfilled)
    }

    /// Whether files are left of deleted snapshots, or of a fill.
    pub fn needs_merge(&self) -> bool {
        self.0.iter().any(Entry::is_to_merge)
    }

    /// What a reader has to know.
    pub(crate) fn features(&self) -> &'static [&'static str] {
        match self.origin() {
            Some(_) => &[FEATURE, ORIGIN_FEATURE],
            None if self.is_empty() => &[],
            None => &[FEATURE],
        }
    }

    /// The number of the top file.
    pub fn top(&self) -> Layer {
        self.0.last().map_or(Layer::LOWEST, |entry| entry.layer)
    }

    pub(crate) fn is_valid(&self) -> bool {
        let layers = std::iter::once(Layer::LOWEST).chain(self.0.iter().map(|entry| entry.layer));
        layers.is_sorted_by(|lower, upper| lower < upper)
            && self.0.len() <= FILES_MAX
            && self.0.iter().all(Entry::is_valid)
    }

    /// The list of the copy in `dir` with exactly these snapshots and this origin.
    ///
    /// # Errors
    ///
    /// It has given one of them up.
    pub fn changed(&self, dir: &Path, snapshots: &[Snapshot], origin: Option<&Origin>) -> Result<Self, SnapshotError> {
        let list = self.with_origin(origin).ok_or_else(|| SnapshotError::OriginGivenUp(dir.to_owned()))?;
        list.with(snapshots).map_err(|name| SnapshotError::GivenUp { dir: dir.to_owned(), name })
    }

    /// The list with this origin. None if it has other files already, which may have been merged into `data`.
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

    /// The list with exactly these snapshots. New ones begin files, and the files of others stay to be merged.
    ///
    /// # Errors
    ///
    /// A snapshot that is neither in this list nor newer than all in it.
    pub(super) fn with(&self, snapshots: &[Snapshot]) -> Result<LayerList, SnapshotName> {
        let mut list = self.clone();
        for entry in &mut list.0 {
            entry.snapshot.take_if(|_| snapshots.iter().all(|snapshot| snapshot.layer != entry.layer));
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
    /// Whether nothing holds the file apart from the one below.
    pub(super) fn is_to_merge(&self) -> bool {
        self.snapshot.is_none() && self.origin.is_none()
    }

    fn is_valid(&self) -> bool {
        let is_first = self.layer == Layer::ABOVE_ORIGIN && self.snapshot.is_none();
        self.origin.as_ref().is_none_or(|origin| is_first && origin.is_valid(u64::MAX))
    }

    pub(super) fn snapshot(&self) -> Option<Snapshot> {
        let Taken { name, taken_s, size_bytes } = self.snapshot.clone()?;
        Some(Snapshot { layer: self.layer, name, taken_s, size_bytes, committed: None })
    }
}

/// A map names a file by one byte.
pub(super) const FILES_MAX: usize = u8::MAX as usize;
/// No snapshot is prepared beyond this. A copy that was away may be sent all snapshots at once, and has room for that.
pub(super) const FILES_PREPARED_MAX: usize = FILES_MAX - SNAPSHOTS_MAX;

//! The files above `data` and the snapshots that they began with: the member `layers` of `volume.json`.

use serde::{Deserialize, Serialize};

use replication::view::{Layer, SNAPSHOTS_MAX, Snapshot, SnapshotName};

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

    /// Whether files of deleted snapshots are left.
    pub fn needs_merge(&self) -> bool {
        self.0.iter().any(|entry| entry.snapshot.is_none())
    }

    /// The number of the top file.
    pub fn top(&self) -> Layer {
        self.0.last().map_or(Layer::LOWEST, |entry| entry.layer)
    }

    pub(crate) fn is_valid(&self) -> bool {
        let layers = std::iter::once(Layer::LOWEST).chain(self.0.iter().map(|entry| entry.layer));
        layers.is_sorted_by(|lower, upper| lower < upper) && self.0.len() <= FILES_MAX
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
                None if is_new => list.0.push(Entry { layer: *layer, snapshot }),
                _ => return Err(name.clone()),
            }
        }
        Ok(list)
    }
}

impl Entry {
    pub(super) fn snapshot(&self) -> Option<Snapshot> {
        let Taken { name, taken_s, size_bytes } = self.snapshot.clone()?;
        Some(Snapshot { layer: self.layer, name, taken_s, size_bytes, sealed: None })
    }
}

/// A map names a file by one byte.
pub(super) const FILES_MAX: usize = u8::MAX as usize;
/// No snapshot is prepared beyond this. A copy that was away may be sent all snapshots at once, and has room for that.
pub(super) const FILES_PREPARED_MAX: usize = FILES_MAX - SNAPSHOTS_MAX;

//! The snapshots of a volume, and the layers between them.
//!
//! A snapshot divides a volume into layers: the one below it has what was written before, and the one above what was written
//! since. A layer is known by the snapshot below it. When that snapshot is deleted, the layer becomes a part of the next lower one.
//!
//! A replicated snapshot is taken in two views. The first begins its layer. The second **seals** it, when it is equal and durable
//! on all copies in sync. Invariant: a copy that has noted the checkpoint of the seal has all of the snapshot.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::{DiskName, MemberState, NodeName, View};
use crate::message::Checkpoint;

/// The most snapshots that a volume may have.
pub const SNAPSHOTS_MAX: usize = 64;

/// The feature that a view with snapshots names, so that older programs refuse it.
pub const SNAPSHOTS_FEATURE: &str = "snapshots";

/// The state of a disk at one instant.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Snapshot {
    /// The layer that began with it. Later snapshots have higher numbers. For a replicated volume it is the number of the view that
    /// has the snapshot first.
    pub layer: Layer,
    pub name: SnapshotName,
    /// When it was taken, in seconds since 1970.
    pub taken_s: u64,
    /// The size that the disk had.
    pub size_bytes: u64,
    /// In a view: a copy that has noted this checkpoint has all of the snapshot. `None` while the snapshot is being taken. Then
    /// it is neither listed nor read, and the next writer drops it. A disk in one folder does not use this.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sealed: Option<Checkpoint>,
}

/// Snapshots have the same kind of names as disks.
pub type SnapshotName = DiskName;

/// What was written between a snapshot and the next one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Layer(pub u64);

impl Layer {
    /// What was written before the oldest snapshot. A volume without snapshots has only this layer.
    pub const LOWEST: Layer = Layer(0);
}

impl fmt::Display for Layer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl View {
    /// The snapshots that users may see, oldest first.
    pub fn sealed_snapshots(&self) -> impl Iterator<Item = &Snapshot> {
        self.snapshots.iter().filter(|snapshot| snapshot.sealed.is_some())
    }

    /// The snapshot of a name, even if it is not sealed.
    pub fn snapshot(&self, name: &SnapshotName) -> Option<&Snapshot> {
        self.snapshots.iter().find(|snapshot| snapshot.name == *name)
    }

    /// The logical layers, from the lowest to the top one.
    pub fn layers(&self) -> impl DoubleEndedIterator<Item = Layer> {
        std::iter::once(Layer::LOWEST).chain(self.snapshots.iter().map(|snapshot| snapshot.layer))
    }

    /// Whether the copy on `node` may serve reads of a snapshot. This is the view that the copy has accepted last, and `noted` is
    /// its checkpoint, both as they are durable. The answer holds for every range of the snapshot. The caller must ask again
    /// after each read, as the snapshot may have been deleted meanwhile.
    ///
    /// # Errors
    ///
    /// [`Unservable`] says why not.
    pub fn may_serve(&self, node: &NodeName, noted: Checkpoint, layer: Layer) -> Result<&Snapshot, Unservable> {
        let snapshot = self.snapshots.iter().find(|snapshot| snapshot.layer == layer).ok_or(Unservable::Unknown)?;
        let sealed = snapshot.sealed.ok_or(Unservable::BeingTaken)?;
        let is_in_sync =
            |member: &super::Member| member.node == *node && matches!(member.state, MemberState::InSync(_));
        if !self.members.iter().any(is_in_sync) {
            return Err(Unservable::NotInSync);
        }
        // A copy that has gone back in time accepts the claim of a writer before that writer finds out.
        if noted < sealed {
            return Err(Unservable::WentBack);
        }
        Ok(snapshot)
    }

    /// Drops the snapshots that a copy with this checkpoint may lack. For a view by which the volume continues from that copy.
    pub fn keep_snapshots_of(&mut self, noted: Checkpoint) {
        self.snapshots.retain(|snapshot| snapshot.sealed.is_some_and(|sealed| sealed <= noted));
    }
}

/// Why a copy must not serve a snapshot. Another copy may be able to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Unservable {
    #[error("the copy does not have the snapshot: it was deleted, or the copy was offline when it was taken")]
    Unknown,
    #[error("the snapshot is still being taken")]
    BeingTaken,
    #[error("the copy is not in sync")]
    NotInSync,
    #[error("the copy has returned to a state from before the snapshot, as after restoring a backup")]
    WentBack,
}

/// The members `snapshots` and `features` of a view's JSON.
pub(super) mod members {
    use serde::ser::SerializeMap;
    use serde::{Deserialize, Deserializer, Serializer};

    use super::{SNAPSHOTS_FEATURE, Snapshot};

    pub fn serialize<S: Serializer>(snapshots: &[Snapshot], serializer: S) -> Result<S::Ok, S::Error> {
        let mut members = serializer.serialize_map(None)?;
        if !snapshots.is_empty() {
            members.serialize_entry("snapshots", snapshots)?;
            members.serialize_entry("features", &[SNAPSHOTS_FEATURE])?;
        }
        members.end()
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<Snapshot>, D::Error> {
        #[derive(Deserialize)]
        struct Members {
            #[serde(default)]
            snapshots: Vec<Snapshot>,
        }
        Ok(Members::deserialize(deserializer)?.snapshots)
    }
}

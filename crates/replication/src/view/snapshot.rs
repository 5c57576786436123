//! The snapshots of a volume, and the layers between them.
//!
//! A snapshot divides a volume into layers: the one below it has what was written before, and the one above what was written
//! since. A layer is known by the snapshot below it. When that snapshot is deleted, the layer becomes a part of the next lower one.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::DiskName;

/// The most snapshots that a volume may have.
pub const SNAPSHOTS_MAX: usize = 64;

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

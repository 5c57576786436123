//! What the owner of a volume needs to know about the volume's clones. The crate `manager` supplies the answers.

use admin::snapshots::{CloneStatus, SnapshotFailure};
use model::{Snapshot, SnapshotName};

/// The clones of one volume.
pub trait Clones: Send + Sync {
    /// Returns the names of the hidden snapshots that no clone needs. The caller has stored `snapshots` before this
    /// call, and drops the returned ones.
    fn unneeded(&self, snapshots: &[Snapshot]) -> Result<Vec<SnapshotName>, SnapshotFailure>;

    /// Lists the clones that need a snapshot, each with that snapshot's name. Returns `None` if they cannot be found.
    fn list(&self) -> Option<Vec<(SnapshotName, CloneStatus)>>;
}

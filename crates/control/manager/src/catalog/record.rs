//! The record of a volume, in the same terms for every catalog.

use uuid::Uuid;

use backup::snapshot_name::is_of_backup;
use model::{Snapshot, SnapshotName, View};

/// What a [catalog](super::Catalog) stores about a volume.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record {
    pub id: Uuid,
    pub life: Life,
    /// The oldest snapshot comes first.
    pub snapshots: Vec<SnapshotRecord>,
    /// True if a copy that a recovery has given up may have further snapshots.
    pub may_get_snapshots_back: bool,
    /// `None` unless the volume is a clone of a snapshot.
    pub parent: Option<ParentRecord>,
}

/// How far a volume is on its way to destruction. A volume only moves down this list.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Life {
    /// The volume can be served.
    Live,
    /// Kubernetes has deleted the volume. Its snapshots are objects of their own there, so they stay and can be cloned.
    Retired,
    /// The volume is deleted with its snapshots, and gets no new clone. Its data stays while a clone needs it.
    Deleted,
}

/// A snapshot, and the reason why it exists.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotRecord {
    pub snapshot: Snapshot,
    pub role: Role,
}

/// The reason why a snapshot exists.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// A user has asked for the snapshot, and can use it.
    Offered,
    /// The CSI driver has taken the snapshot to clone a PVC, and deletes it when the clone is made.
    Temporary,
    /// The next backup of a PVC begins at the snapshot. Kubernetes does not know it, so it goes with its volume.
    OfBackup,
    /// The writer has not committed the snapshot yet.
    BeingTaken,
    /// The snapshot is deleted, and stays only while a clone needs it.
    Hidden,
}

/// What a clone's record says of its parent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ParentRecord {
    /// True if the clone has copied all that it needs from the parent.
    pub is_filled: bool,
}

impl Record {
    /// The record of a replicated volume.
    pub(super) fn of_view(view: &View) -> Record {
        let mut parent = None;
        if let Some(origin) = &view.origin
            && origin.parent().is_some()
        {
            parent = Some(ParentRecord { is_filled: origin.is_filled() });
        }
        let snapshots = view.snapshots.iter().map(SnapshotRecord::in_view).collect();
        let may_get_snapshots_back = view.may_get_snapshots_back();
        Record { id: view.volume, life: Life::of_view(view), snapshots, may_get_snapshots_back, parent }
    }

    /// Finds a snapshot by its present name.
    pub fn snapshot(&self, name: &SnapshotName) -> Option<&SnapshotRecord> {
        self.snapshots.iter().find(|record| record.snapshot.name == *name)
    }

    /// The snapshots with this role.
    pub fn snapshots_with(&self, role: Role) -> impl Iterator<Item = &Snapshot> {
        self.snapshots.iter().filter(move |record| record.role == role).map(|record| &record.snapshot)
    }
}

impl Life {
    /// The life of a replicated volume, as far as its view tells. Only a `Volume` object tells [`Life::Retired`].
    pub fn of_view(view: &View) -> Life {
        if view.is_kept || view.is_deleted() { Life::Deleted } else { Life::Live }
    }
}

impl SnapshotRecord {
    /// The record of a snapshot that is completely taken, as all are in a folder.
    pub(crate) fn taken(snapshot: &Snapshot) -> SnapshotRecord {
        let role = if snapshot.is_hidden() { Role::Hidden } else { Role::Offered };
        SnapshotRecord { snapshot: snapshot.clone(), role }
    }

    pub(crate) fn can_be_cloned(&self) -> bool {
        matches!(self.role, Role::Offered | Role::Temporary)
    }

    fn in_view(snapshot: &Snapshot) -> SnapshotRecord {
        if snapshot.committed.is_none() {
            return SnapshotRecord { snapshot: snapshot.clone(), role: Role::BeingTaken };
        }
        SnapshotRecord::taken(snapshot)
    }

    /// The record of a snapshot in the view of a `Volume` object.
    pub(crate) fn in_cluster(snapshot: &Snapshot) -> SnapshotRecord {
        let mut record = SnapshotRecord::in_view(snapshot);
        if record.role == Role::Offered && is_temporary(&snapshot.name) {
            record.role = Role::Temporary;
        }
        if record.role == Role::Offered && is_of_backup(&snapshot.name) {
            record.role = Role::OfBackup;
        }
        record
    }
}

/// The snapshots of a `Volume` object that exist for Kubernetes.
pub fn offered_snapshots(view: &View) -> impl Iterator<Item = &Snapshot> {
    view.snapshots.iter().filter(|snapshot| SnapshotRecord::in_cluster(snapshot).role == Role::Offered)
}

/// Whether the CSI driver names its temporary snapshots so. A user's snapshot must not be taken for one of these, so
/// only the provisioner's usual names count.
fn is_temporary(name: &SnapshotName) -> bool {
    match name.as_str().strip_prefix("for-pvc-") {
        Some(uid) => Uuid::try_parse(uid).is_ok(),
        None => false,
    }
}

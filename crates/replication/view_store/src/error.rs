//! Errors of a view store.

use std::error::Error;
use std::path::PathBuf;

use uuid::Uuid;

use disk_format::checksum::ChecksumError;
use disk_format::features::UnknownFeatures;
use model::{NodeName, ViewNumber};

/// A view could not be read or changed. `place` is a file, an etcd key, or an object of a cluster.
#[derive(Debug, thiserror::Error)]
pub enum ViewStoreError {
    /// The volume has no view there.
    #[error(
        "{place} does not exist: check --view. If the volume has had copies, `sealblk status` shows how to recover it"
    )]
    NotFound { place: String },
    /// The volume has a view there already.
    #[error("{place} exists already, so the volume was created before: use another volume, or serve this one")]
    Exists { place: String },
    /// The volume was deleted, and its view is kept so that no copy brings it back.
    #[error("volume {volume} was deleted: `sealblk volume delete` with that id removes the copies that are left")]
    Deleted { volume: Uuid },
    #[error(
        "volume {volume} was deleted, and its copies stay only for its clones, which `sealblk disk snapshots` lists. To move or replace these copies, run `sealblk disk fill` for each clone. If it has none, give `sealblk volume delete` again"
    )]
    Kept { volume: Uuid },
    /// The stored view is damaged, or older than one that was read before.
    #[error(
        "{place} cannot be used: {reason}: {}restore it from the copies' records with `sealblk disk recover`",
        if .reason.is_readable() { "" } else { "move it away, then " }
    )]
    Damaged { place: String, reason: RecordDamage },
    /// The stored view is whole, and of a newer sealblk.
    #[error("{place} cannot be used: {reason}: upgrade sealblk on this node")]
    Newer { place: String, reason: RecordDamage },
    /// The store would drop the snapshots of a view, or hides those that it has. Nothing has changed.
    #[error(
        "{place} cannot be used with snapshots or an origin, as the API server drops their list: apply deploy/volumes.yaml of this version of sealblk. If that is done, the list is lost: move the view away, then restore it from the copies' records with `sealblk disk recover`"
    )]
    DropsSnapshots { place: String },
    /// The store is unreachable or has refused the request. Nothing has changed.
    #[error("cannot use {place}: {source}: nothing was changed, try again")]
    Unavailable { place: String, source: Box<dyn Error + Send + Sync> },
    /// etcd has refused a change of its members, or has not confirmed it.
    #[error("the members of etcd cannot be changed yet: {source}")]
    MembersKept { source: Box<dyn Error + Send + Sync> },
    /// The folder for views does not exist. Nothing has changed.
    #[error("there is no directory {} for the list of copies: check --view, and that its drive is mounted", .dir.display())]
    NoFolder { dir: PathBuf },
    /// The store has failed in the middle of a change, which may have happened.
    #[error("{place} may have been changed or not: {source}: check with `sealblk disk status`")]
    Unknown { place: String, source: Box<dyn Error + Send + Sync> },
    /// The view names a member that the spec does not. The volume is not encrypted, so the member could read and write
    /// all of it.
    #[error(
        "node {node} is not in the spec of {place}, which is not encrypted, so that the node could read and write all of it: if it should have a copy, use `sealblk disk add-member` with --volume, or add it to `spec.members`; if not, find out who changed the status"
    )]
    NotInSpec { place: String, node: NodeName },
    /// The new view has no higher number than the one that it was to replace. Nothing has changed.
    #[error("view {next} of volume {volume} does not follow view {current}: load the current one and build on that")]
    NotNext { volume: Uuid, current: ViewNumber, next: ViewNumber },
    /// The new view belongs to another volume. Nothing has changed.
    #[error("a view of volume {found} cannot be stored as one of volume {expected}: use the store of that volume")]
    OtherVolume { expected: Uuid, found: Uuid },
    /// The new view has impossible values. Nothing has changed.
    #[error("view {number} of volume {volume} is impossible: correct its number, members and addresses")]
    Impossible { volume: Uuid, number: ViewNumber },
}

impl ViewStoreError {
    /// The error for a record that cannot be used.
    pub(super) fn of_record(place: String, reason: RecordDamage) -> ViewStoreError {
        if reason.is_of_newer_version() {
            return ViewStoreError::Newer { place, reason };
        }
        match reason {
            RecordDamage::SnapshotsDropped => ViewStoreError::DropsSnapshots { place },
            reason => ViewStoreError::Damaged { place, reason },
        }
    }
}

/// Why a stored view cannot be used.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RecordDamage {
    /// The checksum is missing or wrong.
    #[error(transparent)]
    Checksum(#[from] ChecksumError),
    /// Another version of sealblk has written it.
    #[error("its format version is {found} and this sealblk reads version {}", super::record::FORMAT)]
    UnknownFormat { found: u32 },
    /// A newer version of sealblk has written it, and this one must not use it.
    #[error(transparent)]
    UnknownFeatures(#[from] UnknownFeatures),
    /// It is not JSON, or does not have the fields of a view.
    #[error("its fields are not those of a view")]
    NotAView,
    /// The fields have impossible values.
    #[error("its values are not possible for a view")]
    Impossible,
    /// It belongs to another volume than its name says.
    #[error("it belongs to volume {found}")]
    OtherVolume { found: Uuid },
    /// A field has a wrong value.
    #[error("{what}")]
    Field {
        /// The field, and what is wrong with it.
        what: String,
    },
    /// It says that there are snapshots or an origin, and lacks them.
    #[error("its list of snapshots is missing")]
    SnapshotsDropped,
    /// It is another object than before, with the same name.
    #[error("it was deleted and created again, so it may be older than the views that the copies know")]
    OtherObject,
    /// The view is older than one that was read there before.
    #[error("it has view {found}, and had view {seen} before")]
    WentBack { seen: ViewNumber, found: ViewNumber },
    /// A node without the volume's key may have stored it.
    #[error("the volume's key has not signed it, and {objection}")]
    Contradicted { objection: String },
}

impl RecordDamage {
    /// Whether the view is whole, so that its replacement can follow it.
    fn is_readable(&self) -> bool {
        matches!(self, Self::OtherObject | Self::WentBack { .. } | Self::Contradicted { .. })
    }

    /// Whether the view is whole, and this sealblk too old for it.
    pub fn is_of_newer_version(&self) -> bool {
        matches!(self, Self::UnknownFormat { .. } | Self::UnknownFeatures(_))
    }
}

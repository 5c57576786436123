//! Why a volume was not created, opened, claimed or deleted.

use std::path::PathBuf;

use uuid::Uuid;

use crate::copies::create::Abandoned;
use crate::copies::lookup::LookupError;
use crate::copies::replicate::Unfit;
use crypto::LockedError;
use disk_format::TooManyWriters;
use model::{NodeName, SnapshotName, ViewError};
use ownership::service::ClaimError;
use replication_io::copy::CopyError;
use replication_io::snapshot::ReadError;
use replication_io::transport::OpenError;
use replication_io::writer::AttachError;
use view_store::ViewStoreError;
use volume::{Location, VolumeError};

#[derive(Debug, thiserror::Error)]
pub enum ManagerError {
    /// The key is wrong, or the volume cannot have this size.
    #[error(transparent)]
    Volume(#[from] VolumeError),
    #[error(transparent)]
    Locked(#[from] LockedError),
    /// The view, or the object of a cluster, cannot be read or changed.
    #[error(transparent)]
    Views(#[from] ViewStoreError),

    #[error(transparent)]
    Writers(#[from] TooManyWriters),
    /// The members of a new volume, or other properties, are impossible.
    #[error(transparent)]
    Impossible(#[from] ViewError),
    /// A member has not made its copy. The new volume does not exist.
    #[error("{source}{abandoned}")]
    Copy { abandoned: Abandoned, source: Box<OpenError> },
    /// The first view could not be stored. Only after [`ViewStoreError::Unknown`] the new volume may exist.
    #[error("{source}{abandoned}")]
    FirstView { abandoned: Abandoned, source: Box<ViewStoreError> },
    /// A member of a new volume cannot be asked for a copy.
    #[error("nothing was changed: {}", reasons(.0))]
    Members(Vec<OpenError>),
    #[error("{} cannot get copies: {why}", .dir.display())]
    Unfit { dir: PathBuf, why: Unfit },
    /// The folder of a volume cannot be made a copy.
    #[error(transparent)]
    Folder(#[from] CopyError),

    /// The folder of a member's copy has no copy in it.
    #[error(
        "node {node} should have a copy of volume {volume} in {}, and there is none: check --root, and that its disk is mounted; if the copy is lost, serve the volume on another node",
        .dir.display()
    )]
    NoCopy { volume: Uuid, node: NodeName, dir: PathBuf },
    /// No member answers what the volume is.
    #[error(transparent)]
    Description(#[from] LookupError),
    /// Without a key only nodes that are named can write a volume.
    #[error(
        "node {node} may not serve volume {volume}: a volume without encryption can be served by its members ({members}) and by the nodes that were given as --writer when it was created"
    )]
    OnlyMembers { volume: Uuid, node: NodeName, members: String },
    /// This node cannot use the volume.
    #[error(transparent)]
    Attach(#[from] AttachError),
    /// [`ClaimError::InUse`] if a virtual machine uses the volume.
    #[error("cannot use volume {volume}: {source}")]
    Claim { volume: Location, source: ClaimError },

    #[error("volume {volume} has no snapshot {name}: see `sealblk volume snapshots`")]
    NoSnapshot { volume: Uuid, name: SnapshotName },
    /// No copy serves the snapshot now, or it has just been deleted.
    #[error(transparent)]
    Snapshot(#[from] ReadError),

    #[error("volume {volume} is served on {node}: stop `sealblk serve` there first")]
    Served { volume: Uuid, node: String },
    /// Without them it cannot be known whether a virtual machine uses the volume.
    #[error(
        "volume {volume} was not deleted, as no copy in sync answers: start their replicas, see `sealblk volume status`"
    )]
    NoCopyAnswers { volume: Uuid },
    /// Another process has changed the view, perhaps to serve the volume.
    #[error("volume {volume} was not deleted, as another process uses it: see `sealblk volume status`")]
    Changed { volume: Uuid },
    /// The volume is deleted, and these nodes may still have a copy.
    #[error(
        "volume {volume} is deleted, but not all its copies: {}. Give the command again when these nodes can be reached, or run `sealblk replica clean` there",
        reasons(.left)
    )]
    CopiesLeft { volume: Uuid, done: Vec<NodeName>, left: Vec<OpenError> },
}

impl ManagerError {
    /// Whether there may be a new volume although its creation has failed.
    pub fn may_have_created(&self) -> bool {
        matches!(self, ManagerError::FirstView { source, .. } if matches!(**source, ViewStoreError::Unknown { .. }))
    }
}

/// The errors of several nodes in one line.
pub fn reasons(errors: &[OpenError]) -> String {
    errors.iter().map(ToString::to_string).collect::<Vec<_>>().join("; ")
}

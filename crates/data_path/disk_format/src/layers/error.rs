//! Errors of taking, deleting and reading snapshots.

use std::path::PathBuf;

use crate::StoreError;
use block_io::size;
use model::{SNAPSHOTS_MAX, SnapshotName};

/// The reason why a snapshot cannot be taken, deleted or read.
#[derive(Debug, thiserror::Error)]
pub enum SnapshotError {
    #[error("a volume without encryption cannot have snapshots: import its content into an encrypted one")]
    NotEncrypted,
    #[error("a volume on a device ({}) cannot have snapshots: import its content into one in a directory", .0.display())]
    OnDevice(PathBuf),
    #[error("the file system of {} cannot punch holes, which snapshots need", .0.display())]
    NoHoles(PathBuf),
    #[error(
        "the file system of {} has only {} free, and a snapshot needs room for all that is written afterwards: free {}",
        .dir.display(), size::rounded(*.free_bytes), size::rounded(.needed_bytes - .free_bytes)
    )]
    LittleRoom { dir: PathBuf, free_bytes: u64, needed_bytes: u64 },
    #[error("the volume has {SNAPSHOTS_MAX} snapshots, which is the maximum: delete one first")]
    TooMany,
    #[error("too many deleted snapshots are still being merged: try again later")]
    TooManyMerges,
    #[error("the volume has no snapshot {0}: see `sealblk disk snapshots`")]
    Unknown(SnapshotName),
    #[error(
        "the copy in {} has given up snapshot {name}, which the list of copies has again: remove this copy and add it again",
        .dir.display()
    )]
    GivenUp { dir: PathBuf, name: SnapshotName },
    #[error(
        "the copy in {} has given up its origin, which the list of copies has again: remove this copy and add it again",
        .0.display()
    )]
    OriginGivenUp(PathBuf),
    #[error(transparent)]
    Store(#[from] StoreError),
}

//! Errors of making and opening a volume.

use std::path::PathBuf;

use uuid::Uuid;

use super::Location;
use super::origin::OriginError;
use crypto::self_test::SelfTestError;
use crypto::xts::XtsError;
use disk_format::layers::SnapshotError;
use disk_format::{GeometryError, StoreError};

/// The reason why a volume cannot be created or opened.
#[derive(Debug, thiserror::Error)]
pub enum VolumeError {
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error(transparent)]
    Snapshot(#[from] SnapshotError),
    #[error(transparent)]
    Geometry(#[from] GeometryError),
    #[error("volume {volume} is encrypted: give its key with --key")]
    KeyNeeded { volume: Location },
    #[error("volume {volume} is not encrypted: give --no-encryption instead of a key")]
    NotEncrypted { volume: Location },
    #[error(
        "{} is one copy of a replicated volume: give --view, too, unless it is a backup, which can only be read. If `sealblk \
         disk replicate` was interrupted, give it again",
        .dir.display()
    )]
    Replicated { dir: PathBuf },
    #[error(
        "this is not the key of volume {volume}: give the one that it was created with (its id is {id}); nothing was written"
    )]
    WrongKey { volume: Location, id: Uuid },
    #[error("the new volume cannot be made of {origin}, as {reason}")]
    Unfit { origin: String, reason: String },
    #[error("the record of the origin of volume {volume} was changed by someone without its key: restore it")]
    Forged { volume: Location },
    #[error(transparent)]
    Origin(#[from] OriginError),
    #[error(transparent)]
    Cipher(#[from] XtsError),
    #[error(transparent)]
    SelfTest(#[from] SelfTestError),
}

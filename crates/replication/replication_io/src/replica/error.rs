//! Errors that end a replica.

use std::io;
use std::path::PathBuf;

/// A replica could not start, go on, or end in order.
#[derive(Debug, thiserror::Error)]
pub enum ReplicaError {
    /// Its folder cannot be used.
    #[error("cannot {action} {}: {source}: check the directory and its permissions", .root.display())]
    Root {
        /// The attempt, as a verb.
        action: &'static str,
        /// The folder.
        root: PathBuf,
        /// The reason.
        source: io::Error,
    },
    /// Another replica uses the folder.
    #[error("another replica serves {}: stop that one first", .root.display())]
    InUse {
        /// The folder.
        root: PathBuf,
    },
    /// Sockets cannot be used.
    #[error("cannot wait for connections: {0}: check the limits of this process")]
    Network(#[source] io::Error),
    /// A copy could not be closed in time.
    #[error("some copies could not be closed in time: check the disk; flushed writes are safe")]
    Stuck,
    /// The copies of one drive could not be closed.
    #[error(
        "drive {drive} hangs, and its copies could not be closed; flushed writes are safe. Another replica can start now"
    )]
    DriveHangs { drive: model::DriveName },
    /// The last sync of a copy has failed.
    #[error(
        "the last flush of {copies} copies failed, and unflushed writes may be lost there: check the disk. Their writers will send these writes again"
    )]
    Unsynced {
        /// The number of copies.
        copies: usize,
    },
}

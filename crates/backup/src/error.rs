//! Why an operation on backups has failed.

use std::io;

use uuid::Uuid;

use crate::BackupId;

/// The failure of an operation on backups.
#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    /// The target cannot be reached, or has refused a request.
    #[error("cannot use {target}: {source}")]
    Target { target: String, source: Box<dyn std::error::Error + Send + Sync> },
    #[error("{target} is full: make room there, for example with `sealblk backup prune`")]
    Full { target: String },
    #[error("{object} is missing in the target")]
    Missing { object: String },
    #[error("{object} is damaged, or was changed: {reason}")]
    Damaged { object: String, reason: String },
    #[error("{object} has format version {format}: upgrade sealblk on this host")]
    Newer { object: String, format: u64 },
    #[error("the backup was not made with this key. The disk's key was {}", .source_of_key.as_deref().unwrap_or("not named"))]
    WrongKey { source_of_key: Option<String> },
    #[error("the backup has no key that this namespace key opens")]
    WrongNamespaceKey,
    #[error("the permit is not one for volume {volume}: make one with `sealblk backup permit`")]
    WrongPermit { volume: Uuid },
    #[error("backup {id} was deleted while it ran, as a prune does if a later backup of the disk has finished first")]
    Superseded { id: BackupId },
    #[error(
        "the target has backup {id} of a later snapshot, and a restore or a prune would take this older one for the newest: use another target"
    )]
    OlderSnapshot { id: BackupId },
    #[error("the list of backups changes all the time: try again")]
    Restless,
    /// The snapshot cannot be read, or the restored volume cannot be written.
    #[error(transparent)]
    Disk(#[from] io::Error),
    #[error("stopped by a signal: give the same command again to go on")]
    Stopped,
}

impl BackupError {
    pub(crate) fn damaged(object: &str, reason: impl ToString) -> BackupError {
        BackupError::Damaged { object: object.to_owned(), reason: reason.to_string() }
    }

    /// Whether the target has answered, but an object is not as it was stored.
    pub fn is_damage(&self) -> bool {
        matches!(self, BackupError::Missing { .. } | BackupError::Damaged { .. })
    }
}

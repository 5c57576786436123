//! Why an operation on backups has failed.

use std::io;

use uuid::Uuid;

use crate::BackupId;
use crate::lost::RANGES_MAX;

/// The failure of an operation on backups.
#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    /// The target cannot be reached, or has refused a request.
    #[error("cannot use {target}: {source}")]
    Target { target: String, source: Box<dyn std::error::Error + Send + Sync> },
    #[error("{target} is full: make room there, for example with `sealblk backup prune`")]
    Full { target: String },
    /// The target answers, but does not take an object.
    #[error("{target} has refused an object: {source}")]
    Refused { target: String, source: Box<dyn std::error::Error + Send + Sync> },
    /// The target answers, but does not give an object. The object may be whole.
    #[error("{object} cannot be read: {source}")]
    Unreadable { object: String, source: Box<dyn std::error::Error + Send + Sync> },
    #[error("{object} is missing in the target")]
    Missing { object: String },
    #[error("{object} is damaged, or was changed: {reason}")]
    Damaged { object: String, reason: String },
    /// A backup lacks so many pieces.
    #[error("{example}{}", if *.pieces > 1 { format!(", and {} more pieces are lost", .pieces - 1) } else { String::new() })]
    Incomplete { pieces: u64, example: Box<BackupError> },
    #[error("{object} has format version {format}: upgrade sealblk on this host")]
    Newer { object: String, format: u64 },
    #[error("the backup was not made with this key. The disk's key was {}", .source_of_key.as_deref().unwrap_or("not named"))]
    WrongKey { source_of_key: Option<String> },
    #[error("the backup has no key that this namespace key opens")]
    WrongNamespaceKey,
    #[error("the target has no key of it that this wrapping key opens")]
    WrongWrappingKey,
    #[error("the permit is not one for volume {volume}: make one with `sealblk backup permit`")]
    WrongPermit { volume: Uuid },
    #[error("backup {id} was deleted while it ran, as a prune does if a later backup of the disk has finished first")]
    Superseded { id: BackupId },
    #[error(
        "the target has backup {id} of a later snapshot, and a restore or a prune would take this older one for the newest: use another target"
    )]
    OlderSnapshot { id: BackupId },
    #[error("the target has backup {id}, but leaves it out of its list: try again, or check the target")]
    Unlisted { id: BackupId },
    #[error("backup {id} is protected: see `sealblk backup unprotect`")]
    Protected { id: BackupId },
    /// The rules for a prune are likely to be a mistake.
    #[error("nothing was pruned: {0}")]
    Rules(&'static str),
    #[error("the list of backups changes all the time: try again")]
    Restless,
    /// The snapshot cannot be read, or the restored volume cannot be written.
    #[error(transparent)]
    Disk(#[from] io::Error),
    #[error("the disk has lost blocks at more than {RANGES_MAX} places: restore an earlier backup to another drive")]
    TooManyLosses,
    #[error("cannot use a temporary file: {0}. Name a directory with room in TMPDIR")]
    Spool(#[source] io::Error),
    #[error("stopped by a signal: give the same command again to go on")]
    Stopped,
}

impl BackupError {
    pub(crate) fn damaged(object: &str, reason: impl ToString) -> BackupError {
        BackupError::Damaged { object: object.to_owned(), reason: reason.to_string() }
    }

    pub(crate) fn oversized(object: &str, bytes_max: u64) -> BackupError {
        BackupError::damaged(object, format!("it is longer than {bytes_max} bytes"))
    }

    /// Whether the target has answered, but an object is not as it was stored.
    pub fn is_damage(&self) -> bool {
        match self {
            BackupError::Incomplete { example, .. } => example.is_damage(),
            _ => matches!(self, BackupError::Missing { .. } | BackupError::Damaged { .. }),
        }
    }

    /// Whether one object cannot be used, while the target and its other objects may be in order.
    pub fn is_of_one_object(&self) -> bool {
        self.is_damage() || matches!(self, BackupError::Unreadable { .. } | BackupError::Newer { .. })
    }
}

impl From<block_io::pass::Stopped> for BackupError {
    fn from(_: block_io::pass::Stopped) -> BackupError {
        BackupError::Stopped
    }
}

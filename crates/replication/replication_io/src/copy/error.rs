//! Errors of opening a copy and of changing its records.

use std::error::Error;
use std::io;
use std::path::PathBuf;

use block_io::Errno;
use block_io::full_disk::is_no_room;
use disk_format::layers::SnapshotError;
use disk_format::{LockHolderError, RegionTableError, StoreError, SuperblockError};
use model::ViewNumber;
use view_store::RecordDamage;

/// A copy could not be opened, or a change of its records could not be made durable.
#[derive(Debug, thiserror::Error)]
pub enum CopyError {
    /// The folder or a file in it cannot be used.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The copy cannot have the snapshots of its view.
    #[error(transparent)]
    Snapshots(#[from] SnapshotError),
    /// The region table cannot be used.
    #[error(transparent)]
    Table(#[from] RegionTableError),
    /// The file that names the lock's holder cannot be written.
    #[error(transparent)]
    Holder(#[from] LockHolderError),
    /// The region table could not be written.
    #[error("cannot write the region table of {}: {source}: check the disk", .dir.display())]
    Rows {
        /// The folder.
        dir: PathBuf,
        /// The reason.
        source: io::Error,
    },
    /// `view.json` is not a view of this volume.
    #[error("the view.json in {}: {damage}: {}", .dir.display(), remedy(.damage))]
    ViewRecord {
        /// The folder.
        dir: PathBuf,
        /// The defect.
        damage: RecordDamage,
    },
    /// The record of the view is older than the region table.
    #[error(
        "the copy in {} has accepted view {accepted}, and its view.json is of view {recorded}: remove this copy and add it again",
        .dir.display()
    )]
    ViewLost {
        /// The folder.
        dir: PathBuf,
        /// The view that the region table has accepted.
        accepted: ViewNumber,
        /// The view of the record; 0 for none.
        recorded: ViewNumber,
    },
    /// Another program has written over the files of the open copy.
    #[error("another program has written over the files in {}: the copy is used again once they have stopped changing", .dir.display())]
    Overwritten {
        /// The folder.
        dir: PathBuf,
    },
    /// The data file cannot be used.
    #[error("cannot use {}: {source}: check the disk, and the limits of this process", .path.display())]
    Data {
        /// The file.
        path: PathBuf,
        /// The reason.
        source: io::Error,
    },
}

impl CopyError {
    /// Returns true if the copy is intact, but a newer sealblk has written it.
    pub fn is_of_newer_version(&self) -> bool {
        match self {
            Self::Store(StoreError::Superblock { reason, .. }) => !matches!(reason, SuperblockError::Damaged(_)),
            Self::Table(RegionTableError::UnknownFormat { .. }) => true,
            Self::ViewRecord { damage, .. } => damage.is_of_newer_version(),
            _ => false,
        }
    }

    /// Whether this process may not open the copy's files.
    pub fn is_denied(&self) -> bool {
        match self {
            Self::Store(error) => error.is_denied(),
            Self::Holder(error) => error.is_denied(),
            _ => false,
        }
    }

    /// The error number for a writer: that of a full disk, or else `EIO`.
    pub(super) fn errno(&self) -> i32 {
        let Some(source) = self.source() else { return libc::EIO };
        match source.downcast_ref::<io::Error>().and_then(io::Error::raw_os_error) {
            Some(errno) if is_no_room(Errno(errno)) => errno,
            _ => libc::EIO,
        }
    }
}

/// Rows or a view could not be made durable.
#[derive(Debug, thiserror::Error)]
pub enum PersistError {
    /// The view could not be recorded. The copy has the rows and the view that it had before.
    #[error(transparent)]
    Refused(CopyError),
    /// The state of the copy is unknown, and it has to be opened again.
    #[error(transparent)]
    Final(CopyError),
    /// Everything is written, but a file of the copy exists only while the copy stays open.
    #[error(transparent)]
    Unlinked(StoreError),
}

impl From<CopyError> for PersistError {
    fn from(error: CopyError) -> PersistError {
        PersistError::Final(error)
    }
}

fn remedy(damage: &RecordDamage) -> &'static str {
    if damage.is_of_newer_version() {
        "use the version of sealblk that has served the volume, or a newer one"
    } else {
        "remove this copy and add it again"
    }
}

//! Reads the ciphertext of a snapshot, while the volume may be served here or on another node.
//!
//! A reader claims nothing and takes no lock, so the snapshot may be deleted at any time. Invariant: a successful read
//! returns the snapshot's bytes. To ensure that, the copy checks again after each read that it may still serve the
//! snapshot.
//!
//! | file | what it does |
//! | --- | --- |
//! | `local` | reads a copy on this node: for this process, or for the clients of the replica |
//! | `own` | gives this process's reads of that copy a time limit |
//! | `remote` | reads through the replica of another node |
//! | `copies` | chooses among the copies, and goes on with another one after a failure |
//! | `direct` | lends the files on this node to a reader that does its own I/O |

mod copies;
mod direct;
pub(crate) mod local;
mod own;
mod remote;

use std::collections::BTreeSet;
use std::io;
use std::ops::Range;
use std::sync::Arc;

use rustix::io::Errno;

pub use crate::wire::Sought;
pub use copies::{Reach, SnapshotCopies, StoredView};
pub use direct::DirectSnapshot;
use disk_format::layers::{CHANGE_PAGE_BYTES, CHANGE_UNIT_BYTES, ChangeSearch, SnapshotFiles, may_be_loss};
use model::{NodeName, Snapshot, SnapshotName};

/// Reads the ciphertext of a snapshot. Several threads may read at once.
pub enum SnapshotReader {
    /// Reads from one folder: a volume without copies, or the backup of a copy.
    Folder(Arc<SnapshotFiles>),
    /// Reads from the copies of a replicated volume.
    Copies(Box<SnapshotCopies>),
}

impl SnapshotReader {
    pub fn snapshot(&self) -> &Snapshot {
        match self {
            Self::Folder(files) => files.snapshot(),
            Self::Copies(copies) => copies.snapshot(),
        }
    }

    /// All snapshots of the volume that this reader knows of, oldest first.
    pub fn all_snapshots(&self) -> Vec<Snapshot> {
        match self {
            Self::Folder(files) => files.list().snapshots(),
            Self::Copies(copies) => copies.all_snapshots(),
        }
    }

    /// Reads whole sectors. `bytes` must be aligned for direct I/O, and its content is undefined after an error.
    pub fn read(&self, offset: u64, bytes: &mut [u8]) -> Result<(), ReadError> {
        match self {
            Self::Folder(files) => {
                let Err(error) = files.read(offset, bytes) else { return Ok(()) };
                if may_be_loss(&error)
                    && let Some(offset) = files.first_lost(offset..offset + bytes.len() as u64)
                {
                    return Err(ReadError::Lost(LostBlock { offset, undecided: None }));
                }
                Err(self.of_files(error))
            }
            Self::Copies(copies) => copies.read(offset, bytes),
        }
    }

    /// The files from which this reader reads, or `None` if they are on another node.
    pub fn direct(&self) -> Option<DirectSnapshot> {
        match self {
            Self::Folder(files) => Some(DirectSnapshot::of_folder(files.clone())),
            Self::Copies(copies) => copies.direct(),
        }
    }

    /// Finds the next data or hole from `offset` on. Returns the size of the snapshot if there is none.
    ///
    /// The search for data passes over discarded ranges, unless a replica of release 0.7.0 or older answers. The search
    /// for a hole may count discarded ranges as data.
    pub fn seek(&self, mut offset: u64, sought: Sought) -> Result<u64, ReadError> {
        loop {
            let found = self.seek_once(offset, sought)?;
            // A copy breaks a long search for data off. Only a search from that offset shows whether data is there.
            if sought == Sought::Hole || found <= offset || found == self.snapshot().size_bytes {
                return Ok(found);
            }
            offset = found;
        }
    }

    /// Passes over the blocks at the start of `range` that hide a clone's origin: see [`SnapshotFiles::skip_marked`].
    ///
    /// Returns the start of `range` if the copy is on another node, because a replica does not tell its marks.
    pub fn skip_marked(&self, range: Range<u64>) -> Result<u64, ReadError> {
        match self {
            Self::Folder(files) => files.skip_marked(range).map_err(|error| self.of_files(error)),
            Self::Copies(copies) => copies.skip_marked(range),
        }
    }

    fn seek_once(&self, offset: u64, sought: Sought) -> Result<u64, ReadError> {
        match self {
            Self::Folder(files) => local::seek(files, offset, sought).map_err(|error| self.of_files(error)),
            Self::Copies(copies) => copies.seek(offset, sought),
        }
    }

    /// For each [`CHANGE_UNIT_BYTES`] of the snapshot, whether it may differ
    /// from the earlier snapshot `base`.
    ///
    /// Returns `None` if that is not known, as after the deletion of `base`.
    pub fn changes_since(&self, base: &Snapshot) -> Result<Option<Vec<bool>>, ReadError> {
        let mut changed = Vec::new();
        for page in 0..self.snapshot().size_bytes.div_ceil(CHANGE_PAGE_BYTES) {
            let Some(in_page) = self.search_changes(base, ChangeSearch::Page(page))? else { return Ok(None) };
            changed.extend(in_page);
        }
        Ok(Some(changed))
    }

    /// The same for each unit of one search.
    pub fn search_changes(&self, base: &Snapshot, search: ChangeSearch) -> Result<Option<Vec<bool>>, ReadError> {
        match self {
            Self::Folder(files) => files.changes_since(base, search).map_err(|error| self.of_files(error)),
            Self::Copies(copies) => Ok(copies.changes_since(base, search)),
        }
    }

    /// The offsets of the [units](CHANGE_UNIT_BYTES) in which the volume, now of `size_bytes`, may differ from the snapshot.
    ///
    /// The caller must have had the volume to itself since it opened this reader. Returns `None` if a copy does not tell.
    pub fn later_writes(&self, size_bytes: u64) -> Option<BTreeSet<u64>> {
        let mut offsets = BTreeSet::new();
        for page in 0..size_bytes.div_ceil(CHANGE_PAGE_BYTES) {
            let units = match self {
                Self::Folder(files) => files.later_writes(page).inspect_err(|error| log::debug!("{error}")).ok()?,
                Self::Copies(copies) => copies.later_writes(page)?,
            };
            let in_page = units.into_iter().map(|unit| page * CHANGE_PAGE_BYTES + u64::from(unit) * CHANGE_UNIT_BYTES);
            offsets.extend(in_page.filter(|offset| *offset < size_bytes));
        }
        Some(offsets)
    }

    /// Makes the reader choose its copies again if the volume's view has changed.
    ///
    /// Call it when the origin of a clone has failed, because a copy that is filled further may not need the origin.
    /// Fails with [`ReadError::Deleted`] if the new view lacks the snapshot.
    pub fn refresh(&self) -> Result<(), ReadError> {
        match self {
            Self::Folder(_) => Ok(()),
            Self::Copies(copies) => copies.refresh(),
        }
    }

    fn of_files(&self, error: io::Error) -> ReadError {
        match Errno::from_io_error(&error) {
            Some(Errno::STALE) => ReadError::Deleted(self.snapshot().name.clone()),
            _ => ReadError::Io(error),
        }
    }
}

/// The reason why a snapshot could not be read.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    #[error("snapshot {0} was deleted while it was read")]
    Deleted(SnapshotName),
    #[error("no copy in sync can serve snapshot {name}: {reasons}")]
    NoCopy {
        name: SnapshotName,
        /// The failure of each copy.
        reasons: String,
    },
    #[error(transparent)]
    Lost(LostBlock),
    #[error(transparent)]
    Io(io::Error),
}

/// A block that no copy in sync can read, although the drives work.
#[derive(Clone, Debug, thiserror::Error)]
#[error("the block at byte {offset} is lost (Input/output error){}", .undecided.as_ref().map_or(String::new(), |node| {
    format!(", unless the copy on node {node} has it: bring that copy in sync and upgrade its replica, or remove it")
}))]
pub struct LostBlock {
    pub offset: u64,
    /// The node of a copy that may have the block: it is not in sync, or has not said why its read has failed.
    pub undecided: Option<NodeName>,
}

impl ReadError {
    /// Returns true if `error` wraps [`ReadError::Deleted`].
    pub fn is_deletion(error: &io::Error) -> bool {
        matches!(error.get_ref().and_then(|reason| reason.downcast_ref()), Some(ReadError::Deleted(_)))
    }
}

impl From<ReadError> for io::Error {
    fn from(error: ReadError) -> io::Error {
        match error {
            ReadError::Io(error) => error,
            error => io::Error::other(error),
        }
    }
}

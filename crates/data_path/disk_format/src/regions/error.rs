//! Errors of a region table.

use std::io;
use std::path::{Path, PathBuf};

use uuid::Uuid;

use super::block::FORMAT;
use super::{REGIONS_MAX, VIEW_MAX};

/// The reason why a region table could not be created, opened or changed.
#[derive(Debug, thiserror::Error)]
pub enum RegionTableError {
    /// There is no table.
    #[error("{} does not exist: restore it, or remove this copy and add it again", .path.display())]
    Missing { path: PathBuf },
    /// There is a table already.
    #[error("{} exists already: open it, or move it away if its volume no longer exists", .path.display())]
    Exists { path: PathBuf },
    /// Both headers are damaged, or no header can follow the last one.
    #[error("{} is damaged in both headers: remove this copy and add it again", .path.display())]
    Damaged { path: PathBuf },
    /// The table is intact but written by another version of sealblk.
    #[error(
        "{} has format version {found} and this sealblk reads version {FORMAT}: use the one that wrote it, or a newer one",
        .path.display()
    )]
    UnknownFormat { path: PathBuf, found: u32 },
    /// The table belongs to another volume.
    #[error("{} belongs to volume {found} and this is volume {expected}: restore the right one", .path.display())]
    OtherVolume { path: PathBuf, found: Uuid, expected: Uuid },
    /// The table has another number or size of regions than the volume.
    #[error(
        "{} has {} regions of {} bytes and the volume has {} of {}: restore the right table",
        .path.display(), .found.0, .found.1, .expected.0, .expected.1
    )]
    OtherDivision {
        path: PathBuf,
        /// Number and size of the table's regions.
        found: (u32, u64),
        /// Number and size of the volume's regions.
        expected: (u32, u64),
    },
    /// The file is shorter than its headers.
    #[error("{} has {length_bytes} bytes and needs {table_bytes}: remove this copy and add it again", .path.display())]
    TooShort { path: PathBuf, length_bytes: u64, table_bytes: u64 },
    /// A table cannot have so many regions.
    #[error("a table of {count} regions cannot be made: choose larger regions, at most {REGIONS_MAX} of them")]
    TooManyRegions { count: u32 },
    /// The view is below the accepted one, and a copy never goes back.
    #[error("{} has accepted view {accepted} and refuses view {view}: ask for the current view", .path.display())]
    Lower { path: PathBuf, accepted: u64, view: u64 },
    /// The view number does not fit into a row.
    #[error("{} cannot hold view {view}: view numbers end at {VIEW_MAX}", .path.display())]
    ViewTooLarge { path: PathBuf, view: u64 },
    /// A call to the operating system failed, or an earlier change has.
    #[error("cannot {action} {}: {source}", .path.display())]
    Io {
        /// The action that failed, as a verb.
        action: &'static str,
        path: PathBuf,
        source: io::Error,
    },
}

impl RegionTableError {
    /// Returns a function for `map_err` that adds the path and the failed action to an I/O error.
    pub(super) fn io(path: &Path, action: &'static str) -> impl FnOnce(io::Error) -> RegionTableError {
        let path = path.to_owned();
        move |source| RegionTableError::Io { action, path, source }
    }
}

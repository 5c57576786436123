//! Deletes the [twins](super::twin) of a copy, for a release that would neither use nor delete them.
//!
//! No lock is needed. A process that has the copy open goes on with the deleted files, and the next one of this release
//! makes new twins.

use std::path::{Path, PathBuf};

use super::folder::{self, marks_path};
use super::marks::Marks;
use super::twin;
use crate::{DATA_FILE, StoreError};

/// Finds a file of marks that has lost something which its twin still has. Reads all marks of the copy in `dir`.
pub fn marks_that_need_twin(dir: &Path) -> Result<Option<PathBuf>, StoreError> {
    for entry in folder::read_list(dir)?.0 {
        if !twin::is_current(dir, entry.layer) {
            continue;
        }
        let size_bytes = folder::length_of(&dir.join(DATA_FILE))?;
        let path = marks_path(dir, entry.layer);
        let marks = Marks::open(dir, entry.layer, size_bytes, true).map_err(StoreError::io(&path, "open"))?;
        if marks.need_twin().map_err(StoreError::io(&path, "read"))? {
            return Ok(Some(path));
        }
    }
    Ok(None)
}

/// Deletes all twins of the copy in `dir`, unless some [marks need theirs](marks_that_need_twin).
pub fn remove_unneeded(dir: &Path) -> Result<(), StoreError> {
    if marks_that_need_twin(dir)?.is_some() {
        return Ok(());
    }
    twin::unseal(dir)?;
    twin::remove_files(dir)
}

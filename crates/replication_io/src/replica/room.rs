//! How much room there is for copies. Every node of the cluster may ask.

use std::path::Path;

use uuid::Uuid;

use super::open_copies::OpenCopies;
use super::refusal_log::Denied;
use crate::measure;
use crate::wire::Report;
use disk_format::StoreError;

/// The room in the folder of the copies, and what the copy of `volume` takes. That may be nil, for none.
///
/// # Errors
///
/// [`Denied`] if the disk fails.
pub fn measure(copies: &OpenCopies, volume: Uuid) -> Result<Report, Denied> {
    let space = match measure::folder(&copies.dir(volume)) {
        Err(StoreError::NotAVolume { .. }) => measure::file_system(copies.root())?,
        space => space?,
    };
    Ok(Report::Measured(space))
}

/// How many bytes the file system of a folder has left.
pub fn free_bytes(root: &Path) -> Result<u64, StoreError> {
    Ok(measure::file_system(root)?.free_bytes)
}

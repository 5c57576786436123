//! Reports the free space for copies. Every node of the cluster may ask.

use std::path::Path;

use uuid::Uuid;

use super::ServerState;
use super::refusal_log::Denied;
use crate::measure;
use crate::wire::{FreeSpace, Report};
use disk_format::StoreError;

/// Measures the file system of the copies, and the space that the copy of `volume` takes. `volume` may be nil, for no
/// copy.
pub fn measure(state: &ServerState, volume: Uuid) -> Result<Report, Denied> {
    let copies = &state.copies;
    let space = match measure::folder(&copies.dir(volume)) {
        Err(StoreError::NotAVolume { .. }) => measure::file_system(copies.root())?,
        space => space?,
    };
    Ok(Report::Measured(FreeSpace { is_rotting: state.drive.rot.is_rotting(), ..space }))
}

/// The free space on the file system of `root`.
pub fn free_bytes(root: &Path) -> Result<u64, StoreError> {
    Ok(measure::file_system(root)?.free_bytes)
}

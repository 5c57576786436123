//! Reports the free space for copies. Every node of the cluster may ask.

use std::path::Path;

use uuid::Uuid;

use super::drive::Drive;
use super::drives::Drives;
use super::refusal_log::Denied;
use crate::wire::{FreeSpace, Report};
use crate::{drive_choice, measure};
use disk_format::StoreError;
use model::{DriveClass, DriveReport};

/// Measures the copy of `volume` and its `drive`, or else the node. `volume` may be nil, for no copy.
pub fn measure(drives: &Drives, drive: &Drive, volume: Uuid) -> Result<Report, Denied> {
    drives.root.trials.check()?;
    drive.trials.check()?;
    let space = match measure::folder(&drive.copies.dir(volume)) {
        Err(StoreError::NotAVolume { .. }) if !drive.id.is_root() => return Err(Denied::NoSuchVolume { volume }),
        Err(StoreError::NotAVolume { .. }) => of_node(drives.reports(&drives.of_copies()?)),
        space => FreeSpace { is_rotting: drive.rot.is_rotting(), ..space? },
    };
    Ok(Report::Measured(measure::with_open_copy(space, drive.copies.connected(volume).as_deref())))
}

/// The room of a node with these drives. A copy has to fit on one drive, so the figures are never sums.
pub fn of_node(drives: Vec<DriveReport>) -> FreeSpace {
    let best = drive_choice::best(&drives, DriveClass::DEFAULT).cloned().unwrap_or_default();
    FreeSpace {
        free_bytes: best.free_bytes,
        total_bytes: Some(best.total_bytes),
        is_rotting: best.is_rotting,
        drives,
        ..FreeSpace::default()
    }
}

/// The free space on the file system of `root`.
pub fn free_bytes(root: &Path) -> Result<u64, StoreError> {
    Ok(measure::file_system(root)?.free_bytes)
}

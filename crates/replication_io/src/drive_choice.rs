//! Which drive of a node gets a new copy. The replica decides, and upkeep has to foresee whether the copy will fit.

use crate::measure::margin_bytes;
use model::{DriveClass, DriveReport, View, ViewNumber};

/// The drive with most room among those that would get a copy of this class.
pub fn best<'a>(drives: &'a [DriveReport], class: &DriveClass) -> Option<&'a DriveReport> {
    candidates(drives, class).into_iter().max_by_key(|drive| (room_bytes(drive), drive.free_bytes))
}

/// Chooses the drive for a copy: of those on which the volume fits at its full size, the one with the least provisioned
/// share, and else the [`best`] one. So a copy that fits on the best drive also fits on the chosen one.
pub fn choose<'a>(drives: &'a [DriveReport], view: &View) -> Option<&'a DriveReport> {
    let best = best(drives, view.class())?;
    let mut wanted_bytes = view.size_bytes.saturating_mul(view.snapshots.len() as u64 + 1);
    if view.number == ViewNumber(1) {
        // New volumes take no room yet. Those that fit nowhere would all go to the same drive.
        wanted_bytes = wanted_bytes.min(room_bytes(best) / 4 * 3);
    }
    let share =
        |drive: &DriveReport| (drive.provisioned_bytes as f64 + view.size_bytes as f64) / drive.total_bytes as f64;
    let fitting = candidates(drives, view.class()).into_iter().filter(|drive| room_bytes(drive) > wanted_bytes);
    fitting.min_by(|one, other| share(one).total_cmp(&share(other))).or(Some(best))
}

/// The free space that a drive would have beyond its margin, beside a copy of this size. `None` if the copy does not fit.
pub fn room_beside(drive: &DriveReport, copy_bytes: u64) -> Option<u64> {
    let margin_bytes = margin_bytes(drive.total_bytes).max(FREE_BYTES_MIN);
    drive.free_bytes.checked_sub(copy_bytes.saturating_add(margin_bytes))
}

fn room_bytes(drive: &DriveReport) -> u64 {
    room_beside(drive, 0).unwrap_or(0)
}

/// The drives that take copies of a class. One that keeps rotting does so only while no other has room.
fn candidates<'a>(drives: &'a [DriveReport], class: &DriveClass) -> Vec<&'a DriveReport> {
    let mut open: Vec<&DriveReport> = drives.iter().filter(|drive| drive.takes(class)).collect();
    if open.iter().any(|drive| !drive.is_rotting && room_bytes(drive) > 0) {
        open.retain(|drive| !drive.is_rotting);
    }
    open
}

/// The least free space that a new copy has to leave on its drive, for the guests of the copies that are there.
const FREE_BYTES_MIN: u64 = 64 << 20;

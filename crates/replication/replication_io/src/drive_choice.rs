//! Which drive of a node gets a new copy. The replica decides, and upkeep has to foresee whether the copy will fit.

use crate::measure::margin_bytes;
use model::{DriveClass, DriveReport, DriveState, View, ViewNumber};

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

/// The closed root, if it is of this class. It takes what a person has ordered off another drive, if nothing else can.
pub fn closed_root<'a>(drives: &'a [DriveReport], class: &DriveClass) -> Option<&'a DriveReport> {
    drives.iter().find(|drive| drive.id.is_root() && drive.state == DriveState::Closed && drive.name.class() == class)
}

/// The free space that a drive would have beyond its margin, beside a copy of this size. `None` if the copy does not fit.
pub fn room_beside(drive: &DriveReport, copy_bytes: u64) -> Option<u64> {
    let margin_bytes = margin_bytes(drive.total_bytes).max(FREE_BYTES_MIN);
    drive.free_bytes.checked_sub(copy_bytes.saturating_add(margin_bytes))
}

/// Whether the writes of guests find no room on a drive.
pub fn is_full(drive: &DriveReport) -> bool {
    drive.fault.is_none() && drive.free_bytes < FULL_BYTES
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

/// The free space below which a file system counts as full.
pub const FULL_BYTES: u64 = 4 << 20;
/// The least free space that a new copy has to leave on its drive, for the guests of the copies that are there.
const FREE_BYTES_MIN: u64 = 64 << 20;

#[cfg(test)]
mod tests {
    use super::*;
    use model::DriveState;

    const GIB: u64 = 1 << 30;

    fn drive(name: &str, free_gib: u64) -> DriveReport {
        DriveReport {
            name: name.parse().unwrap(),
            free_bytes: free_gib * GIB,
            total_bytes: 100 * GIB,
            ..DriveReport::default()
        }
    }

    fn new_volume(size_gib: u64) -> View {
        View { number: ViewNumber(1), size_bytes: size_gib * GIB, ..View::example([]) }
    }

    fn chosen(drives: &[DriveReport], view: &View) -> Option<usize> {
        let chosen = choose(drives, view)?;
        drives.iter().position(|drive| drive == chosen)
    }

    #[test]
    fn twenty_new_volumes_spread_over_the_drives_even_if_none_fits_at_its_full_size() {
        for view in [new_volume(1), new_volume(500)] {
            let mut drives =
                [drive("root", 100), drive("default/a", 99), drive("default/b", 98), drive("default/c", 97)];
            for _ in 0..20 {
                let index = chosen(&drives, &view).unwrap();
                drives[index].provisioned_bytes += view.size_bytes;
            }
            assert_eq!(drives.map(|drive| drive.provisioned_bytes / view.size_bytes), [5; 4]);
        }
    }

    #[test]
    fn rebuild_goes_where_it_fits_and_else_where_most_room_is() {
        let drives = [drive("default/a", 40), DriveReport { provisioned_bytes: 900 * GIB, ..drive("default/b", 50) }];
        let for_size = |size_gib| chosen(&drives, &View { number: ViewNumber(2), ..new_volume(size_gib) });
        assert_eq!([10, 40, 80].map(for_size), [Some(0), Some(1), Some(1)]);
    }

    #[test]
    fn only_sound_and_active_drives_of_the_class_are_chosen() {
        let drives = [
            drive("hdd/a", 10),
            DriveReport { state: DriveState::Closed, ..drive("root", 100) },
            DriveReport { state: DriveState::Draining, ..drive("default/a", 100) },
            DriveReport { fault: Some("hangs".to_owned()), ..drive("default/b", 100) },
        ];
        let mut view = new_volume(1);
        assert_eq!(chosen(&drives, &view), None);
        view.upkeep.class = "hdd".parse().unwrap();
        assert_eq!(chosen(&drives, &view), Some(0));
    }

    #[test]
    fn rotting_drive_is_chosen_only_if_the_others_are_full() {
        let rotting = DriveReport { is_rotting: true, ..drive("default/a", 100) };
        assert_eq!(chosen(&[rotting.clone(), drive("default/b", 10)], &new_volume(1)), Some(1));
        assert_eq!(chosen(&[rotting, drive("default/b", 1)], &new_volume(1)), Some(0));
    }

    #[test]
    fn copy_has_to_fit_on_one_drive_beside_the_margin() {
        let drives = [drive("default/a", 30), drive("default/b", 40)];
        let best = best(&drives, DriveClass::DEFAULT).unwrap();
        assert_eq!(room_beside(best, 36 * GIB), Some(0));
        assert_eq!(room_beside(best, 37 * GIB), None);
    }
}

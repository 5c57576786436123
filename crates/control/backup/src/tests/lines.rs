//! Two directories have the same volume.

use super::volume::Directory;
use super::*;
use crate::review::Spared;

/// The first mark of each backup, oldest first.
fn first_marks(target: &Memory) -> Vec<u8> {
    target.finished().into_iter().map(|id| restore(target, id).unwrap()[1]).collect()
}

#[test]
fn neither_directory_displaces_the_backups_of_the_other() {
    // A copy of the whole file system has the same home.
    for (home, is_old_first) in [("b", false), ("b", true), ("a", false), ("a", true)] {
        let target = Memory::default();
        let mut old = Directory::new(&[1], "last=2");
        old.good_night(&target, day(0));
        let mut new = old.copy_to(home);
        for number in 1..=3 {
            new.marks[0] = 10 + number as u8;
            let order = if is_old_first { [&mut old, &mut new] } else { [&mut new, &mut old] };
            for (second, directory) in (0..).zip(order) {
                directory.good_night(&target, day(number) + second);
            }
        }
        let mut marks = first_marks(&target);
        marks.sort_unstable();
        assert_eq!(marks, [1, 1, 12, 13], "{home} {is_old_first}");
    }
}

#[test]
fn moved_directory_goes_on_with_the_backups_of_the_old_one() {
    let target = Memory::default();
    let mut disk = Directory::new(&[1, 2], "last=3");
    for (number, home) in (0..).zip(["a", "a", "b", "c", "c", "c"]) {
        disk = disk.copy_to(home);
        disk.marks[0] += 1;
        let created = disk.good_night(&target, day(number));
        assert!(created.parted_from.is_none() && (number == 0 || created.read_bytes == PIECE_BYTES));
    }
    assert_eq!(first_marks(&target), [5, 6, 7]);
}

#[test]
fn stale_directory_that_comes_back_late_displaces_nothing() {
    // The stale one is an image of the same drive, or the live one still has release 0.7.0.
    for (live_home, stale_home) in [("a", "a"), ("", "b")] {
        let target = Memory::default();
        let mut live = Directory::new(&[1], "last=1").copy_to(live_home);
        live.good_night(&target, day(0));
        let mut stale = live.copy_to(stale_home);
        for number in 1..=4 {
            live.marks[0] = 10 + number as u8;
            live.good_night(&target, day(number));
            if number > 2 {
                assert!(stale.good_night(&target, day(number) + 1).manifest.provenance.has_rival);
                assert_eq!(first_marks(&target), [live.marks[0], 1]);
            }
        }
    }
}

#[test]
fn deleted_snapshot_and_a_night_of_the_last_release_begin_no_line() {
    let target = Memory::default();
    let mut disk = Directory::new(&[1], "last=1");
    for (number, home) in (0..).zip(["", "a", "a", "", "a"]) {
        disk = disk.copy_to(home);
        if number < 3 {
            disk.snapshots.clear();
        }
        disk.good_night(&target, day(number));
    }
    assert_eq!(first_marks(&target), [1]);
}

#[test]
fn move_makes_no_rival_on_drives_that_take_turns() {
    let drives = [Memory::default(), Memory::default()];
    let mut disk = Directory::new(&[1], "last=1");
    for (number, home) in ["a", "a", "b", "b"].into_iter().enumerate() {
        disk = disk.copy_to(home);
        assert!(!disk.good_night(&drives[number % 2], day(number as u64)).manifest.provenance.has_rival);
    }
    assert_eq!(drives.map(|drive| drive.finished().len()), [2, 2], "nothing proves the move");
}

/// A target with four backups, each from a fresh copy of one directory at `path`.
fn staged(path: Option<&'static str>) -> (Memory, Directory) {
    let target = Memory::default();
    let mut disk = Directory::new(&[0], "last=2");
    disk.path = path;
    for (number, home) in (0..).zip(["a", "b", "c", "d"]) {
        disk.marks[0] += 1;
        disk.copy_to(home).good_night(&target, day(number));
    }
    (target, disk)
}

#[test]
fn earlier_directories_at_one_path_are_named_until_a_newer_backup_is_read_back() {
    let (target, mut disk) = staged(Some("/stage/vm"));
    assert_eq!(prune(&target, "last=2").unwrap().spared, Spared { backups: 2, of_ended_lines: 2 });
    disk.marks[0] += 1;
    disk.check = Check::Everything;
    disk.copy_to("e").good_night(&target, day(4));
    assert_eq!(first_marks(&target), [4, 5]);
}

#[test]
fn directories_at_other_paths_are_pruned_together_only_on_request() {
    let (target, mut disk) = staged(None);
    disk.marks[0] += 1;
    disk.check = Check::Everything;
    let reviewed = disk.copy_to("e").night(&target, day(9)).reviewed.unwrap();
    assert_eq!(reviewed.spared, Spared { backups: 3, of_ended_lines: 2 });
    prune_giving_up(&target, "last=2", GivenUp { is_other_lines: true, ..GivenUp::default() }).unwrap();
    assert_eq!(first_marks(&target), [4, 5]);
}

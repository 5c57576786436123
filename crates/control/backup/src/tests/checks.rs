//! What the nightly runs find and mend.

use super::earlier::turn_into_pieces;
use super::volume::Directory;
use super::*;
use crate::review::CheckRecord;

#[test]
fn lost_piece_is_stored_again_and_mends_the_earlier_backups() {
    let target = Memory::default();
    let mut disk = Directory::new(&[1, 2, 3], "last=3");
    let first = disk.good_night(&target, day(0)).manifest.id;
    turn_into_pieces(&target, first).unwrap();
    let pieces = target.pieces_of(first).unwrap();
    target.delete(&pieces[0]).unwrap();
    target.set(&pieces[1], Vec::new());

    let second = disk.good_night(&target, day(1));
    assert_eq!((second.mended_pieces, second.read_bytes), (2, 2 * PIECE_BYTES));
    for id in [first, second.manifest.id] {
        assert!(restore(&target, id).unwrap() == disk.bytes());
    }
}

#[test]
fn lost_pack_is_stored_again_beside_other_changes_and_mends_the_earlier_backups() {
    let target = Memory::default();
    let mut disk = Directory::new(&[1, 2, 0], "last=3");
    let first = disk.good_night(&target, day(0)).manifest.id;
    let bytes = disk.bytes();
    target.delete(&target.names_with(".pack")[0]).unwrap();
    disk.marks[2] = 3;

    let second = disk.good_night(&target, day(1));

    assert_eq!(second.mended_pieces, 1);
    assert!(restore(&target, first).unwrap() == bytes);
    assert!(restore(&target, second.manifest.id).unwrap() == disk.bytes());
}

#[test]
fn rot_is_found_within_the_period_and_mended_the_night_after() {
    let target = Memory::default();
    let mut disk = Directory::new(&[1, 2, 3, 4, 5, 6], "last=2");
    disk.check = Check::InTurns { period_s: 5 * DAY_S };
    let first = disk.good_night(&target, day(0)).manifest.id;
    target.pieces_of(first).unwrap().iter().for_each(|piece| target.flip_bit(piece));

    let found = (1..=5).find(|&number| disk.night(&target, day(number)).success().is_none()).unwrap();
    let last = disk.good_night(&target, day(found + 1)).manifest.id;
    assert!(restore(&target, last).unwrap() == disk.bytes());
    assert_eq!(target.names_with("/damaged/"), [""; 0]);
    assert_eq!(target.names_with("/checks/").len(), 1);
    let record = CheckRecord::read(target.archive()).unwrap().unwrap();
    assert!(record.backups[&last].read_s.is_some_and(|read_s| read_s >= day(1)));
}

#[test]
fn piece_that_no_check_has_read_leaves_its_backup_unverified() {
    let target = Memory::default();
    let mut disk = Directory::new(&[1, 2], "last=2");
    disk.check = Check::Everything;
    let first = disk.good_night(&target, day(0)).manifest.id;
    disk.check = Check::Presence;
    disk.marks[0] = 3;
    let second = disk.good_night(&target, day(1)).manifest.id;
    let record = CheckRecord::read(target.archive()).unwrap().unwrap();
    assert_eq!([first, second].map(|id| record.backups[&id].read_s), [Some(day(0)), None]);
}

#[test]
fn check_of_a_deleted_backup_from_the_future_verifies_no_later_one() {
    let target = Memory::default();
    let mut disk = Directory::new(&[1], "all");
    disk.good_night(&target, day(0));
    disk.check = Check::Everything;
    let future = disk.good_night(&target, day(365)).manifest.id;
    crate::delete::delete(target.archive(), future).unwrap();
    disk.check = Check::Presence;
    disk.marks[0] = 2;
    let later = disk.good_night(&target, day(2)).manifest.id;
    assert_eq!(CheckRecord::read(target.archive()).unwrap().unwrap().backups[&later].read_s, None);
}

#[test]
fn lost_manifest_fails_a_night_and_that_of_a_protected_backup_all_nights() {
    for is_protected in [false, true] {
        let target = Memory::default();
        let mut disk = Directory::new(&[1], "last=1");
        let lost = disk.good_night(&target, day(0)).manifest.id;
        if is_protected {
            crate::protect(target.archive(), lost).unwrap();
        }
        target.delete(&target.archive().manifest_name(lost)).unwrap();
        let failures = [1, 2].map(|number| disk.night(&target, day(number)).success().is_none());
        assert_eq!(failures, [true, is_protected]);
    }
}

#[test]
fn wrong_clock_costs_no_later_backup_and_puts_no_reading_off() {
    for wrong_s in [day(365), DAY_S] {
        let target = Memory::default();
        let mut disk = Directory::new(&[1], "daily=4");
        disk.check = Check::InTurns { period_s: 2 * DAY_S };
        for now_s in [day(0), wrong_s, day(2), day(3), day(4), day(5)] {
            disk.good_night(&target, now_s);
        }
        let times = target.finished().into_iter().map(|id| target.archive().manifest(id).unwrap().begun_s());
        assert_eq!(times.collect::<Vec<_>>(), [day(2), day(3), day(4), day(5)]);
        let record = CheckRecord::read(target.archive()).unwrap().unwrap();
        assert!(record.backups.values().all(|checked| (day(3)..=day(5)).contains(&checked.read_s.unwrap())));
    }
}

#[test]
fn another_edition_is_read_whole_and_stores_only_what_differs() {
    let target = Memory::default();
    let mut disk = Directory::new(&[1, 9, 3], "last=1");
    disk.good_night(&target, day(0));
    disk.marks[1] = 2;
    disk.snapshots[0].marks[1] = 2;
    disk.edition = Some("repaired".to_owned());
    let created = disk.good_night(&target, day(1));
    assert_eq!(target.blocks_stored_by(&created), 1);
    assert!(restore(&target, created.manifest.id).unwrap() == disk.bytes());
    assert_eq!(disk.good_night(&target, day(2)).read_bytes, 0);
}

#[test]
fn night_fetches_no_list_twice_and_reads_no_hole() {
    let target = Memory::default();
    let mut disk = Directory::new(&[1, 2, 3], "last=3");
    for number in 0..4 {
        disk.marks[0] += 1;
        disk.good_night(&target, day(number));
    }
    disk.marks[1] = 0;
    target.fetched.lock().unwrap().clear();
    assert_eq!(disk.good_night(&target, day(4)).read_bytes, 0);
    let mut lists = target.fetched.lock().unwrap().clone();
    lists.retain(|name| name.ends_with("/list"));
    assert_eq!(lists.len(), 4, "three that stay, and one that goes: {lists:#?}");
}

#[test]
fn rot_that_a_check_has_found_beyond_a_quota_costs_no_whole_backup() {
    let target = Memory::default();
    let whole = back_up(&target, &Image::of_marks(&[1])).unwrap().manifest.id;
    let rotten = back_up(&target, &Image::of_marks(&[2])).unwrap().manifest.id;
    target.flip_bit(target.pieces_of(rotten).unwrap().last().unwrap());
    let verify = || {
        let (check, given_up) = (Check::Everything, GivenUp::default());
        let request = Review { check, retention: None, is_dry_run: false, now_s: NOW_S, known_list: None, given_up };
        review(target.archive(), request, &mut Unwatched).unwrap()
    };
    target.is_full.store(true, Ordering::Relaxed);
    assert!(!verify().has_unnoted_damage);
    target.is_full.store(false, Ordering::Relaxed);

    prune(&target, "last=1").unwrap();
    assert_eq!(target.finished(), [whole, rotten]);

    let mended = back_up(&target, &Image::of_marks(&[2])).unwrap();
    assert!(restore(&target, mended.manifest.id).unwrap() == Image::of_marks(&[2]).bytes);
    target.fetched.lock().unwrap().clear();
    prune(&target, "last=1").unwrap();
    assert!(!target.fetched.lock().unwrap().iter().any(|name| name.ends_with(".pack")), "no sign of damage is left");
}

#[test]
fn nights_that_keep_all_backups_need_no_right_to_delete() {
    let target = Memory::default();
    target.is_append_only.store(true, Ordering::Relaxed);
    let mut disk = Directory::new(&[1], "all");
    for number in 0..3 {
        disk.marks[0] += 1;
        disk.good_night(&target, day(number));
    }
    assert_eq!(target.finished().len(), 3);
}

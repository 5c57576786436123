//! Backups that are protected, are being restored, or expire.

use super::volume::Directory;
use super::*;
use crate::delete::delete;
use crate::expiry::Expiry;
use crate::{Hold, protect, unprotect};

#[test]
fn protected_backup_is_neither_pruned_nor_deleted() {
    let target = Memory::default();
    let mut disk = Directory::new(&[1], "last=1");
    let first = disk.good_night(&target, day(0)).manifest.id;
    protect(target.archive(), first).unwrap();
    disk.marks[0] = 2;
    let second = disk.good_night(&target, day(1)).manifest.id;
    assert!(matches!(delete(target.archive(), first), Err(BackupError::Protected { .. })));
    assert_eq!(restore(&target, first).unwrap()[1], 1);

    unprotect(target.archive(), first).unwrap();
    prune(&target, "last=1").unwrap();
    assert_eq!(target.finished(), [second]);
}

#[test]
fn hold_of_an_interrupted_restore_lasts_a_week() {
    let target = Memory::default();
    let mut disk = Directory::new(&[1], "last=1");
    let held = disk.good_night(&target, day(0)).manifest.id;
    // The clock of the restoring host is far behind.
    Hold::new(target.archive(), held, "a").renew(1).unwrap();
    let mut other = Hold::new(target.archive(), held, "b");
    other.renew(day(0)).unwrap();
    other.release().unwrap();
    for number in 1..=9 {
        assert!(target.finished().contains(&held), "{number}");
        disk.good_night(&target, day(if number == 2 { 365 } else { number }));
    }
    assert_eq!(target.names_with(&format!("backups/{held}")), [""; 0]);
}

/// One run of the schedule of this host, which finds the volume deleted.
fn run_expiry(target: &Memory, schedule: &str, now_s: u64) {
    let expiry = Expiry { schedule, after_s: 10 * DAY_S, now_s };
    for line in expiry.own_lines(target.archive()).unwrap() {
        line.volume_is_gone(expiry).unwrap();
    }
}

#[test]
fn backups_expire_only_on_their_own_host_and_by_no_single_wrong_clock() {
    let target = Memory::default();
    let mut disk = Directory::new(&[1], "all");
    let ids = [0, 1].map(|number| disk.good_night(&target, day(number)).manifest.id);
    protect(target.archive(), ids[0]).unwrap();
    for number in [20, 40, 60] {
        run_expiry(&target, "another host", day(number));
    }
    for now_s in [DAY_S, day(5), day(365), day(6), day(11), day(11) + 60] {
        run_expiry(&target, "a", now_s);
        assert_eq!(target.finished(), ids);
    }
    run_expiry(&target, "a", day(12));
    assert_eq!(target.finished(), ids[..1]);
    assert_eq!(restore(&target, ids[0]).unwrap()[1], 1);

    unprotect(target.archive(), ids[0]).unwrap();
    for number in [13, 23, 24] {
        run_expiry(&target, "a", day(number));
    }
    assert_eq!(target.names(), [""; 0]);
}

#[test]
fn volume_that_is_back_has_its_whole_time_again() {
    let target = Memory::default();
    Directory::new(&[1], "all").good_night(&target, day(0));
    run_expiry(&target, "a", day(1));
    let expiry = Expiry { schedule: "a", after_s: DAY_S, now_s: day(2) };
    expiry.own_lines(target.archive()).unwrap()[0].volume_exists().unwrap();
    for number in [20, 21, 22] {
        run_expiry(&target, "a", day(number));
    }
    assert_eq!(target.finished().len(), 1);
}

#[test]
fn history_from_before_a_move_does_not_expire_with_the_old_directory() {
    let target = Memory::default();
    let mut old = Directory::new(&[1], "all");
    let before = old.good_night(&target, day(0)).manifest.id;
    let moved = old.copy_to("b").good_night(&target, day(1)).manifest.id;
    old.good_night(&target, day(1) + 1);
    for number in [2, 20, 21, 22, 40, 41] {
        run_expiry(&target, "a", day(number));
    }
    assert_eq!(target.finished(), [before, moved]);
}

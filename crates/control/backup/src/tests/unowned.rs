//! Manifests that are away for a while, and backups that are killed before they have one.

use std::sync::atomic::{AtomicIsize, Ordering};

use super::volume::Directory;
use super::*;
use crate::review::{Swept, free_overtaken};

/// Takes the objects with one of these texts in their names out of a target.
fn set_aside(target: &Memory, texts: &[&str]) -> Vec<(String, Spool)> {
    let mut aside = Vec::new();
    for name in texts.iter().flat_map(|text| target.names_with(text)) {
        aside.push((name.clone(), target.get(&name, u64::MAX).unwrap()));
        target.delete(&name).unwrap();
    }
    aside
}

fn put_back(target: &Memory, aside: Vec<(String, Spool)>) {
    for (name, content) in aside {
        target.put(&name, &content).unwrap();
    }
}

#[test]
fn backups_restore_when_their_manifests_return_after_prunes_and_nights() {
    for away in [&["/backups/"][..], &[".manifest"]] {
        let target = Memory::default();
        let mut disk = Directory::new(&[1, 2], "last=1");
        let id = disk.good_night(&target, day(0)).manifest.id;
        let bytes = disk.bytes();
        let aside = set_aside(&target, away);
        let pruned = prune(&target, "last=1").unwrap();
        assert!(pruned.has_lost_newest || pruned.kept[0].problem.is_some(), "{away:?}");
        for number in 1..=3 {
            disk.marks = vec![1, 10 + number as u8];
            let reviewed = disk.night(&target, day(number)).reviewed.unwrap();
            assert_eq!(Vec::from_iter(reviewed.unowned), [id], "{away:?}");
        }
        assert_eq!(target.finished().len(), 1, "the other backups are pruned as usual");
        put_back(&target, aside);
        assert!(restore(&target, id).unwrap() == bytes, "{away:?}");
    }
}

#[test]
fn pieces_stay_that_a_vanished_backup_shares_with_a_deleted_one() {
    let target = Memory::default();
    let images = [Image::of_marks(&[1, 2]), Image::of_marks(&[1, 3]), Image::of_marks(&[4, 5])];
    let ids = images.each_ref().map(|image| back_up(&target, image).unwrap().manifest.id);
    let aside = set_aside(&target, &[&format!("/backups/{}", ids[1])]);
    assert_eq!(prune(&target, "last=1").unwrap().swept, Some(Swept::Deleted { pieces: 2 }), "the first maps");
    put_back(&target, aside);
    assert!(restore(&target, ids[1]).unwrap() == images[1].bytes);
}

#[test]
fn unowned_objects_go_only_on_request() {
    for away in [&["/backups/"][..], &["/backups/", "/list"]] {
        let target = Memory::default();
        back_up(&target, &Image::of_marks(&[1, 2])).unwrap();
        set_aside(&target, away);
        let names = target.names();
        assert_eq!(prune(&target, "last=1").unwrap().unowned.len(), 1);
        assert_eq!(target.names(), names);
        prune_giving_up(&target, "all", GivenUp { is_unowned: true, ..GivenUp::default() }).unwrap();
        assert!(target.names().is_empty());
    }
}

#[test]
fn later_prune_frees_the_space_of_a_deleted_backup() {
    let target = Memory::default();
    let old = back_up(&target, &Image::of_marks(&[1])).unwrap().manifest.id;
    back_up(&target, &Image::of_marks(&[2])).unwrap();
    crate::delete::delete(target.archive(), old).unwrap();
    let pruned = prune(&target, "all").unwrap();
    assert_eq!((pruned.swept, pruned.unowned.len()), (Some(Swept::Deleted { pieces: 3 }), 0));
    assert!(target.names_with(&old.to_string()).is_empty());
}

#[test]
fn prune_that_is_killed_at_any_step_leaves_no_damaged_backup() {
    for changes in 0.. {
        let target = Memory::default();
        back_up(&target, &Image::of_marks(&[1])).unwrap();
        let given_up = GivenUp::default();
        let check = Check::Presence;
        let request = Review { check, retention: None, is_dry_run: false, now_s: NOW_S, known_list: None, given_up };
        review(target.archive(), request, &mut Unwatched).unwrap();
        back_up(&target, &Image::of_marks(&[2])).unwrap();
        let mortal = Mortal { target: &target, changes_left: AtomicIsize::new(changes) };
        drop(prune(&mortal, "last=1"));

        let kept = prune(&target, "last=1").unwrap().kept;

        assert!(kept.iter().all(|verdict| verdict.problem.is_none()), "after {changes} changes");
        if mortal.changes_left.into_inner() >= 0 {
            return assert!(changes > 2);
        }
    }
}

#[test]
fn next_night_frees_the_space_of_a_backup_that_is_killed_at_any_step() {
    for changes in 0.. {
        let target = Memory::default();
        back_up(&target, &Image::of_marks(&[1, 2])).unwrap();
        let mortal = Mortal { target: &target, changes_left: AtomicIsize::new(changes) };
        drop(back_up(&mortal, &Image::of_marks(&[3, 4])));
        target.archive().check_no_manifest_is_lost(&target.archive().backups().unwrap()).unwrap();

        back_up(&target, &Image::of_marks(&[5, 6])).unwrap();
        let pruned = prune(&target, "last=1").unwrap();

        assert!(pruned.unowned.is_empty(), "after {changes} changes");
        assert_eq!(target.names().len(), 7, "after {changes} changes: {:#?}", target.names());
        if mortal.changes_left.into_inner() >= 0 {
            return assert!(changes > 5);
        }
    }
}

#[test]
fn killed_backup_is_freed_without_a_prune_and_one_whose_manifest_is_away_stays() {
    for changes in 0.. {
        let target = Memory::default();
        let image = Image::of_marks(&[1, 2]);
        let away = back_up(&target, &image).unwrap().manifest.id;
        let mortal = Mortal { target: &target, changes_left: AtomicIsize::new(changes) };
        if back_up(&mortal, &Image::of_marks(&[3, 4])).is_ok() || target.finished().len() > 1 {
            return assert!(changes > 5);
        }
        back_up(&target, &Image::of_marks(&[5, 6])).unwrap();
        let names = target.names();
        free_overtaken(target.archive(), NOW_S + 3600).unwrap();
        assert_eq!(target.names(), names, "the backup may still run");

        let aside = set_aside(&target, &[&format!("{away}.manifest")]);
        free_overtaken(target.archive(), day(2)).unwrap();
        put_back(&target, aside);
        free_overtaken(target.archive(), day(2)).unwrap();

        assert!(restore(&target, away).unwrap() == image.bytes, "after {changes} changes");
        assert_eq!(target.names_with(".pack").len(), 2, "after {changes} changes");
    }
}

#[test]
fn backup_that_was_killed_after_its_manifest_counts_as_finished_from_the_next_prune_on() {
    let target = Memory::default();
    let image = Image::of_marks(&[1, 2]);
    let id = back_up(&target, &image).unwrap().manifest.id;
    crate::mark::Mark::unfinished(id).store(target.archive()).unwrap();
    prune(&target, "all").unwrap();
    let aside = set_aside(&target, &[".manifest"]);

    back_up(&target, &Image::of_marks(&[3])).unwrap();
    assert_eq!(Vec::from_iter(prune(&target, "all").unwrap().unowned), [id]);

    put_back(&target, aside);
    assert!(restore(&target, id).unwrap() == image.bytes);
}

/// The target of a command that is killed after some changes.
struct Mortal<'a> {
    target: &'a Memory,
    changes_left: AtomicIsize,
}

impl Mortal<'_> {
    fn live_for_a_change(&self) -> Result<(), BackupError> {
        if self.changes_left.fetch_sub(1, Ordering::Relaxed) > 0 { Ok(()) } else { Err(BackupError::Stopped) }
    }
}

impl Objects for Mortal<'_> {
    fn put(&self, name: &str, content: &Spool) -> Result<(), BackupError> {
        self.live_for_a_change()?;
        self.target.put(name, content)
    }

    fn get(&self, name: &str, bytes_max: u64) -> Result<Spool, BackupError> {
        self.target.get(name, bytes_max)
    }

    fn list(&self, directory: &str, visit: &mut Visitor<'_>) -> Result<(), BackupError> {
        self.target.list(directory, visit)
    }

    fn directories(&self) -> Result<Vec<String>, BackupError> {
        self.target.directories()
    }

    fn delete(&self, name: &str) -> Result<(), BackupError> {
        self.live_for_a_change()?;
        self.target.delete(name)
    }

    fn concurrency(&self) -> usize {
        1
    }
}

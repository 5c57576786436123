//! The records from which `sealblk status` learns whether the wrapping key opens the backups.

use std::fs;
use std::path::PathBuf;

use super::world::World;
use crate::nightly::{DiskReader, Disks, key, need, record};
use crate::wrapping::{self, ArchiveEvent, note_archive, unopened_backups};
use backup::Archive;
use manager::operations::backup::{BackupKey, ScheduledDisk};
use manager::{installed, settings, settings_edit};

impl World {
    /// Gives disk `a` a schedule, a backup and an entry in the record. The schedule has its own spelling of the target.
    fn scheduled(self) -> World {
        let world = self.with_disk().with_backup();
        let setting = settings_edit::Change::set("backup", world.path("etc/../backups/").display());
        settings_edit::rewrite(&world.path("etc/sealblk/disks/a.yaml"), &[setting]).unwrap();
        world.night(|| ());
        world
    }

    /// Takes the steps of a night that makes no backup, and calls `meanwhile` before the outcome is stored.
    fn night(&self, meanwhile: impl FnOnce()) {
        let root = &self.host.root;
        let earlier = self.record();
        let reader = DiskReader { options: self.host.options.clone(), missing_partner: |_| Ok(None) };
        let files = installed::disk_files(&root.disks()).unwrap();
        let mut disks = Disks::read(&files, &settings::Settings::new(), &earlier, &reader);
        for disk in &mut disks.scheduled {
            let (target, _) = need::open(disk).unwrap();
            key::prove(disk, &target, |_| ());
        }
        meanwhile();
        record::store(&root.volumes(), &root.disks(), &earlier, &disks.states()).unwrap();
    }

    fn record(&self) -> Vec<ScheduledDisk> {
        ScheduledDisk::read_all(&self.host.root.volumes())
    }

    fn key_object(&self) -> PathBuf {
        self.path(&format!("backups/{}/keys/{}", self.volume("a").id().unwrap(), self.ring().id()))
    }

    #[track_caller]
    fn assert_opens(&self) {
        assert_eq!(self.record()[0].key, BackupKey::Opens(self.ring().id()));
    }

    fn unopened_after_wrapping(&self) -> usize {
        wrapping::wrap_all(&self.host).unwrap();
        unopened_backups(&self.host.root).len()
    }
}

fn alone() -> World {
    World::alone().with_wrapping_key().scheduled()
}

#[test]
fn record_follows_the_first_wrapping_key_and_a_rotation_during_a_night() {
    let world = World::alone().scheduled();
    assert_eq!(world.record()[0].key, BackupKey::Absent);
    let world = world.with_wrapping_key();
    wrapping::wrap_all(&world.host).unwrap();
    world.assert_opens();
    world.night(|| world.rotate().unwrap());
    world.assert_opens();
}

#[test]
fn damaged_key_is_recorded_and_mended_where_the_host_has_the_key() {
    let world = alone();
    let object = world.key_object();
    fs::write(&object, "").unwrap();
    let volume = world.volume("a").id().unwrap();
    note_archive(&world.host, &world.target(), volume, ArchiveEvent::Verified { damaged: 1 }).unwrap();
    assert_eq!(world.record()[0].key, BackupKey::Broken);
    assert_eq!(world.record()[0].damaged, 1);
    world.night(|| ());
    world.assert_opens();

    fs::write(&object, r#"{"format":3}"#).unwrap();
    fs::remove_file(world.key_file("a")).unwrap();
    world.night(|| ());
    assert_eq!(world.record()[0].key, BackupKey::Broken);
    assert_eq!(world.unopened_after_wrapping(), 0);
    world.assert_opens();
}

#[test]
fn backups_of_a_removed_disk_are_unopened_until_they_get_their_key_or_are_deleted() {
    let world = alone();
    let object = world.key_object();
    let key = fs::read(world.key_file("a")).unwrap();
    world.remove("a").unwrap();
    assert!(world.record().is_empty());
    fs::write(&object, "").unwrap();
    assert_eq!(world.unopened_after_wrapping(), 1);
    fs::write(world.key_file("found"), key).unwrap();
    assert_eq!(world.unopened_after_wrapping(), 0);

    fs::remove_file(world.key_file("found")).unwrap();
    fs::remove_file(&object).unwrap();
    world.rotate().unwrap();
    assert_eq!(world.unopened_after_wrapping(), 1);
    let target = world.target();
    let archive = Archive::all(&target).unwrap()[0];
    backup::delete::delete(archive, *archive.backups().unwrap().finished.last().unwrap()).unwrap();
    note_archive(&world.host, &target, archive.volume, ArchiveEvent::Deleted).unwrap();
    assert!(unopened_backups(&world.host.root).is_empty());
}

#[test]
fn backups_of_another_site_are_not_reported() {
    let world = alone();
    let object = world.key_object();
    world.remove("a").unwrap();
    fs::rename(&object, object.with_file_name("0123456789abcdef")).unwrap();
    assert_eq!(world.unopened_after_wrapping(), 0);
}

#[test]
fn entry_follows_a_rename_and_ends_with_its_volume_also_during_a_night() {
    let world = alone();
    let first = world.record().remove(0);
    world.rename("a", "b").unwrap();
    assert_eq!(world.record(), [ScheduledDisk { name: "b".to_owned(), ..first.clone() }]);
    world.night(|| world.rename("b", "a").unwrap());
    assert_eq!(world.record(), [first]);
    world.rekey("a").unwrap();
    assert!(world.record().is_empty());
    world.night(|| world.remove("a").unwrap());
    assert!(world.record().is_empty());
}

#[test]
fn entry_ends_when_its_disk_is_detached() {
    let world = World::in_site().scheduled();
    world.assert_opens();
    world.detach("a").unwrap();
    assert!(world.record().is_empty());
}

#[test]
fn folder_that_has_lost_its_settings_is_attached_with_its_target_proposed() {
    let world = alone();
    let target = world.record()[0].target.clone().unwrap();
    fs::remove_file(world.path("etc/sealblk/disks/a.yaml")).unwrap();
    world.attach("a").unwrap();
    let disk = world.host.disks().unwrap().remove(0);
    assert_eq!(manager::shared_settings::proposed_target(&disk), Some(target));
    assert!(!disk.settings.contains_key("backup"));
}

#[test]
fn record_follows_what_the_target_has_after_each_command() {
    let world = alone();
    let volume = world.volume("a").id().unwrap();
    let after = |event| {
        note_archive(&world.host, &world.target(), volume, event).unwrap();
        world.record().remove(0)
    };
    let sound = ArchiveEvent::Verified { damaged: 0 };
    let archive = world.path(&format!("backups/{volume}"));
    let first = after(sound);
    assert!(first.newest_s > 0);
    fs::rename(archive.join("backups"), world.path("away")).unwrap();
    assert_eq!(after(sound).newest_s, 0);
    fs::rename(world.path("away"), archive.join("backups")).unwrap();
    assert_eq!(after(ArchiveEvent::Deleted).newest_s, 0);
    assert_eq!(after(sound), first);
    fs::remove_dir_all(archive.join("pieces")).unwrap();
    assert_eq!(after(ArchiveEvent::Deleted).damaged, 1);
}

//! A lost disk makes way for its restore.

use std::fs;

use super::world::{DATA, World, name};
use crate::files::key_in;
use crate::lost::{Loss, last_backups, make_way};
use backup::{Target, TargetPlace};
use block_io::pass::Unwatched;
use manager::operations::backup::{BackupJob, BackupRequest, Right};
use manager::operations::snapshots;
use manager::orders::NoCourier;
use manager::recovery::lost_origin_of_folder;

#[test]
fn clone_follows_the_folder_of_its_lost_parent() {
    let world = World::alone().with_disk().with_clone();
    snapshots::take(&world.volume("a"), &"v2".parse().unwrap()).unwrap();
    world.host.service(&name("a")).stop().unwrap();
    fs::remove_file(world.path("var/lib/sealblk/a/layers/2")).unwrap();
    assert_eq!(lost_origin_of_folder(&world.path("var/lib/sealblk/c")), None);
    make_way(&world.host, &name("a"), Loss::Declared, &key_in(&world.key_file("a")).unwrap()).unwrap();
    assert!(!world.has("var/lib/sealblk/a"));
    assert_eq!(world.read("c"), DATA);
}

#[test]
fn clone_has_lost_its_origin_with_a_layer_that_it_needs() {
    let world = World::alone().with_disk().with_clone();
    fs::remove_file(world.path("var/lib/sealblk/a/layers/1")).unwrap();
    assert!(lost_origin_of_folder(&world.path("var/lib/sealblk/c")).is_some());
}

#[test]
fn parent_stays_while_a_running_clone_could_not_open_it_again() {
    let world = World::alone().with_disk().with_clone();
    fs::remove_file(world.path("var/lib/sealblk/a/layers/1")).unwrap();
    let made = make_way(&world.host, &name("a"), Loss::Declared, &key_in(&world.key_file("a")).unwrap());
    assert!(matches!(made, Err(crate::DiskError::OriginOnlyOpen(_))), "{made:?}");
    assert!(world.has("var/lib/sealblk/a"));
}

#[test]
fn parent_that_returns_finds_the_clone_that_has_made_way() {
    let world = World::alone().with_disk().with_clone();
    fs::rename(world.path("var/lib/sealblk/a"), world.path("away")).unwrap();
    make_way(&world.host, &name("c"), Loss::Declared, &key_in(&world.key_file("c")).unwrap()).unwrap();
    fs::rename(world.path("away"), world.path("var/lib/sealblk/a")).unwrap();
    world.rename("a", "b").unwrap();
    assert_eq!(world.read("b"), DATA);
}

#[test]
fn folder_that_lacks_a_layer_is_not_attached() {
    let world = World::alone().with_disk().with_clone();
    world.host.service(&name("a")).stop().unwrap();
    let settings = world.host.root.disk_file(&name("a"));
    fs::remove_file(&settings).unwrap();
    fs::remove_file(world.path("var/lib/sealblk/a/layers/1")).unwrap();
    assert!(world.attach("a").unwrap_err().to_string().contains("sealblk volume delete"));
    assert!(!settings.exists());
}

#[test]
fn backup_from_before_a_rename_is_found_by_the_key_and_needs_a_choice() {
    let world = World::alone().with_disk();
    fs::create_dir(world.path("backups")).unwrap();
    let place: TargetPlace = world.path("backups").to_str().unwrap().parse().unwrap();
    let request = BackupRequest {
        vm: None,
        volume: &world.volume("a"),
        target: &Target::open(&place).unwrap(),
        snapshot: None,
        right: Right::Key,
        is_full: false,
        key_is_saved: true,
        courier: &NoCourier,
        pvc: None,
        schedule: None,
    };
    let mut job = BackupJob::prepare(request).unwrap();
    job.take_snapshot().unwrap();
    let created = job.run(&mut Unwatched).unwrap();
    world.rename("a", "b").unwrap();
    fs::remove_dir_all(world.path("var/lib/sealblk/b")).unwrap();
    let found = last_backups(&world.host, None, Some(&name("b")), &[place]);
    assert!(matches!(&found[..], [backup] if backup.id == created.manifest.id && !backup.is_of_disk));
}

//! `disk attach` and `disk detach`, killed and failing.

use std::fs;

use super::kill;
use super::world::{DATA, World};
use crate::DiskError;

fn with_detached_disk() -> World {
    let world = World::in_site().with_disk();
    world.detach("a").unwrap();
    assert!(!world.key_file("a").exists());
    world
}

fn attach_again(world: &World) {
    world.attach("a").unwrap();
    world.assert_serves("a", DATA);
    world.assert_has_only(&["a"]);
}

#[test]
fn killed_attach_is_finished_by_the_same_command() {
    kill::at_each_point(with_detached_disk, |world| world.attach("a"), attach_again);
}

#[test]
fn killed_detach_is_finished_by_the_same_command_and_loses_no_key() {
    kill::at_each_point(
        || World::in_site().with_disk().with_service_changes(),
        |world| world.detach("a"),
        |world| {
            world.detach("a").unwrap();
            let left = world.files();
            assert!(left.iter().all(|file| file.starts_with("volumes/") || file.starts_with("wrapped/")), "{left:?}");
            assert!(world.systemd.disks_with_service().is_empty());
            attach_again(world);
        },
    );
}

#[test]
fn disk_with_a_new_key_gets_its_serial_number_once() {
    let world = World::in_site().with_disk();
    world.rekey("a").unwrap();
    world.detach("a").unwrap();
    world.attach("a").unwrap();
    let settings = fs::read_to_string(world.path("etc/sealblk/disks/a.yaml")).unwrap();
    assert_eq!(settings.matches("serial:").count(), 1, "{settings}");
}

#[test]
fn attach_that_fails_leaves_nothing() {
    let world = with_detached_disk();
    let before = world.files();
    world.systemd.refuse_starts(true);
    assert!(matches!(world.attach("a"), Err(DiskError::Service(_))));
    assert_eq!(world.files(), before);
}

#[test]
fn detach_keeps_a_key_that_is_not_wrapped() {
    let world = World::in_site().with_disk();
    fs::remove_dir_all(world.path("srv/views/keys")).unwrap();
    world.detach("a").unwrap();
    attach_again(&world);
}

#[test]
fn killed_attach_after_a_new_key_on_another_host_keeps_both_keys_and_the_settings() {
    let with_outdated_files = || {
        let world = World::in_site().with_disk();
        let settings = world.path("etc/sealblk/disks/a.yaml");
        let old_settings = fs::read_to_string(&settings).unwrap() + "engine: threads\n";
        world.rekey("a").unwrap();
        fs::write(settings, old_settings).unwrap();
        fs::copy(retired_key(&world), world.path("srv/old-key")).unwrap();
        fs::rename(retired_key(&world), world.key_file("a")).unwrap();
        world
    };
    kill::at_each_point(
        with_outdated_files,
        |world| world.attach("a"),
        |world| {
            world.attach("a").unwrap();
            assert_eq!(fs::read(retired_key(world)).unwrap(), fs::read(world.path("srv/old-key")).unwrap());
            fs::remove_file(retired_key(world)).unwrap();
            attach_again(world);
            let settings = fs::read_to_string(world.path("etc/sealblk/disks/a.yaml")).unwrap();
            assert!(settings.contains("engine: threads") && settings.contains("serial:"), "{settings}");
        },
    );
}

fn retired_key(world: &World) -> std::path::PathBuf {
    let file = world.files().into_iter().find(|file| file.starts_with("keys/a.old-")).unwrap();
    world.path("etc/sealblk").join(file)
}

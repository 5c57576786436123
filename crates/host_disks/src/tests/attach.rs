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

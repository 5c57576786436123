//! `disk rename`, killed.

use std::fs;

use super::kill;
use super::world::{DATA, World};
use crate::DiskError;

fn rename(world: &World) -> Result<(), DiskError> {
    world.rename("a", "b")
}

#[test]
fn killed_rename_of_a_folder_is_finished_by_the_same_command() {
    kill::at_each_point(
        || World::alone().with_disk().with_clone().with_service_changes(),
        rename,
        |world| {
            assert_eq!(world.read("c"), DATA);
            if world.has("etc/sealblk/unfinished/a.json") {
                assert!(matches!(world.add("b"), Err(DiskError::Unfinished { .. })));
                assert!(matches!(world.rekey("a"), Err(DiskError::Unfinished { .. })));
            }
            rename(world).unwrap();
            world.assert_serves("b", DATA);
            world.assert_serves("c", DATA);
            fs::remove_dir_all(world.path("etc/systemd/system/sealblk@b.service.d")).unwrap();
            world.assert_has_only(&["b", "c"]);
        },
    );
}

#[test]
fn killed_rename_of_copies_is_finished_by_the_same_command() {
    kill::at_each_point(
        || World::in_site().with_disk(),
        rename,
        |world| {
            rename(world).unwrap();
            world.assert_serves("b", DATA);
            world.assert_has_only(&["b"]);
        },
    );
}

#[test]
fn rename_replaces_no_key_of_the_new_name() {
    let world = World::alone().with_disk();
    fs::write(world.key_file("b"), "another key").unwrap();
    assert!(matches!(rename(&world), Err(DiskError::NotRenamed { .. })));
    assert_eq!(fs::read(world.key_file("b")).unwrap(), b"another key");
    world.assert_serves("a", DATA);
}

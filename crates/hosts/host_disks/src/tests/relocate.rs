//! The move of a disk without copies to another drive, killed.

use std::fs;
use std::sync::atomic::{AtomicUsize, Ordering};

use super::kill;
use super::world::{DATA, World, name};
use crate::relocate;
use manager::operations::rename::FolderMove;

/// A disk with a clone, on a drive of the class `slow`.
fn on_slow_drive() -> World {
    let world = World::alone().with_disk().with_clone();
    let dir = world.path("var/lib/sealblk/_drives/slow/x");
    fs::create_dir_all(&dir).unwrap();
    let service = world.host.service(&name("a"));
    service.stop().unwrap();
    let folder = FolderMove::plan(&world.path("var/lib/sealblk/a"), &dir.join("a")).unwrap();
    folder.carry_out().unwrap();
    folder.finish().unwrap();
    let settings = world.path("etc/sealblk/disks/a.yaml");
    let text = fs::read_to_string(&settings).unwrap();
    fs::write(settings, text.replace("lib/sealblk/a", "lib/sealblk/_drives/slow/x/a")).unwrap();
    service.start().unwrap();
    world
}

#[test]
fn killed_move_keeps_later_writes_and_is_finished_by_the_same_command() {
    kill::at_each_point(
        on_slow_drive,
        |world| world.relocate("a"),
        |world| {
            assert_eq!(world.read("a"), DATA);
            assert_eq!(world.read("c"), DATA);
            if relocate::unfinished_command(&world.host, &name("a")).is_some() {
                assert!(matches!(world.rename("c", "d"), Err(crate::DiskError::Unfinished { .. })));
            }
            world.write("a", DATA + 1);
            world.host.service(&name("a")).start().unwrap();
            world.relocate("a").unwrap();
            world.assert_serves("a", DATA + 1);
            world.assert_serves("c", DATA);
            fs::remove_dir(world.path("var/lib/sealblk/_drives/slow/x")).unwrap();
            fs::remove_dir_all(world.path("var/lib/sealblk/_drives")).unwrap();
            world.assert_has_only(&["a", "c"]);
        },
    );
}

#[test]
fn disk_goes_on_from_its_other_folder_if_a_drive_dies_after_a_killed_move() {
    let rescues = AtomicUsize::new(0);
    kill::at_each_point(
        on_slow_drive,
        |world| world.relocate("a"),
        |world| {
            if relocate::other_folder(&world.host, &name("a")).is_none() {
                return;
            }
            fs::remove_dir_all(world.host.read_disk(&name("a")).unwrap().dir.unwrap()).unwrap();
            assert!(world.relocate("a").unwrap_err().to_string().contains("sealblk disk recover"));
            relocate::use_other_folder(&world.host, &name("a")).unwrap();
            world.assert_serves("a", DATA);
            assert_eq!(world.read("c"), DATA);
            rescues.fetch_add(1, Ordering::Relaxed);
        },
    );
    assert!(rescues.into_inner() > 1);
}

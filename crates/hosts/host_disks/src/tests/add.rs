//! `disk add`, killed and failing.

use std::fs;
use std::os::unix::fs::symlink;

use super::kill;
use super::world::{DATA, SIZE_BYTES, World, name};
use crate::DiskError;
use crate::add::AddRequest;
use crate::files::write_key;
use keys::generate::new_volume_key;
use manager::Handle;

fn add(world: &World) -> Result<(), DiskError> {
    world.add("a")
}

fn add_again(world: &World) {
    let key = world.key_of("a");
    add(world).unwrap();
    assert!(key.is_none() || key == world.key_of("a"), "the key was replaced");
    world.assert_serves("a", 0);
    world.assert_has_only(&["a"]);
}

fn remove_all(world: &World) {
    let removed = world.remove("a");
    assert!(matches!(removed, Ok(()) | Err(DiskError::NoDisk { .. })), "{removed:?}");
    world.assert_has_only(&[]);
}

#[test]
fn disk_of_a_class_is_not_put_on_a_bare_mount_point() {
    let world = World::alone();
    let mount_point = world.path("var/lib/sealblk/_drives/nvme/a");
    fs::create_dir_all(&mount_point).unwrap();
    let error = world.add_request(&AddRequest { class: "nvme".parse().ok(), ..world.request("a") }).unwrap_err();
    assert!(error.to_string().contains("no mounted drive of the class nvme"), "{error}");
    assert_eq!(fs::read_dir(mount_point).unwrap().count(), 0);
    assert!(!world.has("etc/sealblk/disks/a.yaml"));
}

#[test]
fn killed_add_of_a_folder_is_finished_by_the_same_command() {
    kill::at_each_point(World::alone, add, add_again);
}

#[test]
fn killed_add_of_copies_is_finished_by_the_same_command() {
    kill::at_each_point(World::in_site, add, add_again);
}

#[test]
fn killed_add_of_a_folder_is_taken_back_by_remove() {
    kill::at_each_point(World::alone, add, remove_all);
}

#[test]
fn killed_add_of_copies_is_taken_back_by_remove() {
    kill::at_each_point(World::in_site, add, remove_all);
}

#[test]
fn killed_add_of_a_clone_is_finished_by_the_same_command() {
    let set_up = || {
        let world = World::alone().with_disk().with_clone();
        world.remove("c").unwrap();
        world
    };
    let add_clone = |world: &World| world.add_request(&world.clone_request());
    kill::at_each_point(set_up, add_clone, |world| {
        add_clone(world).unwrap();
        world.assert_serves("c", DATA);
        world.assert_has_only(&["a", "c"]);
    });
}

#[test]
fn empty_copies_of_a_killed_add_are_deleted() {
    for go_on in [add_again, remove_all] {
        let has_copy = |world: &World| world.files().iter().any(|file| file.starts_with("volumes/"));
        let world = kill::as_soon_as(World::in_site, add, has_copy);
        // The view is stored last.
        let id = world.host.journal().creation_of(&name("a")).unwrap().id.unwrap();
        fs::remove_file(world.path(&format!("srv/views/{id}.json"))).unwrap();
        go_on(&world);
    }
}

#[test]
fn killed_add_of_a_clone_with_copies_leaves_neither_copy_nor_hold() {
    let set_up = || {
        let world = World::in_site().with_disk().with_clone();
        world.remove("c").unwrap();
        world
    };
    let add_clone = |world: &World| world.add_request(&world.clone_request());
    let view_of_clone = |world: &World| {
        let id = world.host.journal().creation_of(&name("c"))?.id?;
        Some(world.path(&format!("srv/views/{id}.json"))).filter(|file| file.exists())
    };
    let world = kill::as_soon_as(set_up, add_clone, |world| view_of_clone(world).is_some());
    // The view is stored last.
    fs::remove_file(view_of_clone(&world).unwrap()).unwrap();
    world.remove("c").unwrap();
    world.remove("a").unwrap();
    world.assert_has_only(&[]);
}

#[test]
fn half_made_folder_of_a_killed_add_is_cleared() {
    for go_on in [add_again, remove_all] {
        let world = with_key_and_no_volume();
        fs::create_dir(world.path("var/lib/sealblk/a")).unwrap();
        fs::write(world.path("var/lib/sealblk/a/volume.json.new"), "{").unwrap();
        fs::File::create(world.path("var/lib/sealblk/a/data")).unwrap().set_len(SIZE_BYTES).unwrap();
        go_on(&world);
    }
}

#[test]
fn folder_with_data_is_never_taken_for_half_made() {
    let world = with_key_and_no_volume();
    fs::create_dir(world.path("var/lib/sealblk/a")).unwrap();
    fs::write(world.path("var/lib/sealblk/a/volume.json.new"), "{").unwrap();
    fs::write(world.path("var/lib/sealblk/a/data"), [1; 8192]).unwrap();
    assert!(matches!(add(&world), Err(DiskError::NameTaken { .. })));
    world.remove("a").unwrap();
    assert_eq!(world.files(), ["keys/a.yaml", "volumes/a"]);
}

#[test]
fn key_that_a_killed_add_has_not_written_is_neither_used_nor_removed() {
    let world = with_key_and_no_volume();
    fs::remove_file(world.key_file("a")).unwrap();
    write_key(&world.host.root, &world.key_file("a"), &new_volume_key().unwrap()).unwrap();
    let key = world.key_of("a");
    assert!(matches!(add(&world), Err(DiskError::NameTaken { .. })));
    world.remove("a").unwrap();
    assert_eq!(world.key_of("a"), key);
}

#[test]
fn other_request_does_not_take_over_a_killed_add() {
    let world = with_unrecorded_volume();
    let larger = AddRequest { size_bytes: Some(2 * SIZE_BYTES), ..world.request("a") };
    assert!(matches!(world.add_request(&larger), Err(DiskError::NameTaken { .. })));
}

#[test]
fn repeated_add_that_fails_keeps_the_volume_that_it_has_found() {
    let world = with_unrecorded_volume();
    world.write("a", DATA);
    world.systemd.refuse_starts(true);
    assert!(matches!(add(&world), Err(DiskError::HalfAdded { .. })));
    world.systemd.refuse_starts(false);
    add(&world).unwrap();
    world.assert_serves("a", DATA);
}

#[test]
fn disk_that_was_finished_by_hand_keeps_its_key_while_its_drive_is_away() {
    let world = with_unrecorded_volume();
    world.host.service(&name("a")).enable_and_start().unwrap();
    fs::rename(world.path("var/lib/sealblk/a"), world.path("srv/away")).unwrap();
    assert!(matches!(add(&world), Err(DiskError::NameTaken { .. })));
    world.remove("a").unwrap();
    assert_eq!(world.files(), ["keys/a.yaml"]);
}

#[test]
fn record_of_a_killed_add_keeps_no_other_command_from_the_disk() {
    let world = with_unrecorded_volume();
    world.host.service(&name("a")).enable_and_start().unwrap();
    world.rename("a", "b").unwrap();
    world.assert_has_only(&["b"]);
}

#[test]
fn add_that_fails_leaves_nothing() {
    for set_up in [World::alone, World::in_site] {
        let world = set_up();
        let odd_size = AddRequest { size_bytes: Some(1000), ..world.request("a") };
        assert!(matches!(world.add_request(&odd_size), Err(DiskError::Manager(_))));
        world.assert_has_only(&[]);
        world.systemd.refuse_starts(true);
        assert!(matches!(add(&world), Err(DiskError::Service(_))));
        world.assert_has_only(&[]);
    }
}

#[test]
fn add_that_was_killed_while_it_took_its_volume_back_is_repeated() {
    let set_up = || {
        let world = World::in_site();
        world.systemd.refuse_starts(true);
        world
    };
    let is_deleted = |world: &World| {
        let id = world.host.journal().creation_of(&name("a")).and_then(|creation| creation.id);
        id.is_some_and(|id| matches!(Handle::of_id(id, world.host.options.clone()).is_deleted(), Ok(true)))
    };
    let world = kill::as_soon_as(set_up, add, is_deleted);
    world.systemd.refuse_starts(false);
    add_again(&world);
}

#[test]
fn disk_is_added_and_removed_where_no_record_can_be_stored() {
    let world = World::alone();
    symlink("nowhere/below", world.host.root.journal()).unwrap();
    add(&world).unwrap();
    world.assert_serves("a", 0);
    remove_all(&world);
}

#[test]
fn finished_add_is_not_repeated_and_a_running_one_is_not_disturbed() {
    let world = World::alone().with_disk();
    assert!(matches!(add(&world), Err(DiskError::NameTaken { .. })));
    let _lock = world.host.lock(&name("b")).unwrap();
    assert!(matches!(world.add("b"), Err(DiskError::Busy { .. })));
    world.assert_has_only(&["a"]);
}

fn with_key_and_no_volume() -> World {
    kill::as_soon_as(World::alone, add, |world| world.key_of("a").is_some())
}

/// A host whose `disk add` was killed after it had made the volume, and before its record said so.
fn with_unrecorded_volume() -> World {
    kill::as_soon_as(World::alone, add, |world| world.has("var/lib/sealblk/a"))
}

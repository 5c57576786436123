//! The disk of `backup restore`, killed and failing.

use std::fs;

use uuid::Uuid;

use super::kill;
use super::world::{DATA, SIZE_BYTES, World, name, write_first_sector};
use crate::files::{key_in, source_of, write_key};
use crate::restore::{Restoration, RestoreRequest};
use crate::{DiskError, crash};
use keys::generate::new_volume_key;
use manager::operations::create::{NewCopies, NewDisk, NewPlace, create};
use manager::{Handle, VolumeOptions};

#[test]
fn killed_restore_of_a_folder_is_finished_by_the_same_command() {
    kill::at_each_point(|| with_saved_key(World::alone()), restore_monday, restore_again);
}

#[test]
fn killed_restore_of_copies_is_finished_by_the_same_command() {
    kill::at_each_point(
        || with_saved_key(World::in_site()),
        restore_monday,
        |world| {
            // Only the manager has known the id of a volume that the journal lacks. The volume has its name, though.
            let has_volume = world.files().iter().any(|file| file.starts_with("volumes/"));
            if has_volume && world.host.journal().creation_of(&name("a")).unwrap().id.is_none() {
                world.attach("a").unwrap();
                world.assert_serves("a", DATA);
                world.assert_has_only(&["a"]);
            } else {
                restore_again(world);
            }
        },
    );
}

#[test]
fn volume_of_a_killed_restore_does_not_pass_for_another_backup() {
    for first in [Some("monday"), None] {
        let set_up = || with_saved_key(World::alone());
        let world = kill::as_soon_as(set_up, |world| restore(world, first), |world| world.has("var/lib/sealblk/a"));
        for second in [Some("friday"), None] {
            assert!(matches!(restore(&world, second), Err(DiskError::NameTaken { .. })));
        }
    }
}

#[test]
fn restore_that_fails_before_its_volume_leaves_only_its_key() {
    let world = with_saved_key(World::alone());
    drop(prepare(&world, Some("monday")).unwrap());
    assert_eq!(world.files(), ["keys/a.yaml"]);
}

#[test]
fn restore_replaces_no_other_key() {
    let world = with_saved_key(World::alone());
    write_key(&world.host.root, &world.key_file("a"), &new_volume_key().unwrap()).unwrap();
    let other = world.key_of("a");
    assert!(matches!(restore_monday(&world), Err(DiskError::NameTaken { .. })));
    assert_eq!(world.key_of("a"), other);
    assert_eq!(world.files(), ["keys/a.yaml"]);
}

pub fn with_saved_key(world: World) -> World {
    write_key(&world.host.root, &world.path(SAVED_KEY), &new_volume_key().unwrap()).unwrap();
    world
}

fn restore_monday(world: &World) -> Result<(), DiskError> {
    restore(world, Some("monday"))
}

pub fn restore_again(world: &World) {
    restore_monday(world).unwrap();
    world.assert_serves("a", DATA);
    world.assert_has_only(&["a"]);
    assert_eq!(fs::read(world.key_file("a")).unwrap(), fs::read(world.path(SAVED_KEY)).unwrap());
}

fn restore(world: &World, backup: Option<&str>) -> Result<(), DiskError> {
    let restoration = prepare(world, backup)?;
    let mut id = None;
    if !restoration.has_volume() {
        crash::point();
        id = make_volume(world, &restoration);
    }
    restoration.serve(id, None)
}

fn prepare(world: &World, backup: Option<&str>) -> Result<Restoration, DiskError> {
    let options = VolumeOptions { root: None, ..options(world) };
    let key = key_in(&world.path(SAVED_KEY)).unwrap();
    let is_replicated = !world.members().is_empty();
    let request = RestoreRequest {
        name: &name("a"),
        backup,
        is_replicated,
        node_count: None,
        class: None,
        options: &options,
        key: &key,
        unwrapped_source: None,
    };
    Restoration::prepare(&world.host, &request)
}

/// Stands for the manager's restore. Returns the id of a replicated volume.
fn make_volume(world: &World, restoration: &Restoration) -> Option<Uuid> {
    let members = world.members();
    let folder = restoration.folder();
    let id = Uuid::new_v4();
    let mut place = NewPlace::Folder { dir: &folder, device: None };
    let mut volume = Handle::of_folder(folder.clone(), options(world));
    if !members.is_empty() {
        let name = Some(name("a"));
        place = NewPlace::Copies(NewCopies {
            id,
            name,
            members: &members,
            class: Default::default(),
            failure_mode: None,
            lease: None,
            writers: &[],
        });
        volume = Handle::of_id(id, options(world));
    }
    create(&NewDisk { size_bytes: Some(SIZE_BYTES), sector_size: None, image: None, place }, options(world)).unwrap();
    write_first_sector(&volume, DATA);
    if members.is_empty() { None } else { Some(id) }
}

fn options(world: &World) -> VolumeOptions {
    let mut options = world.host.options.clone();
    options.key.source = Some(source_of(&world.path(SAVED_KEY)));
    options
}

const SAVED_KEY: &str = "srv/saved.yaml";

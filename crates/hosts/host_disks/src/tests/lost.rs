//! A lost disk makes way for its restore.

use std::fs;

use super::world::{DATA, World, name};
use crate::files::key_in;
use crate::lost::{Loss, make_way};
use manager::operations::snapshots;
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

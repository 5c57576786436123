//! A lost disk makes way for its restore.

use super::world::{DATA, World, name};
use crate::files::key_in;
use crate::lost::{Loss, make_way};

#[test]
fn clone_follows_the_folder_of_its_lost_parent() {
    let world = World::alone().with_disk().with_clone();
    make_way(&world.host, &name("a"), Loss::Declared, &key_in(&world.key_file("a")).unwrap()).unwrap();
    assert!(!world.has("var/lib/sealblk/a"));
    assert_eq!(world.read("c"), DATA);
}

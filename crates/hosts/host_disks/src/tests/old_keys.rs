//! The keys from before a rekey leave a host with their disk, unless a backup needs them.

use std::fs;

use super::world::World;
use crate::old_keys::files_of_none;
use crate::wrapping::ledger::Ledger;
use backup::Archive;

/// A disk with a backup under its earlier key.
fn rekeyed() -> World {
    let world = World::in_site().with_disk().with_backup();
    Ledger::of(&world.host.root).note_saved(world.ring().id(), 1);
    world.rekey("a").unwrap();
    world
}

fn key_files(world: &World) -> usize {
    fs::read_dir(world.host.root.keys()).unwrap().count()
}

#[test]
fn earlier_key_goes_with_a_detached_disk_also_after_a_change_of_name() {
    let world = rekeyed();
    world.rename("a", "b").unwrap();
    assert!(files_of_none(&world.host.root, &world.host.disks().unwrap()).is_empty());
    world.detach("b").unwrap();
    assert_eq!(key_files(&world), 0);
    assert_eq!(world.keys_in_target(&world.ring()).len(), 1);
}

#[test]
fn key_goes_from_a_host_that_has_missed_the_rekey() {
    let world = World::in_site().with_disk().with_backup();
    Ledger::of(&world.host.root).note_saved(world.ring().id(), 1);
    let settings = world.path("etc/sealblk/disks/a.yaml");
    let old_settings = fs::read(&settings).unwrap();
    world.rekey("a").unwrap();
    fs::write(settings, old_settings).unwrap();
    let retired = files_of_none(&world.host.root, &[]).remove(0);
    fs::rename(retired, world.key_file("a")).unwrap();
    world.detach("a").unwrap();
    assert_eq!(key_files(&world), 0);
}

#[test]
fn earlier_key_stays_unless_the_saved_file_is_seen_to_open_its_backups() {
    let unplug = |world: &World| fs::rename(world.path("backups"), world.path("unplugged")).unwrap();
    let withdraw = |world: &World| Archive::all(&world.target()).unwrap()[0].withdraw_keys().unwrap();
    let unsave = |world: &World| Ledger::of(&world.host.root).change(|entries| entries.saved.clear()).unwrap();
    for obstacle in [unplug, withdraw, unsave] {
        let world = rekeyed();
        obstacle(&world);
        world.detach("a").unwrap();
        assert_eq!(files_of_none(&world.host.root, &[]).len(), 1);
    }
}

//! The keys from before a rekey leave a host with their disk, unless a backup needs them.

use std::fs;

use super::world::{World, name};
use crate::detach::{self, DetachRequest};
use crate::old_keys::files_of_none;
use crate::remove::{self, RemoveRequest};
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

#[test]
fn earlier_key_stays_unless_a_user_agrees() {
    let world = rekeyed();
    let request = DetachRequest { name: name("a"), keep_key: false, may_lose_old_keys: false };
    assert!(detach::plan(&world.host, &request).unwrap().removal.spare_old_keys.is_empty());
}

#[test]
fn erasure_knows_the_earlier_key_without_its_file_and_sees_a_gap_in_the_past() {
    let world = rekeyed();
    let old_key = files_of_none(&world.host.root, &[]).remove(0);
    world.add("copy").unwrap();
    let own_key = fs::read(world.key_file("copy")).unwrap();
    fs::rename(old_key, world.key_file("copy")).unwrap();
    let request = RemoveRequest { name: name("a"), keep_key: false, keep_volume: false, erases: true };
    let plan = || remove::plan(&world.host, &request).map(|removal| removal.erasure.unwrap());
    assert!(plan().err().unwrap().to_string().contains("disk copy has the same key"));
    fs::write(world.key_file("copy"), own_key).unwrap();
    assert!(!plan().unwrap().has_unknown_past);

    Ledger::of(&world.host.root).change(|entries| entries.predecessors.clear()).unwrap();
    world.rename("a", "b").unwrap();
    world.rekey("b").unwrap();
    let request = RemoveRequest { name: name("b"), ..request };
    let erasure = remove::plan(&world.host, &request).unwrap().erasure.unwrap();
    assert!(erasure.has_unknown_past && erasure.related.len() == 1);
}

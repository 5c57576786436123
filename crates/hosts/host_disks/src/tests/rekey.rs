//! `disk rekey`, killed. Then the operator gives the command again, cancels it, or uses the disk first.

use std::fs;
use std::os::unix::fs::FileExt;
use std::path::Path;

use super::kill;
use super::world::{DATA, Silent, World, name};
use crate::DiskError;
use crate::rekey::{self, RekeyRefusal};
use manager::operations::rekey::Remains;

fn rekey(world: &World) -> Result<(), DiskError> {
    world.rekey("a")
}

#[test]
fn killed_rekey_of_a_folder_is_finished_by_the_same_command() {
    kill::at_each_point(|| with_saved_key(World::alone()), rekey, |world| finish(world, DATA));
}

#[test]
fn killed_rekey_of_a_folder_is_cancelled_until_the_old_volume_is_deleted() {
    kill::at_each_point(|| with_saved_key(World::alone()), rekey, cancel_or_finish);
}

/// Each change of key takes a second with copies, so the two ways to go on take turns.
#[test]
fn killed_rekey_of_copies_is_finished_or_cancelled() {
    let mut cancels = false;
    kill::at_each_point(
        || with_saved_key(World::in_site()),
        rekey,
        |world| {
            cancels = !cancels;
            if cancels { cancel_or_finish(world) } else { finish(world, DATA) }
        },
    );
}

#[test]
fn write_after_a_killed_rekey_is_not_lost() {
    let mut writes = 0;
    kill::at_each_point(
        || with_saved_key(World::alone()),
        rekey,
        |world| {
            let mut content = DATA;
            // The settings and the keys fit no volume during the last steps.
            if world.volume("a").read_content(|_| ()).is_ok() {
                content += 1;
                world.write("a", content);
                writes += 1;
            }
            finish(world, content);
        },
    );
    assert!(writes > 8, "only {writes} writes were tried");
}

#[test]
fn killed_cancel_is_finished_by_the_same_command() {
    let has_clone = |world: &World| world.files().iter().any(|file| file.starts_with("volumes/a.rekey-"));
    kill::at_each_point(
        || kill::as_soon_as(|| with_saved_key(World::alone()), rekey, has_clone),
        |world| world.cancel_rekey("a"),
        |world| {
            world.cancel_rekey("a").unwrap();
            assert_has_old_key(world);
        },
    );
}

#[test]
fn unused_disk_names_the_old_volume_that_stays_for_a_clone_and_waits_for_nothing() {
    let world = World::alone().with_disk().with_clone();
    let rekeyed = rekey::prepare(&world.host, &name("a")).unwrap().carry_out(&Silent).unwrap();
    assert!(matches!(rekeyed.remains, Some(Remains::ForClones(_))) && !rekeyed.awaits_remains);
    let second_key = world.key_of("a");
    rekey(&world).unwrap();
    assert_ne!(world.key_of("a"), second_key);
    world.assert_serves("c", DATA);
}

#[test]
fn lost_block_stays_lost_under_the_new_key() {
    const OTHER_BLOCK: u64 = 8192;
    for world in [World::alone(), World::in_site()] {
        let world = with_saved_key(world);
        let written = world.volume("a").write_content(|claimed| claimed.content().write(OTHER_BLOCK, &mut [DATA; 512]));
        written.unwrap().outcome.unwrap();
        damage_first_blocks(&world.path(""));
        rekey(&world).unwrap();
        let read = |offset| {
            let mut sector = [0; 512];
            let finished = world.volume("a").read_content(|content| content.read(offset, &mut sector)).unwrap();
            finished.outcome.map(|()| sector[0]).ok()
        };
        assert_eq!([read(0), read(OTHER_BLOCK)], [None, Some(DATA)]);
    }
}

#[test]
fn block_that_a_power_cut_has_left_unproven_gets_the_new_key() {
    const LATER_DATA: u8 = DATA + 1;
    let world = with_saved_key(World::in_site());
    let id = world.host.read_disk(&name("a")).unwrap().replicated_id().unwrap();
    let copy = world.host.root.volumes().join(id.to_string());
    let earlier_sums = fs::read(copy.join("data.sums")).unwrap();
    let written = world.volume("a").write_content(|claimed| {
        claimed.content().write(0, &mut [LATER_DATA; 512]).unwrap();
        fs::read(copy.join("data.zones"))
    });
    let open_zones = written.unwrap().outcome.unwrap();
    fs::write(copy.join("data.sums"), earlier_sums).unwrap();
    fs::write(copy.join("data.zones"), open_zones).unwrap();
    finish(&world, LATER_DATA);
}

/// Overwrites the first bytes of each file `data` below a folder.
fn damage_first_blocks(folder: &Path) {
    for entry in fs::read_dir(folder).unwrap().map(Result::unwrap) {
        if entry.file_type().unwrap().is_dir() {
            damage_first_blocks(&entry.path());
        } else if entry.file_name() == "data" {
            let file = fs::File::options().write(true).open(entry.path()).unwrap();
            file.write_all_at(b"damaged", 0).unwrap();
        }
    }
}

/// Adds the disk `a`, and saves its key for comparison.
pub fn with_saved_key(world: World) -> World {
    let world = world.with_disk();
    fs::copy(world.key_file("a"), world.path(SAVED_KEY)).unwrap();
    world
}

/// Gives the command again, and checks that the disk has a new key, and that the old key is kept.
pub fn finish(world: &World, content: u8) {
    rekey(world).unwrap();
    world.assert_serves("a", content);
    let old_key = fs::read(world.path(SAVED_KEY)).unwrap();
    assert_ne!(fs::read(world.key_file("a")).unwrap(), old_key);
    let retired = world.files().into_iter().find(|file| file.starts_with("keys/a.old-")).unwrap();
    let retired = world.path("etc/sealblk").join(retired);
    assert_eq!(fs::read(&retired).unwrap(), old_key);
    fs::remove_file(retired).unwrap();
    world.assert_has_only(&["a"]);
}

pub fn assert_has_old_key(world: &World) {
    world.assert_serves("a", DATA);
    assert_eq!(fs::read(world.key_file("a")).unwrap(), fs::read(world.path(SAVED_KEY)).unwrap());
    world.assert_has_only(&["a"]);
}

fn cancel_or_finish(world: &World) {
    match world.cancel_rekey("a") {
        Ok(()) | Err(DiskError::NotRekeyed { reason: RekeyRefusal::NothingToCancel, .. }) => assert_has_old_key(world),
        Err(DiskError::Interrupted { source, .. }) if matches!(*source, DiskError::PastReturn { .. }) => {
            finish(world, DATA);
        }
        Err(error) => panic!("{error}"),
    }
}

const SAVED_KEY: &str = "srv/saved.yaml";

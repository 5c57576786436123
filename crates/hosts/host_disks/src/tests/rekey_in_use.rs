//! `disk rekey` for a disk with a guest. A kill here ends the command and the start of the service at once, as a power
//! cut does. The guest itself is in the tests of booted hosts.

use std::fs;

use super::kill;
use super::rekey::{assert_has_old_key, finish, with_saved_key};
use super::world::{DATA, Silent, World, name};
use crate::rekey::{self, Guest, RekeyRefusal};
use crate::{DiskError, Host};
use manager::installed::DiskFile;
use manager::operations::delete;

#[test]
fn folder_comes_back_by_itself_after_a_power_cut_at_each_step_and_keeps_later_writes() {
    kill::at_each_point(|| with_saved_key(World::alone()), rekey_in_use, boot_write_and_finish);
}

#[test]
fn folder_keeps_its_key_after_a_cancel_until_the_commit() {
    let mut cancels = 0;
    kill::at_each_point(
        || with_saved_key(World::alone()),
        rekey_in_use,
        |world| {
            boot(world);
            match world.cancel_rekey("a") {
                Ok(()) => cancels += 1,
                Err(DiskError::NotRekeyed { reason: RekeyRefusal::NothingToCancel, .. }) => {}
                Err(DiskError::Interrupted { source, .. }) if matches!(*source, DiskError::PastReturn { .. }) => {
                    return finish(world, DATA);
                }
                Err(error) => panic!("{error}"),
            }
            assert_has_old_key(world);
        },
    );
    assert!(cancels > 8, "only {cancels} attempts were cancelled");
}

#[test]
fn copies_come_back_by_themselves_after_a_power_cut_around_the_commit() {
    for killed in [before_commit, after_commit] {
        boot_write_and_finish(&killed());
    }
}

#[test]
fn other_host_attaches_the_old_volume_until_the_commit_and_the_clone_afterwards() {
    for (killed, is_committed) in [(before_commit as fn() -> World, false), (after_commit, true)] {
        let world = killed();
        let old_id = world.volume("a").id().unwrap();
        fs::remove_dir_all(world.host.root.journal()).unwrap();
        world.lose_settings_and_keys();
        world.attach("a").unwrap();
        world.assert_serves("a", DATA);
        assert_eq!(world.volume("a").id().unwrap() != old_id, is_committed);
    }
}

#[test]
fn clone_of_a_dead_host_does_not_replace_a_volume_that_another_host_has_written_and_deleted() {
    let world = before_commit();
    let old_id = world.volume("a").id().unwrap();
    world.write("a", DATA + 1);
    delete::delete(&world.volume("a")).unwrap();
    let refusal = world.host.service(&name("a")).restart().unwrap_err().to_string();
    assert!(refusal.contains("its clone is out of date"), "{refusal}");
    assert_eq!(world.volume("a").id().unwrap(), old_id);
}

#[test]
fn copies_are_served_and_can_be_cancelled_after_a_cancel_that_was_killed_at_its_end() {
    let world = before_commit();
    let record = record(&world);
    world.cancel_rekey("a").unwrap();
    fs::create_dir(world.host.root.journal()).unwrap();
    fs::write(world.path(RECORD), record).unwrap();
    boot(&world);
    world.cancel_rekey("a").unwrap();
    assert_has_old_key(&world);
}

#[test]
fn later_start_does_not_switch_for_a_command_that_has_ended() {
    let is_asked = |world: &World| record(world).contains("\"asked\"");
    let world = kill::as_soon_as(|| with_saved_key(World::alone()), rekey_in_use, is_asked);
    let old_id = world.volume("a").id().unwrap();
    boot(&world);
    assert_eq!(world.volume("a").id().unwrap(), old_id);
}

#[test]
fn failed_switch_leaves_the_disk_served_under_its_old_key() {
    let world = with_saved_key(World::alone());
    let old_id = world.volume("a").id().unwrap();
    let in_the_way = world.path(&format!("var/lib/sealblk/.deleted-{old_id}"));
    fs::create_dir(&in_the_way).unwrap();
    let refusal = rekey_in_use(&world).unwrap_err().to_string();
    assert!(refusal.starts_with("a keeps its key: ") && refusal.contains("delete that first"), "{refusal}");
    fs::remove_dir(in_the_way).unwrap();
    assert_has_old_key(&world);
}

#[test]
fn files_of_the_user_stay_in_the_folder() {
    let world = World::alone().with_disk();
    fs::write(world.path("var/lib/sealblk/a/README"), "notes").unwrap();
    rekey_in_use(&world).unwrap();
    assert_eq!(fs::read_to_string(world.path("var/lib/sealblk/a/README")).unwrap(), "notes");
}

fn rekey_in_use(world: &World) -> Result<(), DiskError> {
    let rekeyed = rekey::prepare_with(&world.host, &name("a"), ended_guest)?.carry_out(&Silent)?;
    assert!(rekeyed.remains.is_none());
    Ok(())
}

/// A guest whose process has ended by the time of the fill.
fn ended_guest(_: &Host, _: &DiskFile) -> Result<Option<Guest>, DiskError> {
    Ok(Some(Guest { process: 0, began_ticks: Some(1) }))
}

fn boot(world: &World) {
    world.host.service(&name("a")).restart().unwrap();
}

fn boot_write_and_finish(world: &World) {
    boot(world);
    world.assert_serves("a", DATA);
    world.write("a", DATA + 1);
    finish(world, DATA + 1);
}

/// A site whose host has died when the clone had all that it inherits.
fn before_commit() -> World {
    killed_in_site(POINTS_BEFORE_COMMIT, false)
}

/// A site whose host has died at the first moment after the commit.
fn after_commit() -> World {
    killed_in_site(POINTS_BEFORE_COMMIT + 1, true)
}

fn killed_in_site(points: usize, is_committed: bool) -> World {
    let world = with_saved_key(World::in_site());
    assert!(kill::after(points, || rekey_in_use(&world)));
    assert_eq!(world.volume("a").is_deleted().unwrap(), is_committed, "correct POINTS_BEFORE_COMMIT");
    world
}

fn record(world: &World) -> String {
    fs::read_to_string(world.path(RECORD)).unwrap_or_default()
}

const RECORD: &str = "etc/sealblk/unfinished/a.json";
/// The last point before the commit. A search for it would take seconds with copies.
const POINTS_BEFORE_COMMIT: usize = 12;

//! Damage in the copies of a disk: the guest gets the right data, the copy is healed, and the damage goes nowhere else.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use admin::integrity::{Integrity, LostPlace};
use support::clones::{MIB, without_fill};
use support::guest::Guest;
use support::model::{BLOCK, Model};
use support::networked::{Nodes, PATIENT, Plan, Writer};
use support::nodes::succeed;
use support::pattern::pattern;
use support::process::Process;
use support::request::{IOERR, Request};
use support::rot::{self, flip, lose_to_hole, stored_block, top_file};
use support::snapshots::await_merged;
use support::workload::{Load, Manner};
use support::{releases, wait_until};

/// A disk that node-a serves, and whose first [`FILLED`] bytes have [`content`].
struct Disk {
    guest: Guest,
    writer: Writer,
    nodes: Nodes,
}

impl Disk {
    fn serve(plan: &Plan) -> Disk {
        let mut nodes = Nodes::start(plan);
        let writer = nodes.serve(0, &PATIENT);
        nodes.await_in_sync(0);
        let mut guest = Guest::connect(&writer.socket);
        guest.stay();
        let mut disk = Disk { guest, writer, nodes };
        disk.write(&content());
        disk
    }

    fn write(&mut self, content: &[u8]) {
        self.guest.write(0, content);
        self.guest.flush();
        self.nodes.await_settled(0);
    }

    fn data(&self, node: usize) -> PathBuf {
        self.nodes.copy(node).join("data")
    }

    fn integrity(&self) -> Integrity {
        integrity(&self.nodes)
    }

    fn await_healed(&self, blocks: [u64; 3]) {
        let healed = || self.integrity().copies.iter().map(|copy| copy.healed_blocks).collect::<Vec<_>>();
        wait_until("the count of healed blocks", || healed() == blocks);
    }

    fn drop_sums(&self) {
        self.nodes.drop_sums(0);
        assert!((0..3).all(|node| !self.nodes.copy(node).join("data.zones").exists()));
    }

    fn assert_scrub_finds_nothing(&self) {
        let said = self.nodes.volume(0, "scrub", &[]).unwrap();
        assert!(said.ends_with("the copies are equal\n") && !said.contains("repaired"), "{said}");
    }
}

fn content() -> Vec<u8> {
    pattern(1, FILLED)
}

fn integrity(nodes: &Nodes) -> Integrity {
    rot::integrity(&mut nodes.ask_for_status(0))
}

#[test]
fn guest_gets_the_right_data_and_the_copy_is_healed() {
    let mut disk = Disk::serve(&Plan::USUAL);
    let good = stored_block(&disk.data(0), AT);
    flip(&disk.data(0), AT + 77);
    lose_to_hole(&disk.data(0), AT + 8192);
    flip(&disk.data(1), AT);
    assert!(disk.guest.read(0, FILLED) == content());
    disk.await_healed([2, 1, 0]);
    assert!((0..3).all(|node| stored_block(&disk.data(node), AT) == good));
    disk.assert_scrub_finds_nothing();
    assert!(disk.nodes.view().awaits_early_scrub(), "more damage is likely");
}

#[test]
fn copy_whose_drive_has_failed_on_checksums_is_opened_again_and_checked() {
    let mut disk = Disk::serve(&Plan::USUAL);
    let good = stored_block(&disk.data(0), AT);
    // The pages beyond the end of a mapped file fail as those of a full or dying drive do.
    let sums = fs::File::options().write(true).open(disk.nodes.copy(0).join("data.sums")).unwrap();
    sums.set_len(0).unwrap();
    assert!(disk.guest.read(0, FILLED) == content());
    wait_until("a new opening", || {
        disk.integrity();
        sums.metadata().unwrap().len() > 0
    });
    disk.nodes.await_in_sync(0);
    flip(&disk.data(0), AT);
    assert!(disk.guest.read(0, FILLED) == content());
    wait_until("the healed block", || stored_block(&disk.data(0), AT) == good);
}

#[test]
fn one_good_copy_is_not_outvoted_by_two_that_have_rotted_alike() {
    let disk = Disk::serve(&Plan::USUAL);
    let good = stored_block(&disk.data(2), AT);
    flip(&disk.data(0), AT);
    flip(&disk.data(1), AT);
    disk.nodes.volume(0, "scrub", &["--repair"]).unwrap();
    assert!((0..3).all(|node| stored_block(&disk.data(node), AT) == good));
}

#[test]
fn without_sums_an_outvoted_block_is_saved_before_it_is_overwritten() {
    let disk = Disk::serve(&Plan::USUAL);
    disk.drop_sums();
    let good = stored_block(&disk.data(2), AT);
    flip(&disk.data(0), AT);
    flip(&disk.data(1), AT);
    disk.nodes.volume(0, "scrub", &["--repair"]).unwrap();
    let saved = fs::read(disk.nodes.copy(2).join("overwritten")).unwrap();
    assert!(saved.starts_with(format!("sealblk: offset={AT} len=4096 ").as_bytes()) && saved[512..] == good);
}

#[test]
fn resync_does_not_carry_damage_to_another_copy() {
    let mut disk = Disk::serve(&Plan::USUAL);
    let good = stored_block(&disk.data(0), AT);
    disk.nodes.stop_replica(2);
    fs::remove_dir_all(disk.nodes.copy(2)).unwrap();
    flip(&disk.data(0), AT);
    flip(&disk.data(1), AT + 4096);
    disk.nodes.start_replica(2);
    disk.nodes.volume(0, "remove-member", &["node-c"]).unwrap();
    disk.nodes.volume(0, "add-member", &[&disk.nodes.member(2), "--wait"]).unwrap();
    assert!(stored_block(&disk.data(2), AT) == good);
    disk.nodes.volume(0, "scrub", &["--repair"]).unwrap();
    assert!(disk.guest.read(0, FILLED) == content());
    disk.nodes.assert_equal();
}

#[test]
fn move_keeps_a_copy_without_sums_that_differs() {
    let disk = Disk::serve(&Plan { nodes: 2, spares: 1, ..Plan::USUAL });
    disk.drop_sums();
    // The new copy is made from the local one.
    flip(&disk.data(0), AT);
    for _ in 0..2 {
        let refusal = disk.nodes.volume(0, "move", &["node-b", &disk.nodes.member(2)]).unwrap_err();
        assert!(refusal.contains("the copies differ"), "{refusal}");
    }
    assert_eq!(disk.nodes.view().in_sync().count(), 3);
    assert_eq!(disk.integrity().unrepaired_bytes, 4096);
    let status = disk.nodes.volume(0, "status", &[]).unwrap();
    assert!(status.contains("node-b by node-c, HELD UP: the copies differ"), "{status}");

    disk.nodes.volume(0, "scrub", &["--repair", "--trust", "node-b"]).unwrap();
    assert_eq!(disk.integrity().unrepaired_bytes, 0);
    wait_until("the end of the move", || disk.nodes.view().present().count() == 2);
}

#[test]
fn move_that_was_called_off_does_not_hold_up_the_next() {
    let disk = Disk::serve(&Plan { nodes: 2, spares: 2, ..Plan::USUAL });
    disk.drop_sums();
    flip(&disk.data(0), AT);
    disk.nodes.volume(0, "move", &["node-b", &disk.nodes.member(2)]).unwrap_err();
    disk.nodes.volume(0, "remove-member", &["node-c"]).unwrap();
    flip(&disk.data(0), AT);
    disk.nodes.volume(0, "move", &["node-b", &disk.nodes.member(3)]).unwrap();
}

#[test]
fn move_waits_for_another_scrub_and_repairs_by_the_majority_of_the_old_copies() {
    let mut disk = Disk::serve(&Plan { spares: 1, ..Plan::USUAL });
    disk.drop_sums();
    flip(&disk.data(0), 0);
    let start = |name, command: &mut Command| Process::start(name, &disk.nodes.path(""), command);
    let slow = start("scrub", &mut disk.nodes.verify(0, &["--rate", "256K"]));
    disk.writer.process.await_line("differs from");
    let mut command = disk.nodes.volume_command(0, &disk.nodes.copy(0), "move");
    command.args(["node-b", &disk.nodes.member(3)]);
    let mut moving = start("move", &mut command);
    moving.await_line("until the copies are compared");
    slow.kill();
    assert!(moving.await_end().success(), "{}", moving.said());
    assert_eq!(disk.nodes.view().in_sync().count(), 3);
    assert!(disk.guest.read(0, FILLED) == content());
    disk.assert_scrub_finds_nothing();
}

#[test]
fn block_that_no_copy_can_read_is_named_and_its_loss_can_be_accepted() {
    let mut disk = Disk::serve(&Plan { nodes: 2, spares: 1, ..Plan::USUAL });
    flip(&disk.data(0), AT);
    flip(&disk.data(1), AT + 1);
    assert_eq!(disk.guest.call(0, &Request::read(AT, 4096)).status, IOERR);
    assert!(disk.guest.read(0, AT as usize) == content()[..AT as usize]);
    wait_until("the lost block in the view", || !disk.nodes.view().upkeep.lost.is_empty());
    assert_eq!(disk.integrity().lost, [LostPlace { offset: AT, len: 4096, snapshot: None }]);

    disk.nodes.volume(0, "add-member", &[&disk.nodes.member(2)]).unwrap();
    wait_until("the new copy", || disk.nodes.view().in_sync().count() == 3);
    assert!(disk.nodes.volume(0, "scrub", &["--repair"]).is_err());
    assert_eq!(disk.guest.call(0, &Request::read(AT, 4096)).status, IOERR, "the new copy has made the block up");
    let _ = disk.nodes.volume(0, "scrub", &["--repair", "--trust", "node-a"]);
    disk.nodes.await_in_sync(0);
    let mut expected = content();
    expected[AT as usize..][..4096].fill(0);
    assert!(disk.guest.read(0, FILLED) == expected);
    assert_eq!(disk.integrity().lost, []);
    disk.assert_scrub_finds_nothing();
}

#[test]
fn merge_gets_a_damaged_block_from_another_copy() {
    let mut disk = Disk::serve(&Plan::USUAL);
    disk.nodes.volume(0, "snapshot", &["monday"]).unwrap();
    let newer = pattern(2, FILLED);
    disk.write(&newer);
    flip(&top_file(&disk.nodes.copy(1)), AT);
    lose_to_hole(&top_file(&disk.nodes.copy(2)), AT + 4096);
    disk.nodes.volume(0, "delete-snapshot", &["monday"]).unwrap();
    (0..3).for_each(|node| await_merged(&disk.nodes.copy(node)));
    disk.nodes.assert_equal();
    assert!(disk.guest.read(0, FILLED) == newer);
}

#[test]
fn block_that_all_copies_have_lost_stays_lost_through_a_merge_a_backup_and_a_fill() {
    let mut disk = Disk::serve(&Plan { nodes: 2, ..Plan::USUAL });
    let end_with_loss = |mut command: Command| {
        let output = command.output().unwrap();
        assert_eq!(output.status.code(), Some(3), "{output:?}");
    };
    disk.nodes.volume(0, "snapshot", &["monday"]).unwrap();
    let newer = pattern(2, FILLED);
    disk.write(&newer);
    (0..2).for_each(|node| flip(&top_file(&disk.nodes.copy(node)), AT));
    disk.nodes.volume(0, "delete-snapshot", &["monday"]).unwrap();
    (0..2).for_each(|node| await_merged(&disk.nodes.copy(node)));
    assert_eq!(disk.integrity().lost, [LostPlace { offset: AT, len: 4096, snapshot: None }]);

    disk.nodes.volume(0, "snapshot", &["tuesday"]).unwrap();
    let id = disk.nodes.id();
    fs::create_dir(disk.nodes.path("backups")).unwrap();
    end_with_loss(disk.nodes.backup(0, &format!("create {id}@tuesday backups --key file:key --key-is-saved")));

    fs::write(disk.nodes.path("clone-key"), pattern(7, 64)).unwrap();
    let words = format!("clone {id}@tuesday clone --source-key file:key --key file:clone-key");
    let said = String::from_utf8(succeed(&mut disk.nodes.with_view(0, &words)).stdout).unwrap();
    let clone = said.split(' ').nth(2).expect("the clone's id");
    end_with_loss(disk.nodes.with_view(0, &format!("fill {clone} --key file:clone-key")));
    let writer = disk.nodes.begin_to_serve_as(0, &[&format!("node-a/{clone}"), "--key", "file:clone-key"]).serving();
    for guest in [&mut disk.guest, &mut Guest::connect(&writer.socket)] {
        assert_eq!(guest.call(0, &Request::read(AT, 4096)).status, IOERR);
        assert!(guest.read(AT + 4096, MIB) == newer[AT as usize + 4096..][..MIB]);
    }
}

#[test]
fn block_that_only_a_snapshot_has_lost_goes_with_the_snapshot() {
    let mut disk = Disk::serve(&Plan { nodes: 2, ..Plan::USUAL });
    disk.nodes.volume(0, "snapshot", &["monday"]).unwrap();
    disk.write(&pattern(2, FILLED));
    (0..2).for_each(|node| flip(&disk.data(node), AT));
    disk.nodes.volume(0, "scrub", &[]).unwrap_err();
    assert_eq!(disk.integrity().lost_blocks, 1);
    disk.nodes.volume(0, "delete-snapshot", &["monday", "--wait"]).unwrap();
    assert_eq!(disk.integrity().lost, []);
}

#[test]
fn process_on_standby_tells_of_lost_blocks() {
    let Disk { guest, mut writer, nodes } = Disk::serve(&Plan { nodes: 2, ..Plan::USUAL });
    (0..2).for_each(|node| flip(&nodes.copy(node).join("data"), AT));
    nodes.volume(0, "scrub", &[]).unwrap_err();
    wait_until("the lost block in the view", || !nodes.view().upkeep.lost.is_empty());
    drop(guest);
    support::nodes::fail(&mut nodes.with_view(0, &format!("export {} exported --key file:key", nodes.id())));
    writer.process.await_line("on standby");
    let mut status = Command::new(support::paths::sealblk_program());
    assert_eq!(rot::integrity(status.args(["volume", "status"]).arg(&writer.socket)).lost_blocks, 1);
}

#[test]
fn backup_reads_around_damage_and_has_it_healed() {
    let disk = Disk::serve(&Plan::USUAL);
    disk.nodes.volume(0, "snapshot", &["monday"]).unwrap();
    // Each copy lacks some block of one piece of the backup.
    (0..3).for_each(|node| flip(&disk.data(node), AT + node as u64 * 4096));
    fs::create_dir(disk.nodes.path("backups")).unwrap();
    let id = disk.nodes.id();
    succeed(&mut disk.nodes.backup(0, &format!("create {id}@monday backups --key file:key --key-is-saved")));
    wait_until("the healing of the copy that was read", || disk.integrity().healed_blocks > 0);
    let exported = succeed(&mut disk.nodes.at_snapshot(1, "export", "monday", &["-", "--key", "file:key"])).stdout;
    assert!(exported[..FILLED] == content());
}

#[test]
fn clone_fails_only_for_a_block_that_no_copy_of_its_origin_can_read() {
    let mut disk = Disk::serve(&Plan::USUAL);
    disk.nodes.volume(0, "snapshot", &["monday"]).unwrap();
    fs::write(disk.nodes.path("clone-key"), pattern(7, 64)).unwrap();
    let (id, member) = (disk.nodes.id(), disk.nodes.member(0));
    let words = format!("clone {id}@monday clone --source-key file:key --key file:clone-key --member {member}");
    let said = String::from_utf8(succeed(&mut disk.nodes.with_view(0, &words)).stdout).unwrap();
    let clone = format!("node-a/{}", said.split(' ').nth(2).expect("the clone's id"));
    (0..3).for_each(|node| flip(&disk.data(node), AT));
    flip(&disk.data(0), AT + 4096);

    let arguments = without_fill(&[&clone, "--key", "file:clone-key"]);
    let writer = disk.nodes.begin_to_serve_as(0, &arguments).serving();
    let mut guest = Guest::connect(&writer.socket);
    assert_eq!(guest.call(0, &Request::read(AT, 4096)).status, IOERR);
    assert!(guest.read(AT + 4096, MIB) == content()[AT as usize + 4096..][..MIB]);
}

#[test]
fn copy_that_a_crash_has_left_behind_gives_a_block_that_the_other_has_lost() {
    let Disk { mut guest, writer, mut nodes } = Disk::serve(&Plan { nodes: 2, ..Plan::USUAL });
    guest.write(AT - 4096, &content()[AT as usize - 4096..][..4096]);
    writer.process.kill();
    drop(guest);
    flip(&nodes.copy(1).join("data"), AT);
    let writer = nodes.serve(1, &PATIENT);
    nodes.await_in_sync(1);
    assert!(Guest::connect(&writer.socket).read(0, FILLED) == content());
    nodes.assert_equal();
}

#[test]
fn rot_that_a_power_cut_leaves_unproven_is_healed_by_a_scrub_that_nobody_asks_for() {
    let Disk { guest, writer, mut nodes } = Disk::serve(&Plan::USUAL);
    writer.process.kill();
    drop(guest);
    rot::ChecksumsOnDrive::of(&nodes.copy(0)).come_back();
    let data = nodes.copy(0).join("data");
    let good = stored_block(&data, AT);
    flip(&data, AT);
    let _writer = nodes.serve(0, &PATIENT);
    wait_until("the repair", || stored_block(&data, AT) == good);
}

#[test]
fn copy_that_boots_late_saves_the_flushed_write_that_a_rollback_has_taken_from_the_other() {
    let Disk { mut guest, writer, mut nodes } =
        Disk::serve(&Plan { nodes: 2, failure_mode: "alwayson", ..Plan::USUAL });
    let data = [0, 1].map(|node| nodes.copy(node).join("data"));
    guest.write(0, &pattern(2, BLOCK));
    guest.flush();
    let earlier = fs::read(&data[0]).unwrap();
    let checksums = rot::ChecksumsOnDrive::of(&nodes.copy(0));
    guest.write(AT, &pattern(3, BLOCK));
    guest.flush();
    writer.process.kill();
    drop(guest);
    (0..2).for_each(|node| nodes.kill_replica(node));
    let flushed = stored_block(&data[1], AT);
    fs::write(&data[0], earlier).unwrap();
    checksums.come_back();
    nodes.start_replica(0);

    let writer = nodes.serve(0, &[]);
    Guest::connect(&writer.socket).write(AT + 8192, &pattern(4, BLOCK));
    nodes.start_replica(1);
    nodes.await_in_sync(0);
    let saved = fs::read(nodes.copy(1).join("overwritten")).unwrap();
    assert!(saved.starts_with(format!("sealblk: offset={AT} len=4096 ").as_bytes()) && saved[512..] == flushed);
}

mod tier_upgrade {
    use super::*;

    #[test]
    fn disk_of_the_last_release_gets_sums_under_its_guest_and_goes_back_without_them() {
        let before = releases::program();
        let mut nodes = Nodes::start_with(&Plan::USUAL, &before);
        let mut writer = nodes.serve(0, &PATIENT);
        nodes.await_in_sync(0);
        nodes.drop_sums(0);
        let load = Load::start(&writer.socket, Model::new(FILLED / BLOCK), Manner::usual(3));
        let has_sums = |nodes: &Nodes, node| nodes.copy(node).join("data.zones").exists();
        let upgrade = |nodes: &mut Nodes, node| {
            nodes.restart_with_program(node, support::paths::sealblk_program().as_ref());
            load.await_progress(100);
        };
        upgrade(&mut nodes, 0);
        writer = nodes.replace(0, writer).serving();
        upgrade(&mut nodes, 1);
        nodes.await_in_sync(0);
        assert!(!integrity(&nodes).sums && !has_sums(&nodes, 0));

        nodes.volume(0, "set", &["--sums", "on"]).unwrap();
        wait_until("the sums of all nodes", || (0..3).all(|node| has_sums(&nodes, node)));
        load.await_progress(100);
        upgrade(&mut nodes, 2);
        nodes.await_in_sync(0);
        wait_until("sums for all data", || has_sums(&nodes, 2) && integrity(&nodes).unchecked_bytes == Some(0));
        nodes.volume(0, "scrub", &[]).unwrap();
        assert_eq!(integrity(&nodes).healed_blocks, 0);

        nodes.drop_sums(0);
        assert!((0..3).all(|node| !has_sums(&nodes, node)));
        for node in 0..3 {
            nodes.restart_with_program(node, &before);
            nodes.await_in_sync(0);
        }
        let writer = nodes.replace(0, writer).serving();
        nodes.await_in_sync(0);
        load.await_progress(100);
        load.finish();
        // On a slow machine a copy may have timed out meanwhile. A failure shows the log of the last writer.
        nodes.await_in_sync(0);
        eprintln!("{}", writer.process.said());
        writer.process.terminate();
        nodes.assert_equal();
    }
}

const FILLED: usize = 4 * MIB;
/// The block that is damaged.
const AT: u64 = MIB as u64 + 5 * 4096;

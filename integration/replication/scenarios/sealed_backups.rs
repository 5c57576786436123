//! A volume with copies is backed up on its writer's node, on a storage node without the key, and on a node without a
//! copy; and it is restored into new copies.

use std::fs;
use std::os::unix::fs::FileExt;
use std::process::Command;

use rustix::process::Signal;
use serde_json::Value;
use support::guest::Guest;
use support::networked::{Nodes, Plan, succeed};
use support::nodes::fail;
use support::paths::sealblk_program;
use support::pattern::pattern;
use support::process::Process;
use support::request::{OK, WRITE_ZEROES};

const MIB: usize = 1 << 20;
const PLAN: Plan = Plan { diskless: 1, size_bytes: 16 << 20, ..Plan::USUAL };
const STORAGE: usize = 1;
const DISKLESS: usize = 3;

/// Runs `backup create`, and returns how many KiB it has read.
fn read_kib(command: &mut Command) -> u64 {
    let reports: Value = serde_json::from_slice(&succeed(command.arg("--json")).stdout).unwrap();
    reports[0]["read_bytes"].as_u64().unwrap() >> 10
}

#[test]
fn copies_are_backed_up_on_any_node_and_restored_into_new_copies() {
    let mut nodes = Nodes::start(&PLAN);
    let id = nodes.id();
    fs::create_dir(nodes.path("target")).unwrap();
    let writer = nodes.serve(0, &[]);
    nodes.await_in_sync(0);
    let mut guest = Guest::connect(&writer.socket);
    let mut content = [pattern(1, 6 * MIB), vec![0; 10 * MIB]].concat();
    guest.write(0, &content[..6 * MIB]);
    let create = format!("create {id} target --key file:key");
    assert_eq!(read_kib(&mut nodes.backup(0, &create)), 6 << 10);
    assert_eq!(guest.ranges(WRITE_ZEROES, &[(4096, 8, 1)]), OK);
    content[2 * MIB..][..4096].fill(0);
    assert_eq!(read_kib(&mut nodes.backup(0, &create)), 4);

    guest.write(9 * MIB as u64, &[7; 4096]);
    content[9 * MIB..][..4096].fill(7);
    nodes.volume(0, "snapshot", &["monday"]).unwrap();
    succeed(&mut nodes.backup(0, &format!("permit {id} --key file:key --output permit")));
    let keyless = format!("create {id}@monday target --permit permit");
    assert_eq!(read_kib(&mut nodes.backup(STORAGE, &keyless)), 4);
    assert!(fail(&mut nodes.backup(DISKLESS, &keyless)).contains("no copy in sync can serve"));
    assert!(fail(&mut nodes.backup(STORAGE, &format!("create {id} target --permit permit"))).contains("DISK@NAME"));

    // A node without a copy asks a replica for the changes.
    guest.write(11 * MIB as u64, &[8; 8192]);
    content[11 * MIB..][..8192].fill(8);
    assert_eq!(guest.ranges(WRITE_ZEROES, &[(8192, 8, 1)]), OK);
    content[4 * MIB..][..4096].fill(0);
    nodes.volume(0, "snapshot", &["tuesday"]).unwrap();
    assert_eq!(read_kib(&mut nodes.backup(DISKLESS, &format!("create {id}@tuesday target --key file:key"))), 12);

    let members = [0, 1, 2].map(|node| format!("--member {}", nodes.member(node))).join(" ");
    let restore = format!("restore {id} target --key file:key --no-service --name restored {members}");
    // The first attempt fails in the middle, and the second one goes on with the same volume.
    let found = succeed(Command::new("find").arg(nodes.path("target")).args(["-size", "4100c"])).stdout;
    let piece = String::from_utf8(found).unwrap().trim().to_owned();
    fs::rename(&piece, nodes.path("piece")).unwrap();
    let failure = fail(&mut nodes.backup(0, &restore));
    fs::rename(nodes.path("piece"), &piece).unwrap();
    let said = String::from_utf8(succeed(&mut nodes.backup(0, &restore)).stdout).unwrap();
    let restored = said.split_whitespace().last().unwrap();
    assert!(failure.contains(&format!("volume delete {restored}")), "{failure}\n{said}");
    let export = format!("export {restored} - --key file:key");
    assert!(succeed(&mut nodes.with_view(2, &export)).stdout == content);

    // The machine is off, and no process serves the volume.
    drop(guest);
    writer.process.terminate();
    succeed(&mut nodes.backup(2, &create));
    let listed = succeed(&mut nodes.with_view(2, &format!("snapshots {id}"))).stdout;
    assert_eq!(String::from_utf8(listed).unwrap().matches("backup-").count(), 1);
}

#[test]
fn restore_that_is_interrupted_while_it_makes_its_copies_names_the_ways_on() {
    let mut nodes = Nodes::start(&Plan { diskless: 0, ..PLAN });
    let id = nodes.id();
    fs::create_dir(nodes.path("target")).unwrap();
    let writer = nodes.serve(0, &[]);
    nodes.await_in_sync(0);
    Guest::connect(&writer.socket).write(0, &pattern(1, 2 * MIB));
    succeed(&mut nodes.backup(0, &format!("create {id} target --key file:key")));

    let members = [0, 1, 2].map(|node| format!("--member {}", nodes.member(node))).join(" ");
    let restore = format!("restore {id} target --key file:key --no-service --name restored {members}");
    // The creation waits for this replica.
    nodes.signal_replica(2, Signal::STOP);
    let mut process = Process::start("restore", &nodes.path(""), &mut nodes.backup(0, &restore));
    let journal = nodes.copy(0).with_file_name(".restored.restoring");
    process.await_that("written its journal", |_| journal.exists());
    process.signal(Signal::INT);
    nodes.signal_replica(2, Signal::CONT);
    assert_eq!(process.await_end().code(), Some(1));

    let said = String::from_utf8(succeed(&mut nodes.backup(0, &restore)).stdout).unwrap();
    let restored = said.split_whitespace().last().unwrap();
    let ways_on = format!("again to go on, or give up with `sealblk volume delete {restored}`");
    assert!(process.said().contains(&ways_on), "{}", process.said());
}

mod tier_system {
    use super::*;

    #[test]
    fn backup_of_a_disk_or_its_clone_after_a_repair_has_the_repaired_bytes() {
        let mut nodes = Nodes::start(&Plan { diskless: 0, ..PLAN });
        let id = nodes.id();
        fs::create_dir(nodes.path("target")).unwrap();
        let writer = nodes.serve(0, &[]);
        nodes.await_in_sync(0);
        nodes.drop_sums(0);
        let content = pattern(1, 16 * MIB);
        let mut guest = Guest::connect(&writer.socket);
        guest.write(0, &content);
        guest.flush();
        let data = fs::OpenOptions::new().write(true).open(nodes.copy(0).join("data")).unwrap();
        data.write_all_at(b"rot", 5 * MIB as u64).unwrap();
        data.sync_all().unwrap();
        nodes.volume(0, "snapshot", &["golden"]).unwrap();
        fs::write(nodes.path("clone-key"), pattern(7, 64)).unwrap();
        let members = format!("--member {} --member {}", nodes.member(0), nodes.member(1));
        let words = format!("clone {id}@golden clone --source-key file:key --key file:clone-key {members}");
        let said = String::from_utf8(succeed(&mut nodes.with_view(0, &words)).stdout).unwrap();
        let disks = [
            format!("{id} target --key file:key"),
            format!("{} target --key file:clone-key", said.split(' ').nth(2).unwrap()),
        ];
        for disk in &disks {
            succeed(&mut nodes.backup(0, &format!("create {disk}")));
        }

        succeed(&mut nodes.verify(0, &["--repair"]));
        let in_folder = |words: String| {
            succeed(Command::new(sealblk_program()).args(words.split(' ')).current_dir(nodes.path(""))).stdout
        };
        for (disk, key) in disks.iter().zip(["key", "clone-key"]) {
            assert_eq!([(); 2].map(|()| read_kib(&mut nodes.backup(0, &format!("create {disk}")))), [16 << 10, 0]);
            in_folder(format!("backup restore {disk} --dir with-{key}"));
            assert!(in_folder(format!("volume export with-{key} - --key file:{key}")) == content);
        }
    }
}

mod tier_long {
    use super::*;

    #[test]
    fn restore_waits_through_a_restart_of_all_replicas() {
        let mut nodes = Nodes::start(&Plan { size_bytes: 64 << 20, ..PLAN });
        let id = nodes.id();
        fs::create_dir(nodes.path("target")).unwrap();
        let content = pattern(1, 64 * MIB);
        let writer = nodes.serve(0, &[]);
        nodes.await_in_sync(0);
        Guest::connect(&writer.socket).write(0, &content);
        succeed(&mut nodes.backup(0, &format!("create {id} target --key file:key")));

        let members = [0, 1, 2].map(|node| format!("--member {}", nodes.member(node))).join(" ");
        let restore = format!("restore {id} target --key file:key --no-service --name restored {members}");
        let mut process = Process::start("restore", &nodes.path(""), &mut nodes.backup(DISKLESS, &restore));
        let journal = || {
            succeed(Command::new("find").arg(nodes.path("")).args([
                "-name",
                ".restored.restoring",
                "-exec",
                "cat",
                "{}",
                "+",
            ]))
        };
        let record = || serde_json::from_slice::<Value>(&journal().stdout).unwrap_or_default();
        while record()["done_offset"].as_u64().unwrap_or(0) == 0 {
            assert!(process.is_running(), "the restore has ended too soon");
        }
        let restored = record()["volume"].as_str().unwrap().to_owned();
        (0..2).for_each(|node| nodes.kill_replica(node));
        process.await_line("the restore waits for the copies");
        nodes.kill_replica(2);
        (0..3).for_each(|node| nodes.start_replica(node));
        assert!(process.await_end().success());
        assert!(succeed(&mut nodes.with_view(2, &format!("export {restored} - --key file:key"))).stdout == content);
    }
}

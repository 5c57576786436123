//! A guest verifies its disk while copies rot unseen, processes are killed, and all hosts lose their checksums.

use std::fs;
use std::os::unix::fs::symlink;
use std::thread;
use std::time::Duration;

use support::machine::{Machine, Start};
use support::networked::{Nodes, Plan};
use support::pattern::pattern;
use support::rot::{self, BLOCK_BYTES, ChecksumsOnDrive, flip};

use super::MIB;

#[test]
fn guest_sees_no_rot_through_kills_and_power_cuts_with_two_copies() {
    guest_sees_no_rot(2);
}

#[test]
fn guest_sees_no_rot_through_kills_and_power_cuts_with_three_copies() {
    guest_sees_no_rot(3);
}

fn guest_sees_no_rot(copies: usize) {
    let plan = Plan { nodes: copies, size_bytes: 16 * MIB, sector_bytes: 512, failure_mode: "alwayson", ..Plan::USUAL };
    let mut nodes = Nodes::start(&plan);
    let mut writer = nodes.serve(0, &[]);
    let link = tempfile::tempdir().unwrap();
    let socket = link.path().join("socket");
    symlink(&writer.socket, &socket).unwrap();
    let mut guest = Machine { disk: &socket, queues: 2, start: Start::Kernel, job: include_str!("rot.sh") }.boot();
    guest.booted();
    guest.ok("fio-first");
    guest.asked("round");
    let random = pattern(67, 1 << 10);
    let mut random = random.as_chunks().0.iter().map(|bytes| u64::from_le_bytes(*bytes));
    for round in 0..ROUNDS {
        nodes.await_settled(0);
        let on_drives: Vec<_> = (0..copies).map(|node| ChecksumsOnDrive::of(&nodes.copy(node))).collect();
        guest.answer("go on");
        // The guest writes the second half now, and reads the first half only afterwards.
        thread::sleep(Duration::from_millis(200 + random.next().unwrap() % 500));
        let hosts = if round % 2 == 0 { 0..0 } else { 0..copies };
        writer.process.kill();
        hosts.clone().for_each(|node| nodes.kill_replica(node));
        for index in 0..FLIPS {
            // Each block rots only once, on one copy.
            let block = (round * FLIPS + index) * 31;
            let node = random.next().unwrap() as usize % copies;
            flip(&nodes.copy(node).join("data"), block * BLOCK_BYTES + index);
        }
        for node in hosts {
            on_drives[node].come_back();
            nodes.start_replica(node);
        }
        writer = nodes.serve(0, &[]);
        fs::remove_file(&socket).unwrap();
        symlink(&writer.socket, &socket).unwrap();
        guest.asked("round");
        nodes.await_in_sync(0);
        nodes.volume(0, "scrub", &["--repair"]).unwrap();
    }
    guest.answer("enough");
    guest.ok("fio");
    guest.ok("digest");
    let integrity = rot::integrity(&mut nodes.ask_for_status(0));
    assert!(integrity.healed_blocks > 0 && integrity.lost_blocks == 0, "{integrity:?}");
    guest.done();
    writer.process.terminate();
    nodes.assert_equal();
}

const ROUNDS: u64 = 6;
const FLIPS: u64 = 10;

//! Hung disks. A replica acknowledges writes before its disk has done them: they must survive when the disk hangs and
//! the process is killed. A writer whose own disk hangs goes on with the other copies.

use std::fs;
use std::os::unix::fs::symlink;
use std::process::Command;
use std::thread;

use model::{MemberIndex, View};
use rustix::process::Signal;
use support::loopback::{Frozen, LoopDevice, Mount, run};
use support::networked::{Nodes, PEER_TIMEOUT_TIME, Plan, name};
use support::workload::{Load, Manner};
use tempfile::TempDir;

use crate::fixture::new_model;

#[test]
fn guest_goes_on_while_disk_of_writer_hangs() {
    let folder = TempDir::new_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let disk = Mount::ext4(LoopDevice::attach(folder.path(), 256 << 20, 512), folder.path());
    let mut nodes = Nodes::start(&Plan::USUAL);
    move_copies(&mut nodes, 0, &disk);
    let writer = nodes.serve(0, &[]);
    nodes.await_in_sync(0);
    let load = Load::start(&writer.socket, new_model(&Plan::USUAL), Manner::usual(32));
    load.await_progress(1000);
    load.rest(true);
    // After this, every region needs an intent on the disk before its next write.
    nodes.await_settled(0);
    let frozen = Frozen::freeze(&disk.path);
    load.rest(false);
    load.await_progress(1000);
    let is_alone_behind = |view: &View| view.in_sync().eq([MemberIndex(1), MemberIndex(2)]);
    load.await_that("only the writer's own copy is behind", || is_alone_behind(&nodes.view()));
    // The writes that the disk has kept land now, and the guest has written their blocks again.
    drop(frozen);
    nodes.await_in_sync(0);
    load.await_progress(1000);
    load.finish();
    writer.process.terminate();
    nodes.assert_equal();
    nodes.kill_replica(0);
}

mod tier_long {
    use super::*;

    #[test]
    fn writes_acknowledged_before_replica_crash_are_resent() {
        let folder = TempDir::new_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
        let disk = Mount::ext4(LoopDevice::attach(folder.path(), 256 << 20, 512), folder.path());
        let mut nodes = Nodes::start(&Plan::USUAL);
        move_copies(&mut nodes, STILL, &disk);
        let writer = nodes.serve(0, &[]);
        nodes.await_in_sync(0);
        // A frozen file system also stops the entry in the flight log, which comes before the acknowledgement.
        nodes.drop_sums(0);
        let load = Load::start(&writer.socket, new_model(&Plan::USUAL), Manner::usual(31));
        load.await_progress(2000);

        let mut turns = 0;
        let mut most_answered = 0;
        while turns < TURNS || most_answered < ANSWERED {
            assert!(turns < TURNS_MAX, "no more than {most_answered} requests have ended while the disk held still");
            turns += 1;
            load.rest(true);
            let (ended, frozen) = (load.ended(), Frozen::freeze(&disk.path));
            load.rest(false);
            thread::sleep(PEER_TIMEOUT_TIME / 2);
            let (answered, status) = (load.ended() - ended, nodes.status(0));
            // On a busy machine the peer timeout may have passed by now. The answers of such a turn do not count.
            if status.in_sync == 3 {
                most_answered = most_answered.max(answered);
            }
            // The replica confirms no flush while its disk hangs, and acknowledges only a limited number of writes.
            nodes.await_out_of_sync(0, STILL);
            load.await_progress(300);
            nodes.signal_replica(STILL, Signal::KILL);
            drop(frozen);
            nodes.kill_replica(STILL);
            load.await_progress(100);
            nodes.start_replica(STILL);
            nodes.await_in_sync(0);
            load.await_progress(2000);
        }
        load.finish();
        writer.process.terminate();
        nodes.assert_equal();
        // Its files are on the disk that goes.
        nodes.kill_replica(STILL);
    }
}

/// Puts the copies of a node on a disk.
fn move_copies(nodes: &mut Nodes, node: usize, disk: &Mount) {
    nodes.kill_replica(node);
    let place = nodes.path(&name(node));
    run(Command::new("cp").args(["--archive", "--sparse=always"]).arg(&place).arg(disk.path.join("copies")));
    fs::remove_dir_all(&place).unwrap();
    symlink(disk.path.join("copies"), &place).unwrap();
    nodes.start_replica(node);
}

/// The node with the hung disk.
const STILL: usize = 1;
const TURNS: usize = 2;
/// A write to a region without an intent waits for the disk, and holds up those behind it: then few requests end.
const TURNS_MAX: usize = 10;
/// More requests than the guest has under way at once, of which some read elsewhere.
const ANSWERED: u64 = 40;

//! An attacker who has taken a writer over can read and connect, as a writer resolves names and reads new certificates,
//! and can change nothing else.

use std::fs;
use std::process::Command;

use support::escape::{assert_confined, assert_no_escape};
use support::loopback::{BindMount, run};
use support::model::{BLOCK, Model};
use support::networked::{Nodes, Plan};
use support::workload::{Load, Manner};

#[test]
fn taken_over_writer_changes_nothing_else() {
    let mut nodes = Nodes::start(&Plan::USUAL);
    let other = tempfile::tempdir().unwrap();
    fs::create_dir(other.path().join("volume")).unwrap();
    fs::write(other.path().join("volume/data"), "").unwrap();
    let mut writer = nodes.serve_taken_over(0, other.path());
    let load = Load::start(&writer.socket, Model::new(Plan::USUAL.size_bytes as usize / BLOCK), Manner::usual(1));
    load.await_progress(100);
    let reads = ["read /etc/shadow", "read /etc/shadow by io_uring", "read another volume"];
    let connects = ["connect to a server", "listen", "connect to a process"];
    assert_no_escape(&mut writer.process, other.path(), &[reads, connects].concat());
    assert_confined(writer.process.pid());
    // The guest goes on, also when the writer needs a new view and new connections.
    nodes.kill_replica(1);
    load.await_progress(100);
    nodes.start_replica(1);
    nodes.await_in_sync(0);
    load.finish();
    writer.process.terminate();
    nodes.assert_equal();
}

/// A replica chooses the engine of a copy when it opens the copy, long after it has entered its sandbox.
#[test]
fn replica_uses_io_uring_in_its_sandbox() {
    let mut nodes = Nodes::start(&Plan::USUAL);
    let _writer = nodes.serve(0, &[]);
    nodes.await_in_sync(0);
    let replica = nodes.replica(1);
    assert_confined(replica.pid());
    assert!(replica.said().contains("io-uring engine"), "{}", replica.said());
}

mod tier_system {
    use super::*;

    /// The sandbox must not keep a writer from it: the guest's writes would wait for ever.
    #[test]
    fn view_is_stored_after_its_folder_was_mounted_again() {
        let mut nodes = Nodes::start(&Plan::USUAL);
        let (views, disks) = (nodes.path("views"), ["one", "other"].map(|disk| nodes.path(disk)));
        let copy = |to| run(Command::new("cp").arg("-a").arg(&views).arg(to));
        copy(&disks[0]);
        let mounted = BindMount::mount(&disks[0], &views);
        let writer = nodes.serve(0, &[]);
        nodes.await_in_sync(0);
        copy(&disks[1]);
        drop(mounted);
        let _mounted = BindMount::mount(&disks[1], &views);
        let load = Load::start(&writer.socket, Model::new(Plan::USUAL.size_bytes as usize / BLOCK), Manner::usual(2));
        nodes.kill_replica(1);
        nodes.await_out_of_sync(0, 1);
        load.await_progress(100);
        nodes.start_replica(1);
        nodes.await_in_sync(0);
        load.finish();
        assert_confined(writer.process.pid());
        writer.process.terminate();
        nodes.assert_equal();
    }
}

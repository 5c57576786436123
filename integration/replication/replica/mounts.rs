//! A disk is mounted over the folder of the copies while the replica runs: before the node had any, or again. Needs root.

use std::fs::{self, File};
use std::path::PathBuf;
use std::process::Command;

use replication::message::Request;
use rustix::fs::{FlockOperation, flock};
use support::loopback::{BindMount, run};
use support::wait_until;

use super::fails;
use super::node::{Node, TwoNodes};
use super::writer::Writer;

#[test]
fn replica_finds_copies_on_disk_that_is_mounted_later() {
    let (nodes, writer) = (TwoNodes::new(), Writer::new());
    let disk = disk_with_copy(&nodes, &writer);
    let mut node = Node::start(&nodes);
    writer.open(&nodes, node.address(), 2, 1, true).unwrap_err();

    for session in 1..3 {
        let mounted = BindMount::mount(&disk, &nodes.copies());
        node.await_line("is another directory now");
        node.await_address();
        assert_eq!(writer.open(&nodes, node.address(), 2, session, true).unwrap().read(0, 4096), DATA);
        // Its lock and its socket are there, too.
        fails(nodes.command("127.0.0.1:0"), 1, &["another replica", "copies"]);
        assert!(nodes.status(&["--ready"]).output().unwrap().status.success());

        drop(mounted);
        node.await_line("is another directory now");
        node.await_address();
        assert!(!disk.join(".control").exists(), "the socket on the disk was removed");
        writer.open(&nodes, node.address(), 2, session, true).unwrap_err();
    }
    let (status, said) = node.terminate();
    assert_eq!(status.code(), Some(0), "{said}");
    assert!(said.contains("all writes are on disk"), "{said}");
    drop(Node::start(&nodes));
}

/// Service managers know the process that they have started.
#[test]
fn first_process_stands_for_replica_after_mount() {
    let (nodes, writer) = (TwoNodes::new(), Writer::new());
    let disk = disk_with_copy(&nodes, &writer);
    let start = || {
        let mut node = Node::start(&nodes);
        let mounted = BindMount::mount(&disk, &nodes.copies());
        node.await_line("is another directory now");
        node.await_address();
        (node, mounted)
    };
    let (node, mounted) = start();
    let mut session = writer.open(&nodes, node.address(), 2, 1, true).unwrap();
    session.write(4096, &DATA);
    let (status, said) = node.terminate();
    assert_eq!(status.code(), Some(0), "{said}");
    assert!(said.contains("all writes are on disk"), "{said}");
    drop(mounted);

    let (node, _mounted) = start();
    node.kill();
    wait_until("the end of the replica that has the lock", || {
        let folder = File::open(nodes.copies()).unwrap();
        flock(&folder, FlockOperation::NonBlockingLockExclusive).is_ok()
    });
    let node = Node::start(&nodes);
    assert_eq!(writer.open(&nodes, node.address(), 2, 2, true).unwrap().read(4096, 4096), DATA);
}

/// Below a mount point there may be a folder that cannot be written to, so that nothing lands there by mistake.
#[test]
fn replica_waits_for_disk_over_folder_that_it_cannot_use() {
    let (nodes, writer) = (TwoNodes::new(), Writer::new());
    let disk = disk_with_copy(&nodes, &writer);
    let copies = nodes.copies();
    let _below = BindMount::mount(&copies, &copies);
    run(Command::new("mount").args(["-o", "remount,bind,ro"]).arg(&copies));
    let mounted = BindMount::mount(&disk, &copies);
    let mut node = Node::start(&nodes);
    drop(mounted);
    node.await_line("Read-only file system");
    let _mounted = BindMount::mount(&disk, &copies);
    node.await_address();
    assert_eq!(writer.open(&nodes, node.address(), 2, 1, true).unwrap().read(0, 4096), DATA);
    assert_eq!(node.terminate().0.code(), Some(0));
}

/// Makes a copy, and moves it from the folder of the copies to another one.
fn disk_with_copy(nodes: &TwoNodes, writer: &Writer) -> PathBuf {
    let node = Node::start(nodes);
    writer.create(nodes, node.address()).unwrap();
    let mut session = writer.open(nodes, node.address(), 1, 1, true).unwrap();
    session.accept(writer.view(2));
    session.write(0, &DATA);
    session.ask(&Request::Flush, &[]);
    node.terminate();
    let disk = nodes.path().join("disk");
    fs::rename(nodes.copies(), &disk).unwrap();
    fs::create_dir(nodes.copies()).unwrap();
    disk
}

const DATA: [u8; 4096] = [7; 4096];

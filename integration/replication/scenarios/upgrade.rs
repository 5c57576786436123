//! `sealblk serve --replace` of a volume with copies: a new process of the node takes over from the running one.

use std::time::Duration;

use rustix::process::Signal;
use support::guest::Guest;
use support::model::BLOCK;
use support::networked::{Nodes, Plan, Writer};
use support::workload::{Load, Manner};
use vhost::VhostBackend;

use crate::fixture::{REPLACED, new_model};

#[test]
fn writer_is_replaced_under_load() {
    replace_under_load(&Plan::USUAL, 0);
}

#[test]
fn writer_is_replaced_although_a_replica_answers_late() {
    let mut nodes = Nodes::start(&Plan::USUAL);
    let writer = nodes.serve(0, &["--peer-timeout", "30s"]);
    nodes.await_in_sync(0);
    let replica = rustix::process::Pid::from_raw(nodes.replica(1).pid() as i32).unwrap();
    nodes.signal_replica(1, Signal::STOP);
    std::thread::spawn(move || {
        std::thread::sleep(Duration::from_secs(3));
        rustix::process::kill_process(replica, Signal::CONT).unwrap();
    });
    let successor = nodes.replace(0, writer);
    Guest::connect(&successor.socket).write(0, &[1; BLOCK]);
}

/// Four queues with eight requests each. The guest compares everything that it reads with what it has written.
fn replace_under_load(plan: &Plan, node: usize) {
    let mut nodes = Nodes::start(plan);
    let mut writer = nodes.serve(node, &[]);
    nodes.await_in_sync(node);
    let load = Load::start(&writer.socket, new_model(plan), Manner { seed: 7, depth: 8, reads: 50 });
    load.await_progress(1000);
    let (before, mut pauses) = (load.longest(), Vec::new());
    for _ in 0..ROUNDS {
        writer = nodes.replace(node, writer);
        load.await_progress(500);
        pauses.push(load.longest());
    }
    println!("slowest request: {before:?} before, {pauses:?} in {ROUNDS} hand-overs");
    nodes.await_status_at(&writer.socket, "the new process serves the volume", |status| status.in_sync == 3);
    end(&nodes, writer, load, node);
}

/// The guest waits for the store of the view, so the claim has to be the only change: the copies go on in their incarnations.
#[test]
fn hand_over_changes_view_once() {
    let mut nodes = Nodes::start(&Plan::USUAL);
    let mut writer = nodes.serve(0, &[]);
    nodes.await_in_sync(0);
    let mut guest = Guest::connect(&writer.socket);
    guest.stay();
    for round in 1..3 {
        guest.write(0, &[round; BLOCK]);
        let before = nodes.status(0).view;
        writer = nodes.replace(0, writer);
        assert_eq!(guest.read(0, BLOCK), [round; BLOCK]);
        assert_eq!(nodes.status(0).view, before + 1);
    }
    drop(guest);
    writer.process.terminate();
    nodes.assert_equal();
}

/// It is killed when it has the copy of its node and is about to store its view.
#[test]
fn writer_takes_volume_back_if_successor_is_killed() {
    let mut nodes = Nodes::start(&Plan::USUAL);
    let mut writer = nodes.serve(0, &[]);
    nodes.await_in_sync(0);
    let mut guest = Guest::connect(&writer.socket);
    guest.stay();
    guest.write(0, &[1; BLOCK]);
    let view = nodes.lock_view();
    let successor = nodes.begin_to_replace(0, &writer, &[]);
    writer.process.await_line(REPLACED);
    successor.process.kill();
    drop(view);
    assert!(guest.frontend.get_features().is_err(), "it has to connect again");
    guest.reconnect(&writer.socket);
    assert_eq!(guest.read(0, BLOCK), [1; BLOCK]);
    guest.write(0, &[2; BLOCK]);
    let writer = nodes.replace(0, writer);
    assert_eq!(guest.read(0, BLOCK), [2; BLOCK]);
    drop(guest);
    nodes.await_in_sync(0);
    writer.process.terminate();
    nodes.assert_equal();
}

/// Without a guest, the new process has to claim the volume by itself: for resync and scrubs.
#[test]
fn idle_writer_is_replaced() {
    let mut nodes = Nodes::start(&Plan::USUAL);
    let writer = nodes.serve(0, &[]);
    nodes.await_in_sync(0);
    Guest::connect(&writer.socket).write(0, &[1; BLOCK]);
    let mut writer = nodes.replace(0, writer);
    writer.process.await_line("this node now serves the volume");
    nodes.await_in_sync(0);
    assert_eq!(Guest::connect(&writer.socket).read(0, BLOCK), [1; BLOCK]);
    writer.process.terminate();
    nodes.assert_equal();
}

mod tier_long {
    use super::*;

    #[test]
    fn writer_without_copy_is_replaced_under_load() {
        replace_under_load(&Plan { diskless: 1, ..Plan::USUAL }, 3);
    }
}

fn end(nodes: &Nodes, writer: Writer, load: Load, node: usize) {
    load.finish();
    nodes.await_in_sync(node);
    writer.process.terminate();
    nodes.assert_equal();
}

const ROUNDS: usize = 6;

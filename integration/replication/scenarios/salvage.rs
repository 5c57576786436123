//! A salvage continues from node-c, while node-b is behind, too, and has writes of its own.

use std::fs;

use support::guest::Guest;
use support::model::BLOCK;
use support::networked::{Nodes, Plan, Writer};
use support::nodes::succeed;
use support::pattern::pattern;
use support::rot::{ChecksumsOnDrive, stored_block};

#[test]
fn newer_copy_that_does_not_answer_is_kept() {
    let mut nodes = Nodes::start(&PLAN);
    lose_c_then_b_then_a(&mut nodes);
    let data = nodes.copy(B).join("data");
    let flushed = stored_block(&data, AT);

    nodes.start_replica(C);
    let said = nodes.recover(C, "salvage").unwrap();
    nodes.start_replica(B);
    let _writer = serve_salvaged(&mut nodes);
    assert!(stored_block(&data, AT) == flushed, "the last copy of a flushed write was overwritten");
    assert!(said.contains("may be newer: node-b."), "{said}");
    assert!(nodes.clean(B, &["--yes"]).status.success() && data.exists());

    nodes.volume(C, "add-member", &[&nodes.member(B), "--wait"]).unwrap();
    assert!(stored_block(&data, AT) == stored_block(&nodes.copy(C).join("data"), AT));
}

#[test]
fn volume_can_go_back_to_the_copy_that_was_kept() {
    let mut nodes = Nodes::start(&PLAN);
    lose_c_then_b_then_a(&mut nodes);
    nodes.start_replica(C);
    nodes.recover(C, "salvage").unwrap();
    serve_salvaged(&mut nodes).process.terminate();

    nodes.start_replica(B);
    let output = succeed(nodes.recovery(B, "restore-view", &nodes.id().to_string()).args(["--node", "node-b"]));
    assert!(String::from_utf8_lossy(&output.stdout).contains("on node node-c are given up"), "{output:?}");
    let writer = nodes.serve(B, &[]);
    assert!(Guest::connect(&writer.socket).read(AT, BLOCK) == pattern(2, BLOCK));
}

#[test]
fn choice_of_the_older_copy_warns_that_the_newer_is_overwritten() {
    let mut nodes = Nodes::start(&PLAN);
    lose_c_then_b_then_a(&mut nodes);
    nodes.start_replica(B);
    nodes.start_replica(C);
    let output = succeed(nodes.recovery(C, "salvage", &nodes.id().to_string()).args(["--node", "node-c"]));
    assert!(String::from_utf8_lossy(&output.stdout).contains("node-b will be OVERWRITTEN"), "{output:?}");
    let _writer = serve_salvaged(&mut nodes);
    assert!(stored_block(&nodes.copy(B).join("data"), AT) == stored_block(&nodes.copy(C).join("data"), AT));
}

#[test]
fn disputed_copy_saves_a_write_from_before_the_salvaged_state() {
    let mut nodes = Nodes::start(&PLAN);
    leave_write_only_on_b(&mut nodes);
    let flushed = stored_block(&nodes.copy(B).join("data"), AT);
    let writer = nodes.serve(A, &[]);
    write(&writer, ELSEWHERE, 3);
    leave_behind(&mut nodes, &writer, C);
    writer.process.terminate();
    nodes.kill_replica(A);

    nodes.start_replica(B);
    nodes.start_replica(C);
    let said = nodes.recover(C, "salvage").unwrap();
    assert!(said.contains("continue from the copy on node node-c"), "{said}");
    let _writer = serve_salvaged(&mut nodes);
    let saved = fs::read(nodes.copy(B).join("overwritten")).expect("saved blocks");
    assert!(saved.windows(BLOCK).any(|block| block == flushed));
}

/// Kills one node after the other. Node-b has a flushed write at [`AT`], which node-c has missed.
fn lose_c_then_b_then_a(nodes: &mut Nodes) {
    let writer = nodes.serve(A, &[]);
    nodes.await_in_sync(A);
    write(&writer, 0, 1);
    leave_behind(nodes, &writer, C);
    write(&writer, AT, 2);
    leave_behind(nodes, &writer, B);
    writer.process.terminate();
    nodes.kill_replica(A);
}

/// Crashes all nodes after a flushed write at [`AT`]. Node-a and node-c come back without that write.
fn leave_write_only_on_b(nodes: &mut Nodes) {
    let writer = nodes.serve(A, &[]);
    nodes.await_in_sync(A);
    let mut guest = Guest::connect(&writer.socket);
    guest.write(AT, &pattern(1, BLOCK));
    guest.flush();
    let earlier = fs::read(nodes.copy(A).join("data")).unwrap();
    let checksums = [A, C].map(|node| ChecksumsOnDrive::of(&nodes.copy(node)));
    guest.write(AT, &pattern(2, BLOCK));
    guest.flush();
    writer.process.kill();
    for node in [A, B, C] {
        nodes.kill_replica(node);
    }
    checksums.iter().for_each(ChecksumsOnDrive::come_back);
    for node in [A, C] {
        fs::write(nodes.copy(node).join("data"), &earlier).unwrap();
        nodes.start_replica(node);
    }
}

fn write(writer: &Writer, offset: u64, seed: u64) {
    let mut guest = Guest::connect(&writer.socket);
    guest.write(offset, &pattern(seed, BLOCK));
    guest.flush();
}

/// Kills the replica of a node at rest, and has the volume go on without it.
fn leave_behind(nodes: &mut Nodes, writer: &Writer, node: usize) {
    nodes.await_settled(A);
    nodes.kill_replica(node);
    write(writer, ELSEWHERE, 4);
    nodes.await_out_of_sync(A, node);
}

/// Serves the volume on node-c until all members are in sync.
fn serve_salvaged(nodes: &mut Nodes) -> Writer {
    let writer = nodes.serve(C, &[]);
    write(&writer, ELSEWHERE, 5);
    support::wait_until("the end of the resync", || nodes.view().copy_out_of_sync().is_none());
    writer
}

const PLAN: Plan = Plan { failure_mode: "alwayson", size_bytes: 16 << 20, ..Plan::USUAL };
const A: usize = 0;
const B: usize = 1;
const C: usize = 2;
const AT: u64 = 1 << 20;
const ELSEWHERE: u64 = 8 << 20;

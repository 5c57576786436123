//! Writers that are killed, or replaced while they still run: every acknowledged write survives, and no replaced writer
//! answers its guest.

use std::fs;
use std::thread;
use std::time::Duration;

use rustix::process::Signal;
use support::guest::{Guest, Options};
use support::model::{BLOCK, Model};
use support::networked::{Nodes, PATIENT, Plan, Writer};
use support::pattern::pattern;
use support::request::{Layout, OK, Request};
use support::workload::{Load, Manner};

use crate::fixture::{REPLACED, kill_writers, move_about, new_model};

#[test]
fn acknowledged_writes_survive_killed_writer() {
    // On the same node, then on two others.
    kill_writers(&Plan::USUAL, &[0, 0, 1, 2], 1, 10);
}

#[test]
fn acknowledged_writes_survive_killing_every_process_without_write_behind() {
    let plan = Plan { nodes: 5, ..Plan::USUAL };
    let mut nodes = Nodes::start(&plan);
    for node in 0..plan.nodes {
        nodes.kill_replica(node);
        nodes.start_replica_with(node, &["--write-behind", "0"]);
    }
    let writer = nodes.serve(0, &[]);
    nodes.await_in_sync(0);
    let load = Load::start(&writer.socket, new_model(&plan), Manner::usual(25));
    load.await_progress(1000);
    signal_every_process(&nodes, &plan, &writer);
    let model = load.abandon();
    restart_on_last_node(nodes, &plan, writer, model);
}

/// With write-behind, the writes since the last flush may be in the memory of the replicas.
#[test]
fn flushed_writes_survive_killing_every_process() {
    let plan = Plan { nodes: 5, ..Plan::USUAL };
    let mut nodes = Nodes::start(&plan);
    let writer = nodes.serve(0, &[]);
    nodes.await_in_sync(0);
    let load = Load::start(&writer.socket, new_model(&plan), Manner::usual(25));
    load.await_progress(500);
    let model = load.finish_with_flush();
    signal_every_process(&nodes, &plan, &writer);
    restart_on_last_node(nodes, &plan, writer, model);
}

fn signal_every_process(nodes: &Nodes, plan: &Plan, writer: &Writer) {
    (0..plan.nodes).for_each(|node| nodes.signal_replica(node, Signal::KILL));
    writer.process.signal(Signal::KILL);
}

/// Starts all replicas again, and checks the disk from another node than that of the `killed` writer.
fn restart_on_last_node(mut nodes: Nodes, plan: &Plan, killed: Writer, model: Model) {
    killed.process.kill();
    for node in 0..plan.nodes {
        nodes.kill_replica(node);
        nodes.start_replica(node);
    }
    let writer = nodes.serve(4, &[]);
    Load::start(&writer.socket, model, Manner::usual(26)).finish();
    nodes.await_in_sync(4);
    writer.process.terminate();
    nodes.assert_equal();
}

#[test]
fn writer_moves_between_healthy_nodes() {
    // There and back again.
    move_about(&Plan::USUAL, &[0, 1, 0], 27);
}

#[test]
fn replaced_writer_answers_no_request() {
    let mut nodes = Nodes::start(&Plan::USUAL);
    // Otherwise the old writer could give up the other copies before the new writer has started.
    let mut old = nodes.serve(0, &PATIENT);
    nodes.await_in_sync(0);
    let mut guest = Guest::connect_as(&old.socket, Options::CLOUD_HYPERVISOR.queues(2));
    guest.stay();
    guest.write(0, &[1; BLOCK]);
    guest.write(8 << 20, &[1; BLOCK]);

    nodes.network.isolate(0);
    let new = nodes.take_over(1);
    let mut successor = Guest::connect_as(&new.socket, Options::CLOUD_HYPERVISOR);
    successor.stay();
    assert_eq!(successor.read(0, BLOCK), [1; BLOCK], "what was acknowledged is there");
    successor.write(0, &[2; BLOCK]);

    // The old writer still runs, and is cut off.
    let answered = Answered::until_now(&guest);
    let write = Request::write(8 << 20, &[3; BLOCK]);
    let _write = guest.submit(0, &write, &Layout::usual(&write));
    guest.kick(0);
    let read = Request::read(0, BLOCK);
    let _read = guest.submit(1, &read, &Layout::usual(&read));
    guest.kick(1);
    answered.assert_none_while_write_waits(&guest, &nodes);

    nodes.network.heal();
    old.process.await_line(REPLACED);
    old.process.await_line("this process is on standby");
    answered.assert_none(&guest);
    old.process.terminate();

    nodes.await_in_sync(1);
    assert_eq!(successor.read(0, BLOCK), [2; BLOCK]);
    assert_eq!(successor.read(8 << 20, BLOCK), [1; BLOCK], "what was not acknowledged is not there");
    drop(successor);
    new.process.terminate();
    nodes.assert_equal();
}

#[test]
fn inflight_requests_are_replayed_after_writer_is_killed() {
    let mut nodes = Nodes::start(&Plan::USUAL);
    let mut writer = nodes.serve(0, &[]);
    nodes.await_in_sync(0);
    let mut guest = Guest::connect_as(&writer.socket, Options::CLOUD_HYPERVISOR);
    guest.stay();
    let mut left_over = 0;
    for round in 0..6 {
        let data = |slot: u64| pattern(round * 100 + slot, BLOCK);
        let mut pending = Vec::new();
        for slot in 0..40 {
            let data = data(slot);
            let write = Request::write(slot * BLOCK as u64, &data);
            pending.push(guest.submit(0, &write, &Layout::usual(&write)));
        }
        guest.kick(0);
        thread::sleep(Duration::from_millis(round * 2));
        writer.process.kill();
        let ended = guest.rings[0].used_index(&guest.memory).wrapping_sub(guest.rings[0].taken());
        left_over += pending.len() - usize::from(ended);
        writer = nodes.serve(0, &[]);
        guest.reconnect(&writer.socket);
        guest.stay();
        for (slot, pending) in pending.iter().enumerate() {
            assert_eq!(guest.finish(pending).status, OK, "round {round}, slot {slot}");
        }
        for slot in 0..40 {
            assert!(guest.read(slot * BLOCK as u64, BLOCK) == data(slot), "round {round}, slot {slot}");
        }
    }
    assert!(left_over > 0, "every writer had finished before it was killed");
    drop(guest);
    nodes.await_in_sync(0);
    writer.process.terminate();
    nodes.assert_equal();
}

#[test]
fn writer_without_socket_does_not_claim_volume() {
    let mut nodes = Nodes::start(&Plan::USUAL);
    let old = nodes.serve(0, &[]);
    nodes.await_in_sync(0);
    let mut guest = Guest::connect_as(&old.socket, Options::CLOUD_HYPERVISOR);
    guest.stay();
    guest.write(0, &[1; BLOCK]);
    let before = nodes.stored_view();

    let taken = old.socket.with_file_name("2.sock");
    fs::write(&taken, "something else").unwrap();
    let mut new = nodes.begin_to_serve(1, &[]);
    assert_eq!(new.socket, taken);
    let status = new.process.await_end();
    let said = new.process.said();
    assert_eq!(status.code(), Some(1), "{said}");
    assert!(said.contains("another file has this name"), "{said}");

    assert_eq!(nodes.stored_view(), before, "it has claimed nothing");
    guest.write(BLOCK as u64, &[2; BLOCK]);
    assert_eq!(guest.read(0, 2 * BLOCK), [[1; BLOCK], [2; BLOCK]].concat());
    drop(guest);
    old.process.terminate();
    nodes.assert_equal();
}

#[test]
fn refused_writer_does_not_take_local_copy() {
    let mut nodes = Nodes::start(&Plan::USUAL);
    let writer = nodes.serve(0, &[]);
    nodes.await_in_sync(0);
    let load = Load::start(&writer.socket, new_model(&Plan::USUAL), Manner::usual(41));
    load.await_progress(500);
    let view = nodes.stored_view();
    fs::write(nodes.path("wrong"), [7u8; 32].into_iter().chain([9; 32]).collect::<Vec<u8>>()).unwrap();
    fs::set_permissions(nodes.path("wrong"), fs::metadata(nodes.path("key")).unwrap().permissions()).unwrap();
    let copy = nodes.copy(1).into_os_string().into_string().unwrap();
    let refused = |nodes: &mut Nodes, arguments: &[&str], says: &str| {
        let mut new = nodes.begin_to_serve_as(1, &[&[copy.as_str()], arguments].concat());
        let status = new.process.await_end();
        let said = new.process.said();
        assert_eq!(status.code(), Some(1), "{said}");
        assert!(said.contains(says), "{says:?}: {said}");
    };
    refused(&mut nodes, &["--key", "file:wrong"], "this is not the key of volume");
    refused(&mut nodes, &["--no-encryption"], "is encrypted: give its key");
    refused(&mut nodes, &["--key", "file:key", "--node", "node-x"], "node node-x is not a member of the volume");
    load.await_progress(500);
    assert_eq!(nodes.stored_view(), view, "a copy that was taken comes back in another life, which a view records");
    assert_eq!(nodes.status(0).in_sync, 3);
    load.finish();
    writer.process.terminate();
    nodes.assert_equal();
}

/// The old writer cannot learn of its replacement: it reaches neither the other copies nor the view.
#[test]
fn expired_lease_prevents_stale_reads() {
    let mut nodes = Nodes::start(&Plan::USUAL);
    let mut old = nodes.serve(0, &[]);
    nodes.await_in_sync(0);
    let mut guest = Guest::connect_as(&old.socket, Options::CLOUD_HYPERVISOR.queues(2));
    guest.stay();
    guest.write(0, &[1; BLOCK]);
    old.process.signal(Signal::STOP);
    nodes.network.isolate(0);
    let new = nodes.take_over(1);
    let mut successor = Guest::connect(&new.socket);
    successor.stay();
    successor.write(0, &[2; BLOCK]);

    let lock = nodes.lock_view();
    let answered = Answered::until_now(&guest);
    let read = Request::read(0, BLOCK);
    let _read = guest.submit(0, &read, &Layout::usual(&read));
    guest.kick(0);
    let write = Request::write(8 << 20, &[3; BLOCK]);
    let _write = guest.submit(1, &write, &Layout::usual(&write));
    guest.kick(1);
    old.process.signal(Signal::CONT);
    answered.assert_none_while_write_waits(&guest, &nodes);
    assert!(old.process.is_running(), "it does not know yet:\n{}", old.process.said());

    drop(lock);
    old.process.await_line("another process has taken over the volume on node node-b: this process is on standby");
    nodes.network.heal();
    answered.assert_none(&guest);
    old.process.terminate();
    nodes.await_in_sync(1);
    assert_eq!(successor.read(0, BLOCK), [2; BLOCK]);
    assert_eq!(successor.read(8 << 20, BLOCK), [0; BLOCK]);
    drop(successor);
    new.process.terminate();
    nodes.assert_equal();
}

/// How many requests the guest has got back on each ring.
struct Answered(Vec<u16>);

impl Answered {
    fn until_now(guest: &Guest) -> Answered {
        Answered(guest.rings.iter().map(|ring| ring.taken()).collect())
    }

    /// Checks that nothing has been answered since.
    fn assert_none(&self, guest: &Guest) {
        for (ring, taken) in guest.rings.iter().zip(&self.0) {
            assert_eq!(ring.used_index(&guest.memory), *taken, "a replaced writer has answered its guest");
        }
    }

    /// Checks the same until the writer on node 0 reports that it has held the guest's write for some seconds.
    fn assert_none_while_write_waits(&self, guest: &Guest, nodes: &Nodes) {
        nodes.await_status(0, "the write has waited", |status| {
            self.assert_none(guest);
            status.oldest_write_seconds >= WATCHED_SECONDS
        });
    }
}

/// How long a replaced writer must stay silent.
const WATCHED_SECONDS: u64 = 3;

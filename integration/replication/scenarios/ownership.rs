//! Which process serves the volume: one at a time, and none takes it from a running guest unless it is told to.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::time::{Duration, Instant};

use model::{ClaimKind, WriterId};
use rustix::process::Signal;
use support::guest::{Guest, Options};
use support::model::BLOCK;
use support::networked::{Nodes, Plan, Writer, succeed};
use support::nodes::fail;
use support::snapshots::succeed_at_once;
use support::wait_until;
use support::workload::{Load, Manner};
use uuid::Uuid;
use vhost::vhost_user::VhostUserFrontend;
use view_store::{FileViews, Swap, ViewStore};

use crate::fixture::{REPLACED, new_model};

/// Nodes with a writer on the first one, whose guest has written the first block.
fn with_guest() -> (Nodes, Writer, Guest) {
    let mut nodes = Nodes::start(&PLAN);
    let writer = nodes.serve(0, &[]);
    nodes.await_in_sync(0);
    let mut guest = Guest::connect(&writer.socket);
    guest.stay();
    guest.write(0, &[1; BLOCK]);
    (nodes, writer, guest)
}

/// Whether a new guest may not start its first ring.
fn is_refused(socket: &Path) -> bool {
    let mut guest = Guest::negotiate(socket, Options::CLOUD_HYPERVISOR);
    guest.set_up();
    guest.frontend.set_vring_enable(0, true).is_err()
}

#[test]
fn second_writer_is_on_standby_while_guest_runs() {
    let mut nodes = Nodes::start(&PLAN);
    let first = nodes.serve(0, &[]);
    nodes.await_in_sync(0);
    let load = Load::start(&first.socket, new_model(&PLAN), Manner::usual(90));
    load.await_progress(300);
    let view = nodes.stored_view();

    let mut second = nodes.serve(1, &[]);
    second.process.await_line("on standby: node node-a serves the volume");
    let status = nodes.volume_at(1, &second.socket, "status", &[]).unwrap();
    assert!(status.contains("ON STANDBY") && status.contains("node-a, in view"), "{status}");
    let refused = nodes.volume_at(1, &second.socket, "remove-member", &["node-c"]).unwrap_err();
    assert!(refused.contains("not served here, but on node node-a"), "{refused}");
    assert!(is_refused(&second.socket), "two guests use the volume");
    second.process.await_line("in use by a virtual machine on node node-a: stop the virtual machine there first");
    // A fenced guest that reboots gets this refusal, too.
    assert!(!second.process.said().contains("--take-over"), "{}", second.process.said());

    load.await_progress(300);
    assert_eq!(nodes.stored_view(), view, "nothing was claimed");
    assert_eq!(nodes.status(0).in_sync, 3);
    load.finish();
    second.process.terminate();
    first.process.terminate();
    nodes.assert_equal();
}

/// As when a virtual machine moves there and back again, several times.
#[test]
fn volume_at_rest_goes_to_next_guest() {
    let (mut nodes, first, guest) = with_guest();
    let second = nodes.serve(1, &[]);
    drop(guest);
    let mut writers = [first, second];
    let mut times = Vec::new();
    for round in 1..=10 {
        let new = usize::from(round % 2);
        let mut guest = Guest::negotiate(&writers[new].socket, Options::CLOUD_HYPERVISOR);
        guest.set_up();
        let began = Instant::now();
        guest.enable(0, true);
        assert_eq!(guest.read(0, BLOCK), [round; BLOCK], "round {round}");
        times.push(began.elapsed());
        guest.write(0, &[round + 1; BLOCK]);
        drop(guest);
        writers[1 - new].process.await_line(REPLACED);
    }
    times.sort_unstable();
    println!("from the first ring to the first answer: {times:?}");
    assert_eq!(nodes.status(0).in_sync, 3, "no copy needed a resync");
    writers.into_iter().for_each(|writer| writer.process.terminate());
    nodes.assert_equal();
}

/// Nothing of it may look like a running guest to the copies.
#[test]
fn claim_that_came_to_nothing_keeps_no_guest_out() {
    let mut nodes = Nodes::start(&Plan { diskless: 1, ..PLAN });
    let first = nodes.serve(0, &[]);
    nodes.await_in_sync(0);
    let second = nodes.serve(DISKLESS, &[]);
    first.process.kill();
    nodes.network.isolate(DISKLESS);
    assert!(is_refused(&second.socket));
    nodes.network.heal();
    let first = nodes.serve(0, &[]);
    Guest::connect(&first.socket).write(0, &[1; BLOCK]);
    second.process.terminate();
    first.process.terminate();
    nodes.assert_equal();
}

/// A node that reaches the list of copies, but none of the copies, cannot tell whether a guest runs.
#[test]
fn guest_keeps_volume_when_another_node_is_cut_off() {
    let mut nodes = Nodes::start(&Plan { diskless: 1, ..PLAN });
    let first = nodes.serve(0, &[]);
    nodes.await_in_sync(0);
    let mut second = nodes.serve(DISKLESS, &[]);
    let mut guest = Guest::connect(&first.socket);
    guest.write(0, &[1; BLOCK]);
    let view = nodes.stored_view();

    nodes.network.isolate(DISKLESS);
    assert!(is_refused(&second.socket));
    second.process.await_line("the volume cannot be served yet");
    nodes.network.heal();
    guest.write(0, &[2; BLOCK]);
    assert_eq!(nodes.stored_view(), view, "nothing was claimed");
    drop(guest);
    second.process.terminate();
    first.process.terminate();
    nodes.assert_equal();
}

#[test]
fn guest_keeps_volume_when_process_starts_on_node_that_is_cut_off() {
    let (mut nodes, first, mut guest) = with_guest();
    nodes.network.isolate(2);
    wait_until("the loss of its copy", || nodes.status(0).in_sync == 2);
    let mut second = nodes.begin_to_serve(2, &[]);
    second.process.await_line("waiting to serve the volume");
    nodes.network.heal();
    second.process.await_line("on standby: node node-a serves the volume");
    guest.write(0, &[2; BLOCK]);
    drop(guest);
    nodes.await_in_sync(0);
    second.process.terminate();
    first.process.terminate();
    nodes.assert_equal();
}

#[test]
fn volume_of_killed_writer_is_taken_without_asking() {
    let (mut nodes, first, guest) = with_guest();
    let second = nodes.serve(1, &[]);
    assert!(is_refused(&second.socket));
    first.process.kill();
    drop(guest);
    let mut guest = Guest::connect(&second.socket);
    assert_eq!(guest.read(0, BLOCK), [1; BLOCK]);
    drop(guest);
    nodes.await_in_sync(1);
    second.process.terminate();
    nodes.assert_equal();
}

/// It has parts of its file systems in memory, and would damage them.
#[test]
fn guest_cannot_go_on_after_another_has_written() {
    let (mut nodes, first, mut guest) = with_guest();
    first.process.kill();
    let second = nodes.serve(1, &[]);
    let mut other = Guest::connect(&second.socket);
    other.write(0, &[2; BLOCK]);
    let mut third = nodes.serve(0, &[]);
    drop(other);
    let went_on = catch_unwind(AssertUnwindSafe(|| guest.reconnect(&third.socket)));
    assert!(went_on.is_err(), "the front end has to get an error");
    drop(guest);
    third.process.await_line("another virtual machine has");
    // A new guest may have it.
    assert_eq!(Guest::connect(&third.socket).read(0, BLOCK), [2; BLOCK]);
    third.process.terminate();
    second.process.terminate();
    nodes.assert_equal();
}

#[test]
fn fenced_guest_is_told_to_stop_and_not_to_take_the_disk_back() {
    let (mut nodes, first, mut guest) = with_guest();
    first.process.kill();
    let second = nodes.serve(1, &[]);
    let mut successor = Guest::connect(&second.socket);
    successor.write(0, &[2; BLOCK]);
    let mut returned = nodes.serve(0, &[]);
    assert!(catch_unwind(AssertUnwindSafe(|| guest.reconnect(&returned.socket))).is_err());
    returned.process.await_line("in use by a virtual machine on node node-b");
    let said = returned.process.said();
    assert!(said.contains("stop the one here") && !said.contains("--take-over"), "{said}");
    successor.write(0, &[3; BLOCK]);
}

/// Checks that orders from another node are refused for this reason, and claim nothing.
fn assert_orders_are_refused(nodes: &Nodes, reason: &str) {
    let view = nodes.stored_view();
    wait_until(reason, || fail(&mut nodes.image(1, "snapshot", "a")).contains(reason));
    let error = fail(&mut nodes.resize(1, "80M"));
    assert!(error.contains(reason), "{error}");
    assert_eq!(nodes.stored_view(), view, "nothing was claimed");
}

fn restart_replicas(nodes: &mut Nodes) {
    for node in 0..3 {
        nodes.stop_replica(node);
        nodes.start_replica(node);
    }
}

#[test]
fn order_leaves_disk_to_slow_node_also_after_replicas_have_restarted() {
    let (mut nodes, writer, mut guest) = with_guest();
    nodes.await_settled(0);
    writer.process.signal(Signal::STOP);
    assert_orders_are_refused(&nodes, "node node-a serves the volume and does not answer");
    restart_replicas(&mut nodes);
    assert_orders_are_refused(&nodes, "node node-a serves the volume and does not answer");
    writer.process.signal(Signal::CONT);
    guest.write(BLOCK as u64, &[2; BLOCK]);
    assert_eq!(guest.read(0, BLOCK), [1; BLOCK]);
}

/// Only the region tables show that there is a writer.
#[test]
fn order_leaves_disk_to_forgotten_writer_without_a_copy() {
    let mut nodes = Nodes::start(&Plan { diskless: 1, ..PLAN });
    let writer = nodes.serve(DISKLESS, &[]);
    nodes.await_in_sync(DISKLESS);
    let load = Load::start(&writer.socket, new_model(&PLAN), Manner::usual(91));
    let has_intents = |node| {
        let table = disk_format::RegionTableFile::peek(&nodes.copy(node), nodes.id()).unwrap();
        table.is_some_and(|table| table.open_regions > 1)
    };
    wait_until("a stop in the middle of writes", || {
        writer.process.signal(Signal::CONT);
        load.await_progress(100);
        writer.process.signal(Signal::STOP);
        (0..3).all(has_intents)
    });
    restart_replicas(&mut nodes);
    assert_orders_are_refused(&nodes, "node node-d was writing to the volume");
    writer.process.signal(Signal::CONT);
    load.await_progress(300);
    load.finish();
}

/// The volume is ReadWriteOnce, and the view remembers fewer writers than there are orders.
#[test]
fn guest_goes_on_after_orders_while_its_process_was_away() {
    let (mut nodes, first, mut guest) = with_guest();
    first.process.kill();
    for number in 0..9 {
        succeed(&mut nodes.image(1, "snapshot", &format!("s{number}")));
    }
    succeed(&mut nodes.image(2, "delete-snapshot", "s0"));
    succeed(&mut nodes.resize(1, "80M"));
    let second = nodes.serve(0, &["--one-node=keep"]);
    guest.reconnect(&second.socket);
    assert_eq!(guest.read(0, BLOCK), [1; BLOCK]);
    guest.write(0, &[2; BLOCK]);
}

#[test]
fn guest_goes_on_after_a_repair_that_has_not_handed_the_volume_back() {
    let (mut nodes, first, mut guest) = with_guest();
    first.process.kill();
    let view = nodes.view();
    let repair = WriterId { node: view.members[1].node.clone(), attachment: ClaimKind::Repair.attachment(Uuid::nil()) };
    let mut views = FileViews::new(&nodes.path("views"), view.volume, Duration::from_secs(5));
    assert_eq!(views.swap(view.number, &view.claimed_by(repair)).unwrap(), Swap::Stored);
    let second = nodes.serve(0, &[]);
    guest.reconnect(&second.socket);
    assert_eq!(guest.read(0, BLOCK), [1; BLOCK]);
    guest.write(0, &[2; BLOCK]);
}

#[test]
fn guest_goes_on_after_its_new_process_has_lent_the_volume_unless_another_has_written() {
    for has_other_written in [false, true] {
        let (mut nodes, first, mut guest) = with_guest();
        first.process.kill();
        let mut second = nodes.serve(0, &[]);
        if has_other_written {
            Guest::connect(&second.socket).write(0, &[2; BLOCK]);
        }
        nodes.await_in_sync(0);
        succeed(&mut nodes.image(1, "snapshot", "a"));
        second.process.await_line("standby");
        let went_on = catch_unwind(AssertUnwindSafe(|| guest.reconnect(&second.socket)));
        assert_eq!(went_on.is_err(), has_other_written, "{}", second.process.said());
    }
}

mod tier_long {
    use super::*;

    #[test]
    fn parallel_orders_take_turns_with_copies() {
        let mut nodes = Nodes::start(&Plan { diskless: 1, size_bytes: 8 << 20, ..Plan::USUAL });
        let take_and_delete = |nodes: &Nodes, on: &[usize]| {
            for subcommand in ["snapshot", "delete-snapshot"] {
                let command = |number: usize| nodes.image(on[number % on.len()], subcommand, &format!("s{number}"));
                succeed_at_once((0..30).map(command));
            }
            let listed = nodes.volume(0, "snapshots", &[]).unwrap();
            assert!(listed.starts_with("no snapshots\n"), "{listed}");
        };
        let writer = nodes.serve(0, &[]);
        nodes.await_in_sync(0);
        let mut guest = Guest::connect(&writer.socket);
        guest.stay();
        guest.write(0, &[1; BLOCK]);
        take_and_delete(&nodes, &[0]);
        drop(guest);
        writer.process.terminate();
        take_and_delete(&nodes, &[0, 1, 2, DISKLESS]);
        assert_eq!(Guest::connect(&nodes.serve(1, &[]).socket).read(0, BLOCK), [1; BLOCK]);
    }
}

/// The node without a copy.
const DISKLESS: usize = 3;

/// These tests are about what the waits of a loan protect, so they have the real ones.
const PLAN: Plan = Plan { real_waits: true, ..Plan::USUAL };

//! With fewer copies in sync than the failure mode requires, writes wait or fail, as configured, and reads continue.

use std::time::{Duration, Instant};

use rustix::process::Signal;
use support::guest::{Guest, Options};
use support::model::BLOCK;
use support::networked::{Nodes, PEER_TIMEOUT_TIME, Plan, Writer};
use support::request::{IOERR, Layout, OK, Request};

/// Two queues: one for writes that wait, and one for reads meanwhile.
const OPTIONS: Options = Options::CLOUD_HYPERVISOR.queues(2);
const HARD: Plan = Plan { failure_mode: "hard", ..Plan::USUAL };

/// A guest that has written a block of ones, and whose volume has lost a copy since.
fn short_of_a_copy(lost: usize, arguments: &[&str]) -> (Nodes, Writer, Guest) {
    let mut nodes = Nodes::start(&HARD);
    let writer = nodes.serve(0, arguments);
    nodes.await_in_sync(0);
    let mut guest = Guest::connect_as(&writer.socket, OPTIONS);
    guest.stay();
    guest.write(0, &[1; BLOCK]);
    nodes.kill_replica(lost);
    nodes.await_out_of_sync(0, lost);
    // Until the view says so, the other copies may get writes that are not acknowledged.
    nodes
        .await_status(0, "the view has two copies in sync", |status| status.in_sync == 2 && status.next_view.is_none());
    (nodes, writer, guest)
}

#[test]
fn writes_below_minimum_wait_until_copy_returns() {
    let (mut nodes, writer, mut guest) = short_of_a_copy(1, &[]);
    assert!(!nodes.status(0).writable);

    let data = [2; BLOCK];
    let write = Request::write(4096, &data);
    let waiting = guest.submit(0, &write, &Layout::usual(&write));
    guest.kick(0);
    let taken = guest.rings[0].taken();
    // Reads of other blocks continue, for longer than the peer timeout.
    let until = Instant::now() + PEER_TIMEOUT_TIME + Duration::from_secs(1);
    while Instant::now() < until {
        assert_eq!(guest.done(1, &Request::read(0, BLOCK)), [1; BLOCK]);
        assert_eq!(guest.rings[0].used_index(&guest.memory), taken, "a write ended below the minimum");
        // The guest's memory is not endless.
        std::thread::sleep(Duration::from_millis(10));
    }

    nodes.start_replica(1);
    assert_eq!(guest.finish(&waiting).status, OK);
    assert_eq!(guest.read(4096, BLOCK), data);
    nodes.await_in_sync(0);
    drop(guest);
    writer.process.terminate();
    nodes.assert_equal();
}

#[test]
fn writes_below_minimum_go_on_in_another_failure_mode() {
    let (mut nodes, writer, mut guest) = short_of_a_copy(1, &[]);
    let data = [2; BLOCK];
    let write = Request::write(4096, &data);
    let waiting = guest.submit(0, &write, &Layout::usual(&write));
    guest.kick(0);
    assert_eq!(nodes.volume(0, "set", &["--failure-mode", "soft"]).unwrap(), "failure mode: soft\n");
    assert_eq!(guest.finish(&waiting).status, OK);
    let refused = nodes.volume(0, "set", &["--failure-mode", "hard"]).unwrap_err();
    assert!(refused.contains("in mode hard writes need 3 copies, and 2 are in sync"), "{refused}");
    drop(guest);
    writer.process.terminate();

    // The next writer has the mode, too.
    let writer = nodes.serve(2, &[]);
    Guest::connect(&writer.socket).write(0, &data);
    nodes.start_replica(1);
    nodes.await_in_sync(2);
    nodes.volume(2, "set", &["--failure-mode", "hard"]).unwrap();
    assert_eq!(nodes.status(2).failure_mode.to_string(), "hard");
    writer.process.terminate();
    nodes.assert_equal();
}

#[test]
fn writes_below_minimum_fail_with_below_min_error() {
    let (mut nodes, writer, mut guest) = short_of_a_copy(2, &["--below-min", "error"]);

    let data = [2; BLOCK];
    assert_eq!(guest.call(0, &Request::write(4096, &data)).status, IOERR);
    assert_eq!(guest.call(0, &Request::flush()).status, IOERR);
    assert_eq!(guest.read(0, BLOCK), [1; BLOCK]);

    nodes.start_replica(2);
    nodes.await_in_sync(0);
    guest.write(4096, &data);
    guest.flush();
    assert_eq!(guest.read(4096, BLOCK), data);
    drop(guest);
    writer.process.terminate();
    nodes.assert_equal();
}

#[test]
fn writer_without_guest_stops_below_minimum() {
    let (_cluster, writer, guest) = short_of_a_copy(1, &[]);
    drop(guest);
    writer.process.terminate();
}

#[test]
fn stop_timeout_ends_writer_below_minimum() {
    let (mut nodes, mut writer, mut guest) = short_of_a_copy(1, &["--stop-timeout", "2s"]);
    let write = Request::write(0, &[2; BLOCK]);
    let waiting = guest.submit(0, &write, &Layout::usual(&write));
    guest.kick(0);
    // The writer takes a read that comes after it, and so it has taken the write.
    assert_eq!(guest.done(0, &Request::read(4096, BLOCK)), [0; BLOCK]);
    writer.process.signal(Signal::TERM);
    let status = writer.process.await_end();
    let said = writer.process.said();
    assert_eq!(status.code(), Some(1), "{said}");
    assert!(said.contains("unfinished after 2 s: writes wait until 3 copies are in sync"), "{said}");
    assert_eq!(guest.rings[0].used_index(&guest.memory), guest.rings[0].taken(), "it was not acknowledged");
    drop((waiting, guest));

    nodes.start_replica(1);
    let writer = nodes.serve(0, &[]);
    nodes.await_in_sync(0);
    let mut guest = Guest::connect_as(&writer.socket, OPTIONS);
    assert_eq!(guest.read(0, BLOCK), [1; BLOCK]);
    drop(guest);
    writer.process.terminate();
    nodes.assert_equal();
}

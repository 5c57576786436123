//! A guest that goes on where it was under another process: it is refused exactly if the disk has another content.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

use rustix::process::Signal;
use support::guest::{Guest, Options};
use support::networked::{Nodes, Plan, Writer};
use support::nodes::succeed;
use support::paths::sealblk_program;
use support::pattern::pattern;
use support::{releases, rot, wait_until};

#[test]
fn saved_guest_goes_on_after_snapshots_and_restarts_and_a_revert_only_to_its_own_snapshot() {
    let mut nodes = Nodes::start(&Plan::USUAL);
    succeed(&mut nodes.at_snapshot(0, "snapshot", "empty", &KEY));
    let (mut writer, mut guest) = serve_guest(&mut nodes);
    guest.stop_queue(0);
    for node in [1, 2, 0] {
        writer.process.terminate();
        succeed(&mut nodes.at_snapshot(0, "snapshot", &format!("night-{node}"), &KEY));
        writer = nodes.serve(node, &[]);
    }
    guest.migrate(&writer.socket);
    assert_goes_on(&mut guest);
    guest.stop_queue(0);
    nodes.volume(0, "snapshot", &["saved"]).unwrap();
    writer.process.terminate();

    for earlier in ["empty", "night-0"] {
        succeed(&mut nodes.at_snapshot(0, "revert", earlier, &KEY));
        assert_cannot_arrive(&mut guest, nodes.serve(1, &[]));
    }
    succeed(&mut nodes.at_snapshot(0, "revert", "saved", &KEY));
    let writer = nodes.serve(2, &[]);
    guest.migrate(&writer.socket);
    assert_goes_on(&mut guest);
}

#[test]
fn saved_guest_goes_on_after_a_repair_and_a_new_copy_but_not_after_another_guest() {
    let mut nodes = Nodes::start(&Plan { spares: 1, ..Plan::USUAL });
    let (writer, mut guest) = serve_guest(&mut nodes);
    guest.stop_queue(0);
    let [rotten, intact] = [1, 2].map(|node| nodes.copy(node).join("data"));
    rot::flip(&rotten, 100);
    nodes.volume(0, "scrub", &["--repair"]).unwrap();
    assert!(rot::stored_block(&rotten, 0) == rot::stored_block(&intact, 0));
    drop(writer);

    let writer = nodes.serve(1, &[]);
    nodes.volume(1, "add-member", &[&nodes.member(3)]).unwrap();
    nodes.await_in_sync(1);
    drop(writer);

    let writer = nodes.serve(2, &[]);
    guest.migrate(&writer.socket);
    assert_goes_on(&mut guest);
    guest.stop_queue(0);
    drop(writer);

    let writer = nodes.serve(2, &[]);
    Guest::connect(&writer.socket).write(0, &pattern(3, BYTES));
    drop(writer);
    assert_cannot_arrive(&mut guest, nodes.serve(0, &[]));
}

#[test]
fn saved_guest_goes_on_after_a_repair_under_a_reader_whose_process_ends() {
    let mut nodes = Nodes::start(&Plan::USUAL);
    let (writer, mut guest) = serve_guest(&mut nodes);
    guest.stop_queue(0);
    guest.disconnect();
    let mut reader = Guest::connect(&writer.socket);
    let [rotten, intact] = [0, 1].map(|node| nodes.copy(node).join("data"));
    rot::flip(&rotten, 100);
    wait_until("the repair", || {
        reader.read(0, BYTES);
        rot::stored_block(&rotten, 0) == rot::stored_block(&intact, 0)
    });
    writer.process.terminate();
    let writer = nodes.serve(1, &[]);
    guest.migrate(&writer.socket);
    assert_goes_on(&mut guest);
}

#[test]
fn guest_that_was_saved_while_cut_off_is_refused_after_another_guest_until_a_revert() {
    for is_killed in [false, true] {
        let mut nodes = Nodes::start(&Plan { failure_mode: "hard", ..Plan::USUAL });
        let (mut writer, mut guest) = serve_guest(&mut nodes);
        nodes.network.isolate(0);
        guest.stop_queue(0);
        guest.disconnect();
        if is_killed {
            drop(writer);
            nodes.network.heal();
            writer = nodes.serve(0, &[]);
        }
        nodes.network.heal();
        nodes.await_in_sync(0);
        nodes.volume(0, "snapshot", &["saved"]).unwrap();
        Guest::connect(&writer.socket).write(0, &pattern(3, BYTES));
        assert_cannot_arrive(&mut guest, writer);

        succeed(&mut nodes.at_snapshot(0, "revert", "saved", &KEY));
        let writer = nodes.serve(1, &[]);
        guest.migrate(&writer.socket);
        assert_goes_on(&mut guest);
    }
}

#[test]
fn guest_that_is_saved_while_its_service_is_stopped_is_refused_after_another_guest_until_a_revert() {
    let mut nodes = Nodes::start(&Plan::USUAL);
    let (writer, mut guest) = serve_guest(&mut nodes);
    writer.process.terminate();
    let writer = nodes.serve(1, &[]);
    guest.migrate(&writer.socket);
    assert!(guest.read(0, BYTES) == pattern(1, BYTES));

    writer.process.terminate();
    let writer = nodes.serve(0, &[]);
    nodes.volume(0, "snapshot", &["saved"]).unwrap();
    Guest::connect(&writer.socket).write(0, &pattern(3, BYTES));
    assert_cannot_arrive(&mut guest, writer);

    succeed(&mut nodes.at_snapshot(0, "revert", "saved", &KEY));
    let writer = nodes.serve(1, &[]);
    guest.migrate(&writer.socket);
    assert_goes_on(&mut guest);
}

/// QEMU 10 starts the rings of a paused VM when it connects again, and saves that VM without stopping them.
#[test]
fn guest_that_is_saved_with_idle_rings_goes_on_but_not_after_another_guest() {
    let mut nodes = Nodes::start(&Plan::USUAL);
    let (mut writer, mut guest) = serve_guest(&mut nodes);
    for is_changed in [false, true] {
        guest.stop_queue(0);
        writer.process.terminate();
        writer = nodes.serve(0, &[]);
        guest.reconnect(&writer.socket);
        guest.disconnect();
        writer.process.terminate();
        writer = nodes.serve(1, &[]);
        if !is_changed {
            guest.migrate(&writer.socket);
            assert_goes_on(&mut guest);
        }
    }
    Guest::connect(&writer.socket).write(0, &pattern(3, BYTES));
    assert_cannot_arrive(&mut guest, writer);
}

#[test]
fn guest_that_is_saved_while_another_has_its_disk_is_refused() {
    let mut nodes = Nodes::start(&Plan::USUAL);
    let (writer, mut guest) = serve_guest(&mut nodes);
    drop(writer);
    let elsewhere = nodes.serve(1, &[]);
    let mut other = Guest::connect(&elsewhere.socket);
    other.write(0, &pattern(3, BYTES));
    let mut writer = nodes.begin_to_serve(0, &[]);
    writer.process.await_line("standby");
    assert!(catch_unwind(AssertUnwindSafe(|| guest.reconnect(&writer.socket))).is_err(), "the guest goes on");
    guest.disconnect();
    elsewhere.process.terminate();
    assert_cannot_arrive(&mut guest, writer);
}

#[test]
fn running_guest_goes_on_after_many_ends_of_serve() {
    let mut nodes = Nodes::start(&Plan::USUAL);
    let (writer, mut guest) = serve_guest(&mut nodes);
    drop(writer);
    for _ in 0..3 {
        let before = nodes.view().writer;
        let starting = nodes.begin_to_serve(0, &[]);
        wait_until("the claim", || nodes.view().writer != before);
        drop(starting);
        drop(nodes.serve(0, &[]));
        nodes.serve(0, &[]).process.terminate();
    }
    let writer = nodes.serve(0, &[]);
    guest.reconnect(&writer.socket);
    assert_goes_on(&mut guest);
}

#[test]
fn running_guest_is_refused_after_another_guest_of_the_next_process() {
    let mut nodes = Nodes::start(&Plan::USUAL);
    let (writer, mut guest) = serve_guest(&mut nodes);
    drop(writer);
    let mut writer = nodes.serve(0, &[]);
    Guest::connect(&writer.socket).write(0, &pattern(3, BYTES));
    assert!(catch_unwind(AssertUnwindSafe(|| guest.reconnect(&writer.socket))).is_err(), "the guest goes on");
    writer.process.await_line("another virtual machine has changed the disk");
    writer.process.terminate();
    assert_cannot_arrive(&mut guest, nodes.serve(0, &[]));
}

#[test]
fn guest_that_outlives_all_processes_goes_on_unless_it_may_have_lost_writes() {
    for (node, has_flushed) in [(0, false), (WITHOUT_COPY, true), (WITHOUT_COPY, false)] {
        let mut nodes = Nodes::start(&Plan { diskless: 1, ..Plan::USUAL });
        let writer = nodes.serve(node, &[]);
        let mut guest = Guest::connect_as(&writer.socket, Options::CLOUD_HYPERVISOR);
        guest.flush();
        guest.write(0, &pattern(1, BYTES));
        if has_flushed {
            guest.flush();
        }
        drop(writer);
        crash_replicas(&mut nodes);
        // Only the first writer afterwards sees that the copies have restarted.
        let mut first = nodes.serve(node, &[]);
        if node != WITHOUT_COPY {
            first.process.await_line("node-a in sync, node-b not in sync, node-c not in sync");
        }
        drop(first);
        let mut writer = nodes.serve(node, &[]);
        if has_flushed || node != WITHOUT_COPY {
            guest.reconnect(&writer.socket);
            assert_goes_on(&mut guest);
            continue;
        }
        assert!(catch_unwind(AssertUnwindSafe(|| guest.reconnect(&writer.socket))).is_err(), "the guest goes on");
        writer.process.await_line("unflushed writes of this virtual machine may be lost");
        writer.process.terminate();
        assert_cannot_arrive(&mut guest, nodes.serve(node, &[]));
    }
}

#[test]
fn guest_that_was_saved_without_its_copies_goes_on_only_if_it_had_flushed() {
    for has_flushed in [true, false] {
        let mut nodes = Nodes::start(&Plan { diskless: 1, ..Plan::USUAL });
        let writer = nodes.serve(WITHOUT_COPY, &[]);
        let mut guest = Guest::connect_as(&writer.socket, Options::CLOUD_HYPERVISOR);
        guest.flush();
        guest.write(0, &pattern(1, BYTES));
        if has_flushed {
            guest.flush();
        }
        (0..WITHOUT_COPY).for_each(|node| nodes.kill_replica(node));
        guest.stop_queue(0);
        drop(writer);
        (0..WITHOUT_COPY).for_each(|node| nodes.start_replica(node));
        let mut writer = nodes.serve(0, &[]);
        assert_eq!(catch_unwind(AssertUnwindSafe(|| guest.migrate(&writer.socket))).is_ok(), has_flushed);
        if has_flushed {
            assert_goes_on(&mut guest);
        } else {
            writer.process.await_line("unflushed writes of this virtual machine may be lost");
        }
    }
}

#[test]
fn own_copy_without_proven_checksums_does_not_spread_its_rot_after_all_processes_have_ended() {
    for has_new_checksums in [false, true] {
        let mut nodes = Nodes::start(&Plan::USUAL);
        let (writer, mut guest) = serve_guest(&mut nodes);
        nodes.drop_sums(0);
        rot::flip(&nodes.copy(0).join("data"), 0);
        if has_new_checksums {
            nodes.volume(0, "set", &["--sums", "on"]).unwrap();
        }
        guest.write(BYTES as u64, &pattern(2, BYTES));
        guest.flush();
        drop(writer);
        crash_replicas(&mut nodes);
        let writer = nodes.serve(0, &[]);
        guest.reconnect(&writer.socket);
        assert_goes_on(&mut guest);
    }
}

#[test]
fn own_copy_that_prevails_gets_its_damaged_blocks_from_the_others() {
    const LARGE: usize = 1 << 20;
    let mut nodes = Nodes::start(&Plan::USUAL);
    let (writer, mut guest) = serve_guest(&mut nodes);
    guest.write(0, &pattern(2, LARGE));
    guest.flush();
    drop(writer);
    crash_replicas(&mut nodes);
    for offset in (0..LARGE as u64).step_by(16 << 10) {
        rot::flip(&nodes.copy(0).join("data"), offset);
    }
    let writer = nodes.serve(0, &[]);
    guest.reconnect(&writer.socket);
    assert!(guest.read(0, LARGE) == pattern(2, LARGE));
}

#[test]
fn guest_with_unflushed_writes_on_its_only_copy_goes_on_after_a_kill_and_a_claim_from_elsewhere() {
    let mut nodes = Nodes::start(&Plan { nodes: 1, diskless: 1, ..Plan::USUAL });
    let (writer, mut guest) = serve_guest(&mut nodes);
    guest.write(BYTES as u64, &pattern(2, BYTES));
    drop(writer);
    nodes.serve(1, &[]).process.terminate();
    let writer = nodes.serve(0, &[]);
    guest.reconnect(&writer.socket);
    assert!(guest.read(BYTES as u64, BYTES) == pattern(2, BYTES));
}

#[test]
fn snapshot_of_a_guest_that_was_paused_without_its_copies_does_not_pass_for_its_later_writes() {
    let mut nodes = Nodes::start(&Plan::USUAL);
    let (writer, mut guest) = serve_guest(&mut nodes);
    (1..3).for_each(|node| nodes.kill_replica(node));
    guest.enable(0, false);
    (1..3).for_each(|node| nodes.start_replica(node));
    nodes.await_in_sync(0);
    nodes.volume(0, "snapshot", &["paused"]).unwrap();
    nodes.await_settled(0);
    let store = nodes.lock_view();
    guest.enable(0, true);
    guest.write(0, &pattern(2, BYTES));
    guest.flush();
    drop(store);
    drop(writer);
    succeed(&mut nodes.at_snapshot(0, "revert", "paused", &KEY));
    let writer = nodes.serve(0, &[]);
    assert!(catch_unwind(AssertUnwindSafe(|| guest.reconnect(&writer.socket))).is_err(), "the guest goes on");
    writer.process.terminate();
    assert_cannot_arrive(&mut guest, nodes.serve(0, &[]));
}

#[test]
fn service_that_starts_leaves_restarted_copies_to_the_writer_with_their_unflushed_writes() {
    let mut nodes = Nodes::start(&Plan { diskless: 1, real_waits: true, ..Plan::USUAL });
    let writer = nodes.serve(WITHOUT_COPY, &[]);
    let mut guest = Guest::connect_as(&writer.socket, Options::CLOUD_HYPERVISOR);
    guest.flush();
    guest.write(0, &pattern(1, BYTES));
    writer.process.signal(Signal::STOP);
    crash_replicas(&mut nodes);
    let mut rival = nodes.begin_to_serve(1, &[]);
    std::thread::sleep(Duration::from_millis(1500));
    writer.process.signal(Signal::CONT);
    rival.process.await_line("on standby");
    assert_goes_on(&mut guest);
}

fn crash_replicas(nodes: &mut Nodes) {
    for node in 0..WITHOUT_COPY {
        nodes.kill_replica(node);
        nodes.start_replica(node);
    }
}

#[test]
fn disconnected_guest_goes_on_after_readers_of_its_process_but_not_after_a_writer() {
    let mut nodes = Nodes::start(&Plan::USUAL);
    let (writer, mut guest) = serve_guest(&mut nodes);
    guest.disconnect();
    for _ in 0..8 {
        Guest::connect_as(&writer.socket, Options::CLOUD_HYPERVISOR).read(0, BYTES);
    }
    guest.reconnect(&writer.socket);
    assert_goes_on(&mut guest);

    guest.disconnect();
    let mut other = Guest::connect(&writer.socket);
    other.write(0, &pattern(3, BYTES));
    drop(writer);
    let mut writer = nodes.serve(0, &[]);
    assert!(catch_unwind(AssertUnwindSafe(|| guest.reconnect(&writer.socket))).is_err(), "the guest goes on");
    writer.process.await_line("another virtual machine has changed the disk");
    writer.process.terminate();
    assert_cannot_arrive(&mut guest, nodes.serve(0, &[]));
}

mod tier_upgrade {
    use super::*;

    #[test]
    fn seal_that_a_replica_of_the_last_release_has_left_vouches_for_no_write() {
        for first_node in [0, 1] {
            let mut nodes = Nodes::start(&Plan { nodes: 1, diskless: 1, ..Plan::USUAL });
            nodes.serve(0, &[]).process.terminate();
            nodes.restart_with_program(0, &releases::program());
            let writer = nodes.serve(1, &[]);
            let mut guest = Guest::connect_as(&writer.socket, Options::CLOUD_HYPERVISOR);
            guest.flush();
            guest.write(0, &pattern(1, BYTES));
            drop(writer);
            nodes.kill_replica(0);
            nodes.install(0, sealblk_program().as_ref());
            nodes.start_replica(0);
            nodes.serve(first_node, &[]).process.terminate();
            let mut writer = nodes.serve(1, &[]);
            assert!(catch_unwind(AssertUnwindSafe(|| guest.reconnect(&writer.socket))).is_err(), "the guest goes on");
            writer.process.await_line("unflushed writes of this virtual machine may be lost");
        }
    }

    #[test]
    fn guest_goes_to_the_last_release_and_back_and_notices_its_writes() {
        let released = releases::program();
        let mut nodes = Nodes::start(&Plan::USUAL);
        let (mut writer, mut guest) = serve_guest(&mut nodes);
        for is_saved in [false, true] {
            for program in [released.as_path(), sealblk_program().as_ref()] {
                if is_saved {
                    guest.stop_queue(0);
                }
                drop(writer);
                nodes.install(0, program);
                writer = nodes.serve(0, &[]);
                if is_saved {
                    guest.migrate(&writer.socket)
                } else {
                    guest.reconnect(&writer.socket)
                }
                // The last release cannot tell the end of a resync from a write, and would refuse a guest that was
                // saved before it.
                nodes.await_in_sync(0);
                assert_goes_on(&mut guest);
            }
        }
        guest.stop_queue(0);
        // After a repair, the view itself lists the guest's ticket.
        nodes.await_in_sync(0);
        rot::flip(&nodes.copy(1).join("data"), 100);
        nodes.volume(0, "scrub", &["--repair"]).unwrap();
        drop(writer);
        nodes.install(0, &released);
        let writer = nodes.serve(0, &[]);
        Guest::connect(&writer.socket).write(0, &pattern(3, BYTES));
        drop(writer);
        assert_cannot_arrive(&mut guest, nodes.serve(1, &[]));
    }
}

mod tier_long {
    use super::*;

    #[test]
    fn guest_with_unflushed_writes_goes_on_after_its_writer_was_away_until_the_replicas_closed_their_copies() {
        let mut nodes = Nodes::start(&Plan { diskless: 1, ..Plan::USUAL });
        let writer = nodes.serve(WITHOUT_COPY, &[]);
        let mut guest = Guest::connect_as(&writer.socket, Options::CLOUD_HYPERVISOR);
        guest.flush();
        guest.write(0, &pattern(1, BYTES));
        drop(writer);
        (0..WITHOUT_COPY).for_each(|node| nodes.replica(node).await_line(": closed"));
        let writer = nodes.serve(WITHOUT_COPY, &[]);
        guest.reconnect(&writer.socket);
        assert!(guest.read(0, BYTES) == pattern(1, BYTES));
    }
}

/// Serves the volume on node 0 to a guest that has just written.
fn serve_guest(nodes: &mut Nodes) -> (Writer, Guest) {
    let writer = nodes.serve(0, &[]);
    nodes.await_in_sync(0);
    let mut guest = Guest::connect_as(&writer.socket, Options::CLOUD_HYPERVISOR);
    guest.write(0, &pattern(1, BYTES));
    (writer, guest)
}

fn assert_goes_on(guest: &mut Guest) {
    assert!(guest.read(0, BYTES) == pattern(1, BYTES));
    guest.write(BYTES as u64, &pattern(2, BYTES));
}

fn assert_cannot_arrive(guest: &mut Guest, mut writer: Writer) {
    assert!(catch_unwind(AssertUnwindSafe(|| guest.migrate(&writer.socket))).is_err(), "the guest goes on");
    writer.process.await_line("has changed since this virtual machine was saved");
    writer.process.terminate();
}

const WITHOUT_COPY: usize = 3;
const KEY: [&str; 2] = ["--key", "file:key"];
const BYTES: usize = 64 << 10;

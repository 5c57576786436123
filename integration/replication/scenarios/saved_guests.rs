//! A guest that is saved with its memory, and restored by another process.

use std::panic::{AssertUnwindSafe, catch_unwind};

use support::guest::{Guest, Options};
use support::networked::{Nodes, Plan};
use support::nodes::succeed;
use support::pattern::pattern;

#[test]
fn saved_guest_goes_on_after_snapshots_and_restarts_but_not_after_a_revert() {
    let mut nodes = Nodes::start(&Plan::USUAL);
    succeed(&mut nodes.at_snapshot(0, "snapshot", "empty", &KEY));
    let mut writer = nodes.serve(0, &[]);
    nodes.await_in_sync(0);
    let mut guest = Guest::connect_as(&writer.socket, Options::CLOUD_HYPERVISOR);
    guest.write(0, &pattern(1, BYTES));
    guest.stop_queue(0);
    for node in [1, 2, 0] {
        writer.process.terminate();
        succeed(&mut nodes.at_snapshot(0, "snapshot", &format!("night-{node}"), &KEY));
        writer = nodes.serve(node, &[]);
    }
    guest.migrate(&writer.socket);
    assert!(guest.read(0, BYTES) == pattern(1, BYTES));
    guest.write(0, &pattern(2, BYTES));
    guest.stop_queue(0);
    writer.process.terminate();

    succeed(&mut nodes.at_snapshot(0, "revert", "empty", &KEY));
    let mut writer = nodes.serve(1, &[]);
    assert!(catch_unwind(AssertUnwindSafe(|| guest.migrate(&writer.socket))).is_err(), "the guest goes on");
    writer.process.await_line("has changed since this virtual machine was saved");
}

const KEY: [&str; 2] = ["--key", "file:key"];
const BYTES: usize = 64 << 10;

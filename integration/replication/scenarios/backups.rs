//! The view, a copy, or every copy in sync is lost or restored from a backup: no acknowledged write is lost silently,
//! and a command recovers the volume.

use std::fs;
use std::path::Path;
use std::process::Command;

use support::guest::Guest;
use support::loopback::run;
use support::networked::{Nodes, Plan, Writer};
use support::pattern::pattern;

/// Writes 16 MiB, and waits until the data is durable on every copy in sync.
fn fill(nodes: &Nodes, node: usize, writer: &Writer, seed: u64) {
    let mut guest = Guest::connect(&writer.socket);
    guest.write(0, &pattern(seed, BYTES));
    guest.flush();
    drop(guest);
    nodes.await_settled(node);
}

fn assert_filled(writer: &Writer, seed: u64) {
    let read = Guest::connect(&writer.socket).read(0, BYTES);
    assert!(read == pattern(seed, BYTES), "the guest reads something else than it wrote last");
}

fn copy(from: &Path, to: &Path) {
    let _ = fs::remove_dir_all(to);
    run(Command::new("cp").args(["--archive", "--sparse=always"]).arg(from).arg(to));
}

mod tier_system {
    use super::*;

    #[test]
    fn stale_copy_and_view_from_backup_are_detected_and_recovered() {
        let mut nodes = Nodes::start(&Plan::USUAL);
        let writer = nodes.serve(0, &[]);
        nodes.await_in_sync(0);
        fill(&nodes, 0, &writer, 1);

        // A copy is restored from a backup while its replica is down. The view has not changed since the backup, so it
        // does not show that.
        let kept = nodes.path("kept");
        copy(&nodes.copy(1), &kept);
        fill(&nodes, 0, &writer, 2);
        nodes.kill_replica(1);
        nodes.await_out_of_sync(0, 1);
        copy(&kept, &nodes.copy(1));
        nodes.start_replica(1);
        nodes.await_in_sync(0);
        nodes.await_settled(0);

        // The view is restored from a backup in which node-c was in sync.
        let (stored, old) = (nodes.path("views").join(format!("{}.json", nodes.id())), nodes.stored_view());
        nodes.kill_replica(2);
        nodes.await_out_of_sync(0, 2);
        fill(&nodes, 0, &writer, 3);
        writer.process.terminate();
        nodes.assert_equal_with(&[1]);
        fs::write(&stored, &old).expect("putting the old view back");
        nodes.start_replica(2);
        for _ in 0..2 {
            let mut refused = nodes.begin_to_serve(2, &[]);
            refused.process.await_line("the list of copies is outdated");
            assert!(!refused.process.await_end().success());
            assert_eq!(nodes.stored_view(), old, "a try changes nothing");
        }
        let said = nodes.recover(2, "restore-view").unwrap();
        assert!(said.contains("in sync: node-a, node-b\n"), "{said}");
        let said = nodes.recover(2, "restore-view").unwrap();
        assert!(said.contains("no copy knows a later view"), "{said}");
        let writer = nodes.serve(2, &[]);
        assert_filled(&writer, 3);
        nodes.await_in_sync(2);

        // The disks of both copies in sync are lost.
        nodes.await_settled(2);
        writer.process.terminate();
        let refused = nodes.recover(2, "salvage").unwrap_err();
        assert!(refused.contains("has a copy that is in sync"), "{refused}");
        let writer = nodes.serve(0, &[]);
        nodes.await_in_sync(0);
        nodes.kill_replica(2);
        nodes.await_out_of_sync(0, 2);
        fill(&nodes, 0, &writer, 4);
        writer.process.terminate();
        for node in [0, 1] {
            fs::remove_dir_all(nodes.copy(node)).expect("losing a copy");
        }
        nodes.start_replica(2);
        let said = nodes.recover(2, "salvage").unwrap();
        assert!(
            said.contains("LOST") && said.contains("Removed from the volume") && said.contains("node-a, node-b"),
            "{said}"
        );
        let writer = nodes.serve(2, &[]);
        assert_filled(&writer, 3);
        writer.process.terminate();
    }
}

const BYTES: usize = 16 << 20;

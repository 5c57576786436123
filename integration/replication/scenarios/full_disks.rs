//! A copy on a full disk leaves the in-sync set without an effect on the guest. When there is space again, it is
//! resynced.

use std::thread;
use std::time::Duration;

use support::guest::Guest;
use support::loopback::SmallMemory;
use support::model::{BLOCK, Model};
use support::networked::{Nodes, Plan, Writer, name};
use support::pattern::pattern;
use support::workload::{Load, Manner};

/// Nodes of which one keeps its copies on a file system that the volume does not fit on.
struct Fixture {
    full: usize,
    // Goes before the nodes, whose folder it lies in.
    disk: SmallMemory,
    nodes: Nodes,
    writer: Writer,
    load: Load,
}

impl Fixture {
    fn new(full: usize, seed: u64) -> Fixture {
        let mut nodes = Nodes::start(&Plan::USUAL);
        let disk = nodes.move_to_memory(full, 24 << 20);
        let writer = nodes.serve(0, &[]);
        nodes.await_in_sync(0);
        let model = Model::new(Plan::USUAL.size_bytes as usize / BLOCK);
        let load = Load::start(&writer.socket, model, Manner::usual(seed));
        Fixture { full, disk, nodes, writer, load }
    }

    /// Waits until the disk is full, checks the effects, makes space, and waits for the resync.
    fn play(mut self) {
        let Fixture { full, nodes, writer, load, .. } = &mut self;
        let leaves =
            format!("the copy on node {} is no longer in sync: it failed: No space left on device", name(*full));
        writer.process.await_line(&leaves);
        let cannot = "data: writing at byte";
        match *full {
            0 => writer.process.await_line(cannot),
            node => nodes.replica(node).await_line(cannot),
        }
        load.await_progress(300);
        let status = nodes.status(0);
        assert_eq!((status.in_sync, status.writable), (2, true), "{status:#?}");

        // The writer tries the copy again, with growing pauses: each try changes the view.
        thread::sleep(TRIES_TIME);
        let views = nodes.status(0).view - status.view;
        assert!(views <= VIEWS_MAX, "{views} views in {TRIES_TIME:?}");

        self.end();
    }

    /// Makes space, and waits until all copies are in sync.
    fn end(self) {
        self.disk.resize(256 << 20);
        self.load.await_progress(100);
        self.nodes.await_in_sync(0);
        self.load.await_progress(100);
        self.load.finish();
        self.writer.process.terminate();
        self.nodes.assert_equal();
    }
}

mod tier_long {
    use super::*;

    #[test]
    fn full_disk_of_replica_drops_its_copy() {
        Fixture::new(1, 21).play();
    }

    #[test]
    fn full_disk_of_writer_drops_its_copy() {
        Fixture::new(0, 22).play();
    }

    /// The disk has no space to record which process has the copy. The replica opens it all the same.
    #[test]
    fn replica_restarts_on_full_disk() {
        let mut fixture = Fixture::new(1, 23);
        fixture.writer.process.await_line(&format!("the copy on node {} is no longer in sync", name(1)));
        fixture.disk.fill();
        fixture.nodes.kill_replica(1);
        fixture.nodes.start_replica(1);
        fixture.nodes.replica(1).await_line("cannot record that this process has the copy open");
        fixture.nodes.replica(1).await_line("opened, in incarnation");
        fixture.end();
    }

    #[test]
    fn add_member_wait_reports_full_disk() {
        let mut nodes = Nodes::start(&Plan { spares: 1, ..Plan::USUAL });
        let writer = nodes.serve(0, &[]);
        nodes.await_in_sync(0);
        let mut guest = Guest::connect(&writer.socket);
        guest.stay();
        (0..32).for_each(|mib| guest.write(mib << 20, &pattern(mib, 1 << 20)));
        nodes.kill_replica(3);
        let disk = SmallMemory::mount(nodes.path(&name(3)), 8 << 20);
        nodes.start_replica(3);
        let error = nodes.volume(0, "add-member", &[&nodes.member(3), "--wait"]).unwrap_err();
        assert!(error.contains("but it cannot sync: it failed: No space left on device"), "{error}");
        // When there is room it syncs by itself.
        disk.resize(256 << 20);
        nodes.await_in_sync(0);
        drop(guest);
        writer.process.terminate();
    }
}

const TRIES_TIME: Duration = Duration::from_secs(5);
/// A pause of one second, one of two, and one of four, with some room.
const VIEWS_MAX: u64 = 6;

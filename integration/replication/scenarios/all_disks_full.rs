//! Equal nodes run full at the same write. The write waits for room, and nothing is lost.

use support::guest::Guest;
use support::loopback::SmallMemory;
use support::networked::{Nodes, Plan, Writer, succeed};
use support::pattern::pattern;
use support::request::{Layout, Pending, Request};
use virtio_bindings::virtio_blk::{VIRTIO_BLK_S_OK, VIRTIO_BLK_T_DISCARD};

const PLAN: Plan = Plan { size_bytes: 16 << 20, diskless: 1, ..Plan::USUAL };
const WITH_COPY: usize = 0;
const WITHOUT_COPY: usize = 3;
const MIB: usize = 1 << 20;
/// The guest has written so many MiB before the disks are full.
const WRITTEN_MIB: usize = 4;
/// Where the write goes that finds no room.
const PLACE: u64 = 8 << 20;
/// The refused write is in the writer's memory for a part of each second only.
const RESTARTS: usize = 4;

/// A running guest whose three copies are on small file systems.
struct Fixture {
    guest: Guest,
    writer: Writer,
    node: usize,
    // Goes before the nodes, whose folders they lie in.
    disks: Vec<SmallMemory>,
    nodes: Nodes,
}

impl Fixture {
    fn serving_on(node: usize) -> Fixture {
        let mut nodes = Nodes::start(&PLAN);
        let disks = (0..PLAN.nodes).map(|keeper| nodes.move_to_memory(keeper, 48 << 20)).collect();
        let writer = nodes.serve(node, &[]);
        nodes.await_in_sync(node);
        let mut guest = Guest::connect(&writer.socket);
        for mib in 0..WRITTEN_MIB {
            guest.write((mib * MIB) as u64, &pattern(mib as u64, MIB));
        }
        Fixture { guest, writer, node, disks, nodes }
    }

    /// Fills all disks, and begins a write that has to wait.
    fn begin_write_without_room(&mut self) -> Pending {
        self.disks.iter().for_each(SmallMemory::fill);
        let data = pattern(99, MIB);
        let request = Request::write(PLACE, &data);
        self.guest.start_request();
        let write = self.guest.submit(0, &request, &Layout::usual(&request));
        self.guest.keep_allocations();
        self.guest.kick(0);
        let status = self.nodes.await_status(self.node, "writes wait for room", |status| {
            status.writes.as_ref().is_some_and(|writes| writes.contains("the disk is full on node-a, node-b, node-c"))
        });
        assert_eq!((status.in_sync, status.writable), (3, false), "{status:#?}");
        self.writer.process.await_line("the guest's writes wait until there is room");
        write
    }

    /// Checks that the write goes on, and that no copy has left for it.
    fn finish(mut self, write: &Pending) {
        assert_eq!(u32::from(self.guest.finish(write).status), VIRTIO_BLK_S_OK);
        assert!(self.guest.read(PLACE, MIB) == pattern(99, MIB));
        assert!(self.guest.read(0, MIB) == pattern(0, MIB));
        self.nodes.await_status(self.node, "writes go on", |status| status.writable);
        let said = self.writer.process.said();
        assert!(!said.contains("no longer in sync"), "{said}");
        drop(self.guest);
        self.writer.process.terminate();
        self.nodes.assert_equal();
    }
}

#[test]
fn write_waits_until_all_full_nodes_have_room() {
    for node in [WITH_COPY, WITHOUT_COPY] {
        let mut fixture = Fixture::serving_on(node);
        let write = fixture.begin_write_without_room();
        assert!(fixture.guest.read(0, MIB) == pattern(0, MIB));
        fixture.guest.flush();
        // A paused machine does not wait for room.
        let base = fixture.guest.stop_queue(0);
        fixture.disks.iter().for_each(|disk| disk.resize(128 << 20));
        fixture.guest.share_memory();
        fixture.guest.start_queue(0, base);
        fixture.finish(&write);
    }
}

#[test]
fn guest_reads_after_all_full_replicas_have_restarted() {
    let mut fixture = Fixture::serving_on(WITHOUT_COPY);
    let write = fixture.begin_write_without_room();
    for _ in 0..RESTARTS {
        (0..PLAN.nodes).for_each(|node| fixture.nodes.kill_replica(node));
        (0..PLAN.nodes).for_each(|node| fixture.nodes.start_replica(node));
        assert!(fixture.guest.read(0, MIB) == pattern(0, MIB));
    }
    fixture.disks.iter().for_each(|disk| disk.resize(128 << 20));
    assert_eq!(u32::from(fixture.guest.finish(&write).status), VIRTIO_BLK_S_OK);
    assert!(fixture.guest.read(PLACE, MIB) == pattern(99, MIB));
}

#[test]
fn snapshot_is_deleted_on_full_nodes_after_the_machine_was_stopped() {
    let mut fixture = Fixture::serving_on(WITHOUT_COPY);
    fixture.nodes.volume(WITHOUT_COPY, "snapshot", &["monday"]).unwrap();
    let _waiting = fixture.begin_write_without_room();
    let Fixture { guest, writer, disks: _disks, nodes, .. } = fixture;
    drop(guest);
    writer.process.terminate();
    succeed(&mut nodes.image(WITH_COPY, "delete-snapshot", "monday"));
}

#[test]
fn discard_makes_room_on_full_nodes() {
    let mut fixture = Fixture::serving_on(WITH_COPY);
    let write = fixture.begin_write_without_room();
    let sectors = |mib: usize| (mib * MIB / 512) as u32;
    let status = fixture.guest.ranges(VIRTIO_BLK_T_DISCARD, &[(sectors(1).into(), sectors(WRITTEN_MIB - 1), 0)]);
    assert_eq!(u32::from(status), VIRTIO_BLK_S_OK);
    assert_eq!(u32::from(fixture.guest.finish(&write).status), VIRTIO_BLK_S_OK);
    assert!(fixture.guest.read(PLACE, MIB) == pattern(99, MIB));
    fixture.nodes.await_in_sync(WITH_COPY);
}

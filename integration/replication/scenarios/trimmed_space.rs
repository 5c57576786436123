//! Space that the guest has discarded while the disk has a snapshot is not sent like data.

use std::os::unix::fs::MetadataExt;
use std::path::Path;

use support::guest::Guest;
use support::networked::{Nodes, Plan, WITHOUT_UPKEEP};
use support::pattern::pattern;
use support::releases;
use virtio_bindings::virtio_blk::VIRTIO_BLK_T_DISCARD;

const MIB: usize = 1 << 20;
const SIZE_MIB: usize = 64;
const PLAN: Plan = Plan { nodes: 2, spares: 1, diskless: 1, size_bytes: (SIZE_MIB * MIB) as u64, ..Plan::USUAL };
const NEW_MEMBER: usize = 2;
/// The writer has no copy, so that each piece crosses the network twice.
const WRITER: usize = 3;

/// Adds a copy after a trim. Returns how many bytes the writer and the new member have received for it.
fn add_copy_after_trim(nodes: &mut Nodes) -> u64 {
    let writer = nodes.serve(WRITER, &[]);
    nodes.await_in_sync(WRITER);
    let mut guest = Guest::connect(&writer.socket);
    guest.stay();
    guest.write(0, &pattern(1, 2 * MIB));
    nodes.volume(WRITER, "snapshot", &["before"]).unwrap();
    // From the second MiB on, with a gap in each MiB: pieces have discarded sectors beside untouched ones.
    let sectors_per_mib = (MIB / 512) as u32;
    for mib in 1..SIZE_MIB as u64 {
        let range = (mib * u64::from(sectors_per_mib), sectors_per_mib - 8, 0);
        assert_eq!(guest.ranges(VIRTIO_BLK_T_DISCARD, &[range]), 0);
    }
    guest.flush();

    let received = |nodes: &Nodes| nodes.network.received_bytes(WRITER) + nodes.network.received_bytes(NEW_MEMBER);
    let before = received(nodes);
    nodes.volume(WRITER, "add-member", &[&nodes.member(NEW_MEMBER), "--wait"]).unwrap();
    let received_bytes = received(nodes) - before;

    let scrub = nodes.verify(WRITER, &[]).output().unwrap();
    assert!(scrub.status.success(), "{scrub:?}");
    assert!(stored_bytes(&nodes.copy(NEW_MEMBER)) < 8 * MIB as u64);
    drop(guest);
    writer.process.terminate();
    received_bytes
}

fn stored_bytes(path: &Path) -> u64 {
    match std::fs::read_dir(path) {
        Ok(entries) => entries.map(|entry| stored_bytes(&entry.unwrap().path())).sum(),
        Err(_) => path.metadata().unwrap().blocks() * 512,
    }
}

mod tier_upgrade {
    use super::*;

    #[test]
    fn replicas_of_the_last_release_get_no_bytes_for_discarded_space() {
        let mut nodes = Nodes::start(&PLAN);
        let writer = nodes.serve(WRITER, &[]);
        nodes.await_in_sync(WRITER);
        nodes.drop_sums(WRITER);
        writer.process.terminate();
        for node in 0..=NEW_MEMBER {
            nodes.restart_with_program(node, &releases::program());
        }
        let received_bytes = add_copy_after_trim(&mut nodes);
        assert!(received_bytes < 8 * MIB as u64, "{received_bytes} bytes for 2 MiB of data");
    }
}

mod tier_system {
    use super::*;

    #[test]
    fn resync_sends_no_bytes_for_discarded_space() {
        let received_bytes = add_copy_after_trim(&mut Nodes::start(&PLAN));
        assert!(received_bytes < 8 * MIB as u64, "{received_bytes} bytes for 2 MiB of data");
    }

    #[test]
    fn replicas_with_protocol_7_get_discarded_space_as_bytes() {
        let mut nodes = Nodes::start(&PLAN);
        for node in 0..=NEW_MEMBER {
            nodes.restart_with_protocol(node, WITHOUT_UPKEEP);
        }
        let received_bytes = add_copy_after_trim(&mut nodes);
        assert!(received_bytes > 60 * MIB as u64, "{received_bytes} bytes for 63 MiB of discarded space");
    }
}

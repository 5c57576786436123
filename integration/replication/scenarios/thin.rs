//! A job on a large, thin disk costs its data, and still finds a hole that should be data.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;

use rustix::fs::{FallocateFlags, SeekFrom};
use support::guest::Guest;
use support::model::BLOCK;
use support::networked::{Nodes, PATIENT, Plan, Writer, succeed};
use support::pattern::pattern;
use virtio_bindings::virtio_blk::VIRTIO_BLK_T_DISCARD;

const MIB: u64 = 1 << 20;
const GIB: u64 = 1 << 30;
const PLAN: Plan = Plan { spares: 1, diskless: 1, size_bytes: 200 * GIB, ..Plan::USUAL };
const SPARE: usize = 3;
const DISKLESS: usize = 4;
/// The blocks with data: at the ends of the disk, on both sides of the end of a survey, and far from all others.
const PLACES: [u64; 5] = [0, 16 * GIB - 4096, 16 * GIB, 77 * GIB + 20480, PLAN.size_bytes - 4096];

/// Serves the disk on a node, and writes the blocks at [`PLACES`].
fn serve_with_data(nodes: &mut Nodes, node: usize) -> (Writer, Guest) {
    let writer = nodes.serve(node, &PATIENT);
    nodes.await_in_sync(node);
    let mut guest = Guest::connect(&writer.socket);
    guest.stay();
    for place in PLACES {
        guest.write(place, &pattern(1, BLOCK));
    }
    guest.flush();
    (writer, guest)
}

fn discard(guest: &mut Guest, gibs: std::ops::Range<u64>) {
    for gib in gibs {
        assert_eq!(guest.ranges(VIRTIO_BLK_T_DISCARD, &[(gib * GIB / 512, (GIB / 512) as u32, 0)]), 0);
    }
    guest.flush();
}

/// Exports the disk on a node, and returns the places of the blocks that are not zeros. Each must have the guest's data.
fn exported_places(nodes: &Nodes, node: usize) -> Vec<u64> {
    succeed(&mut nodes.image(node, "export", "out"));
    let file = File::open(nodes.path("out")).unwrap();
    fs::remove_file(nodes.path("out")).unwrap();
    let mut places = Vec::new();
    let mut at = 0;
    while let Ok(place) = rustix::fs::seek(&file, SeekFrom::Data(at)) {
        let mut block = vec![0; BLOCK];
        file.read_exact_at(&mut block, place).unwrap();
        if block != [0; BLOCK] {
            assert!(block == pattern(1, BLOCK), "the block at {place}");
            places.push(place);
        }
        at = place + BLOCK as u64;
    }
    places
}

fn data_of(nodes: &Nodes, node: usize) -> File {
    File::options().write(true).open(nodes.copy(node).join("data")).unwrap()
}

fn punch(nodes: &Nodes, node: usize, place: u64) {
    let mode = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
    rustix::fs::fallocate(data_of(nodes, node), mode, place, BLOCK as u64).unwrap();
}

/// The places that a scrub reports.
fn scrub(nodes: &Nodes, node: usize, arguments: &[&str]) -> Vec<u64> {
    let output = nodes.verify(node, arguments).output().unwrap();
    let lines = String::from_utf8_lossy(&output.stdout);
    let found = lines.lines().filter_map(|line| match serde_json::from_str(line).unwrap() {
        admin::messages::ScrubLine::Found(found) => Some(found.offset),
        _ => None,
    });
    let places: Vec<u64> = found.collect();
    assert!(output.status.success() || !places.is_empty(), "{output:?}");
    places
}

/// One answer for each piece of the disk would be some 30 MiB.
fn assert_little_was_received(nodes: &Nodes, node: usize) {
    let received_bytes = nodes.network.received_bytes(node);
    assert!(received_bytes < 16 * MIB, "{received_bytes} bytes");
}

#[test]
fn import_and_export_without_a_copy_pass_over_holes_and_leave_no_old_data() {
    let mut nodes = Nodes::start(&PLAN);
    let (writer, guest) = serve_with_data(&mut nodes, 0);
    drop(guest);
    writer.process.terminate();
    assert_eq!(exported_places(&nodes, DISKLESS), PLACES);

    File::create(nodes.path("in")).unwrap().write_all_at(&pattern(1, BLOCK), 50 * GIB).unwrap();
    succeed(&mut nodes.image(DISKLESS, "import", "in"));
    assert_eq!(exported_places(&nodes, 1), [50 * GIB]);
    assert_little_was_received(&nodes, DISKLESS);
}

#[test]
fn hole_that_should_be_data_is_found_and_not_copied() {
    let mut nodes = Nodes::start(&PLAN);
    let (writer, guest) = serve_with_data(&mut nodes, 0);
    // The source of the new copy has lost a block, and only its checksum tells.
    punch(&nodes, 0, PLACES[3]);
    nodes.volume(0, "add-member", &[&nodes.member(SPARE), "--wait"]).unwrap();
    assert_eq!(scrub(&nodes, 0, &[]), [0; 0]);

    for node in 0..=SPARE {
        punch(&nodes, node, PLACES[4]);
    }
    assert_eq!(scrub(&nodes, 0, &[]), [PLACES[4]]);

    // Without checksums, only the other copies tell.
    nodes.drop_sums(0);
    punch(&nodes, 0, PLACES[3]);
    data_of(&nodes, 2).write_all_at(&[7; BLOCK], 150 * GIB).unwrap();
    assert_eq!(scrub(&nodes, 0, &["--repair"]), [PLACES[3], 150 * GIB]);
    drop(guest);
    writer.process.terminate();
    assert_eq!(exported_places(&nodes, 0), PLACES[..4]);
}

#[test]
fn comparison_after_a_crash_passes_over_holes() {
    for failure_mode in ["soft", "hard"] {
        let mut nodes = Nodes::start(&Plan { failure_mode, ..PLAN });
        let (writer, mut guest) = serve_with_data(&mut nodes, 0);
        let ranges: Vec<_> = (100..199).map(|gib| (gib * GIB / 512, (GIB / 512) as u32, 0)).collect();
        for range in if failure_mode == "hard" { &ranges[98..] } else { &ranges[..] } {
            assert_eq!(guest.ranges(VIRTIO_BLK_T_DISCARD, &[*range]), 0);
        }
        drop(writer);
        drop(guest);
        let before = nodes.network.received_bytes(1);
        let writer = nodes.serve(0, &PATIENT);
        nodes.await_in_sync(0);
        nodes.await_status(0, "the comparison", |status| status.unreconciled_regions == 0);
        let received_bytes = nodes.network.received_bytes(1) - before;
        let bytes_max = if failure_mode == "hard" { 128 << 10 } else { 2 * MIB };
        assert!(received_bytes < bytes_max, "{failure_mode}: {received_bytes} bytes");
        assert_eq!(scrub(&nodes, 0, &[]), [0; 0]);
        writer.process.terminate();
    }
}

mod tier_long {
    use super::*;

    #[test]
    fn new_copy_and_scrub_pass_over_what_was_discarded_above_snapshots() {
        let mut nodes = Nodes::start(&PLAN);
        // A snapshot of so large a disk needs a tenth of its file system free.
        let _room = [0, 1, 2].map(|node| nodes.move_to_memory(node, 4 * GIB));
        let (writer, mut guest) = serve_with_data(&mut nodes, 0);
        discard(&mut guest, 100..199);
        nodes.volume(0, "snapshot", &["monday"]).unwrap();
        discard(&mut guest, 16..60);
        nodes.volume(0, "snapshot", &["tuesday"]).unwrap();
        nodes.kill_replica(2);
        discard(&mut guest, 40..80);
        nodes.start_replica(2);
        nodes.await_in_sync(0);

        nodes.volume(0, "add-member", &[&nodes.member(SPARE), "--wait"]).unwrap();
        assert_eq!(scrub(&nodes, 0, &[]), [0; 0]);
        assert_little_was_received(&nodes, 0);
        assert_little_was_received(&nodes, SPARE);
        for snapshot in nodes.view().snapshots {
            let marks = |node| fs::read(nodes.copy(node).join(format!("layers/{}.marks", snapshot.layer.0))).unwrap();
            assert!(marks(0) == marks(2) && marks(0) == marks(SPARE), "the marks above {}", snapshot.name);
        }
        nodes.volume(0, "delete-snapshot", &["monday", "--wait"]).unwrap();
        drop(guest);
        writer.process.terminate();
        assert_eq!(exported_places(&nodes, SPARE), [PLACES[0], PLACES[1], PLACES[4]]);
    }
}

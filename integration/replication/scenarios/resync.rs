//! Resync sends little more than what the copy has missed, and holes.

use std::os::unix::fs::MetadataExt;

use support::guest::Guest;
use support::networked::{Nodes, Plan, Writer};
use support::pattern::pattern;
use support::request::{OK, WRITE_ZEROES};

/// Nodes with a writer on node-a and its guest.
struct Fixture {
    nodes: Nodes,
    writer: Writer,
    guest: Guest,
}

impl Fixture {
    fn new() -> Fixture {
        let mut nodes = Nodes::start(&Plan::USUAL);
        let writer = nodes.serve(0, &[]);
        nodes.await_in_sync(0);
        let mut guest = Guest::connect(&writer.socket);
        guest.stay();
        Fixture { nodes, writer, guest }
    }

    /// Runs `while_away` while node-b is down. Returns how many more bytes its resync takes than one after nothing was
    /// written.
    fn sent_after(&mut self, while_away: impl FnOnce(&mut Guest)) -> u64 {
        self.settle();
        let nothing = self.sent_to_returning(|_| ());
        self.sent_to_returning(while_away).saturating_sub(nothing)
    }

    fn sent_to_returning(&mut self, while_away: impl FnOnce(&mut Guest)) -> u64 {
        self.nodes.kill_replica(1);
        self.nodes.await_out_of_sync(0, 1);
        while_away(&mut self.guest);
        self.settle();
        let before = self.nodes.network.received_bytes(1);
        self.nodes.start_replica(1);
        self.nodes.await_in_sync(0);
        let sent = self.nodes.network.received_bytes(1) - before;
        self.settle();
        sent
    }

    /// Makes everything durable, and waits until no copy has a region of which it may have lost something.
    fn settle(&mut self) {
        self.guest.flush();
        self.nodes.await_settled(0);
    }

    fn end(self) {
        let Fixture { nodes, writer, guest } = self;
        drop(guest);
        writer.process.terminate();
        nodes.assert_equal();
        let blocks = |node| nodes.copy(node).join("data").metadata().unwrap().blocks();
        // What a file takes depends a little on how it was written.
        assert!(blocks(1).abs_diff(blocks(0)) * 512 <= MIB, "{} and {} blocks of 512", blocks(0), blocks(1));
    }
}

#[test]
fn resync_sends_only_written_regions() {
    let mut fixture = Fixture::new();
    fixture.guest.write(0, &pattern(1, 64 << 20));
    let sent = fixture.sent_after(|guest| guest.write(12 * MIB, &pattern(2, 8 << 20)));
    assert!((8 * MIB..9 * MIB).contains(&sent), "{sent} bytes were sent for 8 MiB");
    fixture.end();
}

mod tier_system {
    use super::*;

    #[test]
    fn resync_sends_holes_as_holes() {
        let mut fixture = Fixture::new();
        // Little in every region of a thin volume.
        let sent = fixture.sent_after(|guest| {
            for region in 0..16 {
                guest.write(region * 4 * MIB + MIB, &pattern(region, 64 << 10));
            }
        });
        // A piece of 256 KiB is sent as a whole unless all of it is zeros.
        assert!((MIB..5 * MIB).contains(&sent), "{sent} bytes were sent for 1 MiB in 16 pieces");

        // Space that was in use and is freed.
        fixture.guest.write(16 * MIB, &pattern(3, 16 << 20));
        let sent = fixture.sent_after(|guest| {
            let sectors = (16 * MIB / 512) as u32;
            assert_eq!(guest.ranges(WRITE_ZEROES, &[(16 * MIB / 512, sectors, 1)]), OK);
        });
        assert!(sent < MIB, "{sent} bytes were sent for a hole of 16 MiB");
        fixture.end();
    }
}

const MIB: u64 = 1 << 20;

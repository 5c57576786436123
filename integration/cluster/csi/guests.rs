//! Guests that use a volume while a test changes its copies.

use std::thread;
use std::time::Duration;

use csi::messages::NodeStageVolumeRequest;
use support::clones::{assert_reads, change};
use support::guest::Guest;

use super::fixture::Fixture;

impl Fixture {
    /// Stages a volume on a node, and connects a guest.
    pub fn boot(&self, node: usize, id: &str) -> Guest {
        self.boot_by(node, &self.stage_request(id))
    }

    /// The same with any request.
    pub fn boot_by(&self, node: usize, request: &NodeStageVolumeRequest) -> Guest {
        let before = self.disks(node);
        self.node(node).succeed::<()>("Node/NodeStageVolume", request);
        let disk = self.disks(node).into_iter().find(|disk| !before.contains(disk));
        let mut guest = Guest::connect(&disk.expect("a new disk").join("blk"));
        guest.stay();
        guest
    }
}

/// Runs `work` while the guest writes to a disk with this content, and compares. Returns the last content.
pub fn verify_during(guest: &mut Guest, mut content: Vec<u8>, work: impl FnOnce() + Send) -> Vec<u8> {
    thread::scope(|scope| {
        let worker = scope.spawn(work);
        for seed in 0.. {
            change(guest, &mut content, seed);
            assert_reads(guest, &content[..3 << 20]);
            if worker.is_finished() {
                break;
            }
            thread::sleep(Duration::from_millis(200));
        }
        worker.join().expect("the work");
    });
    assert_reads(guest, &content);
    content
}

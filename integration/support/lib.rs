//! What the tests of this package and the benchmarks share: a served volume on one side, and on the other a front end
//! that drives its own split virtqueues, so that a test decides every byte that the device sees.
//!
//! Most tests use four types. A [`volume::Volume`] is a folder on disk with its key. A [`served::Served`] is a `sealblk
//! serve` process for it. A [`guest::Guest`] is a front end that has negotiated, shared memory and started rings. A
//! [`request::Request`] is one virtio-blk request, in any layout of descriptors. [`message::Wire`] sends arbitrary
//! bytes.
//!
//! Nothing here skips: a missing tool fails the test that needs it.

pub mod archive;
pub mod backend;
pub mod ciphertext;
pub mod clones;
pub mod cluster;
pub mod configuration;
pub mod confined;
pub mod content;
pub mod copiers;
pub mod counting;
pub mod dirty_log;
pub mod escape;
pub mod exporter;
pub mod features;
pub mod forger;
pub mod gentle_load;
pub mod guest;
pub mod helm;
pub mod host;
pub mod host_pairs;
pub mod images;
pub mod killed;
pub mod loopback;
pub mod machine;
pub mod mapped;
pub mod memory;
pub mod message;
pub mod migration;
pub mod model;
pub mod monitor;
pub mod mounted;
pub mod network;
pub mod networked;
pub mod nodes;
pub mod paths;
pub mod pattern;
pub mod paused_export;
pub mod process;
pub mod proxy;
pub mod releases;
pub mod request;
pub mod reverts;
pub mod ring;
pub mod room;
pub mod rot;
pub mod search;
pub mod served;
pub mod serving;
pub mod site;
pub mod snapshot_reads;
pub mod snapshots;
pub mod terminal;
pub mod timing;
pub mod views;
pub mod volume;
pub mod workload;

use std::time::{Duration, Instant};

/// How long a test waits for something that must happen before it fails. Far longer than it takes on an overloaded
/// machine: this only ends a test that hangs.
pub const PATIENCE: Duration = Duration::from_secs(180);

/// Waits until `condition` holds, and fails after [`PATIENCE`]. Leaves most of the processor to what it waits for.
pub fn wait_until(what: &str, mut condition: impl FnMut() -> bool) {
    let began = Instant::now();
    loop {
        let start = Instant::now();
        if condition() {
            return;
        }
        assert!(began.elapsed() < PATIENCE, "{what} did not come");
        // A look that starts a program takes processor time from what the test waits for.
        let look = start.elapsed();
        let pause = (began.elapsed() / 5).min(Duration::from_secs(1)).clamp(look, look * 4);
        std::thread::sleep(pause.max(Duration::from_millis(20)));
    }
}

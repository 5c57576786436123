//! Watches the free space on a copy's file system.
//!
//! If a write fails after the replica has answered it early, the whole copy fails. So while the disk is nearly full,
//! the replica answers writes only when they are done. A write that finds no space is then simply refused, and the copy
//! stays in sync.

use std::time::{Duration, Instant};

use super::room::free_bytes;
use crate::copy::OpenCopy;

/// Measures the free space of a connection's copy, at most once in an [`INTERVAL`].
#[derive(Default)]
pub struct RoomWatch {
    measured: Option<Instant>,
}

impl RoomWatch {
    /// Tells the copy whether its disk is nearly full, unless this was done a moment ago.
    pub fn look(&mut self, copy: &OpenCopy) {
        if let Some(measured) = self.measured
            && measured.elapsed() < INTERVAL
        {
            return;
        }
        self.measured = Some(Instant::now());
        let has_room = free_bytes(copy.dir()).is_ok_and(|free_bytes| free_bytes >= SHORT_BELOW_BYTES);
        copy.replica().set_short_of_room(!has_room);
    }
}

const INTERVAL: Duration = Duration::from_millis(10);
/// The free space below which a disk counts as nearly full: more than it can write between two measurements.
const SHORT_BELOW_BYTES: u64 = 64 << 20;

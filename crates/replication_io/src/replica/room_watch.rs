//! Watches how much room a copy's file system has left.
//!
//! A write that a replica has answered early must not fail, or the copy fails with it. So a replica waits for the disk while the disk is
//! nearly full. Then a write without room is refused, and the copy stays in sync.

use std::time::{Duration, Instant};

use super::room::free_bytes;
use crate::copy::OpenCopy;

/// When a connection has measured the room of its copy last.
#[derive(Default)]
pub struct RoomWatch {
    measured: Option<Instant>,
}

impl RoomWatch {
    /// Tells the copy whether its disk is nearly full, unless this was done a moment ago.
    pub fn look(&mut self, copy: &OpenCopy) {
        if self.measured.is_some_and(|measured| measured.elapsed() < INTERVAL) {
            return;
        }
        self.measured = Some(Instant::now());
        let has_room = free_bytes(copy.dir()).is_ok_and(|free_bytes| free_bytes >= SHORT_BELOW_BYTES);
        copy.replica().set_short_of_room(!has_room);
    }
}

const INTERVAL: Duration = Duration::from_millis(10);
/// More than a disk can write between two measurements.
const SHORT_BELOW_BYTES: u64 = 64 << 20;

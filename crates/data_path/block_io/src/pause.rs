//! Keeps a guest's new requests in their rings for a moment, so that several disks get their snapshots at one instant.
//!
//! A queue asks after it has read a request. So each request that it takes was made before the pause began.

use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use process::locks::lock;
use process::wait::{FOREVER, poll_until};

/// How often a paused queue looks whether it may go on.
pub const LOOK_INTERVAL: Duration = Duration::from_millis(1);

/// The pauses of one disk, shared by its queues.
#[derive(Default)]
pub struct Pauses {
    /// False while `ends` is empty, so that a queue usually pays one load.
    has_any: AtomicBool,
    /// When each pause ends at the latest.
    ends: Mutex<Vec<Instant>>,
}

/// One pause. Dropping it lets the queues go on.
pub struct Pause<'a> {
    pauses: &'a Pauses,
    end: Instant,
}

impl Pauses {
    /// Begins a pause. The queues go on at `end`, even if the caller hangs.
    pub fn begin(&self, end: Instant) -> Pause<'_> {
        let mut ends = lock(&self.ends);
        ends.push(end);
        self.has_any.store(true, Ordering::SeqCst);
        Pause { pauses: self, end }
    }

    /// Whether new requests have to wait.
    #[inline]
    pub fn are_in_force(&self) -> bool {
        self.has_any.load(Ordering::SeqCst) && self.has_unexpired()
    }

    /// Blocks while new requests have to wait.
    pub fn await_end(&self) {
        poll_until(LOOK_INTERVAL, FOREVER, || !self.are_in_force());
    }

    #[cold]
    fn has_unexpired(&self) -> bool {
        lock(&self.ends).iter().any(|end| Instant::now() < *end)
    }
}

impl Pause<'_> {
    /// Whether the pause has held all new requests until now.
    pub fn has_lasted(&self) -> bool {
        Instant::now() < self.end
    }
}

impl Drop for Pause<'_> {
    fn drop(&mut self) {
        let mut ends = lock(&self.pauses.ends);
        if let Some(own) = ends.iter().position(|end| *end == self.end) {
            ends.swap_remove(own);
        }
        self.pauses.has_any.store(!ends.is_empty(), Ordering::SeqCst);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_wait_until_the_last_pause_is_dropped_or_has_expired() {
        let pauses = Pauses::default();
        let expired = pauses.begin(Instant::now());
        assert!(!pauses.are_in_force() && !expired.has_lasted());
        let later = Instant::now() + Duration::from_secs(3600);
        let [first, second] = [pauses.begin(later), pauses.begin(later)];
        drop(first);
        assert!(pauses.are_in_force() && second.has_lasted());
        drop(second);
        assert!(!pauses.are_in_force());
    }
}

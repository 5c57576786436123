//! Measures where a request spends its time. Reading the clock is expensive relative to a request, so only a few
//! requests are measured, one at a time.

use std::time::{Duration, Instant};

use super::{RequestQueue, Target};
use crate::statistics::Times;

/// The times of the one request that is being measured.
pub(super) struct Measurement {
    key: usize,
    cipher: Duration,
    /// When the engine got the first piece, or the request began to wait for a buffer.
    submitted: Option<Instant>,
    /// When the engine returned the last piece.
    returned: Option<Instant>,
}

impl Measurement {
    fn of(key: usize) -> Measurement {
        Measurement { key, cipher: Duration::ZERO, submitted: None, returned: None }
    }

    /// The present time if request `key` is being measured, otherwise None.
    #[inline]
    pub(super) fn look(&self, key: usize) -> Option<Instant> {
        if key == self.key { Some(Instant::now()) } else { None }
    }

    #[inline]
    pub(super) fn submitted(&mut self, key: usize) {
        if key == self.key && self.submitted.is_none() {
            self.submitted = Some(Instant::now());
        }
    }

    #[inline]
    pub(super) fn returned(&mut self, key: usize) {
        if key == self.key {
            self.returned = Some(Instant::now());
        }
    }

    /// Stops measuring a request that has found the disk full. That wait is counted separately.
    pub(super) fn parked(&mut self, key: usize) {
        if key == self.key {
            *self = Measurement::default();
        }
    }

    /// Adds the time since `began` to the request's time in the cipher.
    #[inline]
    pub(super) fn ciphered(&mut self, began: Option<Instant>) {
        if let Some(began) = began {
            self.cipher += began.elapsed();
        }
    }
}

impl Default for Measurement {
    fn default() -> Measurement {
        Measurement::of(NONE)
    }
}

impl<D: Target, T> RequestQueue<D, T> {
    /// Measures the request that is started next.
    pub fn measure_next(&mut self) {
        self.measurement = Measurement::of(self.requests.vacant_key());
    }

    /// The times of the measured request, which has ended. None if it has waited for room on the disk.
    pub fn measured(&mut self) -> Option<Times> {
        let Measurement { key, cipher, submitted, returned } = std::mem::take(&mut self.measurement);
        let storage = submitted.zip(returned).map(|(from, to)| to.saturating_duration_since(from));
        (key != NONE).then(|| Times { cipher, storage: storage.unwrap_or_default() })
    }

    /// Returns how long requests have waited for free space on the disk since the last call.
    pub fn take_room_time(&mut self) -> Duration {
        std::mem::take(&mut self.parked.time)
    }
}

/// No request has this key.
const NONE: usize = usize::MAX;

//! The pace of a job that runs beside a guest.
//!
//! The job pauses after each step. Beside a busy guest it takes one part of the time in sixteen, so the guest loses no more
//! than that even if it gets nothing done during a step. The pauses are shorter beside a guest that has little to do, and
//! where the job would otherwise fall below its lowest rate.

use std::ops::RangeInclusive;
use std::time::{Duration, Instant};

use super::PIECE_BYTES;

/// Decides how long a job pauses.
pub struct Pace<'a> {
    /// The lowest and the highest rate, in bytes a second. The highest one prevails.
    rates: RangeInclusive<u64>,
    /// Returns how many requests the guest has made so far.
    requests: &'a dyn Fn() -> u64,
    counted_at: Instant,
    counted: u64,
    /// How busy the guest is, from 0 to 1. `None` before the first step has ended.
    load: Option<f64>,
    load_min: f64,
}

impl<'a> Pace<'a> {
    pub fn full_speed() -> Pace<'a> {
        Pace::beside_guest(u64::MAX..=u64::MAX, &|| 0)
    }

    /// A pace within `rates`, in bytes a second. `requests` returns how many requests the guest has made so far.
    pub fn beside_guest(rates: RangeInclusive<u64>, requests: &'a dyn Fn() -> u64) -> Pace<'a> {
        Pace { rates, requests, counted_at: Instant::now(), counted: requests(), load: None, load_min: 0.0 }
    }

    /// Leaves half of the time to the guests of other processes, even beside an idle guest.
    pub fn at_half_time(self) -> Pace<'a> {
        Pace { load_min: 1.0 / PAUSE_PER_STEP, ..self }
    }

    /// The most pieces in a step, so that the guest does not wait behind a long burst.
    pub(super) fn step_pieces(&self) -> usize {
        let is_idle = self.load.is_some_and(|load| load < IDLE_LOAD);
        let rate = if is_idle { self.rates.end() } else { self.rates.start().min(self.rates.end()) };
        (rate / PIECE_BYTES / STEPS_PER_SECOND_MIN).max(1) as usize
    }

    /// The pause after a step that has moved `bytes`, and has ended `now`.
    pub(super) fn pause_after(&mut self, bytes: u64, took: Duration, now: Instant) -> Duration {
        let for_guest = took.mul_f64(PAUSE_PER_STEP * self.load(now).max(self.load_min));
        let at_rate = |rate: u64| Duration::from_secs_f64(bytes as f64 / rate.max(1) as f64).saturating_sub(took);
        for_guest.min(at_rate(*self.rates.start())).max(at_rate(*self.rates.end()))
    }

    fn load(&mut self, now: Instant) -> f64 {
        let time = now.saturating_duration_since(self.counted_at);
        if let Some(load) = self.load
            && time < COUNT_INTERVAL
        {
            return load;
        }
        let earlier = std::mem::replace(&mut self.counted, (self.requests)());
        self.counted_at = now;
        let since = self.counted.saturating_sub(earlier) as f64;
        let of_busy_guest = time.as_secs_f64() * BUSY_REQUESTS_PER_SECOND;
        *self.load.insert(since / of_busy_guest.max(since).max(1.0))
    }
}

/// Beside a busy guest, a pause is this many times as long as the step before it.
const PAUSE_PER_STEP: f64 = 15.0;
/// A guest counts as fully busy from this rate on.
const BUSY_REQUESTS_PER_SECOND: f64 = 500.0;
/// A guest counts as idle below this load. One that waits for each of its requests makes few of them beside large steps.
const IDLE_LOAD: f64 = 0.02;
const COUNT_INTERVAL: Duration = Duration::from_millis(100);
const STEPS_PER_SECOND_MIN: u64 = 16;

//! The pace of work that runs beside a guest on the same disk: a merge, or the fill of a clone.
//!
//! The work goes in steps, and pauses after each. Beside a busy guest it takes one part of the time in sixteen, so the
//! guest loses no more than that even if it gets nothing done during a step. The pauses are shorter beside a guest that
//! has little to do, and where the work would otherwise fall below its lowest rate.

use std::time::{Duration, Instant};

/// Decides how long background work pauses.
pub struct BackgroundPace {
    /// The guest's requests when they were last counted.
    counted: Option<RequestCount>,
    /// How busy the guest is, from 0 to 1.
    load: f64,
}

#[derive(Clone, Copy)]
struct RequestCount {
    at: Instant,
    requests: u64,
}

/// One finished step of background work.
#[derive(Clone, Copy)]
pub struct WorkStep {
    /// How much of the disk the step has worked through.
    pub bytes: u64,
    pub took: Duration,
}

impl Default for BackgroundPace {
    /// The guest counts as busy until its requests have been counted twice.
    fn default() -> BackgroundPace {
        BackgroundPace { counted: None, load: 1.0 }
    }
}

impl BackgroundPace {
    /// Records how many requests the guest has made so far.
    pub fn count(&mut self, now: Instant, requests: u64) {
        let Some(earlier) = self.counted.replace(RequestCount { at: now, requests }) else { return };
        let since = requests.saturating_sub(earlier.requests) as f64;
        let of_busy_guest = (now - earlier.at).as_secs_f64() * BUSY_REQUESTS_PER_SECOND;
        self.load = since / of_busy_guest.max(since).max(1.0);
    }

    /// The pause after a step. `rate_min` is the lowest rate of the work, in bytes a second.
    pub fn pause_after(&self, step: WorkStep, rate_min: u64) -> Duration {
        let for_guest = step.took.mul_f64(PAUSE_PER_STEP * self.load);
        let at_lowest_rate = Duration::from_secs_f64(step.bytes as f64 / rate_min.max(1) as f64);
        for_guest.min(at_lowest_rate.saturating_sub(step.took))
    }
}

/// Beside a busy guest, a pause is this many times as long as the step before it.
const PAUSE_PER_STEP: f64 = 15.0;
/// A guest counts as fully busy from this rate on.
const BUSY_REQUESTS_PER_SECOND: f64 = 500.0;

#[cfg(test)]
mod tests {
    use super::*;

    const STEP: WorkStep = WorkStep { bytes: 1 << 20, took: Duration::from_millis(2) };

    fn beside_guest(requests_per_second: u64) -> BackgroundPace {
        let mut pace = BackgroundPace::default();
        let began = Instant::now();
        pace.count(began, 70);
        pace.count(began + Duration::from_secs(1), 70 + requests_per_second);
        pace
    }

    #[test]
    fn pause_grows_with_the_load_of_the_guest() {
        let pause_ms = |requests| beside_guest(requests).pause_after(STEP, 0).as_secs_f64() * 1000.0;
        assert_eq!([0, 50, 500, 50_000].map(pause_ms).map(f64::round), [0.0, 3.0, 30.0, 30.0]);
    }

    #[test]
    fn lowest_rate_shortens_the_pause() {
        let pace = beside_guest(50_000);
        assert_eq!(pace.pause_after(STEP, 100 << 20), Duration::from_millis(8));
        assert_eq!(pace.pause_after(STEP, u64::MAX), Duration::ZERO);
    }
}

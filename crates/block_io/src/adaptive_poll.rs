//! How long a queue's thread polls before it sleeps.
//!
//! Sleeping costs a kick from the driver and a wake-up of the thread, far more than a look at a ring in memory. Polling
//! pays when the next event comes soon, and burns a core when it does not.
//!
//! The thread waits for two things in turn: for the **disk**, or other copies, while something is in flight, and for
//! the **driver**, which follows a completion with its next request. Recent waits of each kind predict the next. The
//! thread polls only if both together, a whole round, stay well within the limit: then a wake-up would be a good part
//! of the round. With a slower disk, or a driver that has little to do, it sleeps at once. One poll never takes longer
//! than the limit.

use std::time::{Duration, Instant};

/// Decides between polling and sleeping, for one thread.
#[derive(Clone, Debug)]
pub struct AdaptivePoll {
    limit: Duration,
    driver: Wait,
    disk: Wait,
}

/// One kind of wait.
#[derive(Clone, Debug, Default)]
struct Wait {
    /// Moving average of recent waits. None until the first wait has ended.
    expected: Option<Duration>,
    /// When the present wait began.
    since: Option<Instant>,
    /// True if the thread has slept during the present wait.
    slept: bool,
}

impl AdaptivePoll {
    /// Creates a policy that polls for at most `limit` at a time. With zero, the thread always sleeps at once.
    pub fn new(limit: Duration) -> Self {
        Self { limit, driver: Wait::default(), disk: Wait::default() }
    }

    /// Records that the driver has sent a request.
    pub fn requested(&mut self, now: Instant) {
        // Had the thread slept, the driver's kick and the wake-up took part of the time.
        self.driver.end(now, self.limit, WAKE_UP);
    }

    /// Records a completion by the disk, which begins the wait for the driver's next request.
    pub fn completed(&mut self, now: Instant) {
        self.disk.end(now, self.limit, Duration::ZERO);
        if !self.limit.is_zero() {
            self.driver.begin(now);
        }
    }

    /// Whether to poll again rather than sleep. Call this whenever the thread has found no work. `in_flight` says
    /// whether the disk is busy.
    pub fn should_poll(&mut self, in_flight: bool) -> bool {
        if self.limit.is_zero() {
            return false;
        }
        let now = Instant::now();
        if in_flight && self.disk.since.is_none() {
            self.disk.begin(now);
        }
        let Some(driver) = self.driver.expected else { return false };
        // Polling for the driver spares a kick and a wake-up, polling for the disk only a wake-up.
        if driver + self.disk.expected.unwrap_or_default() * 2 > self.limit {
            return false;
        }
        let is_near = self.driver.is_near(now, self.limit) || in_flight && self.disk.is_near(now, self.limit);
        if is_near {
            std::hint::spin_loop();
        }
        is_near
    }

    /// The thread is about to sleep.
    pub fn sleeping(&mut self) {
        self.driver.slept = true;
        self.disk.slept = true;
    }
}

impl Wait {
    fn begin(&mut self, now: Instant) {
        self.since = Some(now);
        self.slept = false;
    }

    fn end(&mut self, now: Instant, limit: Duration, cost_of_sleep: Duration) {
        let Some(since) = self.since.take() else { return };
        let mut took = now - since;
        if self.slept {
            took = took.saturating_sub(cost_of_sleep);
        }
        // The cap keeps one very long wait from dominating the average.
        let took = took.min(limit * 4);
        self.expected = Some(self.expected.map_or(took, |expected| (expected * 3 + took) / 4));
    }

    /// Whether the wait is likely to end soon: it has not lasted much longer than expected.
    fn is_near(&self, now: Instant, limit: Duration) -> bool {
        let (Some(since), expected) = (self.since, self.expected.unwrap_or(limit)) else { return false };
        now - since < (expected * 2 + POLL_MIN).min(limit)
    }
}

/// The longest time that a kick and a wake-up take. The worst case is under a hypervisor, with idle CPUs.
const WAKE_UP: Duration = Duration::from_micros(30);
/// The shortest useful poll: a shorter one is over before anything can happen.
const POLL_MIN: Duration = Duration::from_micros(4);

#[cfg(test)]
mod tests {
    use super::*;

    const LIMIT: Duration = Duration::from_secs(10);

    /// After rounds in which driver and disk took this long.
    fn after_rounds(limit: Duration, driver: Duration, disk: Duration) -> AdaptivePoll {
        let mut poll = AdaptivePoll::new(limit);
        let ago = |duration| Instant::now().checked_sub(duration).unwrap();
        for _ in 0..20 {
            poll.driver.begin(ago(driver));
            poll.requested(Instant::now());
            poll.disk.begin(ago(disk));
            poll.disk.end(Instant::now(), limit, Duration::ZERO);
        }
        poll
    }

    #[test]
    fn zero_limit_never_polls() {
        let mut poll = AdaptivePoll::new(Duration::ZERO);
        for _ in 0..10 {
            poll.completed(Instant::now());
            assert!(!poll.should_poll(false));
            assert!(!poll.should_poll(true));
            poll.sleeping();
            poll.requested(Instant::now());
        }
    }

    #[test]
    fn first_request_is_not_polled_for() {
        let mut poll = AdaptivePoll::new(LIMIT);
        poll.completed(Instant::now());
        assert!(!poll.should_poll(false));
    }

    #[test]
    fn short_rounds_are_polled_for_driver_and_disk() {
        let mut poll = after_rounds(LIMIT, LIMIT / 8, LIMIT / 8);
        assert!(!poll.should_poll(false), "no wait has begun");
        assert!(poll.should_poll(true), "the disk is busy");
        poll.completed(Instant::now());
        assert!(poll.should_poll(false), "the driver has a completion to answer");
    }

    #[test]
    fn slow_driver_or_disk_is_not_polled_for() {
        for (driver, disk) in [(LIMIT * 2, Duration::ZERO), (Duration::ZERO, LIMIT * 2), (LIMIT / 2, LIMIT / 3)] {
            let mut poll = after_rounds(LIMIT, driver, disk);
            poll.completed(Instant::now());
            assert!(!poll.should_poll(false), "{driver:?} {disk:?}");
            assert!(!poll.should_poll(true), "{driver:?} {disk:?}");
        }
    }

    #[test]
    fn polling_ends_when_the_driver_is_late() {
        let mut poll = after_rounds(LIMIT, LIMIT / 8, Duration::ZERO);
        poll.driver.begin(Instant::now().checked_sub(LIMIT / 3).unwrap());
        assert!(!poll.should_poll(false));
    }

    #[test]
    fn polling_resumes_a_few_short_rounds_after_a_long_pause() {
        let mut poll = after_rounds(LIMIT, Duration::ZERO, Duration::ZERO);
        poll.driver.begin(Instant::now().checked_sub(LIMIT * 4).unwrap());
        poll.requested(Instant::now());
        for _ in 0..6 {
            poll.completed(Instant::now());
            poll.requested(Instant::now());
        }
        poll.completed(Instant::now());
        assert!(poll.should_poll(false));
    }
}

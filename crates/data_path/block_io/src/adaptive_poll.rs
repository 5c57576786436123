//! How long a queue's thread polls before it sleeps.
//!
//! Sleeping costs a kick from the driver and a wake-up of the thread, far more than a look at a ring in memory. Polling
//! pays when the next event comes soon, and burns a core when it does not.
//!
//! The thread waits for two things in turn: for the **disk**, or other copies, while something is in flight, and for
//! the **driver**, which follows a completion with its next request. Recent waits of each kind predict the next. The
//! thread polls for a driver that answers quickly, and then also for a quick disk. Beside a driver that has little to do,
//! it sleeps at once. One poll never takes longer than the limit.
//!
//! The thread polls only on a core that no other thread wants. It offers its core to others at each look, and does not
//! poll for a while when one of them has taken the offer.

use std::thread;
use std::time::{Duration, Instant};

/// Decides between polling and sleeping, for one thread.
#[derive(Clone, Debug)]
pub struct AdaptivePoll {
    limit: Duration,
    driver: Wait,
    disk: Wait,
    core: Core,
}

/// What the thread knows about the demand for its core.
#[derive(Clone, Debug, Default)]
struct Core {
    /// The time until which the core counts as wanted by other threads.
    wanted_until: Option<Instant>,
    /// How long polling paused the last time.
    pause: Duration,
    /// The offers since the last long turn of another thread.
    untaken_offers: u32,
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
        Self { limit, driver: Wait::default(), disk: Wait::default(), core: Core::default() }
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
        if driver * DRIVER_WEIGHT > self.limit || self.core.is_wanted(now) {
            return false;
        }
        let is_disk_quick = self.disk.expected.unwrap_or_default() <= self.limit;
        let is_disk_near = in_flight && is_disk_quick && self.disk.is_near(now, self.limit);
        let is_near = is_disk_near || self.driver.is_near(now, self.limit);
        if is_near {
            thread::yield_now();
            self.core.returned(now, Instant::now());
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

impl Core {
    fn is_wanted(&self, now: Instant) -> bool {
        self.wanted_until.is_some_and(|until| now < until)
    }

    /// Records that the thread runs again, after it has offered its core to others at `offered`.
    ///
    /// A thread that sleeps gets its core back at once when it is woken, and one that has offered it does not. So the
    /// pause grows quickly while long turns recur. A single long turn, such as the hypervisor's, causes no pause.
    fn returned(&mut self, offered: Instant, now: Instant) {
        let lost = now - offered;
        if lost <= SHORT_TURN {
            self.untaken_offers = self.untaken_offers.saturating_add(1);
            return;
        }
        let has_recurred = self.untaken_offers < OFFERS_OF_FREE_CORE;
        self.pause = if has_recurred { (self.pause * PAUSE_GROWTH).max(lost).min(PAUSE_MAX) } else { Duration::ZERO };
        self.untaken_offers = 0;
        self.wanted_until = Some(now + self.pause);
    }
}

/// How many times the wait for the driver counts. A driver that pauses between requests does not wait for the disk, so
/// it gains little from polling.
const DRIVER_WEIGHT: u32 = 4;
/// The longest turn of another thread that does not make the core count as wanted. Interrupts take such turns, and so
/// does the driver when it answers a completion.
const SHORT_TURN: Duration = Duration::from_micros(200);
/// After this many offers without a long turn, about a millisecond of polling, the core counts as free again.
const OFFERS_OF_FREE_CORE: u32 = 2000;
/// By how much the pause grows with each long turn that recurs.
const PAUSE_GROWTH: u32 = 4;
const PAUSE_MAX: Duration = Duration::from_secs(1);
/// The longest time that a kick and a wake-up take. The worst case is under a hypervisor, with idle CPUs.
const WAKE_UP: Duration = Duration::from_micros(30);
/// The shortest useful poll: a shorter one is over before anything can happen.
const POLL_MIN: Duration = Duration::from_micros(4);

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, Ordering};

    use rustix::thread::{CpuSet, sched_getcpu, sched_setaffinity};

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
        // Other tests may have taken the core meanwhile.
        poll.core = Core::default();
        poll.completed(Instant::now());
        assert!(poll.should_poll(false), "the driver has a completion to answer");
    }

    #[test]
    fn nothing_is_polled_for_beside_a_slow_driver() {
        for (driver, disk) in [(LIMIT * 2, Duration::ZERO), (LIMIT / 2, LIMIT / 3)] {
            let mut poll = after_rounds(LIMIT, driver, disk);
            poll.completed(Instant::now());
            assert!(!poll.should_poll(false), "{driver:?} {disk:?}");
            assert!(!poll.should_poll(true), "{driver:?} {disk:?}");
        }
    }

    #[test]
    fn only_the_driver_is_polled_for_beside_a_slow_disk() {
        let mut poll = after_rounds(LIMIT, LIMIT / 8, LIMIT * 2);
        assert!(!poll.should_poll(true), "the disk is slow");
        poll.completed(Instant::now());
        assert!(poll.should_poll(false), "the driver has a completion to answer");
    }

    #[test]
    fn pause_grows_while_long_turns_recur_and_ends_on_a_free_core() {
        let offered = Instant::now();
        let turn = Duration::from_millis(3);
        let mut core = Core::default();
        let pauses = [(); 7].map(|()| {
            core.returned(offered, offered + turn);
            core.pause.as_millis()
        });
        assert_eq!(pauses, [3, 12, 48, 192, 768, 1000, 1000]);
        assert!(core.is_wanted(offered + PAUSE_MAX));
        assert!(!core.is_wanted(offered + turn + PAUSE_MAX));

        for _ in 0..OFFERS_OF_FREE_CORE {
            core.returned(offered, offered + SHORT_TURN);
        }
        core.returned(offered, offered + turn);
        assert!(!core.is_wanted(offered + turn), "a single long turn has paused polling");
    }

    #[test]
    fn polling_ends_on_a_core_that_a_busy_thread_shares() {
        let mut only_core = CpuSet::new();
        only_core.set(sched_getcpu());
        // The busy thread inherits the core.
        sched_setaffinity(None, &only_core).unwrap();
        let is_over = AtomicBool::new(false);
        let mut poll = after_rounds(LIMIT, LIMIT / 8, LIMIT / 3);
        let began = Instant::now();
        thread::scope(|scope| {
            scope.spawn(|| {
                while !is_over.load(Ordering::Relaxed) {
                    std::hint::spin_loop();
                }
            });
            while poll.should_poll(true) {}
            is_over.store(true, Ordering::Relaxed);
        });
        assert!(began.elapsed() < LIMIT / 2, "polling went on until the disk was late");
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
        for _ in 0..12 {
            poll.completed(Instant::now());
            poll.requested(Instant::now());
        }
        poll.completed(Instant::now());
        assert!(poll.should_poll(false));
    }
}

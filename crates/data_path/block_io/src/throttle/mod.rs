//! Limits how many requests and bytes a guest moves in a second, over all queues of its disk.
//!
//! The queues share leaky [`Bucket`]s, which drain at the rates of the limits. A queue takes requests first and pays
//! afterwards: it pours their cost into the buckets, one **turn** (some milliseconds' worth) at a time. The queue then
//! takes no more requests until the buckets have room again. So a request may be larger than any burst, and queues that
//! exceed the limit get equal shares, whatever the number and size of their requests.
//!
//! Throttled requests wait in the ring while their queue's thread sleeps. Only that thread uses the queue's
//! [`Allowance`].

mod settings;

use std::sync::Mutex;
use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::time::{Duration, Instant};

use process::locks::lock;
pub use settings::{IoLimits, LimitsError};

/// The limits of one disk, shared by its queues.
pub struct Throttle {
    /// Generation number of the limits; 0 while there are none. Written only when the limits change, so a queue without
    /// limits pays one plain load from a cache line that all processors share.
    settings: AtomicU32,
    state: Mutex<State>,
    since: Instant,
}

#[derive(Default)]
struct State {
    limits: IoLimits,
    settings: u32,
    turn: Cost,
    buckets: Vec<Bucket>,
}

/// The cost of requests. Fractional, because a queue may pay for part of a request.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
struct Cost {
    requests: f64,
    bytes: f64,
}

/// A leaky bucket, which drains at a steady rate. Times are in nanoseconds since [`Throttle::since`].
struct Bucket {
    counts: fn(Cost) -> f64,
    /// Requests or bytes drained per second.
    rate: f64,
    empty_at: u64,
    /// The capacity, as a time: the bucket has room again this long before `empty_at`.
    room: u64,
}

/// One queue's account with the throttle, which decides whether the queue may take another request.
pub struct Allowance<'a> {
    throttle: &'a Throttle,
    /// Generation number of the limits from which `turn` was computed.
    settings: u32,
    turn: Cost,
    /// The cost of requests that were taken and not yet poured into the buckets.
    owed: Cost,
    /// When there is room again for what this queue has poured.
    due: u64,
    /// When the thread last checked the ring. `left` is the number of requests that it left there.
    now: u64,
    left: u16,
    /// True while requests wait in the ring because of a limit.
    is_held: bool,
}

impl Default for Throttle {
    fn default() -> Throttle {
        Throttle { settings: AtomicU32::new(0), state: Mutex::default(), since: Instant::now() }
    }
}

impl Throttle {
    /// The limits as they are now.
    pub fn limits(&self) -> IoLimits {
        lock(&self.state).limits
    }

    /// Changes the limits. Queues that wait notice within [`LOOK`]. The next burst is a full one, unless the limits
    /// were the same before.
    ///
    /// # Errors
    ///
    /// [`LimitsError`] if the new limits are invalid. The old limits then stay in force.
    pub fn change(&self, change: IoLimits) -> Result<(), LimitsError> {
        let mut state = lock(&self.state);
        let limits = state.limits.changed(change)?;
        if limits == state.limits {
            return Ok(());
        }
        *state = State::new(limits, state.settings.wrapping_add(1).max(1));
        self.settings.store(if state.buckets.is_empty() { 0 } else { state.settings }, Relaxed);
        Ok(())
    }

    /// Creates the allowance for the thread of one queue.
    pub fn allowance(&self) -> Allowance<'_> {
        let turn = Cost::default();
        let owed = Cost::default();
        Allowance { throttle: self, settings: 0, turn, owed, due: 0, now: 0, left: 0, is_held: false }
    }

    fn time(&self, now: Instant) -> u64 {
        now.saturating_duration_since(self.since).as_nanos() as u64
    }
}

impl State {
    fn new(limits: IoLimits, settings: u32) -> State {
        let mut buckets = Vec::new();
        let mut turn = Cost { requests: f64::INFINITY, bytes: f64::INFINITY };
        if let Some(rate) = limits.iops {
            buckets.extend(Bucket::of(|cost| cost.requests, rate, limits.iops_burst, limits.burst_time()));
            turn.requests = (rate as f64 / TURNS).max(1.0);
        }
        if let Some(rate) = limits.bandwidth {
            buckets.extend(Bucket::of(|cost| cost.bytes, rate, limits.bandwidth_burst, limits.burst_time()));
            turn.bytes = (rate as f64 / TURNS).max(TURN_BYTES_MIN);
        }
        State { limits, settings, turn, buckets }
    }

    /// Adds `cost` to every bucket. Returns the time at which all buckets have room again.
    fn pour(&mut self, cost: Cost, now: u64) -> u64 {
        self.buckets.iter_mut().map(|bucket| bucket.pour(cost, now)).max().unwrap_or(0)
    }
}

impl Bucket {
    /// Creates the buckets for one limit. The first drains at `rate` and has room for a burst. With a burst, a second
    /// bucket drains at the burst's rate.
    fn of(counts: fn(Cost) -> f64, rate: u64, burst: Option<u64>, time: Duration) -> impl Iterator<Item = Bucket> {
        let rate = rate as f64;
        let bucket = move |rate, room| Bucket { counts, rate, empty_at: 0, room };
        let for_burst = |burst: u64| bucket(burst as f64, ROOM);
        let saved = burst.map_or(0.0, |burst| (burst as f64 - rate) / rate * time.as_nanos() as f64);
        [bucket(rate, ROOM.saturating_add(saved as u64))].into_iter().chain(burst.map(for_burst))
    }

    fn pour(&mut self, cost: Cost, now: u64) -> u64 {
        let time = (self.counts)(cost) / self.rate * SECOND;
        self.empty_at = self.empty_at.max(now).saturating_add(time as u64);
        self.empty_at.saturating_sub(self.room)
    }
}

impl Allowance<'_> {
    /// Whether there are limits.
    #[inline]
    pub fn is_limited(&self) -> bool {
        self.throttle.settings.load(Relaxed) != 0
    }

    /// Records a check of the ring, which holds `available` requests. Returns the total time that requests have waited
    /// for the limit since the last check.
    pub fn look(&mut self, now: Instant, available: u16) -> Duration {
        let now = self.throttle.time(now);
        self.adopt_settings();
        let waited = if self.is_held { now - self.now } else { 0 };
        // Take the average: the new requests may have arrived at any time since the last check.
        let waiting = (u64::from(self.left) + u64::from(available)).div_ceil(2);
        self.now = now;
        self.left = available;
        self.is_held = false;
        // Pay even if the ring is empty.
        self.pay();
        Duration::from_nanos(waited.saturating_mul(waiting))
    }

    /// Whether the queue may take a request of `bytes` bytes. If so, the request is charged. If not, the request waits
    /// in the ring until [`next_look`](Self::next_look).
    pub fn admits(&mut self, bytes: u64) -> bool {
        self.is_held = !self.pay();
        if !self.is_held {
            self.took(bytes);
        }
        !self.is_held
    }

    /// Counts a request that the queue takes in any case.
    pub fn took(&mut self, bytes: u64) {
        self.owed.requests += 1.0;
        self.owed.bytes += bytes as f64;
        self.left = self.left.saturating_sub(1);
    }

    /// Whether requests wait in the ring for the limit.
    pub fn is_held(&self) -> bool {
        self.is_held && self.is_limited()
    }

    /// When the thread has to look again, whatever the driver does.
    pub fn next_look(&self) -> Option<Instant> {
        let has_to = self.is_limited() && (self.is_held || self.owed.turns(self.turn) >= 1.0);
        has_to.then(|| self.throttle.since + Duration::from_nanos(self.due.min(self.now + LOOK)))
    }

    /// Pays for what was taken, a turn at a time. False if the queue has to wait before it pays or takes more.
    fn pay(&mut self) -> bool {
        while self.now >= self.due {
            if self.owed.turns(self.turn) < 1.0 {
                return true;
            }
            let turn = self.owed.take_turn(self.turn);
            self.due = lock(&self.throttle.state).pour(turn, self.now);
        }
        false
    }

    /// Starts afresh, without debt, if the limits have changed.
    fn adopt_settings(&mut self) {
        if self.settings != self.throttle.settings.load(Relaxed) {
            let state = lock(&self.throttle.state);
            self.settings = state.settings;
            self.turn = state.turn;
            self.owed = Cost::default();
            self.due = 0;
            self.is_held = false;
        }
    }
}

impl Drop for Allowance<'_> {
    /// Pays the remaining debt, so that a driver cannot evade the limit by resetting its queue.
    fn drop(&mut self) {
        if self.owed != Cost::default() {
            let now = self.throttle.time(Instant::now());
            lock(&self.throttle.state).pour(self.owed, now);
        }
    }
}

impl Cost {
    /// How many turns it is worth.
    fn turns(self, turn: Cost) -> f64 {
        (self.requests / turn.requests).max(self.bytes / turn.bytes)
    }

    /// Takes the cost of one turn off, with requests and bytes in proportion.
    fn take_turn(&mut self, turn: Cost) -> Cost {
        let turns = self.turns(turn);
        let part = Cost { requests: self.requests / turns, bytes: self.bytes / turns };
        self.requests -= part.requests;
        self.bytes -= part.bytes;
        part
    }
}

const SECOND: f64 = 1e9;
/// Turns per second of all queues together, which is how often their threads wake up for a limit.
const TURNS: f64 = 200.0;
/// The smallest turn in bytes, so that a large request does not take many turns at a low rate.
const TURN_BYTES_MIN: f64 = 65536.0;
/// A bucket's capacity without a burst, in nanoseconds. It lets a thread that wakes up late catch up.
const ROOM: u64 = 100_000_000;
/// The longest sleep of a queue that waits, in nanoseconds: the limits may change meanwhile.
const LOOK: u64 = 100_000_000;

#[cfg(test)]
mod tests;

//! Waits for a condition or for a time. Clippy refuses `std::thread::sleep` elsewhere.
//!
//! [`poll_until`] looks at once, and then after each `interval`. It gives up after the first look that ends when `patience`
//! has passed. So a process that was stopped for a long time still takes a last look. [`try_poll_until`] and [`poll_while`]
//! are the same loop for other results.
//!
//! Tests can shorten a [`Wait`].
//!
//! A program with the feature `testing` takes the short values while `SEALBLK_SHORT_WAITS` is set. The program that
//! users get always takes the real values.

use std::time::{Duration, Instant};

/// Waits until `is_done` returns true. Returns false if `patience` has passed before.
pub fn poll_until(interval: Duration, patience: Duration, is_done: impl FnMut() -> bool) -> bool {
    poll_while(interval, patience, is_done, |is_done| !is_done)
}

/// As [`poll_until`], and also ends at the first error.
pub fn try_poll_until<E>(
    interval: Duration,
    patience: Duration,
    is_done: impl FnMut() -> Result<bool, E>,
) -> Result<bool, E> {
    poll_while(interval, patience, is_done, |is_done| matches!(is_done, Ok(false)))
}

/// Repeats `look` while its result `is_pending`. Returns the last result, which is still pending if `patience` has passed.
pub fn poll_while<T>(
    interval: Duration,
    patience: Duration,
    mut look: impl FnMut() -> T,
    mut is_pending: impl FnMut(&T) -> bool,
) -> T {
    let began = Instant::now();
    loop {
        let seen = look();
        if !is_pending(&seen) || began.elapsed() >= patience {
            return seen;
        }
        // The result may hold a lock or a connection.
        drop(seen);
        pause(interval);
    }
}

/// Sleeps, as between the rounds of a service, or in a loop whose interval or deadline changes.
///
/// A loop that only waits for a condition uses [`poll_until`].
#[expect(clippy::disallowed_methods, reason = "this is the helper")]
pub fn pause(time: Duration) {
    std::thread::sleep(time);
}

/// A time that a process sits out, such as the pause between two rounds.
///
/// A time limit is no such wait: a short one would make tests fail on a busy machine.
#[derive(Clone, Copy, Debug)]
pub struct Wait {
    pub real: Duration,
    pub short: Duration,
}

impl Wait {
    /// How long the wait is in this process.
    pub fn duration(self) -> Duration {
        let is_short = cfg!(feature = "testing") && std::env::var_os(SHORT_WAITS).is_some();
        if is_short { self.short } else { self.real }
    }
}

/// The patience of a wait that never gives up.
pub const FOREVER: Duration = Duration::MAX;
/// The environment variable that asks for the short values.
pub const SHORT_WAITS: &str = "SEALBLK_SHORT_WAITS";

#[cfg(test)]
mod tests {
    use super::*;

    const INTERVAL: Duration = Duration::from_millis(1);

    #[test]
    fn first_look_needs_neither_a_pause_nor_patience() {
        assert!(poll_until(FOREVER, Duration::ZERO, || true));
        assert!(!poll_until(FOREVER, Duration::ZERO, || false));
    }

    #[test]
    fn poll_returns_the_first_result_that_is_not_pending() {
        let mut results = 1..;
        assert_eq!(poll_while(INTERVAL, FOREVER, || results.next().unwrap(), |result| *result < 3), 3);
    }

    #[test]
    fn poll_gives_up_only_when_its_patience_has_passed() {
        let patience = 20 * INTERVAL;
        let began = Instant::now();
        assert!(!poll_until(INTERVAL, patience, || false));
        assert!(began.elapsed() >= patience);
    }

    #[test]
    fn poll_ends_at_the_first_error() {
        let mut results = [Ok(false), Err("failed"), Ok(true)].into_iter();
        assert_eq!(try_poll_until(INTERVAL, FOREVER, || results.next().unwrap()), Err("failed"));
    }
}

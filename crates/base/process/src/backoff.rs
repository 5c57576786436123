//! Exponential backoff with jitter.
//!
//! After a power failure, hundreds of volumes contact one API server or etcd that is still starting. So each pause is
//! twice as long as the one before, up to a limit, and is shortened by a random amount: clients that failed together
//! retry at different times.

use std::io::{self, ErrorKind};
use std::time::{Duration, Instant};

use crate::wait;

/// The backoff state of one client.
#[derive(Clone, Debug)]
pub struct Backoff {
    min: Duration,
    max: Duration,
    /// The longest that the next pause can be.
    next: Duration,
    /// The earliest time for the next attempt.
    not_before: Option<Instant>,
}

impl Backoff {
    /// Creates a backoff whose first pause is at most `min`, and whose pauses never exceed `max`.
    pub const fn new(min: Duration, max: Duration) -> Backoff {
        Backoff { min, max, next: min, not_before: None }
    }

    /// Returns the pause after another failure, between 50 % and 100 % of the current limit, and doubles the limit.
    pub fn pause(&mut self) -> Duration {
        // Without random bytes there is no jitter, but the client must still pause.
        let random = getrandom::u32().unwrap_or(u32::MAX);
        let pause = self.next.mul_f64(0.5 + 0.5 * f64::from(random) / f64::from(u32::MAX));
        self.next = (self.next * 2).min(self.max);
        pause
    }

    /// Records a failure. The next [`wait`](Self::wait) ends after a pause, and no sooner than `at_least` from now.
    pub fn failed(&mut self, at_least: Duration) {
        self.not_before = Some(Instant::now() + self.pause().max(at_least));
    }

    /// Sleeps for what is left of the pause since the last failure.
    pub fn wait(&mut self) {
        if let Some(moment) = self.not_before.take() {
            wait::pause(moment.saturating_duration_since(Instant::now()));
        }
    }

    /// Notes a success: the next pause is a short one again.
    pub fn succeeded(&mut self) {
        self.next = self.min;
        self.not_before = None;
    }
}

/// Calls `ask`, a request to a local process, and retries a few times if that process disconnects before it answers.
/// The process has probably exited, and another process may have replaced it.
pub fn ask_again_if_disconnected<T>(mut ask: impl FnMut() -> io::Result<T>) -> io::Result<T> {
    for _ in 0..DISCONNECTED_MAX {
        match ask() {
            Err(error)
                if matches!(
                    error.kind(),
                    ErrorKind::UnexpectedEof | ErrorKind::ConnectionReset | ErrorKind::BrokenPipe
                ) =>
            {
                wait::pause(DISCONNECTED_PAUSE);
            }
            answered => return answered,
        }
    }
    ask()
}

const DISCONNECTED_MAX: usize = 5;
const DISCONNECTED_PAUSE: Duration = Duration::from_millis(20);

#[cfg(test)]
mod tests {
    use super::*;

    const MIN: Duration = Duration::from_millis(250);
    const MAX: Duration = Duration::from_secs(5);

    #[test]
    fn pauses_grow_to_a_bound_differ_and_are_short_after_a_success() {
        let mut backoff = Backoff::new(MIN, MAX);
        let mut bound = MIN;
        for _ in 0..20 {
            let pause = backoff.pause();
            assert!(pause >= bound / 2 && pause <= bound, "{pause:?} of {bound:?}");
            bound = (bound * 2).min(MAX);
        }
        let pauses: Vec<_> = (0..100).map(|_| backoff.pause()).collect();
        assert!(pauses.iter().any(|pause| *pause != pauses[0]), "no jitter");
        backoff.succeeded();
        assert!(backoff.pause() <= MIN);
    }

    #[test]
    fn the_next_attempt_waits_for_the_pause_after_a_failure_once() {
        let mut backoff = Backoff::new(Duration::from_millis(1), MAX);
        let begun = Instant::now();
        backoff.wait();
        backoff.failed(Duration::from_millis(50));
        backoff.wait();
        assert!(begun.elapsed() >= Duration::from_millis(50));
        assert_eq!(backoff.not_before, None);
    }
}

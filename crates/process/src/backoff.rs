//! Pauses between attempts, which grow with each failure.
//!
//! After a power failure hundreds of volumes ask one API server or etcd that is still starting. So each pause is twice
//! as long as the one before, up to a bound, and a random part of it is left out: clients that failed together come
//! back one by one.

use std::io::{self, ErrorKind};
use std::thread;
use std::time::{Duration, Instant};

/// The pauses of one client.
#[derive(Clone, Debug)]
pub struct Backoff {
    min: Duration,
    max: Duration,
    /// The longest that the next pause can be.
    next: Duration,
    /// The next attempt begins no sooner.
    not_before: Option<Instant>,
}

impl Backoff {
    /// The first pause is at most `min` long, and none is longer than `max`.
    pub const fn new(min: Duration, max: Duration) -> Backoff {
        Backoff { min, max, next: min, not_before: None }
    }

    /// The pause after another failure: half of its bound to all of it.
    pub fn pause(&mut self) -> Duration {
        // Without random bytes all clients pause equally long, which is no reason not to pause.
        let random = getrandom::u32().unwrap_or(u32::MAX);
        let pause = self.next.mul_f64(0.5 + 0.5 * f64::from(random) / f64::from(u32::MAX));
        self.next = (self.next * 2).min(self.max);
        pause
    }

    /// Notes a failure for the next [`wait`](Self::wait), which then takes `at_least` this long.
    pub fn failed(&mut self, at_least: Duration) {
        self.not_before = Some(Instant::now() + self.pause().max(at_least));
    }

    /// Sleeps for what is left of the pause since the last failure.
    pub fn wait(&mut self) {
        if let Some(moment) = self.not_before.take() {
            thread::sleep(moment.saturating_duration_since(Instant::now()));
        }
    }

    /// Notes a success: the next pause is a short one again.
    pub fn succeeded(&mut self) {
        self.next = self.min;
        self.not_before = None;
    }
}

/// Asks a process of this machine again if it disconnects before it answers: it has probably ended, and then another
/// one may have its place, or none.
pub fn ask_again_if_disconnected<T>(mut ask: impl FnMut() -> io::Result<T>) -> io::Result<T> {
    for _ in 0..DISCONNECTED_MAX {
        match ask() {
            Err(error)
                if matches!(
                    error.kind(),
                    ErrorKind::UnexpectedEof | ErrorKind::ConnectionReset | ErrorKind::BrokenPipe
                ) =>
            {
                thread::sleep(DISCONNECTED_PAUSE);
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

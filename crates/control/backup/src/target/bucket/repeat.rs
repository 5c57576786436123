//! Repeats a request after a passing failure, with growing pauses.

use std::time::{Duration, Instant};

use super::failure::Failure;
use process::backoff::Backoff;
use process::wait;

/// For how long a request is repeated. That outlasts a restart of the server.
pub const PATIENCE: Duration = Duration::from_secs(180);

/// Makes attempts until one succeeds, one fails for good, or the patience is used up.
///
/// A single attempt can take longer than the patience on a slow line, so a passing failure always gets a second one.
pub fn repeat<T>(patience: Duration, mut attempt: impl FnMut() -> Result<T, Failure>) -> Result<T, Failure> {
    let began = Instant::now();
    let mut backoff = Backoff::new(PAUSE_FIRST, PAUSE_MAX);
    let mut is_first = true;
    loop {
        let failure = match attempt() {
            Err(failure) if failure.may_pass() && (is_first || began.elapsed() < patience) => failure,
            outcome => return outcome,
        };
        log::debug!("repeating a request: {failure}");
        wait::pause(backoff.pause());
        is_first = false;
    }
}

const PAUSE_FIRST: Duration = Duration::from_millis(100);
const PAUSE_MAX: Duration = Duration::from_secs(15);

#[cfg(test)]
mod tests {
    use super::*;

    fn attempts(patience: Duration, failure: Failure) -> usize {
        let mut count = 0;
        let outcome: Result<(), Failure> = repeat(patience, || {
            count += 1;
            Err(failure.clone())
        });
        assert!(outcome.is_err());
        count
    }

    #[test]
    fn only_a_passing_failure_is_repeated_even_without_patience() {
        assert_eq!(attempts(Duration::ZERO, Failure::Silence(PATIENCE)), 2);
        assert_eq!(attempts(PATIENCE, Failure::NotS3("it is a test")), 1);
    }
}

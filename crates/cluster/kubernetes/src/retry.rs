//! Retries requests to an API server that is unreachable or busy, for a limited time.
//!
//! The pauses between attempts grow ([`Backoff`]), and are never shorter than the server's `Retry-After`. A request
//! that fails with a permanent error is not retried.
//!
//! A 403 is not always permanent: a server that has just started denies everything until it has loaded its
//! authorization rules. So `/readyz` is checked before a 403 counts as final.

use std::time::Duration;

use hyper::body::Bytes;
use kube::Client;
use tokio::time::Instant;

use super::request::{self, RequestError};
use process::backoff::Backoff;

/// A time budget that several requests share, including their retries.
pub struct Retries {
    begin: Instant,
    total: Duration,
    backoff: Backoff,
    /// True once a retry has been logged, until a request succeeds.
    is_logged: bool,
    denied_since: Option<Instant>,
}

impl Retries {
    /// Creates a budget of `total`, which starts now.
    pub fn new(total: Duration) -> Retries {
        let backoff = Backoff::new(DELAY_MIN, DELAY_MAX);
        Retries { begin: Instant::now(), total, backoff, is_logged: false, denied_since: None }
    }

    /// Restarts the full budget from now.
    pub fn restart(&mut self) {
        *self = Retries::new(self.total);
    }

    /// Gets the JSON text at `path`, with retries. `what` names the object in the log. Logs one line at the first
    /// retry, and one when the request then succeeds.
    ///
    /// # Errors
    ///
    /// Returns a permanent [`RequestError`] at once, and the last temporary error when the budget is used up.
    pub async fn get(&mut self, client: &Client, path: &str, what: &str) -> Result<Bytes, RequestError> {
        self.backoff.succeeded();
        // If the last attempt times out, the error before it is the more useful one to report.
        let mut last_answer = None;
        loop {
            let limit = self.remaining().clamp(REQUEST_TIME_MIN, REQUEST_TIME_MAX);
            let error = match request::get(client, path, limit).await {
                Ok(answer) => {
                    if std::mem::take(&mut self.is_logged) {
                        log::info!("got {what} after {:.1} s", self.begin.elapsed().as_secs_f32());
                    }
                    return Ok(answer);
                }
                Err(error) => error,
            };
            let starting = matches!(error, RequestError::Forbidden { .. }) && self.is_starting(client).await;
            if !error.may_pass() && !starting {
                return Err(error);
            }
            let Some(delay) = self.delay(&error) else {
                return Err(if matches!(error, RequestError::NoAnswer { .. }) {
                    last_answer.unwrap_or(error)
                } else {
                    error
                });
            };
            if !self.is_logged {
                self.is_logged = true;
                log::warn!(
                    "cannot get {what} from the API server yet: {error}; trying again for up to {:.1} s",
                    self.remaining().as_secs_f32()
                );
            }
            if !matches!(error, RequestError::NoAnswer { .. }) {
                last_answer = Some(error);
            }
            tokio::time::sleep(delay).await;
        }
    }

    /// Whether a 403 may be due to a server that is still starting and has not loaded its authorization rules.
    async fn is_starting(&mut self, client: &Client) -> bool {
        let since = *self.denied_since.get_or_insert_with(Instant::now);
        let limit = self.remaining().clamp(REQUEST_TIME_MIN, REQUEST_TIME_MAX);
        since.elapsed() < START_TIME_MAX && request::get(client, "/readyz", limit).await.is_err()
    }

    /// Returns the pause before the next attempt, or `None` if the budget leaves no time for another attempt.
    pub(super) fn delay(&mut self, error: &RequestError) -> Option<Duration> {
        let remaining = self.remaining();
        if remaining < REQUEST_TIME_MIN {
            return None;
        }
        let delay = self.backoff.pause();
        match error.retry_after() {
            Some(asked) if asked.saturating_add(REQUEST_TIME_MIN) > remaining => None,
            // Add jitter: the server may have given many clients the same time, and they must not all return at once.
            Some(asked) => Some(asked + delay.min(asked / 2)),
            None => Some(delay),
        }
        .map(|delay| delay.min(remaining.saturating_sub(REQUEST_TIME_MIN)))
    }

    fn remaining(&self) -> Duration {
        self.total.saturating_sub(self.begin.elapsed())
    }
}

const DELAY_MIN: Duration = Duration::from_millis(250);
const DELAY_MAX: Duration = Duration::from_secs(5);

/// The shortest timeout of a request. No retry starts with less time left.
const REQUEST_TIME_MIN: Duration = Duration::from_millis(100);

/// How long after the first 403 the server may still be starting. After that, a 403 is final.
const START_TIME_MAX: Duration = Duration::from_secs(20);

/// The longest timeout of a request. A server that has not answered by then is not expected to.
const REQUEST_TIME_MAX: Duration = Duration::from_secs(10);

#[cfg(test)]
mod tests {
    use super::*;

    fn busy(retry_after: Option<u64>) -> RequestError {
        let retry_after = retry_after.map(Duration::from_secs);
        RequestError::Unable { code: 429, message: String::new(), retry_after }
    }

    #[test]
    fn retry_after_is_the_shortest_pause() {
        let mut retries = Retries::new(Duration::from_secs(100));
        let delay = retries.delay(&busy(Some(8))).unwrap();
        assert!(delay >= Duration::from_secs(8) && delay <= Duration::from_secs(12), "{delay:?}");
        for never in [200, u64::MAX] {
            assert_eq!(retries.delay(&busy(Some(never))), None);
        }
    }

    #[test]
    fn no_request_begins_when_the_time_is_over() {
        assert_eq!(Retries::new(Duration::ZERO).delay(&busy(None)), None);
    }
}

//! Repeats requests to an API server that cannot be reached or is busy, for a limited time.
//!
//! The pauses between them grow ([`Backoff`]), and none is shorter than the server asks for with `Retry-After`. A
//! request that will fail however long one waits is sent once.
//!
//! A 403 can mean two things: a server that has just started denies everything until it has read its own rules. It says
//! under `/readyz` whether it has, so that is asked before a 403 is believed.

use std::time::Duration;

use hyper::body::Bytes;
use kube::Client;
use tokio::time::Instant;

use super::request::{self, RequestError};
use process::backoff::Backoff;

/// The time that a few requests have together, repetitions included.
pub struct Retries {
    begin: Instant,
    total: Duration,
    backoff: Backoff,
    /// The log says that a request is being repeated.
    is_logged: bool,
    denied_since: Option<Instant>,
}

impl Retries {
    /// The time begins now.
    pub fn new(total: Duration) -> Retries {
        let backoff = Backoff::new(DELAY_MIN, DELAY_MAX);
        Retries { begin: Instant::now(), total, backoff, is_logged: false, denied_since: None }
    }

    /// Starts the time anew.
    pub fn restart(&mut self) {
        *self = Retries::new(self.total);
    }

    /// Gets the JSON text at `path`, which the log calls `what`. The log has one line when the first repetition is
    /// needed, and one when the request has succeeded after that.
    ///
    /// # Errors
    ///
    /// [`RequestError`]: at once if a repetition cannot help, otherwise the last one when the time is over.
    pub async fn get(&mut self, client: &Client, path: &str, what: &str) -> Result<Bytes, RequestError> {
        self.backoff.succeeded();
        // The server's last answer tells more than that there was no time for another one.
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

    /// Whether the server denies because it has not read its rules yet.
    async fn is_starting(&mut self, client: &Client) -> bool {
        let since = *self.denied_since.get_or_insert_with(Instant::now);
        let limit = self.remaining().clamp(REQUEST_TIME_MIN, REQUEST_TIME_MAX);
        since.elapsed() < START_TIME_MAX && request::get(client, "/readyz", limit).await.is_err()
    }

    /// The pause before the next request; `None` if that would come too late.
    pub(super) fn delay(&mut self, error: &RequestError) -> Option<Duration> {
        let remaining = self.remaining();
        if remaining < REQUEST_TIME_MIN {
            return None;
        }
        let delay = self.backoff.pause();
        match error.retry_after() {
            Some(asked) if asked.saturating_add(REQUEST_TIME_MIN) > remaining => None,
            // The server may have told many clients the same moment, and they must not all come back in it.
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

/// The first request has at least this much time, and no other one begins with less left.
const REQUEST_TIME_MIN: Duration = Duration::from_millis(100);

/// A server that still denies everything after this time means it.
const START_TIME_MAX: Duration = Duration::from_secs(20);

/// A server that has not answered a request by then will not.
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

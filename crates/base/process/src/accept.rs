//! Accepts the connections of a small server until a signal stops the process.

use std::io;
use std::time::Duration;

use tokio::net::UnixStream;

/// Waits for the next connection. Returns `None` once `stop` is readable. Logs errors of `accept`, and retries.
pub async fn next<S>(stop: &UnixStream, accept: impl AsyncFn() -> io::Result<S>) -> Option<S> {
    loop {
        let accepted = tokio::select! {
            _ = stop.readable() => return None,
            accepted = accept() => accepted,
        };
        match accepted {
            Ok(stream) => return Some(stream),
            Err(error) => {
                log::warn!("cannot accept a connection: {error}: check the limit of open files");
                tokio::time::sleep(RETRY).await;
            }
        }
    }
}

const RETRY: Duration = Duration::from_secs(1);

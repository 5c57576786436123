//! Lets the copies of a node take turns in being resynced.
//!
//! After a node was offline, the writers of many volumes resync its copies, each as fast as its own guest allows.
//! Connections share the network equally, so a dozen of these leave little to the guest of another volume. Therefore
//! one copy at a time is resynced at full speed. The pieces of others are answered late, but soon enough that no writer
//! gives its copy up. A turn ends after a while, or when no pieces come.

use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use process::wait;
use replication::replica::ConnectionId;

/// The copy whose turn it is, if any.
#[derive(Default)]
pub struct Turns(Mutex<Option<Turn>>);

/// The turn of one connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Turn {
    of: ConnectionId,
    since: Instant,
    /// When the last piece came.
    last: Instant,
}

impl Turns {
    /// Waits for this connection's turn, at most for [`WAIT_MAX`]. Call it for each piece of a resync.
    pub fn wait(&self, connection: ConnectionId) {
        let deadline = Instant::now() + WAIT_MAX;
        while !take(&mut self.0.lock().unwrap_or_else(PoisonError::into_inner), connection, Instant::now()) {
            let left = deadline.saturating_duration_since(Instant::now());
            if left.is_zero() {
                return;
            }
            wait::pause(PAUSE.min(left));
        }
    }
}

/// Takes or continues the turn. Returns false if the connection has to wait.
///
/// When its turn is over, it can have the next one only if no other connection takes it.
fn take(turn: &mut Option<Turn>, connection: ConnectionId, now: Instant) -> bool {
    match turn {
        Some(Turn { of, since, last }) if *of == connection && now - *since < LENGTH => *last = now,
        Some(Turn { of, since, last }) if *of != connection && now - *last < PAUSE && now - *since < LENGTH => {
            return false;
        }
        // After its time, others may begin.
        Some(Turn { of, .. }) if *of == connection => {
            *turn = None;
            return false;
        }
        _ => *turn = Some(Turn { of: connection, since: now, last: now }),
    }
    true
}

/// The longest wait of a piece. A writer sends a slow copy one piece at a time, and gives the copy up after some
/// seconds.
const WAIT_MAX: Duration = Duration::from_millis(500);
/// How long a turn lasts.
const LENGTH: Duration = Duration::from_secs(1);
/// A turn ends when no piece has come for this long.
const PAUSE: Duration = Duration::from_millis(10);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn copies_are_resynced_one_after_another() {
        let (one, other) = (ConnectionId(1), ConnectionId(2));
        let (mut turn, mut now) = (None, Instant::now());
        let begun = now;
        assert!(take(&mut turn, one, now));
        while now - begun < LENGTH {
            assert!(take(&mut turn, one, now) && !take(&mut turn, other, now), "{:?}", now - begun);
            now += PAUSE / 2;
        }
        assert!(take(&mut turn, other, now), "the first has had its time");
        assert!(!take(&mut turn, one, now));
        assert!(take(&mut turn, one, now + PAUSE), "no piece has come in the other's turn");
    }
}

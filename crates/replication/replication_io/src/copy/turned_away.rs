//! Remembers a writer whose request the copy could not carry out.
//!
//! A writer answers such a failure by ending its session, and then begins another. A copy without a session reports
//! that it has no writer. So if all copies fail alike, as full ones do, the volume would look free between two sessions
//! although its guest is running.

use std::time::{Duration, Instant};

use replication::presence::Presence;

/// The presence of a writer at the moment when the copy failed its request.
#[derive(Clone, Copy, Debug)]
pub struct TurnedAway {
    presence: Presence,
    at: Instant,
}

impl TurnedAway {
    /// Records that the writer of the present session is turned away now.
    pub fn now(presence: Presence) -> TurnedAway {
        TurnedAway { presence, at: Instant::now() }
    }

    /// Returns true if this is older than the longest lease, and can be forgotten.
    pub fn is_outdated(&self) -> bool {
        self.at.elapsed() > REMEMBERED
    }

    /// Returns what the copy reports about its writer, combining this record with the present `session`, if any.
    pub fn presence(&self, session: Option<Presence>) -> Presence {
        let age = self.at.elapsed();
        match session {
            // A new session opens its connections one by one, so its guest may not show yet.
            Some(session) if age < RECONNECTING && session.attachment == self.presence.attachment => {
                Presence { guest_is_running: session.guest_is_running || self.presence.guest_is_running, ..session }
            }
            Some(session) => session,
            None if self.is_outdated() => Presence::NONE,
            None => Presence { silent_ms: age.as_millis() as u32, ..self.presence },
        }
    }
}

/// How long a writer may take to begin its next session with a copy in sync.
const RECONNECTING: Duration = Duration::from_secs(5);
const REMEMBERED: Duration = Duration::from_secs(600);

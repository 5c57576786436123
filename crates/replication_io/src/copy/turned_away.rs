//! What a copy remembers of a writer whose request it could not carry out.
//!
//! A writer answers such a failure by ending its session, and then begins another. A copy without a session says that it has no
//! writer. If all copies fail alike, as full ones do, the volume would look free between two sessions while its guest runs.

use std::time::{Duration, Instant};

use replication::presence::Presence;

/// A writer, as it was at the moment of the failure.
#[derive(Clone, Copy, Debug)]
pub struct TurnedAway {
    presence: Presence,
    at: Instant,
}

impl TurnedAway {
    /// The writer of the present session is turned away now.
    pub fn now(presence: Presence) -> TurnedAway {
        TurnedAway { presence, at: Instant::now() }
    }

    /// Whether no lease can have lasted since.
    pub fn is_outdated(&self) -> bool {
        self.at.elapsed() > REMEMBERED
    }

    /// What the copy says of its writer, given what it knows from its present `session`.
    pub fn presence(&self, session: Option<Presence>) -> Presence {
        let age = self.at.elapsed();
        match session {
            // The connections of a session come and go one after the other.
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

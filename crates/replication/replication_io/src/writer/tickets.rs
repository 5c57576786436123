//! The [`Tickets`] of a volume that this process has claimed.

use std::io;
use std::time::{Duration, Instant};

use super::{CLEAN_LOOK, ReplicatedVolume};
use model::{Stamp, Tickets};
use replication::writer::Writer;

impl ReplicatedVolume {
    /// The tickets of the guests that may go on.
    pub fn tickets(&self) -> Tickets {
        self.shared.look(|state| state.writer.tickets().clone())
    }

    /// Tells the writer that a guest or a program uses the claim.
    pub fn guest_started(&self) {
        self.shared.with_writer(None, |state, now| state.writer.guest_started(now));
    }

    /// Returns the stamp that a guest takes along which has stopped. `None` if some region keeps its intent for too long.
    pub fn issue_mark(&self) -> Option<Stamp> {
        let is_comparing = self.shared.look(|state| state.writer.unreconciled_regions() > 0);
        let patience = if is_comparing { COMPARISON_PATIENCE } else { CHECKPOINT_PATIENCE };
        if let Err(error) = self.await_writer(patience, Writer::is_ready_for_mark) {
            log::debug!("the guest's mark waits no longer: {error}");
        }
        self.shared.with_writer(None, |state, _| state.writer.issue_mark())
    }

    /// Flushes, and stores which tickets name the content from now on.
    pub fn replace_tickets(&self, tickets: Tickets) -> io::Result<()> {
        self.flush()?;
        self.shared.with_writer(None, |state, now| state.writer.replace_tickets(now, tickets));
        self.await_writer(STORE_TIME_MAX, Writer::are_tickets_stored)
    }

    /// Stores that no guest may go on, not even after a revert.
    pub fn void_tickets(&self) -> io::Result<()> {
        self.shared.with_writer(None, |state, _| state.writer.void_snapshot_marks());
        self.replace_tickets(Tickets::default())
    }

    fn await_writer(&self, patience: Duration, is_so: impl Fn(&Writer) -> bool) -> io::Result<()> {
        let deadline = Instant::now() + patience;
        while !self.shared.wait(CLEAN_LOOK, |state| is_so(&state.writer)).map_err(io::Error::other)? {
            if Instant::now() >= deadline {
                return Err(io::Error::new(io::ErrorKind::TimedOut, "the copies or the store of views do not answer"));
            }
        }
        Ok(())
    }
}

const STORE_TIME_MAX: Duration = Duration::from_secs(30);
/// How long a guest that stops waits until the copies have noted its last writes.
const CHECKPOINT_PATIENCE: Duration = Duration::from_secs(5);
/// The same during the comparison after a crash, which may take minutes.
const COMPARISON_PATIENCE: Duration = Duration::from_secs(1);

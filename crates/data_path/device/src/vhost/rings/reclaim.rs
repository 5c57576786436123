//! Takes a volume back from upkeep or an order, while the front end stays connected.
//!
//! A host that is cut off or frozen for long looks dead, so other hosts may borrow its volumes. A borrower changes
//! nothing that the guest sees. So the rings stop, claim the volume anew, and repeat the unfinished requests.

use super::{Rings, SessionError};

impl Rings {
    /// Stops all rings after the volume was lost. Returns whether they may [reclaim](Self::reclaim) it.
    pub fn stop_after_loss(&mut self) -> bool {
        let was_running = self.rings.iter().any(|ring| ring.worker.is_some());
        let is_at_rest = self.stop_all().is_ok();
        let Some(claim) = self.last_claim else { return false };
        was_running && is_at_rest && self.disk.service().may_be_only_lent(claim)
    }

    /// Stops and starts the rings of a guest that runs and is not migrating. Returns true if they have not started, and have
    /// to [reclaim](Self::reclaim) the volume.
    pub fn restart(&mut self) -> bool {
        if !self.are_running() || self.is_migrating() {
            return false;
        }
        // `stop_all` logs its own error.
        let _ = self.stop_all();
        self.start_all().is_err()
    }

    /// Claims the volume anew, and starts the rings. Returns false if that has to be tried again.
    ///
    /// # Errors
    ///
    /// The guest cannot go on, and its connection has to end.
    pub fn reclaim(&mut self) -> Result<bool, SessionError> {
        let were_detached: Vec<bool> =
            self.rings.iter_mut().map(|ring| std::mem::take(&mut ring.is_detached)).collect();
        let Err(error) = self.start_all() else { return Ok(true) };
        for (ring, was_detached) in self.rings.iter_mut().zip(were_detached) {
            ring.is_detached = was_detached;
        }
        match error {
            SessionError::Claim(error) if !error.is_final() => {
                self.disk.connection_log.refused(&format!("the virtual machine waits for its disk: {error}"));
                Ok(false)
            }
            error => Err(error),
        }
    }
}

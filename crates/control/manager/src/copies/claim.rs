//! Claims a replicated volume for a command, as `sealblk serve` does for a virtual machine.

use std::io;
use std::sync::Arc;

use super::open::Opened;
use crate::ManagerError;
use ownership::contract::{ClaimError, Ownership};
use ownership::copies::Copies;
use replication_io::writer::ReplicatedVolume;
use volume::attachment::Attachment;
use volume::image::content::Served;

/// A replicated volume that this process has claimed, with one request queue for one thread.
pub struct ClaimedVolume {
    copies: Copies,
    attachment: Arc<Attachment>,
    /// Reads and writes the volume. While this queue exists, the replicas report the volume as in use.
    pub content: Served,
}

impl Opened {
    /// Claims the volume. Fails with [`ClaimError::InUse`] if a virtual machine uses the volume.
    pub fn claim(self) -> Result<ClaimedVolume, ManagerError> {
        match self.copies.claim_for_command() {
            Ok(attachment) => self.with_queue(attachment),
            Err(source) => Err(self.claim_failed(source)),
        }
    }

    /// As [`claim`](Self::claim), for a command that writes. A paused virtual machine could not go on after that.
    pub fn claim_to_write(self) -> Result<ClaimedVolume, ManagerError> {
        self.copies.check_no_machine().map_err(|source| self.claim_failed(source))?;
        self.claim()
    }

    /// Borrows the volume for a change that a guest cannot see, such as a fill. A virtual machine that waits for its
    /// disk goes on afterwards. Fails if a virtual machine may still be running.
    pub fn borrow(self) -> Result<ClaimedVolume, ManagerError> {
        match self.copies.borrow() {
            Ok(attachment) => self.with_queue(attachment),
            Err(source) => Err(self.claim_failed(source)),
        }
    }

    fn with_queue(self, attachment: Arc<Attachment>) -> Result<ClaimedVolume, ManagerError> {
        match Served::impatient(attachment.clone()) {
            Ok(content) => Ok(ClaimedVolume { copies: self.copies, attachment, content }),
            Err(error) => Err(self.claim_failed(ClaimError::Failed(error.into()))),
        }
    }

    fn claim_failed(&self, source: ClaimError) -> ManagerError {
        ManagerError::Claim { volume: self.volume.location().clone(), source }
    }
}

impl ClaimedVolume {
    pub fn attachment(&self) -> &Attachment {
        &self.attachment
    }

    /// The writer of this claim, which takes snapshots and changes the view.
    pub fn snapshots(&self) -> &ReplicatedVolume {
        self.attachment.copies().expect("a replicated volume has copies")
    }

    /// Flushes the volume and ends the claim. After an error, the last writes may be lost.
    pub fn release(self) -> io::Result<()> {
        let ClaimedVolume { copies, attachment, content } = self;
        drop(content);
        let rested = copies.rest(attachment);
        let closed = copies.close();
        rested.and(closed)
    }
}

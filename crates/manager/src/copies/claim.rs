//! Claims a replicated volume for a program, as `sealblk serve` does for a virtual machine.

use std::io;
use std::sync::Arc;

use super::ManagerError;
use super::open::Opened;
use ownership::copies::Copies;
use ownership::service::{ClaimError, Ownership};
use replication_io::writer::ReplicatedVolume;
use volume::attachment::Attachment;
use volume::image::content::Served;

/// A volume that no other process can use, for one thread.
pub struct ClaimedVolume {
    copies: Copies,
    attachment: Arc<Attachment>,
    /// The copies tell others that the volume is in use for as long as there is this queue.
    pub content: Served,
}

impl Opened {
    /// Claims the volume, unless a virtual machine uses it.
    ///
    /// # Errors
    ///
    /// [`ManagerError::Claim`], with [`ClaimError::InUse`] if one does.
    pub fn claim(self) -> Result<ClaimedVolume, ManagerError> {
        let attachment = self.copies.claim_for_command();
        self.with_queue(attachment)
    }

    /// Borrows the volume for a fill, which changes nothing that a guest can see. A virtual machine that waits goes on afterwards.
    ///
    /// # Errors
    ///
    /// [`ManagerError::Claim`], also if a virtual machine may still be running.
    pub fn borrow(self) -> Result<ClaimedVolume, ManagerError> {
        let attachment = self.copies.borrow();
        self.with_queue(attachment)
    }

    fn with_queue(self, attachment: Result<Arc<Attachment>, ClaimError>) -> Result<ClaimedVolume, ManagerError> {
        let Opened { volume, copies } = self;
        let claimed = attachment.and_then(|attachment| {
            let content = Served::impatient(attachment.clone()).map_err(|error| ClaimError::Failed(error.into()))?;
            Ok((attachment, content))
        });
        match claimed {
            Ok((attachment, content)) => Ok(ClaimedVolume { copies, attachment, content }),
            Err(source) => Err(ManagerError::Claim { volume: volume.location().clone(), source }),
        }
    }
}

impl ClaimedVolume {
    pub fn attachment(&self) -> &Attachment {
        &self.attachment
    }

    /// Takes snapshots under this claim.
    pub fn snapshots(&self) -> &ReplicatedVolume {
        self.attachment.copies().expect("a replicated volume has copies")
    }

    /// Makes everything durable, and lets other processes have the volume.
    ///
    /// # Errors
    ///
    /// The last writes may be lost.
    pub fn release(self) -> io::Result<()> {
        let ClaimedVolume { copies, attachment, content } = self;
        drop(content);
        let rested = copies.rest(attachment);
        let closed = copies.close();
        rested.and(closed)
    }
}

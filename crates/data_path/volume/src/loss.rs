//! Lost blocks, for the jobs that take them from one volume to another: a fill, a restore and a revert.
//!
//! A job writes [`LOST_BLOCK`] in place of the block's ciphertext. The checksums of the file then fail each read of that
//! block, until the block is written again.

use std::io;

use super::Volume;
use super::attachment::Attachment;
use super::origin::OriginError;
use block_io::sums::LOST_BLOCK;
use disk_format::ScrubFile;
use model::{LostRange, NodeName};
use replication_io::snapshot::{LostBlock, ReadError};

/// The reason why a volume cannot be given a lost block.
#[derive(Debug, thiserror::Error)]
pub enum CannotMarkLost {
    #[error("a disk without checksums cannot mark a block as lost: see `sealblk disk set --checksums on`")]
    NoChecksums,
    #[error(
        "the copy on node {0} cannot mark a block as lost: it has to answer, and needs checksums and a later release than 0.8.0"
    )]
    OnCopy(NodeName),
}

/// What a failed read says about the loss of a block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Loss {
    /// No copy can read the block.
    Certain,
    /// No copy in sync can read the block, and another copy may have it.
    OnCopiesInSync,
}

impl Loss {
    /// Returns `None` if the read of a snapshot, an origin or a volume has failed for another reason.
    pub fn of_error(error: &io::Error) -> Option<Loss> {
        let source = error.get_ref()?;
        if let Some(ReadError::Lost(block)) = source.downcast_ref() {
            return Some(Loss::of_block(block));
        }
        match source.downcast_ref() {
            Some(OriginError::LostBlock { loss, .. }) => Some(*loss),
            _ => None,
        }
    }

    pub(crate) fn of_block(block: &LostBlock) -> Loss {
        if block.undecided.is_some() { Loss::OnCopiesInSync } else { Loss::Certain }
    }
}

impl Volume {
    /// Fills the block at `at` with the plaintext that this volume stores as [`LOST_BLOCK`].
    pub(crate) fn fill_as_lost(&self, at: u64, block: &mut [u8]) {
        block.copy_from_slice(&LOST_BLOCK[..block.len()]);
        self.storage.open(at, block);
    }

    /// Adds a range to the lost blocks in the status of a volume without copies.
    pub(crate) fn note_lost(&self, range: LostRange) {
        if let Some(dir) = self.location().folder() {
            ScrubFile::note_lost(dir, range);
        }
    }
}

impl Attachment {
    /// Checks that every copy that takes writes now would take [`LOST_BLOCK`] for what it is.
    pub(crate) fn check_can_mark_lost(&self) -> Result<(), CannotMarkLost> {
        match self.copies() {
            Some(copies) => match copies.copy_that_cannot_mark_lost() {
                Some(node) => Err(CannotMarkLost::OnCopy(node)),
                None => Ok(()),
            },
            None if self.storage.state().file().is_some_and(|file| file.sums_writes()) => Ok(()),
            None => Err(CannotMarkLost::NoChecksums),
        }
    }

    /// Adds a range that was written as lost to the lost blocks in the status.
    pub(crate) fn note_lost(&self, range: LostRange) {
        match self.copies() {
            Some(copies) => copies.note_lost(range),
            None => self.volume().note_lost(range),
        }
    }
}

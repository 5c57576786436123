//! Reads a snapshot from the copy on this node, for a reader that turns to other copies if the drive hangs.

use std::sync::Arc;
use std::time::{Duration, Instant};

use super::DirectSnapshot;
use super::local::LocalSnapshot;
use super::remote::CopyFailure;
use crate::own_drive::OwnDrive;
use crate::wire::Withheld;
use block_io::buffer::Scratch;

/// A [`LocalSnapshot`] whose calls have a time limit, for one thread at a time.
pub(super) struct OwnSnapshot {
    local: Arc<LocalSnapshot>,
    /// `None` if no other copy could serve the reader, which then waits for the drive.
    drive: Option<OwnDrive>,
    /// The memory that the drive reads into. A read that hangs keeps it, and so never touches the caller's.
    scratch: Scratch,
    /// When the last call began.
    used: Instant,
}

/// One of the reads of a [`LocalSnapshot`].
type Read = fn(&LocalSnapshot, u64, &mut [u8]) -> Result<(), Withheld>;

impl OwnSnapshot {
    pub(super) fn new(local: LocalSnapshot, drive: Option<OwnDrive>) -> OwnSnapshot {
        OwnSnapshot { local: Arc::new(local), drive, scratch: Scratch::default(), used: Instant::now() }
    }

    pub(super) fn direct(&self) -> DirectSnapshot {
        DirectSnapshot::of_copy(self.local.clone(), self.drive.clone())
    }

    /// Runs a call that needs no memory of the caller.
    pub(super) fn ask<T: Send + 'static>(
        &mut self,
        call: impl FnOnce(&LocalSnapshot) -> Result<T, Withheld> + Send + 'static,
    ) -> Result<T, CopyFailure> {
        let Some(drive) = &self.drive else { return Ok(call(&self.local)?) };
        if self.used.elapsed() > IDLE_TIME {
            drive.check()?;
        }
        self.used = Instant::now();
        let local = self.local.clone();
        Ok(drive.run(move |_| call(&local))??)
    }

    pub(super) fn read_by(&mut self, read: Read, offset: u64, bytes: &mut [u8]) -> Result<(), CopyFailure> {
        if self.drive.is_none() {
            return Ok(read(&self.local, offset, bytes)?);
        }
        let len = bytes.len();
        let mut scratch = std::mem::take(&mut self.scratch);
        self.scratch = self.ask(move |local| {
            read(local, offset, scratch.bytes(len))?;
            Ok(scratch)
        })?;
        bytes.copy_from_slice(self.scratch.bytes(len));
        Ok(())
    }
}

/// After such a pause the drive is checked first, because a call that hangs keeps the process from ending.
const IDLE_TIME: Duration = Duration::from_secs(1);

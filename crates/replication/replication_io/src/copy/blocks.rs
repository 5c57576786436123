//! What a copy does with single blocks for the writer's checks and repairs. All of it blocks the calling thread.
//!
//! Errors are numbers of errno(3), as a reply carries them.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use log::Level;

use super::OpenCopy;
use block_io::Errno;
use block_io::file::BlockFile;
use block_io::sums::OnUnproven;
use disk_format::layers::extents_of_file;
use model::{ExtentList, Layer};

impl OpenCopy {
    /// Changes what the copy makes of unproven blocks. A writer of release 0.8.0 or older cannot settle them.
    pub fn set_on_unproven(&self, on_unproven: OnUnproven) {
        match self.stack.get() {
            Some(served) => served.stack().set_on_unproven(on_unproven),
            None => self.engines.file().set_on_unproven(on_unproven),
        }
    }

    /// Where the copy stores something, for `Request::Extents`.
    pub(super) fn extents(&self, range: Range<u64>) -> Result<ExtentList, i32> {
        let listed = match self.stack.get() {
            Some(served) => served.stack().extents(range),
            None => extents_of_file(self.engines.file(), range),
        };
        listed.map_err(|error| Errno::from(error).0)
    }

    /// Reads a range of a layer with its unproven blocks.
    pub(super) fn read_unproven(&self, layer: Layer, offset: u64, bytes: &mut [u8]) -> Result<(), i32> {
        let read = match self.stack.get() {
            Some(served) => served.stack().read_unproven(layer, offset, bytes).map_err(Errno::from),
            None => self.engines.file().read_unproven(offset, bytes),
        };
        read.map_err(|errno| errno.0)
    }

    /// Whether an unproven block of a layer may have a write of this incarnation. A file that waits for its merge may supply
    /// some of the block's sectors.
    pub(super) fn may_be_recent(&self, layer: Layer, range: Range<u64>) -> bool {
        match self.files_of(layer).as_slice() {
            [file] => file.may_be_recent(range),
            _ => true,
        }
    }

    /// Gives the unproven blocks in a range of a layer the checksums of their content.
    pub(super) fn prove(&self, layer: Layer, range: Range<u64>) -> Result<(), i32> {
        self.files_of(layer).iter().try_for_each(|file| file.prove(range.clone())).map_err(|errno| errno.0)
    }

    /// Whether the copy has checksums, without which it cannot hold a lost block.
    pub(super) fn can_hold_losses(&self) -> bool {
        self.engines.file().sums_writes()
    }

    /// Makes sure that a block which has the bytes of a loss cannot be read. `bytes` is memory for one block.
    pub(super) fn mark_lost(&self, layer: Layer, offset: u64, bytes: &mut [u8]) -> Result<(), i32> {
        if !self.has_stack() {
            self.engines.file().mark_lost(offset).map_err(|errno| errno.0)?;
        }
        if self.read_unproven(layer, offset, bytes).is_ok() { Err(libc::EOPNOTSUPP) } else { Ok(()) }
    }

    /// The sum that a block of a layer is meant to have, for `Request::Recall`. `None` if that is not certain.
    pub(super) fn kept_sum(&self, layer: Layer, offset: u64) -> Option<u32> {
        match self.stack.get() {
            Some(served) => served.stack().kept_sum(layer, offset),
            None => self.engines.file().kept_sum(offset),
        }
    }

    /// Keeps bytes of a layer apart, for `Request::Save`.
    pub(super) fn save(&self, layer: Layer, offset: u64, bytes: &[u8]) -> Result<(), i32> {
        let dir = self.dir().display();
        match self.store.save_overwritten(layer, offset, bytes) {
            Ok(()) => {
                let level = if self.has_saved.swap(true, Ordering::Relaxed) { Level::Debug } else { Level::Warn };
                log::log!(
                    level,
                    "{dir}: the file `overwritten` keeps blocks that other copies replace, from byte {offset}"
                );
            }
            Err(error) => {
                log::error!("{dir}: cannot save {} bytes at {offset} before a repair: {error}", bytes.len());
                return Err(error.raw_os_error().unwrap_or(libc::EIO));
            }
        }
        Ok(())
    }

    fn files_of(&self, layer: Layer) -> Vec<Arc<BlockFile>> {
        match self.stack.get() {
            Some(served) => served.stack().files_of(layer),
            None => vec![self.engines.file().clone()],
        }
    }
}

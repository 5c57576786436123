//! One file of a stack, with its marks. All I/O here blocks the calling thread.

use std::io;
use std::ops::Range;
use std::os::fd::AsFd;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use rustix::fs::SeekFrom;
use rustix::io::Errno;

use super::CHUNK_BYTES;
use super::marks::{Bits, Marks};
#[cfg(test)]
use super::tests::journal::{self, Event};
use crate::reserve::RoomError;
use block_io::blocking::Blocking;
use block_io::file::{BlockFile, Caching};
use block_io::full_disk::is_no_room;
use block_io::segments::Segment;
use block_io::{Operation, ZeroMethod};
use model::Layer;
use process::locks::lock;

/// An open file of a stack: `data`, or a numbered file in the folder `layers`.
pub(super) struct LayerFile {
    /// The number of the file. [`Layer::LOWEST`] for `data`.
    pub(super) layer: Layer,
    pub(super) sectors: Arc<BlockFile>,
    /// `None` for `data`, which has no lower file to hide.
    pub(super) marks: Option<Marks>,
    pub(super) durability: Durability,
}

impl LayerFile {
    pub(super) fn new(layer: Layer, sectors: Arc<BlockFile>, marks: Option<Marks>) -> LayerFile {
        LayerFile { layer, sectors, marks, durability: Durability::default() }
    }

    /// Whether the sectors or the marks are only in files that have no name any more.
    pub(super) fn is_deleted(&self) -> bool {
        let are_sectors_deleted = rustix::fs::fstat(&self.sectors).is_ok_and(|status| status.st_nlink == 0);
        are_sectors_deleted || self.marks.as_ref().is_some_and(Marks::are_deleted)
    }

    /// Reads sectors of this file alone. `bytes` must be aligned for direct I/O.
    pub(super) fn read(&self, offset: u64, bytes: &mut [u8]) -> io::Result<()> {
        self.perform(Operation::Read { offset }, &[Segment::new(bytes.as_mut_ptr(), bytes.len())])
    }

    /// Reads sectors as [`read`](Self::read) does, with their unproven blocks.
    pub(super) fn read_unproven(&self, offset: u64, bytes: &mut [u8]) -> io::Result<()> {
        self.sectors.read_unproven(offset, bytes).map_err(|errno| io::Error::from_raw_os_error(errno.0))
    }

    /// Writes sectors, without syncing them. `bytes` must be aligned for direct I/O.
    pub(super) fn write(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let source = [Segment::new(bytes.as_ptr().cast_mut(), bytes.len())];
        let written = self.perform(Operation::Write { offset, durable: false }, &source);
        #[cfg(test)]
        journal::note(&self.sectors, |file| Event::Write { file, offset, bytes: bytes.to_vec() });
        self.durability.changed();
        written
    }

    /// Deallocates a range, so that it reads as zeros.
    pub(super) fn punch(&self, range: &Range<u64>) -> io::Result<()> {
        if !self.has_data(range)? {
            return Ok(());
        }
        let offset = range.start;
        let len = range.end - range.start;
        let punched = self.perform(Operation::Zero { offset, len, method: ZeroMethod::PunchHole }, &[]);
        #[cfg(test)]
        journal::note(&self.sectors, |file| Event::Punch { file, offset, len });
        self.durability.changed();
        punched
    }

    /// Returns the first offset of a range that may contain data, or `None` if the range is a hole.
    pub(super) fn next_data(&self, range: Range<u64>) -> io::Result<Option<u64>> {
        if range.is_empty() {
            return Ok(None);
        }
        if !self.sectors.knows_holes() {
            return Ok(Some(range.start));
        }
        Ok(self.sectors.next_data(range)?)
    }

    /// Returns the first offset from `at` on that is certainly a hole, or `u64::MAX` if holes cannot be trusted.
    pub(super) fn next_hole(&self, at: u64) -> io::Result<u64> {
        if !self.sectors.knows_holes() {
            return Ok(u64::MAX);
        }
        Ok(self.sectors.seek(SeekFrom::Hole(at))?)
    }

    /// Returns true if `range` may contain data, and false if it is certainly a hole.
    pub(super) fn has_data(&self, range: &Range<u64>) -> io::Result<bool> {
        Ok(self.next_data(range.clone())?.is_some())
    }

    /// Returns the first offset of a range whose chunk may have marks, or damaged records of them.
    pub(super) fn next_marks(&self, range: Range<u64>) -> io::Result<Option<u64>> {
        let Some(marks) = &self.marks else { return Ok(None) };
        if range.is_empty() {
            return Ok(None);
        }
        if !self.sectors.knows_holes() {
            return Ok(Some(range.start));
        }
        let found = marks.next_stored(range.start / CHUNK_BYTES..range.end.div_ceil(CHUNK_BYTES))? * CHUNK_BYTES;
        Ok((found < range.end).then_some(found.max(range.start)))
    }

    pub(super) fn marks_of(&self, chunk: u64) -> io::Result<Bits> {
        match &self.marks {
            Some(marks) => marks.read(chunk),
            None => Ok(Bits::NONE),
        }
    }

    /// Applies `change` to the marks of a chunk, without syncing them. Does nothing for `data`.
    pub(super) fn change_marks(&self, chunk: u64, change: impl FnOnce(&mut Bits)) -> io::Result<()> {
        let Some(marks) = &self.marks else { return Ok(()) };
        marks.change(chunk, change)
    }

    pub(super) fn sync_marks(&self) -> io::Result<()> {
        let Some(marks) = &self.marks else { return Ok(()) };
        marks.sync()
    }

    /// Makes the marks and then the sectors durable.
    pub(super) fn sync(&self) -> io::Result<()> {
        self.sync_marks()?;
        let synced = self.durability.sync(&self.sectors, self.sectors.caching() == Caching::Direct);
        if synced.as_ref().is_err_and(|error| !error.lacks_room()) {
            self.sectors.note_failed_sync();
        }
        self.sectors.sync_sums_soon();
        synced
    }

    /// Records that the file needs no sync until its next change.
    ///
    /// Only for a file that was just opened, and that no process has changed since its last sync.
    pub(super) fn assume_synced(&self) {
        if let Some(marks) = &self.marks {
            marks.assume_synced();
        }
        self.durability.assume_synced();
    }

    fn perform(&self, operation: Operation, segments: &[Segment]) -> io::Result<()> {
        // SAFETY: the callers borrow the memory, for writing if it is read into.
        unsafe { self.sectors.perform(operation, segments) }.map_err(|errno| io::Error::from_raw_os_error(errno.0))
    }
}

/// Tracks whether a file has unsynced changes, so that a flush of the stack can skip the clean files.
pub(super) struct Durability {
    /// The number of changes that have ended.
    changes: AtomicU64,
    /// How many of the changes are durable. `None` forever after a failed sync, because the kernel reports a write-back
    /// error only once.
    synced: Mutex<Option<u64>>,
}

impl Default for Durability {
    /// Starts as dirty, because an earlier process may have left unsynced changes.
    fn default() -> Durability {
        Durability { changes: AtomicU64::new(1), synced: Mutex::new(Some(0)) }
    }
}

impl Durability {
    /// Records a change. Call it after the change has ended, and before its completion is reported.
    pub(super) fn changed(&self) {
        self.changes.fetch_add(1, Ordering::AcqRel);
    }

    /// How many changes have ended.
    pub(super) fn changes(&self) -> u64 {
        self.changes.load(Ordering::Acquire)
    }

    /// Records that the file has no unsynced changes.
    pub(super) fn assume_synced(&self) {
        if let Some(synced) = &mut *lock(&self.synced) {
            *synced = self.changes.load(Ordering::Acquire);
        }
    }

    /// Syncs `file` if it has unsynced changes.
    ///
    /// After a failure all later calls fail, too. The exception is a full disk with `is_direct`: nothing was cached and
    /// lost, so the sync can be repeated.
    pub(super) fn sync(&self, file: impl AsFd, is_direct: bool) -> io::Result<()> {
        let wanted = self.changes.load(Ordering::Acquire);
        let mut synced = lock(&self.synced);
        let Some(durable) = *synced else { return Err(Errno::IO.into()) };
        if durable >= wanted {
            return Ok(());
        }
        let changes = self.changes.load(Ordering::Acquire);
        #[cfg(test)]
        journal::note(&file, |file| Event::Sync { file });
        match rustix::io::retry_on_intr(|| rustix::fs::fdatasync(&file)) {
            Ok(()) => *synced = Some(changes),
            Err(errno) if is_direct && is_no_room(block_io::Errno(errno.raw_os_error())) => return Err(errno.into()),
            Err(errno) => {
                log::error!("a file of the volume's layers could not be flushed: {errno}");
                *synced = None;
                return Err(Errno::IO.into());
            }
        }
        Ok(())
    }
}

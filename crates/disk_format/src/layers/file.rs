//! One file of a stack, with its marks. The calling thread waits for the disk.

use std::io;
use std::ops::Range;
use std::os::fd::AsFd;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use rustix::fs::SeekFrom;
use rustix::io::Errno;

use super::marks::{Bits, Marks};
#[cfg(test)]
use super::tests::journal::{self, Event};
use block_io::blocking::Blocking;
use block_io::file::{BlockFile, Caching};
use block_io::full_disk::is_no_room;
use block_io::segments::Segment;
use block_io::{Operation, ZeroMethod};
use model::Layer;
use process::locks::lock;

pub(super) struct LayerFile {
    pub(super) layer: Layer,
    pub(super) sectors: Arc<BlockFile>,
    /// None for `data`, which has nothing to hide.
    pub(super) marks: Option<Marks>,
    pub(super) durability: Durability,
    /// Whether the file system is believed when it reports a hole.
    knows_holes: bool,
}

impl LayerFile {
    pub(super) fn new(layer: Layer, sectors: Arc<BlockFile>, marks: Option<Marks>) -> LayerFile {
        let kind = rustix::fs::fstatfs(&sectors).map(|status| status.f_type as u32);
        let knows_holes = kind.is_ok_and(|kind| KNOWING_HOLES.contains(&kind));
        LayerFile { layer, sectors, marks, durability: Durability::default(), knows_holes }
    }

    /// `bytes` is aligned for direct I/O, as in [`write`](Self::write).
    pub(super) fn read(&self, offset: u64, bytes: &mut [u8]) -> io::Result<()> {
        self.perform(Operation::Read { offset }, &[Segment::new(bytes.as_mut_ptr(), bytes.len())])
    }

    pub(super) fn write(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let source = [Segment::new(bytes.as_ptr().cast_mut(), bytes.len())];
        let written = self.perform(Operation::Write { offset, durable: false }, &source);
        #[cfg(test)]
        journal::note(&self.sectors, |file| Event::Write { file, offset, bytes: bytes.to_vec() });
        self.durability.changed();
        written
    }

    /// Removes the sectors of a range.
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

    /// The first byte from `at` on that may be no hole.
    pub(super) fn next_data(&self, at: u64) -> io::Result<Option<u64>> {
        if !self.knows_holes {
            return Ok(Some(at));
        }
        match rustix::fs::seek(&self.sectors, SeekFrom::Data(at)) {
            Ok(found) => Ok(Some(found)),
            Err(Errno::NXIO) => Ok(None),
            Err(errno) => Err(errno.into()),
        }
    }

    /// The first byte from `at` on that is a hole for certain.
    pub(super) fn next_hole(&self, at: u64) -> io::Result<u64> {
        if self.knows_holes { Ok(rustix::fs::seek(&self.sectors, SeekFrom::Hole(at))?) } else { Ok(u64::MAX) }
    }

    /// Whether the range may have sectors.
    pub(super) fn has_data(&self, range: &Range<u64>) -> io::Result<bool> {
        Ok(!range.is_empty() && self.next_data(range.start)?.is_some_and(|found| found < range.end))
    }

    pub(super) fn marks_of(&self, chunk: u64) -> io::Result<Bits> {
        self.marks.as_ref().map_or(Ok(Bits::NONE), |marks| marks.read(chunk))
    }

    /// Does nothing for `data`.
    pub(super) fn change_marks(&self, chunk: u64, change: impl FnOnce(&mut Bits)) -> io::Result<()> {
        self.marks.as_ref().map_or(Ok(()), |marks| marks.change(chunk, change))
    }

    pub(super) fn sync_marks(&self) -> io::Result<()> {
        self.marks.as_ref().map_or(Ok(()), Marks::sync)
    }

    pub(super) fn sync(&self) -> io::Result<()> {
        self.sync_marks()?;
        self.durability.sync(&self.sectors, self.sectors.caching() == Caching::Direct)
    }

    /// For a file that was just opened, and that no process has changed since its last sync.
    pub(super) fn assume_synced(&self) {
        let marks = self.marks.as_ref().map(|marks| &marks.durability);
        marks.into_iter().chain([&self.durability]).for_each(|own| own.changes.store(0, Ordering::Release));
    }

    fn perform(&self, operation: Operation, segments: &[Segment]) -> io::Result<()> {
        // SAFETY: the callers borrow the memory, for writing if it is read into.
        unsafe { self.sectors.perform(operation, segments) }.map_err(|errno| io::Error::from_raw_os_error(errno.0))
    }
}

/// Whether a file needs a sync. A flush of a stack syncs only those that do.
pub(super) struct Durability {
    changes: AtomicU64,
    /// How many changes are durable. None for good after a failure, which the kernel reports to one caller only.
    synced: Mutex<Option<u64>>,
}

impl Default for Durability {
    /// An earlier process may have left changes.
    fn default() -> Durability {
        Durability { changes: AtomicU64::new(1), synced: Mutex::new(Some(0)) }
    }
}

impl Durability {
    /// To be called after a change has ended, and before that is reported.
    pub(super) fn changed(&self) {
        self.changes.fetch_add(1, Ordering::AcqRel);
    }

    /// With `is_direct`, nothing is cached, so that a sync which lacked room can be repeated.
    pub(super) fn sync(&self, file: impl AsFd, is_direct: bool) -> io::Result<()> {
        let wanted = self.changes.load(Ordering::Acquire);
        let mut synced = lock(&self.synced);
        if synced.ok_or(Errno::IO)? >= wanted {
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

/// `f_type` of statfs(2) for ext4, XFS, Btrfs and tmpfs. ZFS has reported holes where data was (openzfs/zfs#15526).
const KNOWING_HOLES: [u32; 4] = [0xef53, 0x5846_5342, 0x9123_683e, 0x0102_1994];

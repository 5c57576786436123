//! Sums: a CRC for each block of a file, by which damage becomes `EIO`.
//!
//! A file with sums has two more files. The **map** has the sum of each block of 4 KiB. The **table** has a record for
//! each **zone** of 64 MiB. Data and sums cannot be written at one instant, so the record says whether they agree:
//!
//! | the zone is | its record has | reads are checked |
//! | --- | --- | --- |
//! | **closed** | a **summary**, with the total of its sums | yes |
//! | **open** | no summary. The process that writes the file, its **holder**, has the total in memory | yes |
//! | **unchecked** | no summary, as after a crash | no, until the holder has **learned** the sums again |
//!
//! Invariants:
//!
//! - A summary is durably erased before the first write to its zone, and is written only after the data is durable.
//! - The map is never synced. A mismatch is damage only if the zone's sums add up to the total. Otherwise the sums are
//!   at fault, and the zone is unchecked.
//! - A write holds its blocks until their sums are stored. A read holds nothing, and is repeated under a hold after a
//!   mismatch.
//! - The memory of a write must not change while the write is in flight.
//!
//! | file | what it does |
//! | --- | --- |
//! | `sum` | computes sums |
//! | `map`, `table` | the two files |
//! | `zones` | the states of the zones in the holder, and the holds on blocks |
//! | `holder` | opens and closes zones |
//! | `read`, `write` | the holder's blocking reads and writes |
//! | `keeper` | the thread that learns zones, and closes quiet ones |
//! | `known` | keeps the damage that was found through a crash |
//! | `reader` | checks reads in a process that does not hold the file |
//! | `stored` | compares other content with the sums |
//! | `ring` | the fast path for an `io_uring` |

mod holder;
mod keeper;
mod known;
mod map;
mod read;
mod reader;
pub(crate) mod ring;
mod stored;
mod sum;
mod table;
#[cfg(test)]
mod tests;
mod write;
mod zones;

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::fd::AsFd;
use std::sync::{Arc, RwLock};

use rustix::fs::SeekFrom;

use crate::blocking::perform;
use crate::file::BlockFile;
use crate::segments::{Cursor, Segment};
use crate::{Errno, Operation};
use holder::{HeldSums, Holder};
use map::SumMap;
use process::locks::unpoisoned;
use reader::Reader;
pub use stored::StoredSums;
use table::ZoneTable;

/// The range that one sum covers.
pub const BLOCK_BYTES: u64 = 4096;
/// The largest file that can have sums.
pub const LENGTH_BYTES_MAX: u64 = 256 << 40;

/// The two files beside a file with sums.
pub struct SumFiles {
    pub map: File,
    pub table: File,
}

/// What is known of a part of a file that has had no sums so far.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Content {
    Zeros,
    Unknown,
}

/// How the reads and writes of a file are checked. All descriptors of the file in a process share this.
#[derive(Default)]
pub(crate) struct SharedChecks(RwLock<Arc<Checks>>);

/// The checks of a file. An operation keeps the ones that it began with.
#[derive(Default)]
enum Checks {
    #[default]
    None,
    Held(HeldSums),
    Read(Reader),
}

impl SumFiles {
    /// Overwrites both files for a file of `length_bytes`. No process may hold that file.
    pub fn format(&self, length_bytes: u64, content: Content) -> io::Result<()> {
        ZoneTable::format(&self.table, length_bytes, content)?;
        self.map.set_len(0)?;
        self.map.set_len(SumMap::file_bytes(length_bytes))
    }
}

/// The sum of a block of at most [`BLOCK_BYTES`].
pub fn sum_of(block: &[u8]) -> u32 {
    sum::Sum::of(block).0
}

/// How many bytes of a file of `length_bytes` are in unchecked zones, according to its table. Needs no lock.
pub fn unchecked_bytes(table: File, length_bytes: u64) -> io::Result<u64> {
    ZoneTable::new(table).unchecked_bytes(length_bytes)
}

impl BlockFile {
    /// Makes this process the holder of the sums, for the first `length_bytes` of the file. Operations may be in flight.
    ///
    /// `growth` is the content by which the file has grown since its last holder. After an error the file must not be
    /// written until the table is durably deleted.
    pub fn hold_sums(&self, files: SumFiles, length_bytes: u64, growth: Content) -> io::Result<()> {
        let holder = Holder::open(self, files, length_bytes, growth, Arc::downgrade(&self.checks()))?;
        self.replace_checks(Checks::Held(HeldSums(holder.clone())));
        holder.learn_in_background();
        Ok(())
    }

    /// Checks the reads of a file that this process does not write. Does nothing if the table is not valid.
    pub fn read_sums(&self, files: SumFiles) -> io::Result<()> {
        if let Some(reader) = Reader::open(files)? {
            self.replace_checks(Checks::Read(reader));
        }
        Ok(())
    }

    /// Ends all checks. The table must be durably deleted first.
    pub fn drop_sums(&self) {
        if let Checks::Held(held) = &*self.checks() {
            held.0.give_up();
        }
        self.replace_checks(Checks::None);
    }

    /// Whether the file's writes get sums, so that their memory must not change in flight.
    pub fn sums_writes(&self) -> bool {
        matches!(**unpoisoned(self.shared_checks().0.read()), Checks::Held(_))
    }

    /// Syncs the file, and closes the zones in which no write is in flight. A zone that cannot be closed is learned again
    /// by the next holder.
    pub fn close_zones(&self) {
        if let Checks::Held(held) = &*self.checks() {
            held.0.close_all();
        }
    }

    /// The sum that the block at `offset` is meant to have. `None` unless this process checks the block.
    pub fn kept_sum(&self, offset: u64) -> Option<u32> {
        let Checks::Held(held) = &*self.checks() else { return None };
        held.0.kept_sum(offset / BLOCK_BYTES).map(|sum| sum.0)
    }

    /// Whether a thread of this process is learning unchecked zones.
    pub fn is_learning(&self) -> bool {
        matches!(&*self.checks(), Checks::Held(held) if held.0.is_learning())
    }

    /// Records that a sync of the file has failed. The drive may lack any write, so no zone is closed any more.
    pub fn note_failed_sync(&self) {
        if let Checks::Held(held) = &*self.checks() {
            held.0.note_failed_sync();
        }
    }

    /// Whether bytes that the caller has read by itself are good. After false, only a blocking read can tell.
    ///
    /// # Safety
    ///
    /// The segments must be readable.
    pub unsafe fn confirms_read(&self, offset: u64, segments: &[Segment]) -> bool {
        // SAFETY: passed on to the caller.
        unsafe { self.checks().confirm(offset, segments) }
    }

    /// Finds the next data or hole, like `lseek`. A block with a sum counts as data, even if the file system has lost it.
    pub fn seek(&self, place: SeekFrom) -> Result<u64, rustix::io::Errno> {
        match place {
            SeekFrom::Data(at) => self.next_data(at..u64::MAX)?.ok_or(rustix::io::Errno::NXIO),
            SeekFrom::Hole(at) => self.next_hole(at),
            _ => Err(rustix::io::Errno::INVAL),
        }
    }

    /// Finds the first data in a range, as [`seek`](Self::seek) does.
    pub fn next_data(&self, range: Range<u64>) -> Result<Option<u64>, rustix::io::Errno> {
        let stored = match rustix::fs::seek(self, SeekFrom::Data(range.start)) {
            Ok(found) => found.min(range.end),
            Err(rustix::io::Errno::NXIO) => range.end,
            Err(errno) => return Err(errno),
        };
        let mut found = stored;
        if stored > range.start
            && let Some(map) = self.checks().map()
            && let Some(block) = map.first_summed(blocks_of(&(range.start..stored)))
        {
            found = range.start.max(block * BLOCK_BYTES);
        }
        Ok((found < range.end).then_some(found))
    }

    fn next_hole(&self, mut at: u64) -> Result<u64, rustix::io::Errno> {
        let checks = self.checks();
        let mut hole = rustix::fs::seek(self, SeekFrom::Hole(at))?;
        while checks.map().is_some_and(|map| map.is_summed(hole / BLOCK_BYTES)) {
            at = (hole + 1).next_multiple_of(BLOCK_BYTES);
            hole = match rustix::fs::seek(self, SeekFrom::Hole(at)) {
                Err(rustix::io::Errno::NXIO) => return rustix::fs::seek(self, SeekFrom::End(0)),
                found => found?,
            };
        }
        Ok(hole)
    }

    /// Carries out one operation, with the file's checks.
    ///
    /// # Safety
    ///
    /// As for [`Blocking::perform`](crate::blocking::Blocking::perform).
    pub(crate) unsafe fn perform_checked(&self, operation: Operation, segments: &[Segment]) -> Result<(), Errno> {
        let checks = self.checks();
        // SAFETY: passed on to the caller.
        let result = unsafe {
            match (&*checks, operation) {
                (Checks::Held(held), Operation::Read { offset }) => held.0.read(self, offset, segments),
                (Checks::Held(held), Operation::Write { .. } | Operation::Zero { .. }) => {
                    held.0.change(self, operation, segments)
                }
                (Checks::Read(reader), Operation::Read { offset }) => reader.read(self, offset, segments),
                _ => perform(self, operation, segments),
            }
        };
        checks.note_result(operation, result);
        result
    }

    fn checks(&self) -> Arc<Checks> {
        unpoisoned(self.shared_checks().0.read()).clone()
    }

    fn replace_checks(&self, checks: Checks) {
        let earlier = std::mem::replace(&mut *unpoisoned(self.shared_checks().0.write()), Arc::new(checks));
        // This may wait for a thread, so the lock is released first.
        drop(earlier);
    }
}

impl Checks {
    /// See [`BlockFile::confirms_read`].
    unsafe fn confirm(&self, offset: u64, segments: &[Segment]) -> bool {
        // SAFETY: passed on to the caller.
        unsafe {
            match self {
                Checks::None => true,
                Checks::Held(held) => held.0.confirms(offset, segments),
                Checks::Read(reader) => reader.confirms(offset, segments),
            }
        }
    }

    /// Notes a sync that has failed. A durable write includes one.
    fn note_result(&self, operation: Operation, result: Result<(), Errno>) {
        if let Err(error) = result
            && let Checks::Held(held) = self
            && matches!(operation, Operation::Sync | Operation::Write { durable: true, .. })
            && !crate::full_disk::is_no_room(error)
        {
            held.0.note_failed_sync();
        }
    }

    fn map(&self) -> Option<&SumMap> {
        match self {
            Checks::None => None,
            Checks::Held(held) => Some(&held.0.map),
            Checks::Read(reader) => Some(&reader.map),
        }
    }
}

impl std::fmt::Debug for SharedChecks {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SharedChecks").finish_non_exhaustive()
    }
}

/// The blocks that a range of bytes touches.
fn blocks_of(range: &Range<u64>) -> Range<u64> {
    range.start / BLOCK_BYTES..range.end.div_ceil(BLOCK_BYTES)
}

/// The bytes of some blocks, in a file of `length_bytes`. The last block of a file may be short.
fn bytes_of(blocks: &Range<u64>, length_bytes: u64) -> Range<u64> {
    blocks.start * BLOCK_BYTES..length_bytes.min(blocks.end * BLOCK_BYTES)
}

/// The bytes of a zone, in a file of `length_bytes`.
fn bytes_of_zone(zone: u64, length_bytes: u64) -> Range<u64> {
    zone * ZONE_BYTES..length_bytes.min((zone + 1) * ZONE_BYTES)
}

/// Whether a range consists of whole blocks of a file of `length_bytes`.
fn is_whole(range: &Range<u64>, length_bytes: u64) -> bool {
    *range == bytes_of(&blocks_of(range), length_bytes)
}

/// Splits a range at the multiples of `unit_bytes`, and at the end of the sums.
fn split(range: Range<u64>, unit_bytes: u64, length_bytes: u64) -> impl Iterator<Item = Range<u64>> {
    let mut start = range.start;
    std::iter::from_fn(move || {
        let border =
            if start < length_bytes { length_bytes.min((start + 1).next_multiple_of(unit_bytes)) } else { range.end };
        let part = start..border.min(range.end);
        start = part.end;
        (!part.is_empty()).then_some(part)
    })
}

/// The memory of `part`, within the memory of a request that begins at `offset`.
fn segments_of(segments: &[Segment], offset: u64, part: &Range<u64>) -> Vec<Segment> {
    let mut cursor = Cursor::default();
    let mut taken = Vec::new();
    let mut at = offset;
    while at < part.end {
        let border = if at < part.start { part.start } else { part.end };
        let Some(piece) = cursor.take(segments, (border - at) as usize) else { break };
        if at >= part.start {
            taken.push(piece);
        }
        at += piece.len as u64;
    }
    taken
}

/// Reads without a check, into memory that is aligned for direct I/O.
fn read_raw(file: &BlockFile, offset: u64, bytes: &mut [u8]) -> Result<(), Errno> {
    // SAFETY: the memory is borrowed for writing.
    unsafe { perform(file, Operation::Read { offset }, &[Segment::new(bytes.as_mut_ptr(), bytes.len())]) }
}

/// Makes the content of a file durable.
fn sync(file: impl AsFd) -> Result<(), rustix::io::Errno> {
    let sync = || rustix::io::retry_on_intr(|| rustix::fs::fdatasync(&file));
    #[cfg(test)]
    let sync = || tests::crashes::sync(file.as_fd(), sync);
    sync()
}

/// The range that one record of the table covers. It is small in unit tests, so that their files have many zones.
const ZONE_BYTES: u64 = if cfg!(test) { 64 << 10 } else { 64 << 20 };
const ZONE_BLOCKS: u64 = ZONE_BYTES / BLOCK_BYTES;
/// The most that is read at once under a hold.
const PIECE_BYTES: u64 = if cfg!(test) { 16 << 10 } else { 1 << 20 };
/// The smallest unit of a write.
const SECTOR_BYTES: usize = 512;
/// The error for a block that fails its sum. The layers above know it from drives that cannot read a block.
const DAMAGED: Errno = Errno(libc::EIO);

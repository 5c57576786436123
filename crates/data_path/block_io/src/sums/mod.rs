//! Checksums, called sums in the code: a CRC for each block of a file, by which damage becomes `EIO`.
//!
//! A file with sums has more files beside it. The **map** has the sum of each block of 4 KiB. The **table** has a record for
//! each **zone** of 64 MiB. Data and sums cannot be written at one instant, so the record says what a mismatch means:
//!
//! | the zone is | its record has | a block that does not match is |
//! | --- | --- | --- |
//! | **closed** | a **summary**, with the total of its sums | damaged |
//! | **open** | no summary. The process that writes the file, its **holder**, keeps the total | damaged |
//! | **in doubt** | no summary, as after a power cut | **unproven**: damaged, or newer than its sum |
//!
//! A crash never turns a wrong block into a right one. A kill puts only the writes in flight in doubt, which the **flight
//! log** names. A power cut puts the open zones in doubt, and these keep their sums. An unproven block gets a new sum only
//! when it is written, when the caller [proves](BlockFile::prove) it, or by [`OnUnproven::Accept`], which leaves a record.
//!
//! Invariants:
//!
//! - A summary is durably erased before the first write to its zone, and is written only after the data is durable.
//! - No request waits for a sync of the map. A mismatch is damage only if the zone's sums add up to the total. Otherwise the sums are
//!   at fault, and the zone is in doubt.
//! - A write holds its blocks until their sums are stored. A read holds nothing, and is repeated under a hold after a
//!   mismatch.
//! - No block is called wrong, and no sum is computed from the file, until two reads agree.
//! - The memory of a write must not change while the write is in flight.
//!
//! | file | what it does |
//! | --- | --- |
//! | `sum` | computes sums |
//! | `map`, `table`, `flight` | the three files |
//! | `zones` | the states of the zones in the holder, and the holds on blocks |
//! | `holder` | opens and closes zones |
//! | `recovery` | takes over the zones that the last holder has left open |
//! | `doubt` | takes blocks out of doubt |
//! | `read`, `write` | the holder's blocking reads and writes |
//! | `keeper` | the thread that scans the zones in doubt, and closes quiet ones |
//! | `known` | keeps the damage that was found through a power cut |
//! | `reader` | checks reads in a process that does not hold the file |
//! | `stored` | compares other content with the sums |
//! | `ring` | the fast path for an `io_uring` |

mod doubt;
mod flight;
mod holder;
mod keeper;
mod known;
mod map;
mod read;
mod reader;
mod recovery;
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
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;
use std::sync::{Arc, RwLock};

use rustix::fs::{Advice, SeekFrom};

use crate::blocking::perform;
use crate::buffer::Scratch;
use crate::file::{BlockFile, Caching};
use crate::segments::{Cursor, Segment};
use crate::{Errno, Operation};
use doubt::Settling;
use holder::{HeldSums, Holder};
use map::SumMap;
use process::locks::unpoisoned;
pub use read::MANY_BLOCKS;
use reader::Reader;
pub use stored::StoredSums;
pub use sum::LOST_BLOCK;
use table::ZoneTable;

/// The range that one sum covers.
pub const BLOCK_BYTES: u64 = 4096;
/// The largest file that can have sums.
pub const LENGTH_BYTES_MAX: u64 = 256 << 40;

/// The error of a read that meets an unproven block, and no damaged one: see [`OnUnproven::Refuse`].
pub const UNPROVEN: Errno = Errno(libc::EOWNERDEAD);

/// The files beside a file with sums.
pub struct SumFiles {
    pub map: File,
    pub table: File,
    /// The place of a file that exists only while a holder writes, and after the holder was killed.
    pub flight_log: PathBuf,
}

/// How the content of a file is judged.
#[derive(Clone, Copy, Debug)]
pub struct Rules {
    /// True if the file has no plain text, so that [`LOST_BLOCK`] cannot be data.
    pub is_ciphertext: bool,
    pub on_unproven: OnUnproven,
}

/// What a read makes of an unproven block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OnUnproven {
    /// It returns the block, because nothing else can tell. A holder records that, and gives the block a new sum.
    Accept,
    /// It fails with [`UNPROVEN`], because other copies can tell.
    Refuse,
}

/// What the holder of a file has to know.
pub struct Holding {
    /// How much of the file has sums.
    pub length_bytes: u64,
    /// The content by which the file has grown since its last holder.
    pub growth: Content,
    pub rules: Rules,
    pub record_accepted: RecordAccepted,
}

/// A function that records ranges of unproven blocks, before the holder accepts them.
pub type RecordAccepted = Box<dyn Fn(&[Range<u64>]) + Send + Sync>;

/// Which blocks a read may return.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Wanted {
    /// Those that the [`Rules`] allow.
    ByRules,
    /// Unproven ones, too, and they stay so.
    UnprovenToo,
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

/// How many bytes of a file of `length_bytes` are in zones in doubt, according to its table. Needs no lock.
pub fn unchecked_bytes(table: File, flight_log: &Path, length_bytes: u64) -> io::Result<u64> {
    ZoneTable::new(table).unchecked_bytes(flight_log, length_bytes)
}

impl BlockFile {
    /// Makes this process the holder of the sums. Operations may be in flight.
    ///
    /// After an error the file must not be written until the table is durably deleted.
    pub fn hold_sums(&self, files: SumFiles, holding: Holding) -> io::Result<()> {
        let holder = Holder::open(self, files, holding, Arc::downgrade(&self.checks()))?;
        self.replace_checks(Checks::Held(HeldSums(holder.clone())));
        holder.scan_in_background();
        Ok(())
    }

    /// Checks the reads of a file that this process does not write. Does nothing if the table is not valid.
    pub fn read_sums(&self, files: SumFiles, rules: Rules) -> io::Result<()> {
        if let Some(reader) = Reader::open(files, rules)? {
            self.replace_checks(Checks::Read(reader));
        }
        Ok(())
    }

    /// How many bytes were read that neither match their checksums nor are known to be damaged, because those checksums are
    /// damaged, missing or outdated. `None` unless [`read_sums`](Self::read_sums) checks the reads.
    pub fn unverified_bytes(&self) -> Option<u64> {
        let Checks::Read(reader) = &*self.checks() else { return None };
        Some(reader.unverified_blocks.load(Ordering::Relaxed) * BLOCK_BYTES)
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

    /// Syncs the file, and closes the zones in which no write is in flight. A zone that cannot be closed is in doubt for
    /// the next holder.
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

    /// Whether a thread of this process is scanning zones in doubt.
    pub fn is_learning(&self) -> bool {
        matches!(&*self.checks(), Checks::Held(held) if held.0.is_scanning())
    }

    /// Whether the drive has failed to read or store sums, so that no read is checked until the file is opened again.
    pub fn has_given_sums_up(&self) -> bool {
        matches!(&*self.checks(), Checks::Held(held) if !held.0.is_sound())
    }

    /// Changes what the holder makes of unproven blocks.
    pub fn set_on_unproven(&self, on_unproven: OnUnproven) {
        if let Checks::Held(held) = &*self.checks() {
            held.0.set_on_unproven(on_unproven);
        }
    }

    /// Reads a range with its unproven blocks, which stay unproven. `bytes` must be aligned for direct I/O.
    pub fn read_unproven(&self, offset: u64, bytes: &mut [u8]) -> Result<(), Errno> {
        let memory = [Segment::new(bytes.as_mut_ptr(), bytes.len())];
        // SAFETY: the memory is borrowed for writing.
        unsafe { self.checks().read(self, offset, &memory, Wanted::UnprovenToo) }
    }

    /// Gives the unproven blocks of a range the sums of their content, which the caller has compared with another copy.
    pub fn prove(&self, range: Range<u64>) -> Result<(), Errno> {
        let Checks::Held(held) = &*self.checks() else { return Ok(()) };
        let length_bytes = held.0.length_bytes;
        let mut scratch = Scratch::default();
        for piece in split(range.start..range.end.min(length_bytes), PIECE_BYTES, length_bytes) {
            held.0.settle(piece, Settling::Prove, &mut scratch)?;
        }
        Ok(())
    }

    /// Whether an unproven block of a range may have a write of this holder, and not only writes from before a crash.
    pub fn may_be_recent(&self, range: Range<u64>) -> bool {
        matches!(&*self.checks(), Checks::Held(held) if blocks_of(&range).any(|block| held.0.may_be_recent(block)))
    }

    /// Makes the block at `offset` fail its reads until it is written again. The caller has written [`LOST_BLOCK`] there,
    /// which is not enough in a file with plain text. Fails with `EOPNOTSUPP` if the block can have no sum.
    pub fn mark_lost(&self, offset: u64) -> Result<(), Errno> {
        match &*self.checks() {
            Checks::Held(held) if offset < held.0.length_bytes => held.0.mark_lost(offset / BLOCK_BYTES),
            _ => Err(Errno(libc::EOPNOTSUPP)),
        }
    }

    /// Has a thread make the sums durable, because the caller has synced the file.
    pub fn sync_sums_soon(&self) {
        if let Checks::Held(held) = &*self.checks() {
            held.0.sync_map_in_background();
        }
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
                (_, Operation::Read { offset }) => checks.read(self, offset, segments, Wanted::ByRules),
                (Checks::Held(held), Operation::Write { .. } | Operation::Zero { .. }) => {
                    held.0.change(self, operation, segments)
                }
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
    /// Reads and checks a range. The segments must be writable.
    unsafe fn read(&self, file: &BlockFile, offset: u64, segments: &[Segment], wanted: Wanted) -> Result<(), Errno> {
        // SAFETY: passed on to the caller.
        unsafe {
            match self {
                Checks::None => perform(file, Operation::Read { offset }, segments),
                Checks::Held(held) => held.0.read(file, offset, segments, wanted),
                Checks::Read(reader) => reader.read(file, offset, segments, wanted),
            }
        }
    }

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

    /// Notes the result of a sync. A durable write includes one.
    fn note_result(&self, operation: Operation, result: Result<(), Errno>) {
        if let Checks::Held(held) = self
            && matches!(operation, Operation::Sync | Operation::Write { durable: true, .. })
        {
            match result {
                Ok(()) => held.0.sync_map_in_background(),
                Err(error) if crate::full_disk::is_no_room(error) => {}
                Err(_) => held.0.note_failed_sync(),
            }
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
    #[cfg(test)]
    if tests::misreads(file, bytes) {
        return Ok(());
    }
    // SAFETY: the memory is borrowed for writing.
    unsafe { perform(file, Operation::Read { offset }, &[Segment::new(bytes.as_mut_ptr(), bytes.len())]) }
}

/// Reads held `bytes` from the drive again, until two reads in a row agree. A drive may return wrong bytes once.
fn read_again(file: &BlockFile, offset: u64, bytes: &mut [u8]) -> Result<(), Errno> {
    let mut scratch = Scratch::default();
    let again = scratch.bytes(bytes.len());
    for _ in 0..READS_MAX {
        forget_cached(file, offset, bytes.len());
        read_raw(file, offset, again)?;
        if again == bytes {
            return Ok(());
        }
        bytes.copy_from_slice(again);
    }
    Err(Errno(libc::EIO))
}

/// Drops a range of a file from the page cache, so that the next read asks the drive.
fn forget_cached(file: &BlockFile, offset: u64, len: usize) {
    if file.caching() == Caching::Buffered {
        // The kernel drops only folios that lie wholly within the range.
        let start = offset / FOLIO_BYTES_MAX * FOLIO_BYTES_MAX;
        let end = (offset + len as u64).next_multiple_of(FOLIO_BYTES_MAX);
        let _ = rustix::fs::fadvise(file, start, (end - start).try_into().ok(), Advice::DontNeed);
    }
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
/// How often a range is read again before the drive counts as unable to read it.
const READS_MAX: usize = 4;
/// The largest unit of the page cache.
const FOLIO_BYTES_MAX: u64 = 2 << 20;
/// The smallest unit of a write.
const SECTOR_BYTES: usize = 512;
/// The error for a block that fails its sum. The layers above know it from drives that cannot read a block.
const DAMAGED: Errno = Errno(libc::EIO);

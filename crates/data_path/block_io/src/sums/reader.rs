//! Checks the reads of a file that another part of this process, or another process, may be writing.
//!
//! A block that matches its sum is good, whatever its zone's state. After a mismatch, the verdict depends on the holder:
//!
//! - A holder in this process reads the block again, under a hold.
//! - In a closed zone the block is damaged if the same summary is there before and after the read.
//! - In an open zone of another process, the block is damaged if neither it nor its sum changes for a while.
//! - In an open zone of a process that was killed, the block is damaged unless the flight log names it.
//! - Any other block is unproven.

use std::io;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use super::flight::LastFlights;
use super::holder::Holder;
use super::known::KnownDamage;
use super::map::SumMap;
use super::read::report_damage;
use super::sum::{Sum, is_lost_block, sums_of};
use super::table::{Record, TableId, ZoneTable};
use super::{
    BLOCK_BYTES, DAMAGED, OnUnproven, PIECE_BYTES, Rules, SumFiles, UNPROVEN, Wanted, ZONE_BLOCKS, blocks_of, bytes_of,
    forget_cached, is_whole, read_raw, segments_of, split,
};
use crate::blocking::perform;
use crate::buffer::Scratch;
use crate::file::BlockFile;
use crate::segments::{Cursor, Segment, total};
use crate::{Errno, Operation};
use process::wait;

/// The sums of a file, open for reading.
pub(super) struct Reader {
    pub(super) map: SumMap,
    table: ZoneTable,
    flight_log: PathBuf,
    on_unproven: OnUnproven,
    is_ciphertext: bool,
    id: TableId,
    length_bytes: u64,
    /// How many blocks were read that neither match nor are known to be damaged.
    pub(super) unverified_blocks: AtomicU64,
    /// How many unproven blocks were returned.
    warnings: AtomicU64,
}

/// A block that does not match, as one look has seen it.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Mismatch {
    read: Sum,
    stored: Sum,
    record: Record,
}

impl Reader {
    /// Returns `None` if the table is not valid.
    pub(super) fn open(files: SumFiles, rules: Rules) -> io::Result<Option<Reader>> {
        let table = ZoneTable::new(files.table);
        let Some(length_bytes) = table.length_bytes()? else { return Ok(None) };
        let map = SumMap::open(files.map, length_bytes, false)?;
        let Rules { is_ciphertext, on_unproven } = rules;
        Ok(Some(Reader {
            map,
            flight_log: files.flight_log,
            on_unproven,
            is_ciphertext,
            id: table.id()?,
            table,
            length_bytes,
            unverified_blocks: AtomicU64::new(0),
            warnings: AtomicU64::new(0),
        }))
    }

    /// Reads and checks a range.
    ///
    /// # Safety
    ///
    /// The segments must be writable.
    pub(super) unsafe fn read(
        &self,
        file: &BlockFile,
        offset: u64,
        segments: &[Segment],
        wanted: Wanted,
    ) -> Result<(), Errno> {
        let range = offset..offset + total(segments) as u64;
        if is_whole(&range, self.length_bytes) {
            // SAFETY: passed on to the caller.
            unsafe {
                perform(file, Operation::Read { offset }, segments)?;
                if self.confirms(offset, segments) {
                    return Ok(());
                }
            }
        }
        let mut scratch = Scratch::default();
        for part in split(range, PIECE_BYTES, self.length_bytes) {
            let memory = segments_of(segments, offset, &part);
            if part.start >= self.length_bytes {
                // SAFETY: the memory is a part of the caller's.
                return unsafe { perform(file, Operation::Read { offset: part.start }, &memory) };
            }
            let blocks = blocks_of(&part);
            let whole = bytes_of(&blocks, self.length_bytes);
            let bytes = scratch.bytes((whole.end - whole.start) as usize);
            read_raw(file, whole.start, bytes)?;
            for (block, content) in blocks.zip(bytes.chunks_mut(BLOCK_BYTES as usize)) {
                if Sum::of(content) != self.map.sum(block) {
                    self.examine(file, block, content, wanted)?;
                }
            }
            let asked = &bytes[(part.start - whole.start) as usize..(part.end - whole.start) as usize];
            // SAFETY: the memory is a part of the caller's, and as long as `asked`.
            unsafe { Cursor::default().scatter(&memory, asked.as_ptr(), asked.len()) };
        }
        Ok(())
    }

    /// Whether bytes match their sums, or are unchecked.
    ///
    /// # Safety
    ///
    /// The segments must be readable.
    pub(super) unsafe fn confirms(&self, offset: u64, segments: &[Segment]) -> bool {
        let range = offset..offset + total(segments) as u64;
        if !is_whole(&range, self.length_bytes) {
            return offset >= self.length_bytes;
        }
        let mut unsummed_zone = None;
        let mut unsummed_blocks = 0;
        // SAFETY: passed on to the caller.
        for (block, sum) in blocks_of(&range).zip(unsafe { sums_of(segments, Sum::of) }) {
            let zone = block / ZONE_BLOCKS;
            let stored = self.map.sum(block);
            if sum == stored {
                continue;
            }
            if stored != Sum::HOLE || sum.spoiled() == Sum::of_loss() {
                return false;
            }
            if unsummed_zone != Some(zone) && self.table.record(zone).ok() != Some(Record::Blank) {
                return false;
            }
            unsummed_zone = Some(zone);
            unsummed_blocks += 1;
        }
        self.count_unverified(unsummed_blocks);
        true
    }

    /// Whether the checksums of a zone are not those of the file any more, so that a mismatch means nothing.
    fn is_outdated(&self, zone: u64) -> bool {
        // The last block of a file that has grown is longer than this reader knows.
        let has_grown = self.table.length_bytes().ok().flatten() != Some(self.length_bytes);
        let is_last = zone == (self.length_bytes - 1) / BLOCK_BYTES / ZONE_BLOCKS;
        let has_short_block = is_last && !self.length_bytes.is_multiple_of(BLOCK_BYTES);
        self.map.is_broken() || self.table.is_deleted().unwrap_or(true) || (has_grown && has_short_block)
    }

    /// Reads a block again that has not matched, until it matches or the reason is known.
    fn examine(&self, file: &BlockFile, block: u64, content: &mut [u8], wanted: Wanted) -> Result<(), Errno> {
        let zone = block / ZONE_BLOCKS;
        let offset = block * BLOCK_BYTES;
        let is_taken = self.on_unproven == OnUnproven::Accept || wanted == Wanted::UnprovenToo;
        let on_unproven = if is_taken { Ok(()) } else { Err(UNPROVEN) };
        let mut earlier = None;
        let mut unchanged_since = Instant::now();
        let mut is_cache_dropped = false;
        for _ in 0..LOOKS_MAX {
            if self.is_outdated(zone) {
                self.count_unverified(self.map.is_broken().into());
                return Ok(());
            }
            if let Some(holder) = Holder::of(self.id)
                && offset + content.len() as u64 <= holder.length_bytes
            {
                return match holder.read_held(file, offset, content) {
                    Err(UNPROVEN) => on_unproven,
                    read => read,
                };
            }
            let record = self.record(zone);
            forget_cached(file, offset, content.len());
            read_raw(file, offset, content)?;
            let seen = Mismatch { read: Sum::of(content), stored: self.map.sum(block), record };
            if seen.read == seen.stored {
                return Ok(());
            }
            if earlier.replace(seen) != Some(seen) {
                unchanged_since = Instant::now();
                continue;
            }
            let is_damaged = match record {
                Record::Closed { .. } if !std::mem::replace(&mut is_cache_dropped, true) => {
                    self.table.forget_cached();
                    self.map.forget_cached(zone);
                    continue;
                }
                Record::Closed { total, .. } => self.map.total(zone) == total,
                Record::Open { .. } if self.table.is_checking() => {
                    if unchanged_since.elapsed() < WRITE_TIME_MAX {
                        wait::pause(LOOK);
                        continue;
                    }
                    true
                }
                Record::Open { total: Some(total) } => self.had_no_write_in_flight(block, total),
                Record::Open { total: None } | Record::Doubted | Record::Blank => false,
            };
            if self.record(zone) != record || self.is_outdated(zone) {
                continue;
            }
            if is_damaged || (self.is_ciphertext && is_lost_block(content)) || self.is_known_damage(block, seen) {
                report_damage(file, block);
                return Err(DAMAGED);
            }
            // A write that a kill has cut short is no cause for alarm: it was never acknowledged.
            let was_in_flight = self.was_in_flight(block);
            self.count_unverified((!was_in_flight).into());
            if record == Record::Blank && seen.stored == Sum::HOLE {
                return Ok(());
            }
            if self.on_unproven == OnUnproven::Accept && !was_in_flight {
                self.warn_of_unproven(file, offset);
            }
            return on_unproven;
        }
        // The block is written again and again. Its holder checks it.
        Ok(())
    }

    /// Names the first unproven blocks that a read returns. No record tells of them until a holder has accepted them.
    fn warn_of_unproven(&self, file: &BlockFile, offset: u64) {
        let path = file.path().display();
        match self.warnings.fetch_add(1, Ordering::Relaxed) {
            0..WARNINGS_MAX => log::warn!(
                "{path}: no checksum proves the block at byte {offset}: it was written just before a power cut, or is damaged"
            ),
            WARNINGS_MAX => {
                log::warn!("{path}: more blocks lack a proof: serve the disk, and see `sealblk disk status`")
            }
            _ => {}
        }
    }

    fn count_unverified(&self, blocks: u64) {
        if blocks > 0 {
            self.unverified_blocks.fetch_add(blocks, Ordering::Relaxed);
        }
    }

    fn record(&self, zone: u64) -> Record {
        self.table.record(zone).unwrap_or(Record::Doubted)
    }

    /// Whether a holder that was killed has left the checksum of a block up to date. `recorded` is the total in the record.
    fn had_no_write_in_flight(&self, block: u64, recorded: u64) -> bool {
        let Some(last) = LastFlights::read(&self.flight_log, self.length_bytes) else { return false };
        let zone = block / ZONE_BLOCKS;
        let mut writes = last.writes.iter().filter(|write| write.zone() == zone).peekable();
        if writes.peek().is_some() {
            return writes.all(|write| !write.blocks.contains(&block));
        }
        self.map.total(zone) == last.total(zone, recorded)
    }

    /// Whether a holder was writing a block when it was killed.
    fn was_in_flight(&self, block: u64) -> bool {
        let last = LastFlights::read(&self.flight_log, self.length_bytes);
        last.is_some_and(|last| last.writes.iter().any(|write| write.blocks.contains(&block)))
    }

    /// Whether a holder has found the block damaged, and has not written it since.
    fn is_known_damage(&self, block: u64, seen: Mismatch) -> bool {
        KnownDamage::load(&self.table).is_ok_and(|known| known.right_sum(block, seen.read, seen.stored).is_some())
    }
}

/// How long a write may take to store its sums, once its data can be read.
const WRITE_TIME_MAX: Duration = if cfg!(test) { Duration::from_millis(200) } else { Duration::from_secs(2) };
const LOOK: Duration = Duration::from_millis(20);
const LOOKS_MAX: usize = 1000;
const WARNINGS_MAX: u64 = 8;

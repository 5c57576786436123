//! The region table of one copy: for each region of the volume a row of 64 bits, and the highest view that the copy has
//! accepted.
//!
//! After a crash or an absence, replication finds in the rows which regions may differ between copies. And a copy
//! refuses views below the accepted one. So the table must never forget: a change is durable when its call returns.
//! This module does not interpret the numbers, except that a row has a view in its upper 40 bits and the intent in the
//! lowest one.
//!
//! The file `regions` has two blocks with the same header, and then the blocks of the rows. `docs/format.md` has the bytes. A checkpoint is part of the header. It is written to one of the two
//! header blocks, together with the rows, so it costs no sync of its own.
//!
//! How it can fail:
//!
//! - **A crash during a change.** Each block is old or new, and so is each row. The second header is written only when
//!   the first is durable. So one of them is always whole, and no single damaged block lowers the accepted view.
//! - **A damaged block of rows.** Its regions count as written in the accepted view with intent, so replication
//!   compares them. That is always safe, because no row can have a higher view. A block that cannot be read, or that the
//!   file has lost at its end, is damaged, too. So is a block of zeros, once the table is **dense**: opening it writes
//!   all blocks, and then says so in the header.
//! - **A process that ended before its sync, or whose sync failed.** The next process may read from the page cache what
//!   is not on the disk. So opening a table writes again what it has read.
//! - **A failed write or sync is final.** The content of the disk is then unknown, and the table refuses every change
//!   until it is opened again.

mod block;
mod error;
#[cfg(any(test, feature = "testing"))]
#[path = "../../../../fuzz/harness/regions.rs"]
pub mod fuzz;
mod medium;
mod merge;
mod read;

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use uuid::Uuid;

use block::{BLOCK_BYTES, Block, ROWS_PER_BLOCK, TableHeader, VIEW_MAX, rows_from_block, rows_to_block};
use medium::{Medium, TableFile};
use read::{Loaded, NewestHeader, read_header, read_rows};

use super::damage_notes;
use super::reserve::{RoomError, allocate_whole};
pub use error::RegionTableError;
pub use merge::MergedTable;
use process::durable::{Access, replace_with};

/// The open region table of a copy. Its owner must also hold the folder's [`Store`](super::Store) exclusively.
#[derive(Debug)]
pub struct RegionTableFile {
    path: PathBuf,
    medium: Box<dyn Medium>,
    header: TableHeader,
    rows: Vec<u64>,
    /// True after a failed change, when the disk may differ from `header` and `rows`.
    has_failed: bool,
    /// True if some block was damaged when the table was opened.
    was_damaged: bool,
}

impl RegionTableFile {
    /// Creates the table of the volume in `dir`, and opens it. Every row is 0, and no view is accepted.
    ///
    /// A failed creation can be repeated. Fails with [`RegionTableError::Exists`] if there is a table.
    pub fn create(
        dir: &Path,
        volume: Uuid,
        region_bytes: u64,
        count: u32,
    ) -> Result<RegionTableFile, RegionTableError> {
        let header = first_header(volume, region_bytes, count)?;
        let path = dir.join(REGIONS_FILE);
        if path.symlink_metadata().is_ok() {
            return Err(RegionTableError::Exists { path });
        }
        let fill = |file: &mut File| {
            crate::give_to_owner(dir, file);
            file.set_len(table_bytes(count))?;
            for place in HEADER_PLACES {
                file.write_all_at(&header.to_block(place), offset_of(place))?;
            }
            Ok(())
        };
        replace_with(dir, REGIONS_FILE, Access::PRIVATE, fill).map_err(|error| {
            let (path, source) = error.into_parts();
            RegionTableError::Io { action: "make", path, source }
        })?;
        Self::open(dir, volume, region_bytes, count)
    }

    /// Removes the table in `dir`, if there is one. The folder must not be a copy yet.
    pub fn remove(dir: &Path) -> Result<(), RegionTableError> {
        let path = dir.join(REGIONS_FILE);
        match std::fs::remove_file(&path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(RegionTableError::io(&path, "remove")(error)),
            _ => Ok(()),
        }
    }

    /// Opens the table of the volume in `dir`, and makes its content durable. If the volume has grown, it adds rows.
    ///
    /// Fails if there is no table, or if it has no intact header or belongs to another volume.
    pub fn open(dir: &Path, volume: Uuid, region_bytes: u64, count: u32) -> Result<RegionTableFile, RegionTableError> {
        let path = dir.join(REGIONS_FILE);
        let table = match TableFile::open(dir, &path) {
            Ok(file) => Self::load(Box::new(file), path, first_header(volume, region_bytes, count)?)?,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Err(RegionTableError::Missing { path }),
            Err(error) => return Err(RegionTableError::io(&path, "open")(error)),
        };
        if table.was_damaged {
            damage_notes::note_file(dir, &table.path);
        }
        Ok(table)
    }

    /// The table's open file, for a use that must not wait for a write of the table.
    pub fn file(&self) -> Arc<File> {
        self.medium.file().expect("only tests have another medium")
    }

    /// Reads the highest view that the copy in `dir` has accepted, or 0 if there is none.
    ///
    /// Another process may have the table open, and raise the number at any time. Fails if the table is damaged or
    /// belongs to another volume.
    pub fn peek_accepted(dir: &Path, volume: Uuid) -> Result<u64, RegionTableError> {
        match peek_header(dir, volume)? {
            Some((_, header)) => Ok(header.accepted),
            None => Ok(0),
        }
    }

    /// Reads the checkpoint of the table in `dir`, as [`peek_accepted`](Self::peek_accepted) reads the view. `None` if
    /// there is no table.
    pub fn peek_checkpoint(dir: &Path, volume: Uuid) -> Result<Option<u64>, RegionTableError> {
        Ok(peek_header(dir, volume)?.map(|(_, header)| header.checkpoint))
    }

    /// Reads the checkpoint and counts the intents of the table in `dir`, as [`peek_accepted`](Self::peek_accepted)
    /// reads the view. `None` if there is no table.
    pub fn peek(dir: &Path, volume: Uuid) -> Result<Option<Peek>, RegionTableError> {
        let path = dir.join(REGIONS_FILE);
        let Some((file, header)) = peek_header(dir, volume)? else { return Ok(None) };
        let rows = read_rows(&file, &header, &path).map_err(RegionTableError::io(&path, "read"))?.rows;
        let open_regions = rows.iter().filter(|row| **row & 1 == 1).count() as u32;
        Ok(Some(Peek { checkpoint: header.checkpoint, noted_s: header.noted_s, open_regions }))
    }

    /// Reads the rows of the table in `dir`, as [`peek`](Self::peek) reads its checkpoint.
    pub(crate) fn peek_rows(dir: &Path, volume: Uuid) -> Result<Option<PeekedRows>, RegionTableError> {
        let path = dir.join(REGIONS_FILE);
        let Some((file, header)) = peek_header(dir, volume)? else { return Ok(None) };
        let rows = read_rows(&file, &header, &path).map_err(RegionTableError::io(&path, "read"))?.rows;
        Ok(Some(PeekedRows { region_bytes: header.region_bytes, rows }))
    }

    /// Whether the table in `dir` has a [seal](block_io::cache_seal).
    pub fn is_sealed(dir: &Path) -> bool {
        File::open(dir.join(REGIONS_FILE)).is_ok_and(|file| block_io::cache_seal::is_set(&file))
    }

    /// Allocates the whole file, as far as there is space, so that rows can change on a full disk.
    pub fn keep_room(&self) {
        allocate_whole(&self.path);
    }

    /// The rows, one for each region.
    pub fn rows(&self) -> &[u64] {
        &self.rows
    }

    /// The highest view that the copy has accepted. 0 if there is none.
    pub fn accepted(&self) -> u64 {
        self.header.accepted
    }

    /// The last checkpoint. 0 if there is none.
    pub fn checkpoint(&self) -> u64 {
        self.header.checkpoint
    }

    /// Whether another program has written over the file since the last change of the header, as in a restore of files.
    /// The next change of the header would hide that. A header that is damaged or unreadable shows nothing.
    pub fn is_overwritten(&self) -> bool {
        let place = HEADER_PLACES[(self.header.generation % 2) as usize];
        let mut block = [0; BLOCK_BYTES];
        if self.has_failed || self.medium.read(&mut block, offset_of(place)).is_err() {
            return false;
        }
        matches!(TableHeader::from_block(&block, place), Ok(Some(found)) if found.generation != self.header.generation)
    }

    /// Whether the block with the row of a `region` was written over. That also shows a restore since the last checkpoint.
    pub fn is_row_overwritten(&self, region: u32) -> bool {
        let number = region as usize / ROWS_PER_BLOCK;
        let place = place_of(number);
        let mut block = [0; BLOCK_BYTES];
        if self.has_failed
            || region as usize >= self.rows.len()
            || self.medium.read(&mut block, offset_of(place)).is_err()
        {
            return false;
        }
        rows_from_block(&block, place).is_some_and(|found| found != block_rows(&self.rows, number))
    }

    /// Sets the checkpoint and some rows with a single sync. After a crash, either change may have arrived without the
    /// other.
    ///
    /// `changes` is as for [`set_rows`](Self::set_rows).
    pub fn set_checkpoint(&mut self, checkpoint: u64, changes: &[(u32, u64)]) -> io::Result<()> {
        self.refuse_after_failure()?;
        let generation = self.header.generation.checked_add(1).ok_or(io::ErrorKind::InvalidData)?;
        let noted_s = if checkpoint == self.header.checkpoint {
            self.header.noted_s
        } else if checkpoint.saturating_add(1) < self.header.checkpoint {
            // The copy is about to be overwritten with older data, so it is complete up to no time.
            0
        } else {
            SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs()
        };
        let header = TableHeader { generation, checkpoint, noted_s, ..self.header };
        // This replaces the older of the two headers.
        let place = place_after(self.header);
        self.write(changes, Some((place, header.to_block(place))))?;
        self.header = header;
        Ok(())
    }

    /// Durably sets rows, each given as the number of its region and its bits. If a region is named twice, the last row
    /// counts.
    ///
    /// No row may have a view above [`accepted`](Self::accepted). Fails with `InvalidInput`, changing nothing, if a
    /// region does not exist. Any other error is final: the disk may have the old rows or the new ones, memory keeps
    /// the old ones, and every later change fails.
    pub fn set_rows(&mut self, changes: &[(u32, u64)]) -> io::Result<()> {
        self.write(changes, None)
    }

    fn write(&mut self, changes: &[(u32, u64)], header: Option<(u64, Block)>) -> io::Result<()> {
        self.refuse_after_failure()?;
        if let Some((region, _)) = changes.iter().find(|(region, _)| *region as usize >= self.rows.len()) {
            let message = format!("{} has {} rows and none of region {region}", self.path.display(), self.rows.len());
            return Err(io::Error::new(io::ErrorKind::InvalidInput, message));
        }
        if changes.is_empty() && header.is_none() {
            return Ok(());
        }
        let mut touched = BTreeMap::new();
        for &(region, row) in changes {
            let region = region as usize;
            let number = region / ROWS_PER_BLOCK;
            let rows = touched.entry(number).or_insert_with(|| block_rows(&self.rows, number));
            rows[region % ROWS_PER_BLOCK] = row;
        }
        for number in short_gaps(&touched) {
            touched.insert(number, block_rows(&self.rows, number));
        }
        let blocks = touched.iter().map(|(&number, rows)| (place_of(number), rows_to_block(rows, place_of(number))));
        let blocks = header.into_iter().chain(blocks);
        let result = write_durably(self.medium.as_ref(), &runs_of(blocks));
        self.has_failed |= result.is_err();
        result?;
        for &(region, row) in changes {
            self.rows[region as usize] = row;
        }
        Ok(())
    }

    /// Sets `rows`, which may name the new view, and then raises the accepted view. After a crash in between, the rows
    /// are new and the accepted view is the old one.
    ///
    /// [`RegionTableError::Lower`], [`RegionTableError::ViewTooLarge`] and [`RegionTableError::Damaged`] change
    /// nothing. Other errors are final, as for [`set_rows`](Self::set_rows).
    pub fn set_accepted(&mut self, view: u64, rows: &[(u32, u64)]) -> Result<(), RegionTableError> {
        let accepted = self.header.accepted;
        if view < accepted {
            return Err(RegionTableError::Lower { path: self.path.clone(), accepted, view });
        }
        if view > VIEW_MAX {
            return Err(RegionTableError::ViewTooLarge { path: self.path.clone(), view });
        }
        // sealblk never counts that far, so another program has written this header.
        let generation = self.header.generation.checked_add(1);
        let generation = generation.ok_or_else(|| RegionTableError::Damaged { path: self.path.clone() })?;
        self.refuse_after_failure().map_err(RegionTableError::io(&self.path, "change"))?;
        self.set_rows(rows).map_err(RegionTableError::io(&self.path, "change"))?;
        if view == accepted {
            return Ok(());
        }
        let header = TableHeader { generation, accepted: view, ..self.header };
        // The newer header is overwritten last, because only it may have the last checkpoint.
        let result = write_headers(self.medium.as_ref(), header, [place_after(self.header), place_after(header)]);
        self.has_failed |= result.is_err();
        result.map_err(RegionTableError::io(&self.path, "change"))?;
        self.header = header;
        Ok(())
    }

    fn refuse_after_failure(&self) -> io::Result<()> {
        if self.has_failed {
            Err(io::Error::other("an earlier change of it failed: open the copy again"))
        } else {
            Ok(())
        }
    }

    /// Reads a table, checks that it belongs to the volume of `expected`, and writes it back to make it durable.
    fn load(
        medium: Box<dyn Medium>,
        path: PathBuf,
        expected: TableHeader,
    ) -> Result<RegionTableFile, RegionTableError> {
        let length_bytes = medium.length_bytes().map_err(RegionTableError::io(&path, "measure"))?;
        if length_bytes < table_bytes(0) {
            return Err(RegionTableError::TooShort { path, length_bytes, table_bytes: table_bytes(expected.count) });
        }
        let NewestHeader { header, place, is_other_damaged } = read_header(medium.as_ref(), &path)?;
        if header.volume != expected.volume {
            return Err(RegionTableError::OtherVolume { path, found: header.volume, expected: expected.volume });
        }
        if header.region_bytes != expected.region_bytes || header.count > expected.count {
            return Err(RegionTableError::OtherDivision {
                path,
                found: (header.count, header.region_bytes),
                expected: (expected.count, expected.region_bytes),
            });
        }
        let Loaded { mut rows, mut written, damaged } =
            read_rows(medium.as_ref(), &header, &path).map_err(RegionTableError::io(&path, "read"))?;
        let has_grown = header.count < expected.count;
        let mut header = TableHeader { count: expected.count, ..header };
        if has_grown {
            // The volume has grown. Its new regions were never written.
            rows.resize(header.count as usize, 0);
            let last = (rows.len() - 1) / ROWS_PER_BLOCK;
            if written.last() != Some(&last) {
                written.push(last);
            }
        }
        let write_blocks = |numbers: Vec<usize>| {
            let blocks = numbers.into_iter().map(|number| {
                let place = place_of(number);
                (place, rows_to_block(&block_rows(&rows, number), place))
            });
            write_runs(medium.as_ref(), &runs_of(blocks))
        };
        // The header that was read is overwritten last, when the other one is the same.
        let [first, second] = HEADER_PLACES;
        let other = if place == first { second } else { first };
        let write_again = || {
            let is_dense = match write_blocks((0..rows.len().div_ceil(ROWS_PER_BLOCK)).collect()) {
                Ok(()) => true,
                Err(error) if error.lacks_room() => write_blocks(written).map(|()| false)?,
                Err(error) => return Err(error),
            };
            if has_grown || is_dense != header.is_dense {
                // No header may announce blocks that the file lacks.
                medium.sync()?;
            }
            header.is_dense = is_dense;
            write_headers(medium.as_ref(), header, [other, place])
        };
        write_again().map_err(RegionTableError::io(&path, "write again"))?;
        let was_damaged = is_other_damaged || damaged > 0;
        Ok(RegionTableFile { path, medium, header, rows, has_failed: false, was_damaged })
    }
}

/// A summary of a table, read without opening it.
#[derive(Clone, Copy, Debug)]
pub struct Peek {
    /// The last checkpoint.
    pub checkpoint: u64,
    /// When the checkpoint was set, in seconds since 1970.
    pub noted_s: u64,
    /// The number of rows with an intent.
    pub open_regions: u32,
}

/// Reads the header of a table that another process may have open. `None` if there is no table.
fn peek_header(dir: &Path, volume: Uuid) -> Result<Option<(TableFile, TableHeader)>, RegionTableError> {
    let path = &dir.join(REGIONS_FILE);
    let file = match TableFile::open_to_read(dir, path) {
        Ok(file) => file,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(RegionTableError::io(path, "open")(error)),
    };
    let NewestHeader { header, .. } = read_header(&file, path)?;
    if header.volume != volume {
        return Err(RegionTableError::OtherVolume { path: path.to_owned(), found: header.volume, expected: volume });
    }
    Ok(Some((file, header)))
}

/// The rows of a table at one moment.
pub(crate) struct PeekedRows {
    region_bytes: u64,
    rows: Vec<u64>,
}

impl PeekedRows {
    /// Whether the byte at `offset` may have been written since the `earlier` rows were read.
    pub(crate) fn may_be_written_since(&self, earlier: &PeekedRows, offset: u64) -> bool {
        let row_of = |table: &PeekedRows| table.rows.get(offset.checked_div(table.region_bytes)? as usize).copied();
        let has_intent = row_of(self).is_none_or(|row| row & 1 == 1);
        has_intent || self.region_bytes != earlier.region_bytes || row_of(self) != row_of(earlier)
    }
}

/// Neighbouring blocks, which go to the disk in one write.
struct Run {
    offset: u64,
    bytes: Vec<u8>,
}

/// Joins blocks into runs. They must come in the order of their places.
fn runs_of(blocks: impl Iterator<Item = (u64, Block)>) -> Vec<Run> {
    let mut runs: Vec<Run> = Vec::new();
    for (place, block) in blocks {
        let offset = offset_of(place);
        match runs.last_mut() {
            Some(run) if run.offset + run.bytes.len() as u64 == offset && run.bytes.len() < RUN_BYTES_MAX => {
                run.bytes.extend_from_slice(&block);
            }
            _ => runs.push(Run { offset, bytes: block.to_vec() }),
        }
    }
    runs
}

/// The numbers of the blocks that lie in short gaps between changed ones. To write them again takes less time than a
/// further write.
fn short_gaps(changed: &BTreeMap<usize, block::BlockRows>) -> Vec<usize> {
    let gaps = changed.keys().zip(changed.keys().skip(1)).map(|(&before, &after)| before + 1..after);
    gaps.filter(|gap| gap.len() <= GAP_BLOCKS_MAX).flatten().collect()
}

/// Writes runs, without a sync.
fn write_runs(medium: &dyn Medium, runs: &[Run]) -> io::Result<()> {
    runs.iter().try_for_each(|run| medium.write(&run.bytes, run.offset))
}

/// Writes runs durably. A single one needs no flush of the whole drive.
fn write_durably(medium: &dyn Medium, runs: &[Run]) -> io::Result<()> {
    if let [only] = runs {
        return medium.write_durably(&only.bytes, only.offset);
    }
    write_runs(medium, runs)?;
    medium.sync()
}

/// Writes the header to both places, with a sync after each. That makes all earlier writes durable, too.
fn write_headers(medium: &dyn Medium, header: TableHeader, places: [u64; 2]) -> io::Result<()> {
    for place in places {
        medium.write(&header.to_block(place), offset_of(place))?;
        medium.sync()?;
    }
    Ok(())
}

/// The rows of one block. The last block is filled up with zeros.
fn block_rows(rows: &[u64], number: usize) -> block::BlockRows {
    let start = number * ROWS_PER_BLOCK;
    let end = rows.len().min(start + ROWS_PER_BLOCK);
    let mut of_block = [0; ROWS_PER_BLOCK];
    of_block[..end - start].copy_from_slice(&rows[start..end]);
    of_block
}

fn first_header(volume: Uuid, region_bytes: u64, count: u32) -> Result<TableHeader, RegionTableError> {
    if count > REGIONS_MAX {
        return Err(RegionTableError::TooManyRegions { count });
    }
    Ok(TableHeader {
        generation: 1,
        volume,
        region_bytes,
        count,
        accepted: 0,
        checkpoint: 0,
        noted_s: 0,
        is_dense: false,
    })
}

/// The place for the header that follows `header`, if only one is written. It is never the place of `header` itself.
fn place_after(header: TableHeader) -> u64 {
    HEADER_PLACES[(header.generation.wrapping_add(1) % 2) as usize]
}

/// The place of a block of rows: its index among all blocks of the file.
fn place_of(number: usize) -> u64 {
    (HEADER_PLACES.len() + number) as u64
}

fn offset_of(place: u64) -> u64 {
    place * BLOCK_BYTES as u64
}

fn table_bytes(count: u32) -> u64 {
    offset_of(place_of((count as usize).div_ceil(ROWS_PER_BLOCK)))
}

/// The bytes at the start of the file that hold both headers.
pub(crate) const HEADERS_BYTES: usize = HEADER_PLACES.len() * BLOCK_BYTES;
/// The name of the file with a copy's region table.
pub const REGIONS_FILE: &str = "regions";
const HEADER_PLACES: [u64; 2] = [0, 1];
const REGIONS_MAX: u32 = 1 << 20;
/// The lowest bit of the view in a row.
const VIEW_SHIFT: u32 = 24;
/// The most bytes of one read or write: a whole number of blocks.
const RUN_BYTES_MAX: usize = 1 << 20;
/// The most unchanged blocks that are written to join two runs: 128 KiB.
const GAP_BLOCKS_MAX: usize = 256;

#[cfg(test)]
mod tests;

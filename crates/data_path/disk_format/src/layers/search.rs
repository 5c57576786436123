//! Finds the data that a guest would read, and passes over what the guest has discarded or zeroed.
//!
//! A file stores a discard as a mark, or as the [`CLEARED`](super::CLEARED) pattern in a part of a block. The files
//! below keep their sectors, so their holes alone do not tell where the disk reads as zeros.
//!
//! Invariant: no search passes over a sector that reads as data. Like a read, a search asks each file for its sectors,
//! then for its marks, and then goes on to the file below. So a merge cannot hide data from it. Whatever is in doubt
//! counts as data: a damaged mark, a block that cannot be read, and zeros that are stored in place of a hole.

use std::io;
use std::ops::Range;
use std::time::{Duration, Instant};

use super::file::LayerFile;
use super::files::Files;
use super::marks::Bits;
use super::{BLOCK_BYTES, CHUNK_BYTES, blocks, chunk_parts, is_cleared};
use block_io::buffer::Scratch;
use block_io::holes::is_zero;

/// A place where a file stores something, and no higher file has a mark.
struct Uncovered {
    offset: u64,
    /// The index of the file.
    file: usize,
}

impl Files {
    /// Returns the first offset from `at` on that may read as data, or `None` if only zeros follow.
    ///
    /// After [`SEARCH_TIME`] it returns the offset that it has reached. Ranges that only a clone's origin contains
    /// count as zeros.
    pub(super) fn next_data(&self, mut at: u64) -> io::Result<Option<u64>> {
        let began = Instant::now();
        let mut has_advanced = false;
        while at < self.length_bytes
            && let Some(stored) = self.next_stored(at)?
            && stored < self.length_bytes
        {
            if has_advanced && began.elapsed() >= SEARCH_TIME {
                return Ok(Some(stored));
            }
            let chunk_end = self.end_of_unit(stored, CHUNK_BYTES);
            at = match self.first_uncovered(stored..chunk_end)? {
                None => chunk_end,
                Some(found) if self.is_cleared_by_pattern(&found) => self.end_of_unit(found.offset, BLOCK_BYTES),
                Some(found) => return Ok(Some(found.offset)),
            };
            has_advanced = true;
        }
        Ok(None)
    }

    /// Returns the first offset of `range` whose block is marked in no file, or the end of `range`.
    pub(super) fn next_unmarked(&self, range: Range<u64>) -> io::Result<u64> {
        for (chunk, part) in chunk_parts(range.clone()) {
            let mut marks = Bits::NONE;
            for file in self.open.iter().rev() {
                marks.add(&file.marks_of(chunk)?);
            }
            if let Some(offset) = first_unmarked(&marks, &part) {
                return Ok(offset);
            }
        }
        Ok(range.end)
    }

    /// Finds the first uncovered place in a range within one chunk, and the highest file that stores something there.
    fn first_uncovered(&self, mut range: Range<u64>) -> io::Result<Option<Uncovered>> {
        let chunk = range.start / CHUNK_BYTES;
        let mut marks_above = Bits::NONE;
        let mut first = None;
        for (index, file) in self.open.iter().enumerate().rev() {
            if let Some(offset) = first_stored_and_unmarked(file, &marks_above, range.clone())? {
                first = Some(Uncovered { offset, file: index });
                range.end = offset;
            }
            if range.is_empty() {
                break;
            }
            marks_above.add(&file.marks_of(chunk)?);
        }
        Ok(first)
    }

    /// Whether the file has the pattern in the rest of the block, and all of that rest reads as zeros.
    ///
    /// For example, two discards that meet within a block leave the pattern in all of its sectors.
    fn is_cleared_by_pattern(&self, place: &Uncovered) -> bool {
        let sector_bytes = self.sector_bytes as u64;
        // `data` is cleared by holes, and whole blocks by marks.
        if place.file == 0 || sector_bytes == BLOCK_BYTES {
            return false;
        }
        let start = place.offset / sector_bytes * sector_bytes;
        let end = self.end_of_unit(start, BLOCK_BYTES);
        let mut scratch = Scratch::default();
        let bytes = scratch.bytes((end - start) as usize);
        let has_pattern =
            self.open[place.file].read(start, bytes).is_ok() && bytes.chunks(self.sector_bytes).any(is_cleared);
        has_pattern && self.read(self.all(), start, bytes, |_| ()).is_ok() && is_zero(bytes)
    }

    /// The end of the block or chunk that contains `offset`. The last one of a file may be short.
    fn end_of_unit(&self, offset: u64, unit_bytes: u64) -> u64 {
        (offset + 1).next_multiple_of(unit_bytes).min(self.length_bytes)
    }
}

/// Finds the first offset of a range within one chunk where `file` stores something, and `marks` have no mark.
fn first_stored_and_unmarked(file: &LayerFile, marks: &Bits, mut range: Range<u64>) -> io::Result<Option<u64>> {
    while let Some(unmarked) = first_unmarked(marks, &range)
        && let Some(stored) = file.next_data(unmarked..range.end)?
    {
        if stored == unmarked {
            return Ok(Some(stored));
        }
        range.start = stored;
    }
    Ok(None)
}

/// Finds the first offset of a range within one chunk whose block is not certainly marked.
fn first_unmarked(marks: &Bits, range: &Range<u64>) -> Option<u64> {
    if range.is_empty() {
        return None;
    }
    let block = marks.first_unmarked(blocks(range))?;
    let chunk_start = range.start / CHUNK_BYTES * CHUNK_BYTES;
    Some(range.start.max(chunk_start + block as u64 * BLOCK_BYTES))
}

/// How long one search goes on. A replica has to answer before its reader gives up.
const SEARCH_TIME: Duration = Duration::from_millis(250);

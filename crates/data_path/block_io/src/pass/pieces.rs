//! Cuts the extents that have data into pieces.

use std::ops::Range;

use crate::sums::BLOCK_BYTES;

/// The size of a piece. A piece begins with a block, and ends at a multiple of this size or with its range.
pub const PIECE_BYTES: u64 = 1 << 20;

/// The pieces of a range that may have data, in their order. Only holes lie between them.
///
/// Each method takes `next_data`, which returns the first offset from a given one on that may have data. Any offset from the
/// end of the range on means that there is none.
#[derive(Clone, Debug)]
pub struct Pieces {
    rest: Range<u64>,
    /// The extent in which the last piece lies, as far as it counts as data.
    extent: Range<u64>,
}

impl Pieces {
    pub fn of(range: Range<u64>) -> Pieces {
        Pieces { extent: range.start..range.start, rest: range }
    }

    /// The next piece. Up to `count` pieces are joined, as far as they are known to follow each other.
    pub fn next<E>(
        &mut self,
        count: usize,
        next_data: impl FnOnce(u64) -> Result<u64, E>,
    ) -> Result<Option<Range<u64>>, E> {
        if !self.rest.is_empty() && self.rest.start >= self.extent.end {
            self.enter_data(next_data(self.rest.start)?);
        }
        if self.rest.is_empty() {
            return Ok(None);
        }
        let start = self.rest.start;
        let end = (start / PIECE_BYTES).saturating_add(count as u64).saturating_mul(PIECE_BYTES);
        self.rest.start = end.min(self.extent.end).min(self.rest.end);
        Ok(Some(start..self.rest.start))
    }

    /// All pieces, one by one.
    pub fn found_by<E>(
        mut self,
        mut next_data: impl FnMut(u64) -> Result<u64, E>,
    ) -> impl Iterator<Item = Result<Range<u64>, E>> {
        std::iter::from_fn(move || self.next(1, &mut next_data).transpose())
    }

    /// The length of all pieces together.
    pub fn total_bytes<E>(self, next_data: impl FnMut(u64) -> Result<u64, E>) -> Result<u64, E> {
        self.found_by(next_data).map(|piece| piece.map(|piece| piece.end - piece.start)).sum()
    }

    /// Moves on to the data at `found`. A search may cost a round trip, so a long extent is taken to go on for a while.
    fn enter_data(&mut self, found: u64) {
        if found >= self.rest.end {
            self.rest.start = self.rest.end;
            return;
        }
        let start = (found / BLOCK_BYTES * BLOCK_BYTES).max(self.rest.start);
        if start > self.rest.start {
            self.extent.start = start;
        }
        let ahead_bytes = ((start - self.extent.start) / AHEAD_DIVISOR).clamp(1, AHEAD_BYTES_MAX);
        self.extent.end = (start + ahead_bytes).next_multiple_of(PIECE_BYTES);
        self.rest.start = start;
    }
}

/// At most this part of an extent's length is read in vain behind it, and at most so many bytes.
const AHEAD_DIVISOR: u64 = 4;
const AHEAD_BYTES_MAX: u64 = 16 << 20;

//! Ranges of a disk that a backup lacks.

use std::ops::Range;

use serde::{Deserialize, Serialize};

/// Ranges of a disk, in bytes. They are in order, and do not touch each other.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct LostRanges(pub Vec<Range<u64>>);

impl LostRanges {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn bytes(&self) -> u64 {
        self.0.iter().map(|range| range.end - range.start).sum()
    }

    /// These ranges, and those of `other`.
    pub fn joined_with(mut self, other: &LostRanges) -> LostRanges {
        self.0.extend_from_slice(&other.0);
        self.0.sort_by_key(|range| range.start);
        let mut joined = LostRanges::default();
        for range in self.0 {
            joined.add(range);
        }
        joined
    }

    /// Adds a range that begins no earlier than the others.
    pub(crate) fn add(&mut self, range: Range<u64>) {
        match self.0.last_mut() {
            Some(last) if last.end >= range.start => last.end = last.end.max(range.end),
            _ => self.0.push(range),
        }
    }

    /// The parts that lie in `bounds`.
    pub(crate) fn within(&self, bounds: Range<u64>) -> impl Iterator<Item = Range<u64>> {
        let first = self.0.partition_point(|range| range.end <= bounds.start);
        let touched = self.0[first..].iter().take_while(move |range| range.start < bounds.end);
        touched.map(move |range| range.start.max(bounds.start)..range.end.min(bounds.end))
    }

    /// The parts that `other` has, too.
    pub(crate) fn shared_with(&self, other: &LostRanges) -> LostRanges {
        LostRanges(self.0.iter().flat_map(|range| other.within(range.clone())).collect())
    }

    /// Whether stored ranges are in order, and are whole blocks of a disk of `size_bytes`.
    pub(crate) fn are_blocks_of(&self, size_bytes: u64) -> bool {
        let is_border =
            |offset: u64| offset == size_bytes || (offset < size_bytes && offset.is_multiple_of(BLOCK_BYTES));
        let is_blocks = |range: &Range<u64>| range.start < range.end && is_border(range.start) && is_border(range.end);
        self.0.iter().all(is_blocks) && self.0.is_sorted_by(|one, next| one.end < next.start)
    }
}

/// The unit in which a disk loses data.
pub const BLOCK_BYTES: u64 = block_io::sums::BLOCK_BYTES;
/// The most lost ranges in one backup. They take less than a quarter of the largest manifest.
pub const RANGES_MAX: usize = 16_384;

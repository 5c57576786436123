//! The record of unproven blocks that were taken as they are, because no other copy could confirm them.

use std::ops::Range;

use serde::{Deserialize, Serialize};

use crate::{DAMAGE_BLOCK_BYTES, NodeName};

/// The blocks that did not match their checksums after a power cut, and were accepted. Nearly all of them are writes from
/// just before the cut, but damage looks the same.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct AcceptedBlocks {
    pub blocks: u64,
    /// Ranges of bytes that contain all of the blocks, in ascending order. The closest ones are joined if there are too many.
    pub places: Vec<Place>,
    /// When the last block was accepted, in seconds since 1970.
    #[serde(rename = "at")]
    pub accepted_s: u64,
    /// The members whose copies were not in sync then, and have not been since. They may have better blocks.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub absent: Vec<NodeName>,
}

/// A range of bytes of a disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Place {
    pub offset: u64,
    pub len: u64,
}

impl Place {
    pub fn end(&self) -> u64 {
        self.offset.saturating_add(self.len)
    }
}

impl AcceptedBlocks {
    pub fn is_empty(&self) -> bool {
        self.blocks == 0
    }

    /// Whether the record is so old that it is of no use any more.
    pub fn has_expired(&self, now_s: u64) -> bool {
        now_s.saturating_sub(self.accepted_s) > KEPT_S && self.absent.is_empty()
    }

    /// Adds the blocks of a range.
    pub fn add(&mut self, range: Range<u64>) {
        self.blocks = self.blocks.saturating_add((range.end - range.start).div_ceil(DAMAGE_BLOCK_BYTES));
        self.add_place(Place { offset: range.start, len: range.end - range.start });
    }

    /// Adds the blocks of a newer record. This record begins anew if it has expired.
    pub fn extend(&mut self, newer: &AcceptedBlocks, now_s: u64) {
        if self.has_expired(now_s) {
            *self = AcceptedBlocks::default();
        }
        self.blocks = self.blocks.saturating_add(newer.blocks);
        self.accepted_s = now_s;
        for &place in &newer.places {
            self.add_place(place);
        }
        self.absent.extend(newer.absent.iter().cloned());
        self.absent.sort_unstable();
        self.absent.dedup();
    }

    /// The smallest part of a range that has all of the places in that range.
    pub fn within(&self, range: Range<u64>) -> Option<Range<u64>> {
        let mut places = self.places.iter().filter(|place| place.offset < range.end && range.start < place.end());
        let first = places.next()?;
        let last = places.next_back().unwrap_or(first);
        Some(first.offset.max(range.start)..last.end().min(range.end))
    }

    fn add_place(&mut self, added: Place) {
        let index = self.places.partition_point(|place| place.offset < added.offset);
        self.places.insert(index, added);
        loop {
            let gaps = self.places.windows(2).map(|pair| pair[1].offset.saturating_sub(pair[0].end()));
            let Some((index, gap)) = gaps.enumerate().min_by_key(|(_, gap)| *gap) else { return };
            if gap > 0 && self.places.len() <= PLACES_MAX {
                return;
            }
            let next = self.places.remove(index + 1);
            let place = &mut self.places[index];
            place.len = place.end().max(next.end()) - place.offset;
        }
    }
}

const PLACES_MAX: usize = 64;
const KEPT_S: u64 = 30 * 24 * 3600;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn places_cover_each_block_however_many_there_are() {
        let block = |number: u64| number * 4096..(number + 1) * 4096;
        let mut accepted = AcceptedBlocks::default();
        let numbers: Vec<u64> = (0..200).map(|index| index * 2).chain([9000]).collect();
        numbers.iter().for_each(|&number| accepted.add(block(number)));
        assert_eq!((accepted.blocks, accepted.places.len()), (201, PLACES_MAX));
        assert!(numbers.iter().all(|&number| accepted.within(block(number)) == Some(block(number))));
        assert_eq!(accepted.within(block(400).start..u64::MAX), Some(block(9000)));
    }

    #[test]
    fn old_record_gives_way_unless_a_copy_is_still_absent() {
        let mut one = AcceptedBlocks::default();
        one.add(0..4096);
        let mut record = AcceptedBlocks::default();
        record.extend(&one, 1);
        record.extend(&AcceptedBlocks { absent: vec!["b".parse().unwrap()], ..one.clone() }, 2 + KEPT_S);
        assert_eq!(record.blocks, 1);
        record.extend(&one, 9 * KEPT_S);
        assert_eq!(record.blocks, 2);
    }
}

//! The marks of one chunk, and the record that stores them. `docs/format.md` describes the bytes.
//!
//! A block is marked or unmarked. After damage to a record there is a third state, **unknown**, because either guess
//! could give a guest wrong data. A record with unknown blocks has its own encoding, so that the blocks can become
//! known one by one.

use std::ops::Range;

use sha2::{Digest, Sha256};

use super::CHUNK_BLOCKS;
use block_io::holes::is_zero;
use model::Layer;

/// The marks of one chunk. No block is both marked and unknown.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Bits {
    marked: Bitmap,
    unknown: Bitmap,
}

impl Bits {
    pub(super) const NONE: Bits = Bits { marked: Bitmap::EMPTY, unknown: Bitmap::EMPTY };
    const ALL_UNKNOWN: Bits = Bits { marked: Bitmap::EMPTY, unknown: Bitmap::FULL };

    /// Returns true if the block is certainly marked.
    pub(super) fn has(&self, block: usize) -> bool {
        self.marked.has(block)
    }

    pub(super) fn is_unknown(&self, block: usize) -> bool {
        self.unknown.has(block)
    }

    pub(super) fn has_unknown(&self) -> bool {
        self.unknown != Bitmap::EMPTY
    }

    /// Returns the first of `blocks` that is not certainly marked.
    pub(super) fn first_unmarked(&self, mut blocks: Range<usize>) -> Option<usize> {
        if self.marked == Bitmap::FULL {
            return None;
        }
        blocks.find(|&block| !self.has(block))
    }

    /// Marks `blocks`, including unknown ones.
    pub(super) fn mark(&mut self, blocks: Range<usize>) {
        self.marked.set(blocks.clone(), true);
        self.unknown.set(blocks, false);
    }

    /// Removes the marks of `blocks`. Unknown blocks stay unknown.
    pub(super) fn unmark(&mut self, blocks: Range<usize>) {
        self.marked.set(blocks, false);
    }

    /// Declares the unknown ones among `blocks` to be unmarked.
    pub(super) fn settle(&mut self, blocks: Range<usize>) {
        self.unknown.set(blocks, false);
    }

    /// Returns these marks, with each block unknown that has another state in `other`.
    pub(super) fn doubt_differences(mut self, other: &Bits) -> Bits {
        for index in 0..BITMAP_BYTES {
            self.unknown.0[index] |= other.unknown.0[index] | (self.marked.0[index] ^ other.marked.0[index]);
            self.marked.0[index] &= other.marked.0[index];
        }
        self
    }

    /// Marks the blocks that are marked in `other`.
    pub(super) fn add(&mut self, other: &Bits) {
        for (index, added) in other.marked.0.into_iter().enumerate() {
            self.marked.0[index] |= added;
            self.unknown.0[index] &= !added;
        }
    }
}

/// A bit for each block of a chunk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Bitmap([u8; BITMAP_BYTES]);

impl Bitmap {
    const EMPTY: Bitmap = Bitmap([0; BITMAP_BYTES]);
    const FULL: Bitmap = Bitmap([0xff; BITMAP_BYTES]);

    fn has(&self, block: usize) -> bool {
        self.0[block / 8] >> (block % 8) & 1 == 1
    }

    fn set(&mut self, blocks: Range<usize>, is_set: bool) {
        for block in blocks {
            let byte = &mut self.0[block / 8];
            let bit = 1 << (block % 8);
            if is_set {
                *byte |= bit;
            } else {
                *byte &= !bit;
            }
        }
    }
}

/// The stored form of the marks of one chunk.
pub(super) type Record = [u8; RECORD_BYTES];

/// The file and the chunk to which a record belongs. The record's checksum covers both, so a misplaced record is
/// detected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Place {
    pub(super) layer: Layer,
    pub(super) chunk: u64,
}

impl Place {
    /// Encodes marks as a record for this place.
    pub(super) fn render(self, bits: &Bits) -> Record {
        let mut record = [0; RECORD_BYTES];
        if bits.has_unknown() {
            let digits = to_digits(bits);
            record[..DIGITS_BYTES].copy_from_slice(&digits);
            record[RECORD_BYTES - CHECKSUM_BYTES..].copy_from_slice(&self.checksum(&digits));
        } else if *bits != Bits::NONE {
            record[..BITMAP_BYTES].copy_from_slice(&bits.marked.0);
            record[BITMAP_BYTES..][..CHECKSUM_BYTES].copy_from_slice(&self.checksum(&bits.marked.0));
        }
        record
    }

    /// Decodes a record. `None` if it is damaged.
    pub(super) fn parse(self, record: &Record) -> Option<Bits> {
        let is_usual_form = is_zero(&record[BITMAP_BYTES + CHECKSUM_BYTES..]);
        if is_usual_form {
            let bits = Bits { marked: bitmap_of(record), unknown: Bitmap::EMPTY };
            if self.render(&bits) != *record {
                return None;
            }
            return Some(bits);
        }
        let (digits, rest) = record.split_at(DIGITS_BYTES);
        let (padding, checksum) = rest.split_at(rest.len() - CHECKSUM_BYTES);
        if !is_zero(padding) || checksum != self.checksum(digits) {
            return None;
        }
        Some(from_digits(digits))
    }

    /// Recovers what is certain from a damaged record.
    ///
    /// One flipped bit is corrected, by trying each against the checksum. With more damage all blocks are unknown.
    pub(super) fn salvage(self, record: &Record) -> Bits {
        for bit in 0..RECORD_BYTES * 8 {
            let mut corrected = *record;
            corrected[bit / 8] ^= 1 << (bit % 8);
            if is_zero(&corrected) {
                // No checksum confirms this one: the bit may be a mark whose checksum is lost.
                return Bits { marked: Bitmap::EMPTY, unknown: bitmap_of(record) };
            }
            if let Some(bits) = self.parse(&corrected) {
                return bits;
            }
        }
        Bits::ALL_UNKNOWN
    }

    fn checksum(self, content: &[u8]) -> [u8; CHECKSUM_BYTES] {
        let place = [self.layer.0.to_le_bytes(), self.chunk.to_le_bytes()];
        Sha256::new().chain_update(place.as_flattened()).chain_update(content).finalize().into()
    }
}

fn bitmap_of(record: &Record) -> Bitmap {
    Bitmap(*record.first_chunk().expect("a record is longer than a bitmap"))
}

/// Encodes the three states of each block as a digit in base 3. Two bitmaps would leave no room for a checksum.
fn to_digits(bits: &Bits) -> [u8; DIGITS_BYTES] {
    let mut digits = [0; DIGITS_BYTES];
    for block in 0..CHUNK_BLOCKS {
        if bits.has(block) {
            digits[block / DIGITS_PER_BYTE] += MARKED * weight(block);
        } else if bits.is_unknown(block) {
            digits[block / DIGITS_PER_BYTE] += UNKNOWN * weight(block);
        }
    }
    digits
}

fn from_digits(digits: &[u8]) -> Bits {
    let mut bits = Bits::NONE;
    for block in 0..CHUNK_BLOCKS {
        let digit = digits[block / DIGITS_PER_BYTE] / weight(block) % 3;
        bits.marked.set(block..block + 1, digit == MARKED);
        bits.unknown.set(block..block + 1, digit == UNKNOWN);
    }
    bits
}

/// The place value of a block's digit within its byte.
fn weight(block: usize) -> u8 {
    3u8.pow((block % DIGITS_PER_BYTE) as u32)
}

pub(super) const RECORD_BYTES: usize = 256;
const BITMAP_BYTES: usize = CHUNK_BLOCKS / 8;
const CHECKSUM_BYTES: usize = 32;
const DIGITS_PER_BYTE: usize = 5;
const DIGITS_BYTES: usize = CHUNK_BLOCKS.div_ceil(DIGITS_PER_BYTE);
const MARKED: u8 = 1;
const UNKNOWN: u8 = 2;

#[cfg(test)]
mod tests {
    use super::*;

    const PLACE: Place = Place { layer: Layer(3), chunk: 7 };

    fn partly_unknown() -> Bits {
        let mut bits = Bits::ALL_UNKNOWN;
        bits.mark(1..3);
        bits.settle(3..5);
        bits.mark(1023..1024);
        bits
    }

    #[test]
    fn record_with_unknown_blocks_has_the_documented_bytes() {
        let record = PLACE.render(&partly_unknown());
        assert_eq!([record[0], record[1], record[204], record[205]], [2 + 3 + 9, 242, 2 + 6 + 18 + 27, 0]);
        let covered = [&3u64.to_le_bytes()[..], &7u64.to_le_bytes(), &record[..205]].concat();
        assert_eq!(record[224..], Sha256::digest(covered)[..]);
        assert_eq!(PLACE.parse(&record), Some(partly_unknown()));
        assert_eq!(Place { chunk: 8, ..PLACE }.parse(&record), None);
    }

    #[test]
    fn one_wrong_bit_is_corrected_and_two_make_all_blocks_unknown() {
        let mut marked = Bits::NONE;
        marked.mark(5..900);
        for bits in [marked, partly_unknown()] {
            for byte in [0, 100, 130, 170, 210, 255] {
                let mut record = PLACE.render(&bits);
                record[byte] ^= 4;
                assert_eq!(PLACE.parse(&record), None);
                assert_eq!(PLACE.salvage(&record), bits, "byte {byte}");
                record[byte] ^= 8;
                assert_eq!(PLACE.salvage(&record), Bits::ALL_UNKNOWN, "byte {byte}");
            }
        }
    }

    #[test]
    fn mark_without_its_checksum_is_not_taken_for_a_wrong_bit() {
        let mut bits = Bits::NONE;
        bits.mark(9..10);
        let mut record = PLACE.render(&bits);
        record[BITMAP_BYTES..].fill(0);
        assert!(PLACE.salvage(&record).is_unknown(9));
    }
}

//! The stored form of a piece: a bitmap of its units of 512 bytes, and then the units that are not holes.

use std::ops::Range;

use block_io::holes::is_zero;

/// How much of a disk one piece covers. The last piece of a disk may be shorter.
pub const PIECE_BYTES: u64 = 1 << 20;

/// The bytes of a disk of `size_bytes` that the piece with this index covers.
pub fn range(index: u64, size_bytes: u64) -> Range<u64> {
    let start = index * PIECE_BYTES;
    start..size_bytes.min(start.saturating_add(PIECE_BYTES))
}

/// Returns the stored form of a piece, or `None` if the whole piece is a hole.
pub fn encode(ciphertext: &[u8]) -> Option<Vec<u8>> {
    let mut stored = Vec::with_capacity(BITMAP_BYTES + ciphertext.len());
    stored.resize(BITMAP_BYTES, 0);
    for (number, unit) in ciphertext.chunks(UNIT_BYTES).enumerate() {
        if !is_zero(unit) {
            stored[number / 8] |= 1 << (number % 8);
            stored.extend_from_slice(unit);
        }
    }
    (stored.len() > BITMAP_BYTES).then_some(stored)
}

/// Returns the `length` bytes of a piece, or `None` if `stored` is not the form of such a piece.
pub fn decode(stored: &[u8], length: usize) -> Option<Vec<u8>> {
    let (bitmap, units) = stored.split_at_checked(BITMAP_BYTES)?;
    let mut units = units.chunks(UNIT_BYTES);
    let mut ciphertext = Vec::with_capacity(length);
    for number in 0..length / UNIT_BYTES {
        let is_stored = bitmap[number / 8] & (1 << (number % 8)) != 0;
        let unit = if is_stored { units.next()? } else { &[0; UNIT_BYTES] };
        ciphertext.extend_from_slice(unit);
    }
    let is_whole = ciphertext.len() == length && units.next().is_none();
    is_whole.then_some(ciphertext)
}

/// Whether the stored form of a piece can have this length.
pub fn is_stored_length(length_bytes: u64) -> bool {
    let unit_bytes = length_bytes.saturating_sub(BITMAP_BYTES as u64);
    (1..=PIECE_BYTES).contains(&unit_bytes) && unit_bytes.is_multiple_of(UNIT_BYTES as u64)
}

pub const STORED_BYTES_MAX: u64 = BITMAP_BYTES as u64 + PIECE_BYTES;
const UNIT_BYTES: usize = 512;
const BITMAP_BYTES: usize = PIECE_BYTES as usize / UNIT_BYTES / 8;

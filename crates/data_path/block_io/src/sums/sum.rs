//! The sum of a block, and its share in the total of a zone.

#[cfg(target_arch = "x86_64")]
mod fused;

use std::sync::LazyLock;

use super::{BLOCK_BYTES, ZONE_BLOCKS};
use crate::segments::{Cursor, Segment, total};

/// The CRC-32C of a block, begun at 0 and not inverted. So a hole has the sum 0, and the map is sparse.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Sum(pub(super) u32);

impl Sum {
    pub(super) const HOLE: Sum = Sum(0);

    /// The sum of a block. A short block counts as filled up with zeros.
    pub(super) fn of(block: &[u8]) -> Sum {
        #[cfg(target_arch = "x86_64")]
        if fused::is_best()
            && let Ok(block) = block.try_into()
        {
            // SAFETY: the processor has the instructions.
            return Sum(unsafe { fused::crc(block) });
        }
        if block.len() == BLOCK {
            return Sum(crc_fast::crc32_iscsi(block) ^ CRC_OF_ZEROS);
        }
        let mut filled = [0; BLOCK];
        filled[..block.len()].copy_from_slice(block);
        Sum::of(&filled)
    }

    /// The checksum that is stored for a [`LOST_BLOCK`], which that block does not match.
    pub(super) fn of_loss() -> Sum {
        static SUM: LazyLock<Sum> = LazyLock::new(|| Sum::of(&LOST_BLOCK).spoiled());
        *SUM
    }

    /// A sum that is neither this one nor that of a hole.
    pub(super) fn spoiled(self) -> Sum {
        Sum((self.0 ^ 0xa5a5_a5a4) | 1)
    }

    /// What this sum of `block` adds to the total of its zone: a hash of both, by the finalizer of SplitMix64.
    pub(super) fn share(self, block: u64) -> u64 {
        if self == Sum::HOLE {
            return 0;
        }
        let mut hash = (block % ZONE_BLOCKS) << 32 | u64::from(self.0);
        hash = (hash ^ hash >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        hash = (hash ^ hash >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
        hash ^ hash >> 31
    }
}

/// The stored bytes by which a lost block travels to another file. The file's reads of the block then fail with `EIO`, until
/// it is written again. That takes a file with checksums and with [ciphertext](super::Rules::is_ciphertext).
pub static LOST_BLOCK: [u8; BLOCK] = {
    let line = b"sealblk: this block was lost   \n";
    let mut block = [0; BLOCK];
    let mut index = 0;
    while index < BLOCK {
        block[index] = line[index % line.len()];
        index += 1;
    }
    block
};

/// Whether a block is [`LOST_BLOCK`]. The last block of a file may be short.
#[inline]
pub(super) fn is_lost_block(content: &[u8]) -> bool {
    content.first_chunk::<8>() == LOST_BLOCK.first_chunk() && LOST_BLOCK.starts_with(content)
}

/// The results of `sum_of` for the blocks in scattered memory, which begins with a block.
///
/// # Safety
///
/// The segments must be readable while the iterator is used. If a guest changes them meanwhile, the sums are arbitrary.
pub(super) unsafe fn sums_of(segments: &[Segment], sum_of: impl Fn(&[u8]) -> Sum) -> impl Iterator<Item = Sum> {
    let mut cursor = Cursor::default();
    let mut left = total(segments);
    std::iter::from_fn(move || {
        let piece = cursor.peek(segments)?;
        let len = left.min(BLOCK);
        left -= len;
        if piece.len >= len {
            cursor.take(segments, len);
            // SAFETY: the piece is readable. The CRC neither branches on the bytes nor reads one twice.
            return Some(sum_of(unsafe { std::slice::from_raw_parts(piece.base, len) }));
        }
        let mut block = [0; BLOCK];
        // SAFETY: the segments are readable, and `len` bytes remain.
        unsafe { cursor.gather(segments, block.as_mut_ptr(), len) };
        Some(sum_of(&block[..len]))
    })
}

const BLOCK: usize = BLOCK_BYTES as usize;
/// The usual CRC-32C of a block of zeros. It is the difference between the usual CRC and ours, for any block.
const CRC_OF_ZEROS: u32 = 0x98f9_4189;

#[cfg(test)]
mod tests {
    use super::*;

    /// The definition in `docs/format.md`, bit by bit.
    fn reference(block: &[u8]) -> u32 {
        let mut crc = 0;
        for &byte in block {
            crc ^= u32::from(byte);
            for _ in 0..8 {
                crc = crc >> 1 ^ if crc & 1 == 1 { 0x82f6_3b78 } else { 0 };
            }
        }
        crc
    }

    #[test]
    fn sum_and_share_are_those_of_the_format() {
        let block: Vec<u8> = (0..BLOCK).map(|index| (index * 7 % 251) as u8).collect();
        assert_eq!(Sum::of(&block), Sum(reference(&block)));
        assert_eq!(Sum::of(&[0; BLOCK]), Sum::HOLE);
        assert_eq!(Sum::of(&block[..512]), Sum::of(&[&block[..512], &[0; BLOCK - 512]].concat()));
        assert_eq!(Sum(1).share(0), 0x5692_161d_100b_05e5);
        assert_ne!(Sum(1).share(1), Sum(1).share(0));
    }

    /// A CRC is linear, so single bits stand for all blocks.
    #[test]
    fn sum_of_each_single_bit_is_that_of_the_usual_crc() {
        for bit in 0..8 * BLOCK {
            let mut block = [0; BLOCK];
            block[bit / 8] = 1 << (bit % 8);
            let expected = crc_fast::crc32_iscsi(&block) ^ CRC_OF_ZEROS;
            assert_eq!(Sum::of(&block), Sum(expected), "{bit}");
            #[cfg(target_arch = "x86_64")]
            if fused::is_available() {
                // SAFETY: the processor has the instructions.
                assert_eq!(unsafe { fused::crc(&block) }, expected, "{bit}");
            }
        }
    }

    #[test]
    fn sums_do_not_depend_on_the_borders_of_segments() {
        let mut bytes: Vec<u8> = (0..2 * BLOCK + 512).map(|index| (index % 253) as u8).collect();
        let wanted: Vec<Sum> = bytes.chunks(BLOCK).map(Sum::of).collect();
        let base = bytes.as_mut_ptr();
        for border in [0, 1, 512, BLOCK, BLOCK + 7, 2 * BLOCK + 511] {
            let segments = [Segment::new(base, border), Segment::new(base.wrapping_add(border), bytes.len() - border)];
            // SAFETY: the segments cover `bytes`.
            assert_eq!(unsafe { sums_of(&segments, Sum::of) }.collect::<Vec<_>>(), wanted, "{border}");
        }
    }
}

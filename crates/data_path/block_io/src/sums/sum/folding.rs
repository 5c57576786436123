//! The CRC of a block by carry-less multiplication in registers of 256 bits.
//!
//! The crate `crc-fast` has such code only for AVX-512. The block is read once from front to back, in **rows** of 128
//! bytes. Multiplication **folds** each row into the next without changing the CRC, until one row is left.

use std::arch::x86_64::{__m256i, _mm_crc32_u64, _mm256_clmulepi64_epi128, _mm256_setr_epi64x, _mm256_xor_si256};

use super::BLOCK;

type Row = [__m256i; 4];

/// Whether this processor can run [`crc`], and has nothing faster.
#[inline]
pub(super) fn is_best() -> bool {
    is_x86_feature_detected!("vpclmulqdq") && is_x86_feature_detected!("avx2") && !is_x86_feature_detected!("avx512vl")
}

/// The CRC-32C of a block, begun at 0 and not inverted.
#[target_feature(enable = "avx2,vpclmulqdq")]
pub(super) fn crc(block: &[u8; BLOCK]) -> u32 {
    let factors = _mm256_setr_epi64x(LOW_FACTOR, HIGH_FACTOR, LOW_FACTOR, HIGH_FACTOR);
    let (rows, _) = block.as_chunks::<ROW_BYTES>();
    let mut folded = load(&rows[0]);
    for row in &rows[1..] {
        for (register, next) in folded.iter_mut().zip(load(row)) {
            let low = _mm256_clmulepi64_epi128::<0x00>(*register, factors);
            let high = _mm256_clmulepi64_epi128::<0x11>(*register, factors);
            *register = _mm256_xor_si256(_mm256_xor_si256(low, next), high);
        }
    }
    // SAFETY: both types have the same size, and any bits are valid in both.
    let words = unsafe { std::mem::transmute::<Row, [u64; ROW_BYTES / 8]>(folded) };
    let mut crc = 0;
    for word in words {
        crc = _mm_crc32_u64(crc, word);
    }
    crc as u32
}

#[inline]
fn load(bytes: &[u8; ROW_BYTES]) -> Row {
    // SAFETY: a row has that many bytes, and any bits are valid in it.
    unsafe { bytes.as_ptr().cast::<Row>().read_unaligned() }
}

/// x to the power of `exponent` modulo the polynomial of CRC-32C, with the bits in reverse order.
const fn power_of_x(exponent: usize) -> i64 {
    let mut power = 1 << 31;
    let mut steps = 0;
    while steps < exponent {
        power = if power & 1 == 1 { power >> 1 ^ POLYNOMIAL } else { power >> 1 };
        steps += 1;
    }
    power
}

const ROW_BYTES: usize = size_of::<Row>();
const POLYNOMIAL: i64 = 0x82f6_3b78;
/// The factor that moves the second half of 128 bits ahead by a row. The reverse order of the bits adds 33 places.
const HIGH_FACTOR: i64 = power_of_x(8 * ROW_BYTES - 33);
/// The same for the first half, which lies 64 bits further back.
const LOW_FACTOR: i64 = power_of_x(8 * ROW_BYTES - 33 + 64);

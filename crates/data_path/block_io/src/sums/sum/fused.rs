//! The CRC of a block by two kinds of instructions at once.
//!
//! The instruction `crc32` and carry-less multiplication run in different units of the processor. So the first half of the
//! block goes through `crc32`, as four **streams** that do not wait for each other. Meanwhile, multiplication **folds**
//! each **row** of the second half into the next without changing the CRC, until one row is left.
//!
//! The crate `crc-fast` works likewise, but derives the factors that join the parts anew for each buffer. All blocks have
//! one length, so here the factors are constants.

use std::arch::x86_64::{
    __m128i, _MM_HINT_T0, _mm_clmulepi64_si128, _mm_crc32_u64, _mm_cvtsi64_si128, _mm_cvtsi128_si64, _mm_prefetch,
    _mm_set_epi64x, _mm_setzero_si128, _mm_xor_si128,
};

use super::BLOCK;

type Row = [__m128i; 4];

/// Whether this processor can run [`crc`].
#[inline]
pub(super) fn is_available() -> bool {
    is_x86_feature_detected!("avx") && is_x86_feature_detected!("pclmulqdq")
}

/// Whether this processor can run [`crc`], and has nothing faster. `crc-fast` is faster with registers of 512 bits.
#[inline]
pub(super) fn is_best() -> bool {
    is_available() && !(is_x86_feature_detected!("vpclmulqdq") && is_x86_feature_detected!("avx512vl"))
}

/// The CRC-32C of a block, begun at 0 and not inverted.
#[target_feature(enable = "avx,pclmulqdq")]
pub(super) fn crc(block: &[u8; BLOCK]) -> u32 {
    let (first_half, second_half) = block.split_at(BLOCK / 2);
    let (words, _) = first_half.as_chunks::<8>();
    let (rows, _) = second_half.as_chunks::<ROW_BYTES>();
    let mut streams = [0; STREAMS];
    let mut folded = [_mm_setzero_si128(); 4];
    for (step, row) in rows.iter().enumerate() {
        for (index, stream) in streams.iter_mut().enumerate() {
            let first = index * STREAM_BYTES / 8 + step * WORDS_IN_STEP;
            for word in &words[first..first + WORDS_IN_STEP] {
                *stream = _mm_crc32_u64(*stream, u64::from_le_bytes(*word));
            }
        }
        // The processor cannot foresee five places at once, and the next block often follows.
        let ahead = block.as_ptr().wrapping_add(BLOCK + 2 * step * ROW_BYTES);
        _mm_prefetch::<_MM_HINT_T0>(ahead.cast());
        _mm_prefetch::<_MM_HINT_T0>(ahead.wrapping_add(ROW_BYTES).cast());
        for (register, next) in folded.iter_mut().zip(load(row)) {
            *register = fold(*register, next);
        }
    }
    // SAFETY: both types have the same size, and any bits are valid in both.
    let mut last_words = unsafe { std::mem::transmute::<Row, [u64; ROW_BYTES / 8]>(folded) };
    for (stream, factor) in streams.into_iter().zip(STREAM_FACTORS) {
        let moved = _mm_clmulepi64_si128::<0x00>(_mm_cvtsi64_si128(stream as i64), _mm_cvtsi64_si128(factor));
        last_words[ROW_BYTES / 8 - 1] ^= _mm_cvtsi128_si64(moved) as u64;
    }
    let mut crc = 0;
    for word in last_words {
        crc = _mm_crc32_u64(crc, word);
    }
    crc as u32
}

/// Moves a register ahead by a row, and adds the one that lies there.
#[inline]
#[target_feature(enable = "avx,pclmulqdq")]
fn fold(register: __m128i, next: __m128i) -> __m128i {
    let factors = _mm_set_epi64x(HIGH_FACTOR, LOW_FACTOR);
    let low = _mm_clmulepi64_si128::<0x00>(register, factors);
    let high = _mm_clmulepi64_si128::<0x11>(register, factors);
    _mm_xor_si128(_mm_xor_si128(low, next), high)
}

#[inline]
fn load(bytes: &[u8; ROW_BYTES]) -> Row {
    // SAFETY: a row has that many bytes, and any bits are valid in it.
    unsafe { bytes.as_ptr().cast::<Row>().read_unaligned() }
}

/// The factor that moves a value ahead by so many bytes: a power of x modulo the polynomial of CRC-32C, with the bits in
/// reverse order. That order adds 33 places to each product.
const fn factor(bytes: usize) -> i64 {
    let mut power = 1 << 31;
    let mut exponent = 0;
    while exponent < 8 * bytes - 33 {
        power = if power & 1 == 1 { power >> 1 ^ POLYNOMIAL } else { power >> 1 };
        exponent += 1;
    }
    power
}

const POLYNOMIAL: i64 = 0x82f6_3b78;
const ROW_BYTES: usize = size_of::<Row>();
const STREAMS: usize = 4;
const STREAM_BYTES: usize = BLOCK / 2 / STREAMS;
/// The words that each stream takes while one row is folded.
const WORDS_IN_STEP: usize = ROW_BYTES / STREAMS / 8;
/// The factors that move the CRC of each stream to the end of the block.
const STREAM_FACTORS: [i64; STREAMS] = [
    factor(BLOCK - STREAM_BYTES),
    factor(BLOCK - 2 * STREAM_BYTES),
    factor(BLOCK - 3 * STREAM_BYTES),
    factor(BLOCK - 4 * STREAM_BYTES),
];
/// The factor that moves the second half of a register ahead by a row.
const HIGH_FACTOR: i64 = factor(ROW_BYTES);
/// The same for the first half, which lies 8 bytes further back.
const LOW_FACTOR: i64 = factor(ROW_BYTES + 8);

//! The tweak of one block, for the portable implementation: an element of GF(2^128).
//!
//! Each tweak is the one before it times x, modulo x^128 + x^7 + x^2 + x + 1 (IEEE 1619-2007 §5.2). In the standard's
//! order of bytes a tweak is a little-endian 128-bit number, and the multiplication a shift by one bit; a bit that
//! leaves at the top comes back as 0x87.
//!
//! On x86-64 a tweak stays in a vector register. In two general registers it would go through memory for every block
//! that it masks, written in halves and read as a whole, which stalls the CPU.

use aes::Block;

pub(super) use lanes::Tweak;

#[cfg(target_arch = "x86_64")]
mod lanes {
    use std::arch::x86_64::{
        __m128i, _mm_add_epi64, _mm_and_si128, _mm_loadu_si128, _mm_set_epi32, _mm_setzero_si128, _mm_shuffle_epi32,
        _mm_srai_epi32, _mm_storeu_si128, _mm_xor_si128,
    };

    use super::Block;

    #[derive(Clone, Copy)]
    pub(in crate::xts) struct Tweak(__m128i);

    impl Tweak {
        #[inline(always)]
        pub(in crate::xts) fn new(block: &Block) -> Tweak {
            // SAFETY: reads the 16 bytes of one block; every x86-64 CPU has SSE2.
            Tweak(unsafe { _mm_loadu_si128(block.as_ptr().cast()) })
        }

        #[inline(always)]
        pub(in crate::xts) fn times_x(self) -> Tweak {
            // The addition doubles each half. Bit 127 has to come back in the lowest 32 bits, as 0x87, and bit 63 in
            // those above the middle: the shuffle moves both there, and the shift spreads them over their 32 bits. The
            // mask drops the other two words; yet with 0b00_01_00_11 for them LLVM 22 makes code that is a tenth
            // slower.
            // SAFETY: every x86-64 CPU has SSE2.
            unsafe {
                let doubled = _mm_add_epi64(self.0, self.0);
                let out = _mm_srai_epi32::<31>(_mm_shuffle_epi32::<0b01_01_00_11>(self.0));
                Tweak(_mm_xor_si128(doubled, _mm_and_si128(out, _mm_set_epi32(0, 1, 0, 0x87))))
            }
        }

        #[inline(always)]
        pub(in crate::xts) fn mask(self, mut block: Block) -> Block {
            // SAFETY: reads and writes the 16 bytes of one block; every x86-64 CPU has SSE2.
            unsafe {
                let masked = _mm_xor_si128(_mm_loadu_si128(block.as_ptr().cast()), self.0);
                _mm_storeu_si128(block.as_mut_ptr().cast(), masked);
            }
            block
        }
    }

    impl Default for Tweak {
        fn default() -> Tweak {
            // SAFETY: every x86-64 CPU has SSE2.
            Tweak(unsafe { _mm_setzero_si128() })
        }
    }
}

#[cfg(not(target_arch = "x86_64"))]
mod lanes {
    use super::Block;

    #[derive(Clone, Copy, Default)]
    pub(in crate::xts) struct Tweak(u128);

    impl Tweak {
        #[inline(always)]
        pub(in crate::xts) fn new(block: &Block) -> Tweak {
            Tweak(u128::from_le_bytes(block.0))
        }

        #[inline(always)]
        pub(in crate::xts) fn times_x(self) -> Tweak {
            let overflow = (self.0 >> 127) as u64;
            Tweak((self.0 << 1) ^ u128::from(overflow.wrapping_neg() & 0x87))
        }

        #[inline(always)]
        pub(in crate::xts) fn mask(self, mut block: Block) -> Block {
            block.0 = (u128::from_le_bytes(block.0) ^ self.0).to_le_bytes();
            block
        }
    }
}

#[cfg(test)]
mod tests {
    use aes::cipher::Array;

    use super::*;

    fn times_x(tweak: u128) -> u128 {
        let tweak = Tweak::new(&Array(tweak.to_le_bytes()));
        u128::from_le_bytes(tweak.times_x().mask(Block::default()).0)
    }

    #[test]
    fn times_x_reduces_by_the_standards_polynomial() {
        assert_eq!(times_x(1), 2);
        assert_eq!(times_x(1 << 127), 0x87);
        assert_eq!(times_x(u128::MAX), (u128::MAX << 1) ^ 0x87);
        for bit in 0..127 {
            assert_eq!(times_x(1 << bit), 1 << (bit + 1), "bit {bit}");
        }
    }

    #[test]
    fn mask_adds_the_tweak_to_the_block() {
        let [tweak, block] = [0x0123_4567_89ab_cdef_u128 << 50, 0xfeed_u128 << 90 | 7];
        let masked = Tweak::new(&Array(tweak.to_le_bytes())).mask(Array(block.to_le_bytes()));
        assert_eq!(u128::from_le_bytes(masked.0), tweak ^ block);
    }
}

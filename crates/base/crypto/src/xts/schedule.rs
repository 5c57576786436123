//! AES-256 round keys for the vector implementations (FIPS 197 §5.2), made with the CPU's instructions for key
//! expansion: no key byte decides a branch or an index.

use std::arch::x86_64::{
    __m128i, _mm_aesimc_si128, _mm_aeskeygenassist_si128, _mm_loadu_si128, _mm_shuffle_epi32, _mm_slli_si128,
    _mm_storeu_si128, _mm_xor_si128,
};

use zeroize::{Zeroize, zeroize_stack};

use super::XtsKey;
use crate::{Locked, LockedError};

/// The number of round keys in AES-256: one before the first round, and one for each round.
pub(super) const ROUND_KEYS: usize = 15;

/// All round keys that XTS needs, each repeated for the four blocks of a 512-bit register.
#[derive(Zeroize)]
#[repr(C, align(64))]
pub(super) struct Schedule {
    /// The round keys for encryption, from the data key.
    pub(super) encrypt: RoundKeys,
    /// The round keys for decryption, from the data key. They have the order and form of the equivalent inverse cipher
    /// (FIPS 197 §5.3.5), which the decryption instructions need.
    pub(super) decrypt: RoundKeys,
    /// The round keys from the tweak key, which is only used to encrypt.
    pub(super) tweak: RoundKeys,
}

#[derive(Zeroize)]
#[repr(C, align(64))]
pub(super) struct RoundKeys([[u8; 64]; ROUND_KEYS]);

impl Schedule {
    /// Expands `key` inside locked memory.
    ///
    /// # Safety
    ///
    /// The CPU must have the AES instructions.
    pub(super) unsafe fn expand(key: &XtsKey) -> Result<Locked<Schedule>, LockedError> {
        let mut schedule =
            Locked::new(Schedule { encrypt: RoundKeys::BLANK, decrypt: RoundKeys::BLANK, tweak: RoundKeys::BLANK })?;
        // SAFETY: the caller's promise.
        unsafe { schedule.fill(key) };
        // `fill` may have spilled registers to the stack.
        zeroize_stack::<4096>();
        Ok(schedule)
    }

    // Not inlined, so that the secrets it leaves on the stack lie below the caller's frame, where the caller wipes
    // them.
    #[inline(never)]
    #[target_feature(enable = "aes")]
    fn fill(&mut self, key: &XtsKey) {
        self.encrypt.expand(key.data_key());
        self.tweak.expand(key.tweak_key());
        self.decrypt.invert(&self.encrypt);
    }
}

impl RoundKeys {
    const BLANK: RoundKeys = RoundKeys([[0; 64]; ROUND_KEYS]);

    /// One round key, four times over.
    pub(super) fn repeated(&self, round: usize) -> &[u8; 64] {
        &self.0[round]
    }

    /// Key expansion (FIPS 197 §5.2 for Nk = 8). Each step makes two round keys from the two before them.
    #[target_feature(enable = "aes")]
    fn expand(&mut self, key: &[u8; 32]) {
        let (even, odd) = key.split_at(16);
        let mut even = load(even.try_into().expect("half of 32 bytes"));
        let mut odd = load(odd.try_into().expect("half of 32 bytes"));
        self.set(0, even);
        self.set(1, odd);
        macro_rules! step {
            ($round:literal, $constant:literal) => {
                // RotWord, SubWord and the round constant, in the highest word...
                let turned = _mm_aeskeygenassist_si128::<$constant>(odd);
                even = sum_of_words(even, _mm_shuffle_epi32::<0xff>(turned));
                self.set($round, even);
                if $round + 1 < ROUND_KEYS {
                    // ...and SubWord alone, in the one below.
                    let turned = _mm_aeskeygenassist_si128::<0>(even);
                    odd = sum_of_words(odd, _mm_shuffle_epi32::<0xaa>(turned));
                    self.set($round + 1, odd);
                }
            };
        }
        step!(2, 0x01);
        step!(4, 0x02);
        step!(6, 0x04);
        step!(8, 0x08);
        step!(10, 0x10);
        step!(12, 0x20);
        step!(14, 0x40);
    }

    /// The round keys of the equivalent inverse cipher: the same ones backwards, with InvMixColumns applied to all but
    /// the first and the last.
    #[target_feature(enable = "aes")]
    fn invert(&mut self, encrypt: &RoundKeys) {
        let last = ROUND_KEYS - 1;
        self.0[0] = encrypt.0[last];
        self.0[last] = encrypt.0[0];
        for round in 1..last {
            self.set(round, _mm_aesimc_si128(encrypt.get(last - round)));
        }
    }

    #[target_feature(enable = "aes")]
    fn set(&mut self, round: usize, key: __m128i) {
        for lane in self.0[round].as_chunks_mut::<16>().0 {
            // SAFETY: writes the 16 bytes of one array.
            unsafe { _mm_storeu_si128(lane.as_mut_ptr().cast(), key) };
        }
    }

    #[target_feature(enable = "aes")]
    fn get(&self, round: usize) -> __m128i {
        load(self.0[round].first_chunk().expect("16 of 64 bytes"))
    }
}

#[target_feature(enable = "aes")]
fn load(bytes: &[u8; 16]) -> __m128i {
    // SAFETY: reads the 16 bytes of one array.
    unsafe { _mm_loadu_si128(bytes.as_ptr().cast()) }
}

/// Four iterations of the expansion's `w[i] = w[i-8] + w[i-1]` at once: each word becomes the sum of itself, the words
/// before it, and `turned`.
#[target_feature(enable = "aes")]
fn sum_of_words(mut words: __m128i, turned: __m128i) -> __m128i {
    words = _mm_xor_si128(words, _mm_slli_si128::<4>(words));
    words = _mm_xor_si128(words, _mm_slli_si128::<8>(words));
    _mm_xor_si128(words, turned)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::arch::x86_64::{_mm_aesdec_si128, _mm_aesdeclast_si128};
    use std::arch::x86_64::{_mm_aesenc_si128, _mm_aesenclast_si128, _mm_setzero_si128};

    use aes::cipher::{Array, BlockCipherDecrypt, BlockCipherEncrypt, KeyInit};
    use aes::{Aes256, Block};

    fn expanded(key: &[u8; 32]) -> RoundKeys {
        assert!(is_x86_feature_detected!("aes"), "these tests need AES-NI");
        let mut keys = RoundKeys::BLANK;
        // SAFETY: asserted above.
        unsafe { keys.expand(key) };
        keys
    }

    /// The example of FIPS 197 appendix A.3: the first derived round key and the last.
    #[test]
    fn key_expansion_matches_fips_197() {
        let key = 0x603deb1015ca71be2b73aef0857d7781_u128.to_be_bytes();
        let rest = 0x1f352c073b6108d72d9810a30914dff4_u128.to_be_bytes();
        let keys = expanded(&[key, rest].concat().try_into().unwrap());
        for (round, expected) in
            [(2, 0x9ba354118e6925afa51a8b5f2067fcde_u128), (14, 0xfe4890d1e6188d0b046df344706c631e)]
        {
            for lane in keys.0[round].as_chunks().0 {
                assert_eq!(u128::from_be_bytes(*lane), expected, "round {round}");
            }
        }
    }

    #[target_feature(enable = "aes")]
    fn crypt(keys: &RoundKeys, block: Block, encrypt: bool) -> Block {
        let mut state = _mm_xor_si128(load(&block.0), keys.get(0));
        for round in 1..ROUND_KEYS - 1 {
            state = if encrypt {
                _mm_aesenc_si128(state, keys.get(round))
            } else {
                _mm_aesdec_si128(state, keys.get(round))
            };
        }
        let last = keys.get(ROUND_KEYS - 1);
        state = if encrypt { _mm_aesenclast_si128(state, last) } else { _mm_aesdeclast_si128(state, last) };
        let mut block = Block::default();
        // SAFETY: writes the 16 bytes of one block.
        unsafe { _mm_storeu_si128(block.as_mut_ptr().cast(), state) };
        block
    }

    #[test]
    fn round_keys_encrypt_and_decrypt_like_the_aes_crate() {
        for _ in 0..200 {
            let mut key = [0; 32];
            getrandom::fill(&mut key).unwrap();
            let encrypt = expanded(&key);
            let mut decrypt = RoundKeys::BLANK;
            // SAFETY: `expanded` asserted that the CPU has the instructions.
            unsafe { decrypt.invert(&encrypt) };
            let cipher = Aes256::new(&Array(key));
            let plain = Array(key[..16].try_into().unwrap());
            let (mut sealed, mut opened) = (plain, plain);
            cipher.encrypt_block(&mut sealed);
            cipher.decrypt_block(&mut opened);
            // SAFETY: as above.
            unsafe {
                assert_eq!(crypt(&encrypt, plain, true), sealed);
                assert_eq!(crypt(&decrypt, plain, false), opened);
            }
        }
    }

    #[test]
    fn zeroize_clears_round_keys() {
        // SAFETY: only makes a zero.
        let zero = unsafe { std::mem::transmute::<__m128i, [u8; 16]>(_mm_setzero_si128()) };
        let mut keys = expanded(&[5; 32]);
        keys.zeroize();
        assert!(keys.0.as_flattened().iter().all(|&byte| byte == zero[0]));
    }
}

//! XTS in the vector registers of x86-64. One instruction puts every AES block of a register through a round: one block
//! with AES-NI, and two or four with VAES.
//!
//! Eight registers, a group, go through the rounds side by side: that many keep the AES units of current
//! CPUs busy. Two more things keep them from waiting:
//!
//! - The first tweaks of several units are encrypted together, before their data. One at a time,
//!   each 512-byte unit would wait for the latency of a whole AES.
//! - The tweaks of a group are those of the group before, times x^8, x^16 or x^32. A multiplication by a power
//!   of x that is a multiple of 8 is a shift by whole bytes; what is shifted out comes back multiplied by
//!   x^7 + x^2 + x + 1 (0x87, the field's polynomial), one carry-less multiplication.
//!
//! The code is written once and compiled for each register width. It is a macro because generics cannot supply
//! `target_feature`, without which the instructions are not inlined. The module for each width imports Intel's
//! intrinsics under common names.

/// 512-bit registers, for CPUs with AVX-512.
pub(super) mod avx512 {
    use std::arch::x86_64::{
        __m512i as Register, _mm512_add_epi64 as add, _mm512_aesdec_epi128 as aesdec,
        _mm512_aesdeclast_epi128 as aesdeclast, _mm512_aesenc_epi128 as aesenc, _mm512_aesenclast_epi128 as aesenclast,
        _mm512_andnot_si512 as andnot, _mm512_broadcast_i32x4 as broadcast, _mm512_bslli_epi128 as shift_bytes_up,
        _mm512_bsrli_epi128 as shift_bytes_down, _mm512_clmulepi64_epi128 as carryless_multiply,
        _mm512_loadu_si512 as load, _mm512_set_epi64, _mm512_set1_epi64 as splat, _mm512_setzero_si512 as zero,
        _mm512_sllv_epi64 as shift_up, _mm512_srlv_epi64 as shift_down, _mm512_storeu_si512 as store,
        _mm512_sub_epi64 as subtract, _mm512_xor_si512 as xor,
    };

    use crate::xts::registers::wipe_avx512 as wipe_registers;

    /// Returns a register in which both 64-bit halves of each block hold the index of that block.
    #[inline]
    #[target_feature(enable = "avx512f")]
    fn lanes() -> Register {
        _mm512_set_epi64(3, 3, 2, 2, 1, 1, 0, 0)
    }

    /// Computes the tweaks of a unit's first group from the tweak of its first block. Avoids one long chain of
    /// multiplications, which would keep the AES units waiting.
    #[inline]
    #[target_feature(enable = "aes,avx512f,avx512bw,vaes,vpclmulqdq")]
    fn first_group(first: &[u8; BLOCK_BYTES]) -> [Register; WIDTH] {
        let first = each_block(first);
        let a = times_powers_of_x(first, lanes());
        let b = times_powers_of_x(first, add(lanes(), splat(4)));
        let c = times_x8::<1, 15>(a);
        let d = times_x8::<1, 15>(b);
        [a, b, c, d, times_x8::<2, 14>(a), times_x8::<2, 14>(b), times_x8::<2, 14>(c), times_x8::<2, 14>(d)]
    }

    super::xts_with!("aes", "avx512f", "avx512bw", "vaes", "vpclmulqdq");
}

/// 256-bit registers, for CPUs that have VAES without AVX-512.
pub(super) mod avx2 {
    use std::arch::x86_64::{
        __m256i as Register, _mm256_add_epi64 as add, _mm256_aesdec_epi128 as aesdec,
        _mm256_aesdeclast_epi128 as aesdeclast, _mm256_aesenc_epi128 as aesenc, _mm256_aesenclast_epi128 as aesenclast,
        _mm256_andnot_si256 as andnot, _mm256_broadcastsi128_si256 as broadcast, _mm256_bslli_epi128 as shift_bytes_up,
        _mm256_bsrli_epi128 as shift_bytes_down, _mm256_clmulepi64_epi128 as carryless_multiply,
        _mm256_loadu_si256 as load, _mm256_set_epi64x, _mm256_set1_epi64x as splat, _mm256_setzero_si256 as zero,
        _mm256_sllv_epi64 as shift_up, _mm256_srlv_epi64 as shift_down, _mm256_storeu_si256 as store,
        _mm256_sub_epi64 as subtract, _mm256_xor_si256 as xor,
    };

    use crate::xts::registers::wipe_avx as wipe_registers;

    /// Returns a register in which both 64-bit halves of each block hold the index of that block.
    #[inline]
    #[target_feature(enable = "avx2")]
    fn lanes() -> Register {
        _mm256_set_epi64x(1, 1, 0, 0)
    }

    /// Computes the tweaks of a unit's first group, like `avx512::first_group`.
    #[inline]
    #[target_feature(enable = "aes,avx2,vaes,vpclmulqdq")]
    fn first_group(first: &[u8; BLOCK_BYTES]) -> [Register; WIDTH] {
        let first = each_block(first);
        let a = times_powers_of_x(first, lanes());
        let b = times_powers_of_x(first, add(lanes(), splat(2)));
        let c = times_powers_of_x(first, add(lanes(), splat(4)));
        let d = times_powers_of_x(first, add(lanes(), splat(6)));
        [a, b, c, d, times_x8::<1, 15>(a), times_x8::<1, 15>(b), times_x8::<1, 15>(c), times_x8::<1, 15>(d)]
    }

    super::xts_with!("aes", "avx2", "vaes", "vpclmulqdq");
}

/// 128-bit registers, for CPUs that have AVX2 without VAES.
pub(super) mod aes_ni {
    use std::arch::x86_64::{
        __m128i as Register, _mm_add_epi64 as add, _mm_aesdec_si128 as aesdec, _mm_aesdeclast_si128 as aesdeclast,
        _mm_aesenc_si128 as aesenc, _mm_aesenclast_si128 as aesenclast, _mm_andnot_si128 as andnot,
        _mm_bslli_si128 as shift_bytes_up, _mm_bsrli_si128 as shift_bytes_down,
        _mm_clmulepi64_si128 as carryless_multiply, _mm_loadu_si128 as load, _mm_set1_epi64x as splat,
        _mm_setzero_si128 as zero, _mm_setzero_si128 as lanes, _mm_sllv_epi64 as shift_up,
        _mm_srlv_epi64 as shift_down, _mm_storeu_si128 as store, _mm_sub_epi64 as subtract, _mm_xor_si128 as xor,
    };
    use std::convert::identity as broadcast;

    use crate::xts::registers::wipe_avx as wipe_registers;

    /// Computes the tweaks of a unit's first group, like `avx512::first_group`.
    #[inline]
    #[target_feature(enable = "aes,avx2,pclmulqdq")]
    fn first_group(first: &[u8; BLOCK_BYTES]) -> [Register; WIDTH] {
        let first = each_block(first);
        let times = |power| times_powers_of_x(first, splat(power));
        [first, times(1), times(2), times(3), times(4), times(5), times(6), times(7)]
    }

    super::xts_with!("aes", "avx2", "pclmulqdq");
}

/// XTS for CPUs with the given features.
macro_rules! xts_with {
    ($($feature:tt),*) => {
        use std::arch::x86_64::_mm_loadu_si128;
        use std::hint::black_box;

        use zeroize::zeroize_stack;

        use crate::xts::schedule::{ROUND_KEYS, RoundKeys, Schedule};
        use crate::xts::units::Units;
        use crate::xts::{BLOCK_BYTES, Direction, XtsKey};
        use crate::{Locked, LockedError};

        /// The expanded keys. A value of this type exists only if the CPU has the required instructions.
        pub(in crate::xts) struct Vector {
            schedule: Locked<Schedule>,
        }

        impl Vector {
            /// Whether this CPU, and the operating system on it, run this implementation.
            pub(in crate::xts) fn available() -> bool {
                $(is_x86_feature_detected!($feature))&&*
            }

            /// Expands `key`. None where the CPU lacks the instructions.
            pub(in crate::xts) fn new(key: &XtsKey) -> Result<Option<Vector>, LockedError> {
                if !Vector::available() {
                    return Ok(None);
                }
                // SAFETY: AES instructions are part of what `available` found.
                let schedule = unsafe { Schedule::expand(key)? };
                Ok(Some(Vector { schedule }))
            }

            /// Encrypts or decrypts the units.
            ///
            /// # Safety
            ///
            /// The memory must meet the requirements of [`Units`].
            pub(in crate::xts) unsafe fn apply(&self, direction: Direction, units: Units) {
                let schedule = &*self.schedule;
                // SAFETY: `new` made `self` only where the CPU has the instructions; the rest is the
                // caller's promise.
                unsafe {
                    match direction {
                        Direction::Encrypt => apply::<true>(&schedule.encrypt, &schedule.tweak, units),
                        Direction::Decrypt => apply::<false>(&schedule.decrypt, &schedule.tweak, units),
                    }
                }
            }
        }

        /// Encrypts or decrypts the units, and then wipes the registers.
        ///
        /// # Safety
        ///
        /// The memory must meet the requirements of [`Units`].
        #[target_feature($(enable = $feature),*)]
        unsafe fn apply<const ENCRYPT: bool>(keys: &RoundKeys, tweak_keys: &RoundKeys, mut units: Units) {
            let unit_size = units.unit_size;
            let mut first = FirstTweaks([[0; BLOCK_BYTES]; UNITS_AHEAD]);
            while let Some(Units { src, dst, count, first_unit, .. }) = units.split_off(UNITS_AHEAD) {
                let first = first.encrypt(tweak_keys, first_unit, count);
                // SAFETY: the caller's promise, for some of the units.
                unsafe {
                    if unit_size.is_multiple_of(GROUP_BYTES) {
                        apply_to_groups::<ENCRYPT>(keys, first, src, dst, unit_size / GROUP_BYTES);
                    } else {
                        apply_to_odd_units::<ENCRYPT>(keys, first, src, dst, unit_size);
                    }
                }
            }
            if !unit_size.is_multiple_of(GROUP_BYTES) {
                // In `apply_to_odd_units`, the compiler may spill round keys to the stack.
                zeroize_stack::<4096>();
            }
            wipe_registers();
        }

        /// Encrypts or decrypts one unit for each tweak in `first`. Each unit is `groups` groups long.
        ///
        /// A function of its own that calls no other, so that the registers suffice for state and tweaks.
        /// Round keys are operands in the locked memory where they were expanded, and the compiler never
        /// spills one to the stack: see `leak_tests`.
        ///
        /// # Safety
        ///
        /// `src` is readable and `dst` writable for the units; they are the same or do not overlap.
        #[inline(never)]
        #[target_feature($(enable = $feature),*)]
        unsafe fn apply_to_groups<const ENCRYPT: bool>(
            keys: &RoundKeys,
            first: &[[u8; BLOCK_BYTES]],
            mut src: *const u8,
            mut dst: *mut u8,
            groups: usize,
        ) {
            for first in first {
                let mut tweaks = first_group(first);
                let mut groups_left = groups;
                loop {
                    // AVX-512 has registers for all keys. With fewer, the compiler would load the keys before the loop
                    // and spill them.
                    let keys = if REGISTER_BYTES == 64 { keys } else { black_box(keys) };
                    let mut state = [zero(); WIDTH];
                    for i in 0..WIDTH {
                        // SAFETY: the i-th register of a group that lies within the source.
                        let data = unsafe { load(src.add(i * REGISTER_BYTES).cast()) };
                        state[i] = xor(xor(data, tweaks[i]), round_key(keys, 0));
                    }
                    for index in 1..LAST_ROUND {
                        let key = round_key(keys, index);
                        for blocks in &mut state {
                            *blocks = round::<ENCRYPT>(*blocks, key);
                        }
                    }
                    let last = round_key(keys, LAST_ROUND);
                    for i in 0..WIDTH {
                        // The last round adds its key at the end: adding the tweak to the key masks the
                        // result for free.
                        let data = last_round::<ENCRYPT>(state[i], xor(last, tweaks[i]));
                        // SAFETY: as for the load, within the destination. The whole group has been
                        // loaded, so that working in place is sound.
                        unsafe { store(dst.add(i * REGISTER_BYTES).cast(), data) };
                    }
                    // SAFETY: at most one past the end of the buffers.
                    unsafe {
                        src = src.add(GROUP_BYTES);
                        dst = dst.add(GROUP_BYTES);
                    }
                    groups_left -= 1;
                    if groups_left == 0 {
                        break;
                    }
                    // Multiply the tweaks by x^8 for each block in a register, as a group has eight registers.
                    // Unrolled, because in a loop the compiler would keep the tweaks in memory.
                    let [a, b, c, d, e, f, g, h] = tweaks;
                    tweaks = [next(a), next(b), next(c), next(d), next(e), next(f), next(g), next(h)];
                }
            }
        }

        /// Encrypts or decrypts units that are not whole groups, one register at a time. No disk has such sectors, so
        /// this code is simple rather than fast.
        ///
        /// # Safety
        ///
        /// As [`apply_to_groups`], for units of `unit_size` bytes, a multiple of 16.
        #[inline(never)]
        #[target_feature($(enable = $feature),*)]
        unsafe fn apply_to_odd_units<const ENCRYPT: bool>(
            keys: &RoundKeys,
            first: &[[u8; BLOCK_BYTES]],
            mut src: *const u8,
            mut dst: *mut u8,
            unit_size: usize,
        ) {
            for first in first {
                let [mut tweaks, ..] = first_group(first);
                let mut bytes_left = unit_size;
                while bytes_left > 0 {
                    let bytes = bytes_left.min(REGISTER_BYTES);
                    let mut data = [0u8; REGISTER_BYTES];
                    // SAFETY: `bytes` are left in the source, and `data` is a whole register.
                    let mut state = unsafe {
                        src.copy_to_nonoverlapping(data.as_mut_ptr(), bytes);
                        load(data.as_ptr().cast())
                    };
                    state = xor(xor(state, tweaks), round_key(keys, 0));
                    for index in 1..LAST_ROUND {
                        state = round::<ENCRYPT>(state, round_key(keys, index));
                    }
                    state = last_round::<ENCRYPT>(state, xor(round_key(keys, LAST_ROUND), tweaks));
                    // SAFETY: as above, for the destination; the pointers end up at most one past the end.
                    unsafe {
                        store(data.as_mut_ptr().cast(), state);
                        dst.copy_from_nonoverlapping(data.as_ptr(), bytes);
                        src = src.add(bytes);
                        dst = dst.add(bytes);
                    }
                    tweaks = times_powers_of_x(tweaks, splat(LANES as i64));
                    bytes_left -= bytes;
                }
            }
        }

        /// A buffer for the tweaks of block 0 of consecutive units.
        #[repr(C, align(64))]
        struct FirstTweaks([[u8; BLOCK_BYTES]; UNITS_AHEAD]);

        impl FirstTweaks {
            /// Encrypts the numbers of `count` units from `first_unit` on.
            #[inline(never)]
            #[target_feature($(enable = $feature),*)]
            fn encrypt(&mut self, keys: &RoundKeys, first_unit: u128, count: usize) -> &[[u8; BLOCK_BYTES]] {
                match count.div_ceil(LANES) {
                    0..=1 => self.encrypt_registers::<1>(keys, first_unit),
                    2 => self.encrypt_registers::<2>(keys, first_unit),
                    3..=4 => self.encrypt_registers::<4>(keys, first_unit),
                    _ => self.encrypt_registers::<WIDTH>(keys, first_unit),
                }
                &self.0[..count]
            }

            #[inline]
            #[target_feature($(enable = $feature),*)]
            fn encrypt_registers<const REGISTERS: usize>(&mut self, keys: &RoundKeys, first_unit: u128) {
                let mut state = [zero(); REGISTERS];
                for (i, state) in state.iter_mut().enumerate() {
                    let numbers = numbers_from(first_unit + (i * LANES) as u128);
                    *state = xor(numbers, round_key(keys, 0));
                }
                for index in 1..LAST_ROUND {
                    let key = round_key(keys, index);
                    for state in &mut state {
                        *state = aesenc(*state, key);
                    }
                }
                let registers = self.0.as_chunks_mut::<LANES>().0;
                for (register, state) in registers.iter_mut().zip(state) {
                    let tweaks = aesenclast(state, round_key(keys, LAST_ROUND));
                    // SAFETY: writes the blocks of one register.
                    unsafe { store(register.as_mut_ptr().cast(), tweaks) };
                }
            }
        }

        /// Consecutive numbers of 128 bits, one for each block of a register.
        #[inline]
        #[target_feature($(enable = $feature),*)]
        fn numbers_from(first: u128) -> Register {
            let first = each_block(&first.to_le_bytes());
            let sum = add(first, shift_bytes_down::<8>(lanes()));
            // The lower half has overflowed where its highest bit was set and no longer is.
            let overflow = shift_down(andnot(sum, first), splat(63));
            add(sum, shift_bytes_up::<8>(overflow))
        }

        /// The tweaks of the next group.
        #[inline]
        #[target_feature($(enable = $feature),*)]
        fn next(tweaks: Register) -> Register {
            times_x8::<{ LANES as i32 }, { 16 - LANES as i32 }>(tweaks)
        }

        #[inline]
        #[target_feature($(enable = $feature),*)]
        fn each_block(block: &[u8; BLOCK_BYTES]) -> Register {
            // SAFETY: reads the 16 bytes of one array.
            broadcast(unsafe { _mm_loadu_si128(block.as_ptr().cast()) })
        }

        /// Multiplies each block by a power of x. Both halves of the matching block in `powers` hold the exponent,
        /// which is at most 57.
        #[inline]
        #[target_feature($(enable = $feature),*)]
        fn times_powers_of_x(tweaks: Register, powers: Register) -> Register {
            let shifted = shift_up(tweaks, powers);
            // A shift by 64, where the power is 0, gives 0.
            let out = shift_down(tweaks, subtract(splat(64), powers));
            let carried = shift_bytes_up::<8>(out);
            let reduced = carryless_multiply::<0x01>(out, splat(POLYNOMIAL));
            xor(xor(shifted, carried), reduced)
        }

        /// Multiplies each block by x to the power of `8 * BYTES`. `REST` must be `16 - BYTES`.
        #[inline]
        #[target_feature($(enable = $feature),*)]
        fn times_x8<const BYTES: i32, const REST: i32>(tweaks: Register) -> Register {
            let out = shift_bytes_down::<REST>(tweaks);
            xor(shift_bytes_up::<BYTES>(tweaks), carryless_multiply::<0x00>(out, splat(POLYNOMIAL)))
        }

        #[inline]
        #[target_feature($(enable = $feature),*)]
        fn round_key(keys: &RoundKeys, round: usize) -> Register {
            // SAFETY: reads within the 64 bytes of one array.
            unsafe { load(keys.repeated(round).as_ptr().cast()) }
        }

        #[inline]
        #[target_feature($(enable = $feature),*)]
        fn round<const ENCRYPT: bool>(state: Register, key: Register) -> Register {
            if ENCRYPT { aesenc(state, key) } else { aesdec(state, key) }
        }

        #[inline]
        #[target_feature($(enable = $feature),*)]
        fn last_round<const ENCRYPT: bool>(state: Register, key: Register) -> Register {
            if ENCRYPT { aesenclast(state, key) } else { aesdeclast(state, key) }
        }

        const REGISTER_BYTES: usize = size_of::<Register>();
        /// Blocks in a register.
        const LANES: usize = REGISTER_BYTES / BLOCK_BYTES;
        /// Registers in a group.
        const WIDTH: usize = 8;
        const GROUP_BYTES: usize = WIDTH * REGISTER_BYTES;
        const LAST_ROUND: usize = ROUND_KEYS - 1;
        /// Units whose first tweaks are encrypted together.
        const UNITS_AHEAD: usize = WIDTH * LANES;
        /// x^128 modulo the field's polynomial: x^7 + x^2 + x + 1.
        const POLYNOMIAL: i64 = 0x87;
    };
}
use xts_with;

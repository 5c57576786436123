//! XTS on the `aes` crate, for every CPU.
//!
//! A plain XTS loop is slow because it gives the cipher one block at a time, and each block waits for the whole latency
//! of the one before it. Here the crate gets the first tweaks of many units together, and then their blocks, in groups
//! as wide as it interleaves on this CPU: with AES instructions, or with bit slicing on a CPU without.
//!
//! The crate takes the loop over the groups as a closure. So the compiler sees loop, masks and rounds in one function,
//! compiled for the instructions that the crate has found.

use std::slice;

use aes::cipher::array::ArraySize;
use aes::cipher::consts::U16;
use aes::cipher::{
    Array, BlockCipherDecBackend, BlockCipherDecClosure, BlockCipherDecrypt, BlockCipherEncBackend,
    BlockCipherEncClosure, BlockCipherEncrypt, BlockSizeUser, KeyInit,
};
use aes::{Aes256, Aes256Enc, Block};
use zeroize::{Zeroize, zeroize_stack};

use super::tweak::Tweak;
use super::units::Units;
use super::{BLOCK_BYTES, Direction, XtsKey};
use crate::{Locked, LockedError};

pub(super) struct Portable {
    keys: Locked<Keys>,
}

impl Portable {
    pub(super) fn new(key: &XtsKey) -> Result<Portable, LockedError> {
        let mut keys = Locked::new(Keys::blank())?;
        keys.expand(key);
        // The crate expands keys on the stack.
        zeroize_stack::<EXPAND_STACK_BYTES>();
        Ok(Portable { keys })
    }

    /// Encrypts or decrypts the units.
    ///
    /// # Safety
    ///
    /// The memory must meet the requirements of [`Units`].
    pub(super) unsafe fn apply(&self, direction: Direction, units: Units) {
        // SAFETY: the caller's promise, passed on.
        unsafe { self.apply_within_frame(direction, units) };
        // The crate's vector code copies the round keys to the stack.
        zeroize_stack::<APPLY_STACK_BYTES>();
    }

    /// Does the work of `apply` in a separate stack frame, which `apply` then wipes.
    ///
    /// # Safety
    ///
    /// As [`apply`](Portable::apply).
    #[inline(never)]
    unsafe fn apply_within_frame(&self, direction: Direction, mut units: Units) {
        let mut first = [Block::default(); UNITS_AHEAD];
        while let Some(part) = units.split_off(UNITS_AHEAD) {
            let first = self.keys.first_tweaks(&mut first, &part);
            let units = UnitsWithTweaks { units: part, first };
            match direction {
                Direction::Encrypt => self.keys.data.encrypt_with_backend(units),
                Direction::Decrypt => self.keys.data.decrypt_with_backend(units),
            }
        }
    }
}

struct Keys {
    data: Aes256,
    tweak: Aes256Enc,
}

impl Keys {
    fn blank() -> Keys {
        let zero = Array([0; 32]);
        Keys { data: Aes256::new(&zero), tweak: Aes256Enc::new(&zero) }
    }

    // Not inlined, so that the secrets it leaves on the stack lie below the caller's frame, where the caller wipes
    // them.
    #[inline(never)]
    fn expand(&mut self, key: &XtsKey) {
        self.data = Aes256::new(key.data_key().into());
        self.tweak = Aes256Enc::new(key.tweak_key().into());
    }

    /// Computes the tweak of block 0 of each unit, using `room` as the buffer.
    fn first_tweaks<'a>(&self, room: &'a mut [Block; UNITS_AHEAD], units: &Units) -> &'a [Block] {
        // Whole groups, even where fewer are needed: the crate encrypts the blocks of an incomplete group one by one,
        // which is slower.
        let group = units.count.next_multiple_of(TWEAKS_GROUP);
        for (tweak, unit) in room[..group].iter_mut().zip(units.first_unit..) {
            *tweak = Array(unit.to_le_bytes());
        }
        self.tweak.encrypt_blocks(&mut room[..group]);
        &room[..units.count]
    }
}

impl Zeroize for Keys {
    /// Overwrites the keys with blank keys. The assignment drops the `aes` crate's types, which wipe themselves.
    fn zeroize(&mut self) {
        *self = Keys::blank();
    }
}

/// The closure that the crate calls with the cipher for this CPU.
struct UnitsWithTweaks<'a> {
    units: Units,
    first: &'a [Block],
}

impl BlockSizeUser for UnitsWithTweaks<'_> {
    type BlockSize = U16;
}

impl BlockCipherEncClosure for UnitsWithTweaks<'_> {
    #[inline(always)]
    fn call<B: BlockCipherEncBackend<BlockSize = U16>>(self, backend: &B) {
        self.apply::<B::ParBlocksSize>(
            |group| backend.encrypt_par_blocks_inplace(group),
            |tail| backend.encrypt_tail_blocks_inplace(tail),
        );
    }
}

impl BlockCipherDecClosure for UnitsWithTweaks<'_> {
    #[inline(always)]
    fn call<B: BlockCipherDecBackend<BlockSize = U16>>(self, backend: &B) {
        self.apply::<B::ParBlocksSize>(
            |group| backend.decrypt_par_blocks_inplace(group),
            |tail| backend.decrypt_tail_blocks_inplace(tail),
        );
    }
}

impl UnitsWithTweaks<'_> {
    /// Masks, encrypts or decrypts, and masks again, in groups of `N` blocks and a shorter last one.
    #[inline(always)]
    fn apply<N: ArraySize>(self, cipher: impl Fn(&mut Array<Block, N>), cipher_tail: impl Fn(&mut [Block])) {
        let blocks_in_unit = self.units.unit_size / BLOCK_BYTES;
        let blocks = self.units.count * blocks_in_unit;
        let tail = blocks % N::USIZE;
        let mut tweaks = Tweaks { first: self.first.iter(), blocks_in_unit, current: Tweak::default(), blocks_left: 0 };
        let mut masks: Array<Tweak, N> = Array::default();
        let mut group: Array<Block, N> = Array::default();
        let mut src = self.units.src.cast::<Block>();
        let mut dst = self.units.dst.cast::<Block>();
        for _ in 0..blocks / N::USIZE {
            tweaks.fill(&mut masks);
            // SAFETY: the group lies within the units, and the pointers end up at most one past its end.
            unsafe {
                load(src, &masks, &mut group);
                cipher(&mut group);
                store(dst, &masks, &group);
                src = src.add(N::USIZE);
                dst = dst.add(N::USIZE);
            }
        }
        if tail > 0 {
            tweaks.fill(&mut masks[..tail]);
            // SAFETY: exactly `tail` blocks are left in the source and in the destination.
            unsafe {
                load(src, &masks[..tail], &mut group);
                cipher_tail(&mut group[..tail]);
                store(dst, &masks[..tail], &group);
            }
        }
    }
}

/// Reads and masks as many blocks as there are masks.
///
/// # Safety
///
/// `src` must be readable for that many blocks.
#[inline(always)]
unsafe fn load(src: *const Block, masks: &[Tweak], group: &mut [Block]) {
    for (i, (block, mask)) in group.iter_mut().zip(masks).enumerate() {
        // SAFETY: the caller's promise.
        *block = mask.mask(unsafe { src.add(i).read_unaligned() });
    }
}

/// Masks and writes as many blocks as there are masks.
///
/// # Safety
///
/// `dst` must be writable for that many blocks.
#[inline(always)]
unsafe fn store(dst: *mut Block, masks: &[Tweak], group: &[Block]) {
    for (i, (block, mask)) in group.iter().zip(masks).enumerate() {
        // SAFETY: the caller's promise.
        unsafe { dst.add(i).write_unaligned(mask.mask(*block)) };
    }
}

/// The tweaks of consecutive blocks of consecutive units.
struct Tweaks<'a> {
    /// The first tweaks of the units after the current one.
    first: slice::Iter<'a, Block>,
    blocks_in_unit: usize,
    /// The tweak of the next block.
    current: Tweak,
    /// Blocks left in the current unit.
    blocks_left: usize,
}

impl Tweaks<'_> {
    #[inline(always)]
    fn fill(&mut self, masks: &mut [Tweak]) {
        if self.blocks_left == 0 {
            self.next_unit();
        }
        if self.blocks_left >= masks.len() {
            self.step(masks);
        } else {
            self.fill_from_several(masks);
        }
    }

    fn fill_from_several(&mut self, mut masks: &mut [Tweak]) {
        while !masks.is_empty() {
            if self.blocks_left == 0 {
                self.next_unit();
            }
            let (now, later) = masks.split_at_mut(self.blocks_left.min(masks.len()));
            self.step(now);
            masks = later;
        }
    }

    #[inline(always)]
    fn step(&mut self, masks: &mut [Tweak]) {
        self.blocks_left -= masks.len();
        for mask in masks {
            *mask = self.current;
            self.current = self.current.times_x();
        }
    }

    #[inline(always)]
    fn next_unit(&mut self) {
        self.current = Tweak::new(self.first.next().expect("one for each unit"));
        self.blocks_left = self.blocks_in_unit;
    }
}

/// Units whose first tweaks are encrypted together: a 32 KiB request of 512-byte units.
const UNITS_AHEAD: usize = 64;
/// The width of the groups that the crate interleaves on a CPU with AES-NI.
const TWEAKS_GROUP: usize = 8;
/// The stack space to wipe after key expansion, and after encryption: what the `aes` crate may use, plus our own frame.
const EXPAND_STACK_BYTES: usize = 8 * 1024;
const APPLY_STACK_BYTES: usize = 16 * 1024;

#[cfg(test)]
mod tests {
    use aes::cipher::consts::{U1, U4, U8, U30, U64};
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn zeroize_clears_expanded_keys() {
        let key = XtsKey::generate().unwrap();
        let mut portable = Portable::new(&key).unwrap();
        let encrypt = |keys: &Keys| {
            let mut block = Block::default();
            keys.data.encrypt_block(&mut block);
            block
        };
        assert_ne!(encrypt(&portable.keys), encrypt(&Keys::blank()));
        portable.keys.zeroize();
        assert_eq!(encrypt(&portable.keys), encrypt(&Keys::blank()));
    }

    proptest! {
        /// The crate chooses the width of the groups by the CPU, and other tests only see the width of this CPU. Here
        /// are all: single blocks, bit slicing, AES-NI, VAES in 256 and in 512 bits.
        #[test]
        fn every_group_width_gives_the_same_result(
            blocks_in_unit in prop_oneof![Just(32usize), 1usize..100],
            units in 1usize..=UNITS_AHEAD,
            first_unit in prop_oneof![any::<u64>(), (0u64..70).prop_map(|below| u64::MAX - below)],
            seed in any::<u8>(),
        ) {
            let key = XtsKey::from_bytes(&std::array::from_fn::<u8, 64, _>(|index| seed ^ index as u8)).unwrap();
            let portable = Portable::new(&key).unwrap();
            let data: Vec<u8> = (0..units * blocks_in_unit * BLOCK_BYTES).map(|index| (index * 31) as u8 ^ seed).collect();
            let unit_size = blocks_in_unit * BLOCK_BYTES;
            let run = |work: &dyn Fn(Units)| {
                let mut result = vec![0; data.len()];
                work(Units {
                    src: data.as_ptr(),
                    dst: result.as_mut_ptr(),
                    unit_size,
                    count: units,
                    first_unit: first_unit.into(),
                });
                result
            };
            // SAFETY: `run` gives two buffers of whole units.
            let expected = run(&|units| unsafe { portable.apply(Direction::Encrypt, units) });
            for (width, result) in [
                (1, run(&|units| encrypt_in_groups::<U1>(&portable.keys, units))),
                (4, run(&|units| encrypt_in_groups::<U4>(&portable.keys, units))),
                (8, run(&|units| encrypt_in_groups::<U8>(&portable.keys, units))),
                (30, run(&|units| encrypt_in_groups::<U30>(&portable.keys, units))),
                (64, run(&|units| encrypt_in_groups::<U64>(&portable.keys, units))),
            ] {
                prop_assert!(result == expected, "groups of {width}");
            }
        }
    }

    fn encrypt_in_groups<N: ArraySize>(keys: &Keys, units: Units) {
        let mut first = [Block::default(); UNITS_AHEAD];
        let first = keys.first_tweaks(&mut first, &units);
        UnitsWithTweaks { units, first }
            .apply::<N>(|group| keys.data.encrypt_blocks(group), |tail| keys.data.encrypt_blocks(tail));
    }

    #[test]
    fn unit_numbers_continue_past_64_bits() {
        let keys = Keys::blank();
        let mut first = [Block::default(); UNITS_AHEAD];
        let units = Units {
            src: std::ptr::null(),
            dst: std::ptr::null_mut(),
            unit_size: 512,
            count: 2,
            first_unit: u64::MAX.into(),
        };
        let mut expected = Array((1u128 << 64).to_le_bytes());
        keys.tweak.encrypt_block(&mut expected);
        assert_eq!(keys.first_tweaks(&mut first, &units)[1], expected);
    }
}

//! AES-256-XTS over whole data units: IEEE 1619-2007, NIST SP 800-38E.
//!
//! Data unit *n* is the `unit_size` bytes of the device from byte `n * unit_size` on. AES encrypts its blocks of 16
//! bytes under the data key. Before and after, each block is masked with its tweak. The tweak of block 0 is *n*, as a
//! little-endian 128-bit number, encrypted under the tweak key (§5.1); every other is the one before it times x in
//! GF(2^128) (§5.2). Units are multiples of 16 bytes, so the ciphertext stealing of §5.3.2 is not needed. dm-crypt
//! writes the same bytes as `aes-xts-plain64` (with `iv_large_sectors` for units above 512 bytes), and OpenSSL as
//! `aes-256-xts`.
//!
//! [`Xts`] picks the fastest [`Implementation`] that the CPU runs. The tests compare each with the standard's vectors,
//! AWS-LC and the `xts-mode` crate; [`self_test`](crate::self_test) compares it with `xts-mode` again on the
//! machine where it runs. Why it is our own code: `docs/decisions/0030-the-cipher-is-our-own-code.md`.
//!
//! The cipher runs in constant time: timing depends on lengths and addresses, never on a key or data byte. No secret
//! decides a branch or an index.

mod key;
mod portable;
#[cfg(target_arch = "x86_64")]
mod registers;
#[cfg(target_arch = "x86_64")]
mod schedule;
mod tweak;
mod units;
#[cfg(target_arch = "x86_64")]
mod vector;

use std::fmt;
use std::sync::LazyLock;

use crate::LockedError;
use portable::Portable;
use units::Units;
#[cfg(target_arch = "x86_64")]
use vector::{aes_ni, avx2, avx512};

pub use key::{KEY_BYTES, XtsKey, XtsKeyError};

/// Bytes in an AES block.
pub const BLOCK_BYTES: usize = 16;

/// The longest data unit, in bytes: 2^20 blocks (IEEE 1619-2007 §5.1, SP 800-38E §4).
pub const UNIT_BYTES_MAX: usize = BLOCK_BYTES << 20;

/// AES-256-XTS under one key, with the expanded keys in locked memory. Threads can share it, and no method allocates.
pub struct Xts {
    engine: CipherEngine,
}

/// An implementation of the cipher. All give the same result, but differ in speed and in the CPU instructions they
/// need.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Implementation {
    /// 32 blocks at a time in 512-bit registers. x86-64 with AVX-512, VAES and VPCLMULQDQ.
    VaesAvx512,
    /// 16 blocks at a time in 256-bit registers. x86-64 with AVX2, VAES and VPCLMULQDQ.
    VaesAvx2,
    /// 8 blocks at a time in 128-bit registers. x86-64 with AVX2, AES-NI and PCLMULQDQ.
    AesNiAvx2,
    /// The `aes` crate, many blocks at a time: with AES instructions, or in constant-time software on a CPU without.
    Portable,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Direction {
    Encrypt,
    Decrypt,
}

#[derive(Debug, thiserror::Error)]
pub enum XtsError {
    #[error(transparent)]
    Memory(#[from] LockedError),
    #[error("this CPU cannot run the {0} implementation of XTS; let sealblk choose one")]
    Unavailable(Implementation),
}

impl Xts {
    /// Expands `key` for the fastest implementation that this CPU runs.
    pub fn new(key: &XtsKey) -> Result<Xts, XtsError> {
        let fastest = Implementation::available()[0];
        Xts::with_implementation(key, fastest)
    }

    /// Expands `key` for a given implementation; [`XtsError::Unavailable`] when this CPU lacks its instructions.
    pub fn with_implementation(key: &XtsKey, implementation: Implementation) -> Result<Xts, XtsError> {
        let engine = match implementation {
            #[cfg(target_arch = "x86_64")]
            Implementation::VaesAvx512 => avx512::Vector::new(key)?.map(CipherEngine::Avx512),
            #[cfg(target_arch = "x86_64")]
            Implementation::VaesAvx2 => avx2::Vector::new(key)?.map(CipherEngine::Avx2),
            #[cfg(target_arch = "x86_64")]
            Implementation::AesNiAvx2 => aes_ni::Vector::new(key)?.map(CipherEngine::AesNi),
            #[cfg(not(target_arch = "x86_64"))]
            Implementation::VaesAvx512 | Implementation::VaesAvx2 | Implementation::AesNiAvx2 => None,
            Implementation::Portable => Some(CipherEngine::Portable(Portable::new(key)?)),
        };
        let engine = engine.ok_or(XtsError::Unavailable(implementation))?;
        Ok(Xts { engine })
    }

    pub fn implementation(&self) -> Implementation {
        match self.engine {
            #[cfg(target_arch = "x86_64")]
            CipherEngine::Avx512(_) => Implementation::VaesAvx512,
            #[cfg(target_arch = "x86_64")]
            CipherEngine::Avx2(_) => Implementation::VaesAvx2,
            #[cfg(target_arch = "x86_64")]
            CipherEngine::AesNi(_) => Implementation::AesNiAvx2,
            CipherEngine::Portable(_) => Implementation::Portable,
        }
    }

    /// Encrypts whole units in place; the first of them is unit `first_unit` of the device.
    ///
    /// # Panics
    ///
    /// When `unit_size` is not a multiple of 16 from 16 to [`UNIT_BYTES_MAX`], or `data` not a
    /// whole number of units.
    pub fn encrypt(&self, data: &mut [u8], unit_size: usize, first_unit: u64) {
        self.apply_in_place(Direction::Encrypt, data, unit_size, first_unit);
    }

    /// Decrypts whole units in place; the first of them is unit `first_unit` of the device.
    ///
    /// # Panics
    ///
    /// As [`encrypt`](Xts::encrypt).
    pub fn decrypt(&self, data: &mut [u8], unit_size: usize, first_unit: u64) {
        self.apply_in_place(Direction::Decrypt, data, unit_size, first_unit);
    }

    /// Encrypts the `len` bytes at `src` to `dst`, reading each byte of `src` once.
    ///
    /// The pointers are raw because `src` may be guest memory. If the guest changes it meanwhile, `dst` holds the
    /// encryption of a mix of old and new bytes, and nothing worse.
    ///
    /// # Panics
    ///
    /// As [`encrypt`](Xts::encrypt), with `len` for the length of the data.
    ///
    /// # Safety
    ///
    /// `src` must be readable and `dst` writable for `len` bytes. Either `src == dst`, or the two ranges do not
    /// overlap. No Rust reference points into the range at `dst`. Any alignment will do.
    pub unsafe fn encrypt_raw(&self, src: *const u8, dst: *mut u8, len: usize, unit_size: usize, first_unit: u64) {
        // SAFETY: the caller's promise, passed on.
        unsafe { self.apply_raw(Direction::Encrypt, src, dst, len, unit_size, first_unit) }
    }

    /// Decrypts the `len` bytes at `src` to `dst`, reading each byte of `src` once.
    ///
    /// # Panics
    ///
    /// As [`encrypt_raw`](Xts::encrypt_raw).
    ///
    /// # Safety
    ///
    /// As [`encrypt_raw`](Xts::encrypt_raw).
    pub unsafe fn decrypt_raw(&self, src: *const u8, dst: *mut u8, len: usize, unit_size: usize, first_unit: u64) {
        // SAFETY: the caller's promise, passed on.
        unsafe { self.apply_raw(Direction::Decrypt, src, dst, len, unit_size, first_unit) }
    }

    /// Works like [`encrypt`](Xts::encrypt) or [`decrypt`](Xts::decrypt), depending on `direction`.
    pub fn apply_in_place(&self, direction: Direction, data: &mut [u8], unit_size: usize, first_unit: u64) {
        let start = data.as_mut_ptr();
        // SAFETY: source and destination are the same exclusively borrowed slice.
        unsafe { self.apply_raw(direction, start, start, data.len(), unit_size, first_unit) }
    }

    /// [`encrypt_raw`](Xts::encrypt_raw) or [`decrypt_raw`](Xts::decrypt_raw).
    ///
    /// # Safety
    ///
    /// As [`encrypt_raw`](Xts::encrypt_raw).
    pub unsafe fn apply_raw(
        &self,
        direction: Direction,
        src: *const u8,
        dst: *mut u8,
        len: usize,
        unit_size: usize,
        first_unit: u64,
    ) {
        assert!(
            (BLOCK_BYTES..=UNIT_BYTES_MAX).contains(&unit_size)
                && unit_size.is_multiple_of(BLOCK_BYTES)
                && len.is_multiple_of(unit_size),
            "{len} bytes are not whole units of {unit_size} bytes"
        );
        let units = Units { src, dst, unit_size, count: len / unit_size, first_unit: first_unit.into() };
        // SAFETY: the caller's promise about the memory, and the lengths asserted above.
        unsafe {
            match &self.engine {
                #[cfg(target_arch = "x86_64")]
                CipherEngine::Avx512(engine) => engine.apply(direction, units),
                #[cfg(target_arch = "x86_64")]
                CipherEngine::Avx2(engine) => engine.apply(direction, units),
                #[cfg(target_arch = "x86_64")]
                CipherEngine::AesNi(engine) => engine.apply(direction, units),
                CipherEngine::Portable(engine) => {
                    engine.apply(direction, units);
                    #[cfg(target_arch = "x86_64")]
                    registers::wipe();
                }
            }
        }
    }
}

impl fmt::Debug for Xts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Xts({}, [redacted])", self.implementation())
    }
}

impl Implementation {
    /// The implementations that this CPU runs, fastest first. [`Implementation::Portable`] is always among them.
    pub fn available() -> &'static [Implementation] {
        static AVAILABLE: LazyLock<Vec<Implementation>> = LazyLock::new(|| {
            let all = [
                Implementation::VaesAvx512,
                Implementation::VaesAvx2,
                Implementation::AesNiAvx2,
                Implementation::Portable,
            ];
            all.into_iter().filter(|implementation| implementation.runs_here()).collect()
        });
        &AVAILABLE
    }

    fn runs_here(self) -> bool {
        match self {
            #[cfg(target_arch = "x86_64")]
            Implementation::VaesAvx512 => avx512::Vector::available(),
            #[cfg(target_arch = "x86_64")]
            Implementation::VaesAvx2 => avx2::Vector::available(),
            #[cfg(target_arch = "x86_64")]
            Implementation::AesNiAvx2 => aes_ni::Vector::available(),
            #[cfg(not(target_arch = "x86_64"))]
            Implementation::VaesAvx512 | Implementation::VaesAvx2 | Implementation::AesNiAvx2 => false,
            Implementation::Portable => true,
        }
    }

    /// Names the instructions that the implementation uses on this CPU, for logs and benchmarks.
    pub fn name(self) -> &'static str {
        match self {
            Implementation::VaesAvx512 => "vaes-avx512",
            Implementation::VaesAvx2 => "vaes-avx2",
            Implementation::AesNiAvx2 => "aes-ni-avx2",
            Implementation::Portable if !aes::hardware_accelerated() => "software, without AES instructions",
            Implementation::Portable if cfg!(target_arch = "aarch64") => "armv8-aes",
            Implementation::Portable => "aes-ni",
        }
    }
}

impl fmt::Display for Implementation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.name())
    }
}

impl fmt::Display for Direction {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Direction::Encrypt => "encrypt",
            Direction::Decrypt => "decrypt",
        })
    }
}

enum CipherEngine {
    #[cfg(target_arch = "x86_64")]
    Avx512(avx512::Vector),
    #[cfg(target_arch = "x86_64")]
    Avx2(avx2::Vector),
    #[cfg(target_arch = "x86_64")]
    AesNi(aes_ni::Vector),
    Portable(Portable),
}

#[cfg(test)]
mod leak_tests;
#[cfg(test)]
mod tests;

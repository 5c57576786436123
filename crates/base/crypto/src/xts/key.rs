//! The key of a volume: 64 bytes, data key first, tweak key second.

use std::fmt;
use std::hint::black_box;

use zeroize::zeroize_stack;

use crate::{Locked, LockedError};

/// Length of an AES-256-XTS key in bytes.
pub const KEY_BYTES: usize = 64;

/// An AES-256-XTS key: data key ‖ tweak key, the order of IEEE 1619-2007 §5.1, in locked memory.
///
/// The halves always differ. If they were equal, the tweak of data unit *n* would also be the ciphertext of *n* as a
/// plaintext block, which breaks XTS's security proof (FIPS 140-3 implementation guidance C.I requires the check).
pub struct XtsKey {
    bytes: Locked<[u8; KEY_BYTES]>,
}

/// Why some bytes cannot be an XTS key. No variant carries a key byte.
#[derive(Debug, thiserror::Error)]
pub enum XtsKeyError {
    #[error(
        "the key has {0} bytes, and AES-256-XTS needs {KEY_BYTES}: use the raw key, not hex or base64, without a newline at its end"
    )]
    Length(usize),
    #[error("the two halves of the key are equal, which XTS forbids; generate a key of 64 random bytes")]
    EqualHalves,
    #[error(transparent)]
    Memory(#[from] LockedError),
    #[error("cannot draw a random key: {0}; check that getrandom(2) is allowed in this sandbox")]
    Random(getrandom::Error),
}

impl XtsKey {
    /// Copies a key of exactly 64 bytes into locked memory. The caller has to wipe `bytes`.
    pub fn from_bytes(bytes: &[u8]) -> Result<XtsKey, XtsKeyError> {
        if bytes.len() != KEY_BYTES {
            return Err(XtsKeyError::Length(bytes.len()));
        }
        let mut key = XtsKey::blank()?;
        key.fill(bytes);
        key.checked()
    }

    /// Copies the key into further locked memory.
    pub fn try_clone(&self) -> Result<XtsKey, LockedError> {
        match XtsKey::from_bytes(self.bytes()) {
            Err(XtsKeyError::Memory(error)) => Err(error),
            copy => Ok(copy.expect("the bytes are those of a key")),
        }
    }

    /// Draws a new key from the kernel's random number generator, straight into locked memory.
    pub fn generate() -> Result<XtsKey, XtsKeyError> {
        let mut key = XtsKey::blank()?;
        getrandom::fill(&mut *key.bytes).map_err(XtsKeyError::Random)?;
        key.checked()
    }

    /// The 64 bytes: data key ‖ tweak key.
    pub fn bytes(&self) -> &[u8; KEY_BYTES] {
        &self.bytes
    }

    /// The first half, which encrypts data (Key1 of the standard).
    pub(super) fn data_key(&self) -> &[u8; KEY_BYTES / 2] {
        self.halves().0
    }

    /// The second half, which encrypts unit indices (Key2 of the standard).
    pub(super) fn tweak_key(&self) -> &[u8; KEY_BYTES / 2] {
        self.halves().1
    }

    fn halves(&self) -> (&[u8; KEY_BYTES / 2], &[u8; KEY_BYTES / 2]) {
        let (data, tweak) = self.bytes.split_at(KEY_BYTES / 2);
        (data.try_into().expect("half of 64"), tweak.try_into().expect("half of 64"))
    }

    fn blank() -> Result<XtsKey, XtsKeyError> {
        let bytes = Locked::new([0; KEY_BYTES])?;
        Ok(XtsKey { bytes })
    }

    // This function and the next are not inlined. What they leave on the stack then lies below the frame of `checked`,
    // and the compiler cannot carry parts of the key across the wipes.
    #[inline(never)]
    fn fill(&mut self, bytes: &[u8]) {
        self.bytes.copy_from_slice(bytes);
    }

    #[inline(never)]
    fn has_equal_halves(&self) -> bool {
        let (data, tweak) = self.halves();
        // `==` would stop at the first difference, and the time would reveal where that is.
        let difference = data.iter().zip(tweak).fold(0, |difference, (a, b)| difference | (a ^ b));
        // Without an effect, the call itself could be moved behind the wipes.
        black_box(difference == 0)
    }

    #[inline(always)]
    fn checked(self) -> Result<XtsKey, XtsKeyError> {
        let has_equal_halves = self.has_equal_halves();
        zeroize_stack::<4096>();
        wipe_registers();
        if has_equal_halves {
            return Err(XtsKeyError::EqualHalves);
        }
        Ok(self)
    }
}

impl Drop for XtsKey {
    fn drop(&mut self) {
        wipe_registers();
    }
}

/// Clears the vector registers, where functions that read the key leave parts of it. New threads inherit the registers,
/// and a signal saves them on the stack.
fn wipe_registers() {
    #[cfg(target_arch = "x86_64")]
    super::registers::wipe();
}

impl fmt::Debug for XtsKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("XtsKey([redacted])")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn counting() -> [u8; KEY_BYTES] {
        std::array::from_fn(|index| index as u8)
    }

    #[test]
    fn data_key_is_the_first_half() {
        let key = XtsKey::from_bytes(&counting()).unwrap();
        assert_eq!(key.bytes(), &counting());
        assert_eq!(key.data_key()[..], counting()[..32]);
        assert_eq!(key.tweak_key()[..], counting()[32..]);
    }

    #[test]
    fn key_of_other_length_is_refused() {
        for length in [0, 1, 32, 63, 65, 128] {
            match XtsKey::from_bytes(&vec![1; length]) {
                Err(XtsKeyError::Length(told)) => assert_eq!(told, length),
                other => panic!("{length} bytes gave {other:?}"),
            }
        }
    }

    #[test]
    fn key_with_equal_halves_is_refused() {
        let mut bytes = [7; KEY_BYTES];
        assert!(matches!(XtsKey::from_bytes(&bytes), Err(XtsKeyError::EqualHalves)));
        for index in 0..KEY_BYTES {
            bytes[index] ^= 0x80;
            assert!(XtsKey::from_bytes(&bytes).is_ok(), "byte {index} differs");
            bytes[index] ^= 0x80;
        }
    }

    #[test]
    fn generated_keys_differ() {
        let [a, b] = [XtsKey::generate().unwrap(), XtsKey::generate().unwrap()];
        assert_ne!(a.bytes(), b.bytes());
    }

    #[test]
    fn debug_prints_no_key_byte() {
        let key = XtsKey::from_bytes(&counting()).unwrap();
        assert_eq!(format!("{key:?}"), "XtsKey([redacted])");
    }
}

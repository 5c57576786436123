//! Wraps a secret under a volume's key, so that the secret can be stored on nodes that must not learn it.
//!
//! The algorithm is AES-256 Key Wrap (RFC 3394). The wrapping key is derived with HKDF-SHA256, as in
//! [`derive`](super::derive), with a **context** appended to the label in HKDF's info. So a secret unwraps only with
//! the same key, volume and context. The scheme is part of the disk format, and a test pins it.

use aes_kw::{KeyInit, KwAes256};
use hkdf::Hkdf;
use sha2::Sha256;
use uuid::Uuid;
use zeroize::{Zeroizing, zeroize_stack};

use super::xts::XtsKey;

/// The key, volume and context to which a wrapped secret is bound.
#[derive(Clone, Copy)]
pub struct Wrapping<'a> {
    pub key: &'a XtsKey,
    pub volume: Uuid,
    pub context: &'a [u8],
}

impl Wrapping<'_> {
    /// Wraps `secret`. The result is 8 bytes longer.
    ///
    /// # Panics
    ///
    /// If the length of the secret is not a multiple of 8.
    pub fn wrap(&self, secret: &[u8]) -> Vec<u8> {
        let mut wrapped = vec![0; secret.len() + CHECK_BYTES];
        self.with_cipher(&mut |cipher| _ = cipher.wrap_key(secret, &mut wrapped).expect("whole blocks"));
        zeroize_stack::<STACK_BYTES>();
        wrapped
    }

    /// Unwraps a secret. Returns `None` if `wrapped` was altered, or was made with another key, volume or context.
    pub fn unwrap(&self, wrapped: &[u8]) -> Option<Zeroizing<Vec<u8>>> {
        let length = wrapped.len().checked_sub(CHECK_BYTES).filter(|length| *length >= 2 * CHECK_BYTES)?;
        let mut secret = Zeroizing::new(vec![0; length]);
        let mut is_right = false;
        self.with_cipher(&mut |cipher| is_right = cipher.unwrap_key(wrapped, &mut secret).is_ok());
        zeroize_stack::<STACK_BYTES>();
        is_right.then_some(secret)
    }

    // Not inlined, so that the secrets it leaves on the stack lie below the caller's frame, where the caller wipes
    // them.
    #[inline(never)]
    fn with_cipher(&self, work: &mut dyn FnMut(&KwAes256)) {
        let mut key = Zeroizing::new([0; 32]);
        Hkdf::<Sha256>::new(Some(self.volume.as_bytes()), self.key.bytes())
            .expand_multi_info(&[LABEL.as_bytes(), self.context], &mut *key)
            .expect("HKDF-SHA256 gives up to 8160 bytes");
        work(&KwAes256::new((&*key).into()));
    }
}

const LABEL: &str = "sealblk v1 wrap ";
const CHECK_BYTES: usize = 8;
const STACK_BYTES: usize = 32 << 10;

#[cfg(test)]
mod tests {
    use aws_lc_rs::hkdf::{HKDF_SHA256, Salt};
    use aws_lc_rs::key_wrap::{AES_256, AesKek, KeyWrap};

    use super::*;

    #[test]
    fn wrapping_is_that_of_aws_lc() {
        let key = XtsKey::generate().unwrap();
        let volume = Uuid::from_bytes([7; 16]);
        let secret = [9; 64];

        let mut derived = [0; 32];
        let extracted = Salt::new(HKDF_SHA256, volume.as_bytes()).extract(key.bytes());
        extracted.expand(&[b"sealblk v1 wrap origin"], HKDF_SHA256).unwrap().fill(&mut derived).unwrap();
        let mut wanted = [0; 72];
        AesKek::new(&AES_256, &derived).unwrap().wrap(&secret, &mut wanted).unwrap();

        assert_eq!(Wrapping { key: &key, volume, context: b"origin" }.wrap(&secret), wanted);
    }

    #[test]
    fn secret_unwraps_only_with_its_key_volume_and_context() {
        let (key, other) = (XtsKey::generate().unwrap(), XtsKey::generate().unwrap());
        let right = Wrapping { key: &key, volume: Uuid::nil(), context: b"a" };
        let wrapped = right.wrap(&[9; 32]);
        assert_eq!(*right.unwrap(&wrapped).unwrap(), [9; 32]);
        let wrong = [
            Wrapping { key: &other, ..right },
            Wrapping { volume: Uuid::max(), ..right },
            Wrapping { context: b"b", ..right },
        ];
        assert!(wrong.iter().all(|wrong| wrong.unwrap(&wrapped).is_none()));
        for at in 0..wrapped.len() {
            let mut changed = wrapped.clone();
            changed[at] ^= 1;
            assert!(right.unwrap(&changed).is_none() && right.unwrap(&wrapped[..at]).is_none(), "{at}");
        }
    }
}

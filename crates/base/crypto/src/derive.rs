//! Values derived from a volume's key: the key check, and the Ed25519 key pair by which a writer proves that it
//! has the volume's key.
//!
//! Both come from HKDF-SHA256 (RFC 5869) with the key as input, the volume's UUID (its 16 bytes) as salt, and a
//! label of their own as info. So neither reveals anything about the key, about the other, or about the same value
//! of another volume: the key check and the public key need no protection. They are part of the disk format, and a
//! test pins them.

use std::fmt;

use ed25519_dalek::{Signature, Signer, SigningKey, VerifyingKey};
use hkdf::Hkdf;
use sha2::Sha256;
use uuid::Uuid;
use zeroize::{Zeroizing, zeroize_stack};

use super::xts::XtsKey;
use super::{Locked, LockedError};

/// The key check of a volume: 32 bytes in `volume.json`, by which sealblk recognizes a wrong key before it touches
/// the data.
pub fn key_check(key: &XtsKey, volume: Uuid) -> [u8; 32] {
    let mut check = [0; 32];
    expand(key, volume, KEY_CHECK_LABEL, &mut check);
    zeroize_stack::<STACK_BYTES>();
    check
}

/// The Ed25519 public key (RFC 8032) with which replicas check that a writer has the volume's key.
pub fn writer_public_key(key: &XtsKey, volume: Uuid) -> [u8; 32] {
    let public = writer_public_key_inner(key, volume);
    zeroize_stack::<STACK_BYTES>();
    public
}

#[inline(never)]
fn writer_public_key_inner(key: &XtsKey, volume: Uuid) -> [u8; 32] {
    let mut seed = Zeroizing::new([0; 32]);
    expand(key, volume, WRITER_LABEL, &mut seed);
    SigningKey::from_bytes(&seed).verifying_key().to_bytes()
}

/// Signs messages that [`verify_writer`] accepts: proof that the signer has the volume's key.
///
/// Only the 32-byte seed of the Ed25519 key is kept, in locked memory. The expanded key exists only while signing.
pub struct WriterKey {
    seed: Locked<[u8; 32]>,
}

impl WriterKey {
    pub fn derive(key: &XtsKey, volume: Uuid) -> Result<WriterKey, LockedError> {
        let mut seed = Locked::new([0; 32])?;
        expand(key, volume, WRITER_LABEL, &mut seed);
        zeroize_stack::<STACK_BYTES>();
        Ok(WriterKey { seed })
    }

    /// The [`writer_public_key`] of the volume.
    pub fn public(&self) -> [u8; 32] {
        let public = self.public_inner();
        zeroize_stack::<STACK_BYTES>();
        public
    }

    #[inline(never)]
    fn public_inner(&self) -> [u8; 32] {
        SigningKey::from_bytes(&self.seed).verifying_key().to_bytes()
    }

    /// Makes an Ed25519 signature (RFC 8032).
    pub fn sign(&self, message: &[u8]) -> [u8; 64] {
        let signature = self.sign_inner(message);
        zeroize_stack::<STACK_BYTES>();
        signature
    }

    #[inline(never)]
    fn sign_inner(&self, message: &[u8]) -> [u8; 64] {
        SigningKey::from_bytes(&self.seed).sign(message).to_bytes()
    }
}

impl fmt::Debug for WriterKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("WriterKey([redacted])")
    }
}

/// Whether the signer of the message has the volume's key; `public` is the volume's [`writer_public_key`]. Refuses
/// weak public keys and signatures that are not in canonical form.
pub fn verify_writer(public: &[u8; 32], message: &[u8], signature: &[u8; 64]) -> bool {
    let Ok(public) = VerifyingKey::from_bytes(public) else { return false };
    public.verify_strict(message, &Signature::from_bytes(signature)).is_ok()
}

// Not inlined, so that the secrets it leaves on the stack lie below the caller's frame, where the caller wipes them.
#[inline(never)]
fn expand(key: &XtsKey, volume: Uuid, label: &str, out: &mut [u8; 32]) {
    Hkdf::<Sha256>::new(Some(volume.as_bytes()), key.bytes())
        .expand(label.as_bytes(), out)
        .expect("HKDF-SHA256 gives up to 8160 bytes");
}

const KEY_CHECK_LABEL: &str = "sealblk v1 key check";
const WRITER_LABEL: &str = "sealblk v1 writer ed25519";
const STACK_BYTES: usize = 8192;

#[cfg(test)]
mod tests {
    use super::*;

    const VOLUME: Uuid = Uuid::from_u128(0x00112233_4455_4677_8899_aabbccddeeff);

    fn key(first: u8) -> XtsKey {
        let mut bytes: [u8; 64] = std::array::from_fn(|index| index as u8);
        bytes[0] = first;
        XtsKey::from_bytes(&bytes).unwrap()
    }

    /// The values are from Python's `hmac` and `cryptography`. Other ones would be another disk format: existing
    /// volumes would refuse their keys.
    #[test]
    fn key_check_and_public_key_are_pinned() {
        assert_eq!(
            hex(&key_check(&key(0), VOLUME)),
            "1a320abc5dbb7b863e99c85d3a9f9bcf8680807b52c0172196429929692ac7c2"
        );
        assert_eq!(
            hex(&writer_public_key(&key(0), VOLUME)),
            "cf2db6474bc242b3d7568d56fb1b8206f48d86f9cd800c78ea406a7c3f304801"
        );
    }

    #[test]
    fn signature_is_pinned_and_verifies_only_its_message() {
        let writer = WriterKey::derive(&key(0), VOLUME).unwrap();
        let signature = writer.sign(b"a message");
        assert_eq!(
            hex(&signature),
            "06de7b912ddfe8dda9e767ff3217857b2216c0e6eeafbb824a6251245c425242\
             ee1bd5b36c9186967ea035bb57776408d7ce734b433c4cd481c933d5dc1eca0d"
        );
        let public = writer_public_key(&key(0), VOLUME);
        assert!(verify_writer(&public, b"a message", &signature));
        assert!(!verify_writer(&public, b"another message", &signature));
        assert!(!verify_writer(&writer_public_key(&key(1), VOLUME), b"a message", &signature));
        for bit in 0..512 {
            let mut damaged = signature;
            damaged[bit / 8] ^= 1 << (bit % 8);
            assert!(!verify_writer(&public, b"a message", &damaged), "bit {bit}");
        }
    }

    /// With the neutral element as public key and as R, and S = 0, the plain equation holds for every message.
    #[test]
    fn weak_public_key_is_refused() {
        let mut neutral = [0; 32];
        neutral[0] = 1;
        let mut signature = [0; 64];
        signature[0] = 1;
        assert!(!verify_writer(&neutral, b"a message", &signature));
    }

    #[test]
    fn writer_key_is_redacted_in_debug() {
        let writer = WriterKey::derive(&key(0), VOLUME).unwrap();
        assert_eq!(format!("{writer:?}"), "WriterKey([redacted])");
    }

    #[test]
    fn other_key_or_volume_gives_other_values() {
        let other = Uuid::from_u128(VOLUME.as_u128() ^ 1);
        for derive in [key_check, writer_public_key] {
            let value = derive(&key(0), VOLUME);
            assert_ne!(value, derive(&key(1), VOLUME));
            assert_ne!(value, derive(&key(0), other));
        }
    }

    fn hex(bytes: &[u8]) -> String {
        bytes.iter().map(|byte| format!("{byte:02x}")).collect()
    }
}

//! The format of the Secrets that hold keys, compatible with StorageOS.
//!
//! | Secret | field | bytes | what |
//! | --- | --- | --- | --- |
//! | namespace key | `key` | 32 | random, one a namespace |
//! | | `next` | 32 | only during a rotation: the new key |
//! | | `old` | 32 to 512 | earlier keys, for volume keys that could not be rewrapped |
//! | volume key | `key` | 64 | the XTS key; may be left out, and only the wrapped form remains |
//! | | `iv` | 32 | random: HKDF salt and HMAC key |
//! | | `vuk` | 80 | 16-byte CBC IV ‖ AES-256-CBC of `key` without padding, under HKDF-SHA256(namespace key, salt `iv`, no info) |
//! | | `hmac` | 32 | HMAC-SHA256 of `key` under `iv` |
//!
//! Invariant: a key is returned only if it matches its `hmac` and its halves differ, whichever way it was opened. A
//! Secret with a missing field, or one of the wrong length, is refused even if that field is not needed: people should
//! notice a damaged Secret while there is a backup.

use std::path::Path;

use aes::Aes256;
use cbc::cipher::{BlockModeDecrypt, BlockModeEncrypt, KeyIvInit};
use hkdf::Hkdf;
use hmac::{Hmac, KeyInit, Mac};
use sha2::Sha256;
use subtle::ConstantTimeEq;
use zeroize::{Zeroizing, zeroize_stack};

use super::error::{KeyError, KeyOrigin};
use super::manifest::Secret;
use super::names::{self, ObjectName};
use super::ring::KeyId;
use crypto::Locked;
use crypto::xts::{XtsKey, XtsKeyError};

/// Length of a volume key.
pub const VOLUME_KEY_BYTES: usize = crypto::xts::KEY_BYTES;

/// Length of a namespace key.
pub const NAMESPACE_KEY_BYTES: usize = 32;

/// All fields of the two kinds of Secrets.
pub const FIELDS: [&str; 6] = [names::KEY_FIELD, names::NEXT_KEY_FIELD, names::OLD_KEYS_FIELD, "iv", "vuk", "hmac"];

/// The most earlier keys that a namespace keeps.
pub const OLD_KEYS_MAX: usize = 16;

/// The key of a namespace, which opens the wrapped keys of its volumes. In locked memory.
pub struct NamespaceKey {
    bytes: Locked<[u8; NAMESPACE_KEY_BYTES]>,
}

impl NamespaceKey {
    /// Makes a random key.
    pub fn generate() -> Result<NamespaceKey, KeyError> {
        let mut bytes = Locked::new([0; NAMESPACE_KEY_BYTES])?;
        getrandom::fill(&mut *bytes).map_err(KeyError::Random)?;
        Ok(NamespaceKey { bytes })
    }

    pub fn bytes(&self) -> &[u8; NAMESPACE_KEY_BYTES] {
        &self.bytes
    }

    /// The public name of the key. No key can be computed from it.
    pub fn id(&self) -> KeyId {
        let digest = mac(b"sealblk v1 namespace key id", self.bytes()).finalize().into_bytes();
        zeroize_stack::<STACK_BYTES>();
        u64::from_be_bytes(*digest.first_chunk().expect("a digest has 32 bytes")).into()
    }

    /// Copies a key of the right length into locked memory.
    pub(super) fn new(raw: &[u8]) -> Result<NamespaceKey, KeyError> {
        let mut bytes = Locked::new([0; NAMESPACE_KEY_BYTES])?;
        bytes.copy_from_slice(raw);
        Ok(NamespaceKey { bytes })
    }
}

impl std::fmt::Debug for NamespaceKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("NamespaceKey([redacted])")
    }
}

/// All keys that may open the wrapped keys of a namespace.
#[derive(Debug)]
pub struct NamespaceKeys {
    pub current: NamespaceKey,
    /// The new key, while a rotation rewraps the volume keys under it.
    pub next: Option<NamespaceKey>,
    /// Earlier keys that some volume keys still need, at most [`OLD_KEYS_MAX`].
    pub old: Vec<NamespaceKey>,
}

impl NamespaceKeys {
    /// The key under which to wrap a new volume key.
    pub fn for_wrapping(&self) -> &NamespaceKey {
        self.next.as_ref().unwrap_or(&self.current)
    }

    /// The keys that may open a wrapped key.
    pub fn for_opening(&self) -> impl Iterator<Item = &NamespaceKey> {
        std::iter::once(&self.current).chain(&self.next).chain(&self.old)
    }

    /// The keys that a rotation to `next` replaces.
    pub fn replaced(&self) -> impl Iterator<Item = &NamespaceKey> {
        std::iter::once(&self.current).chain(&self.old)
    }
}

impl From<NamespaceKey> for NamespaceKeys {
    fn from(current: NamespaceKey) -> NamespaceKeys {
        NamespaceKeys { current, next: None, old: Vec::new() }
    }
}

/// The fields of a volume key's Secret other than the clear key. None of them is secret.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Wrapping {
    /// HKDF salt and HMAC key.
    pub iv: [u8; IV_BYTES],
    pub vuk: [u8; VUK_BYTES],
    /// HMAC of the clear key.
    pub hmac: [u8; HMAC_BYTES],
}

impl Wrapping {
    /// The fields of a Secret.
    pub fn fields(&self) -> [(&'static str, Option<&[u8]>); 3] {
        [("iv", Some(&self.iv)), ("vuk", Some(&self.vuk)), ("hmac", Some(&self.hmac))]
    }
}

/// Wraps a volume key under a namespace key, with fresh random values.
pub fn wrap(key: &XtsKey, namespace_key: &NamespaceKey) -> Result<Wrapping, KeyError> {
    let mut iv = [0; IV_BYTES];
    let mut cbc_iv = [0; CBC_IV_BYTES];
    getrandom::fill(&mut iv).map_err(KeyError::Random)?;
    getrandom::fill(&mut cbc_iv).map_err(KeyError::Random)?;
    let mut vuk = [0; VUK_BYTES];
    vuk[..CBC_IV_BYTES].copy_from_slice(&cbc_iv);
    encrypt(key.bytes(), namespace_key, &iv, &cbc_iv, &mut vuk[CBC_IV_BYTES..]);
    let hmac = mac(&iv, key.bytes()).finalize().into_bytes().into();
    zeroize_stack::<STACK_BYTES>();
    Ok(Wrapping { iv, vuk, hmac })
}

/// Opens a wrapped key. Returns `None` if none of these namespace keys has wrapped it.
pub fn unwrap(wrapping: &Wrapping, namespace_keys: &NamespaceKeys) -> Result<Option<XtsKey>, XtsKeyError> {
    let Wrapping { iv, vuk, hmac } = wrapping;
    let mut candidates = namespace_keys.for_opening().map(|key| decrypt(vuk, key, iv));
    let found = candidates.find(|candidate| mac(iv, candidate).verify_slice(hmac).is_ok());
    zeroize_stack::<STACK_BYTES>();
    found.map(|key| XtsKey::from_bytes(&key)).transpose()
}

/// Whether a volume key's Secret has the key only in wrapped form.
pub fn is_wrapped(secret: &Secret) -> bool {
    secret.has("vuk") && !secret.has(names::KEY_FIELD)
}

/// Whether `copy` has the values of a Secret as text.
///
/// # Errors
///
/// [`KeyError`] if a field of the Secret cannot be decoded.
pub fn is_text_of(copy: &Secret, secret: &Secret) -> Result<bool, KeyError> {
    for field in FIELDS {
        let value = secret.field(field)?;
        if !copy.is_text() || !copy.field(field).is_ok_and(|copied| copied == value) {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Whether a Secret holds this volume key, in the clear or wrapped. False if the Secret is damaged.
pub fn is_of_key(secret: &Secret, key: &XtsKey) -> bool {
    let field = |name, length| optional(secret, name, length).ok().flatten();
    let (Some(iv), Some(hmac)) = (field("iv", IV_BYTES), field("hmac", HMAC_BYTES)) else { return false };
    let matches = mac(&iv, key.bytes()).verify_slice(&hmac).is_ok();
    zeroize_stack::<STACK_BYTES>();
    matches
}

/// Whether this namespace key opens the wrapped key of a Secret. False if the Secret is damaged.
pub fn is_wrapped_under(secret: &Secret, namespace_key: &NamespaceKey) -> bool {
    let field = |name, length| optional(secret, name, length).ok().flatten();
    let fields = (field("iv", IV_BYTES), field("vuk", VUK_BYTES), field("hmac", HMAC_BYTES));
    let (Some(iv), Some(vuk), Some(hmac)) = fields else { return false };
    let opens = mac(&iv, &decrypt(&vuk, namespace_key, &iv)).verify_slice(&hmac).is_ok();
    zeroize_stack::<STACK_BYTES>();
    opens
}

/// Opens the volume key of a Secret, in the clear or wrapped.
///
/// # Errors
///
/// [`KeyError`], which names the Secret and the invalid field.
pub fn open_volume_key(secret: &Secret, namespace_keys: Option<&NamespaceKeys>) -> Result<XtsKey, KeyError> {
    let origin = || secret.origin().clone();
    if !has_wrapping(secret) && required(secret, names::KEY_FIELD, NAMESPACE_KEY_BYTES).is_ok() {
        return Err(KeyError::OfNamespace { origin: origin() });
    }
    let clear = optional(secret, names::KEY_FIELD, VOLUME_KEY_BYTES)?;
    if clear.is_none() && !secret.has("vuk") {
        return Err(KeyError::MissingField { origin: origin(), field: names::KEY_FIELD });
    }
    let iv = required(secret, "iv", IV_BYTES)?;
    let vuk = required(secret, "vuk", VUK_BYTES)?;
    let hmac = required(secret, "hmac", HMAC_BYTES)?;
    let matches = |key: &[u8]| mac(&iv, key).verify_slice(&hmac).is_ok();

    let unwrapped = namespace_keys.map(|keys| {
        let mut candidates = keys.for_opening().map(|key| decrypt(&vuk, key, &iv));
        candidates.find(|candidate| matches(candidate))
    });
    let key = match (clear, unwrapped) {
        (Some(clear), _) if !matches(&clear) => Err(KeyError::HmacMismatch { origin: origin() }),
        (Some(clear), Some(Some(unwrapped))) if bool::from(clear.ct_eq(&unwrapped)) => Ok(clear),
        (None, Some(Some(unwrapped))) => Ok(unwrapped),
        (_, Some(_)) => Err(KeyError::UnwrapMismatch { origin: origin() }),
        (Some(clear), None) => Ok(clear),
        (None, None) => Err(KeyError::Wrapped { origin: origin() }),
    };
    zeroize_stack::<STACK_BYTES>();
    xts_key(&key?, origin)
}

/// Opens the namespace keys of a Secret.
///
/// # Errors
///
/// [`KeyError`], which names the Secret and the invalid field.
pub fn open_namespace_keys(secret: &Secret) -> Result<NamespaceKeys, KeyError> {
    let current = required(secret, names::KEY_FIELD, NAMESPACE_KEY_BYTES)?;
    let next = optional(secret, names::NEXT_KEY_FIELD, NAMESPACE_KEY_BYTES)?;
    let old = secret.field(names::OLD_KEYS_FIELD)?.unwrap_or_default();
    let whole = old.len().next_multiple_of(NAMESPACE_KEY_BYTES).min(OLD_KEYS_MAX * NAMESPACE_KEY_BYTES);
    if old.len() != whole {
        let origin = secret.origin().clone();
        let field = names::OLD_KEYS_FIELD;
        return Err(KeyError::FieldLength { origin, field, length_bytes: old.len(), expected_bytes: whole });
    }
    Ok(NamespaceKeys {
        current: NamespaceKey::new(&current)?,
        next: next.as_deref().map(|next| NamespaceKey::new(next)).transpose()?,
        old: old.chunks(NAMESPACE_KEY_BYTES).map(NamespaceKey::new).collect::<Result<_, _>>()?,
    })
}

/// Moves a volume key into protected memory.
pub fn xts_key(bytes: &[u8], origin: impl FnOnce() -> KeyOrigin) -> Result<XtsKey, KeyError> {
    XtsKey::from_bytes(bytes).map_err(|error| match error {
        XtsKeyError::EqualHalves => KeyError::EqualHalves { origin: origin() },
        XtsKeyError::Length(length_bytes) => {
            KeyError::FieldLength { origin: origin(), field: "key", length_bytes, expected_bytes: VOLUME_KEY_BYTES }
        }
        XtsKeyError::Memory(error) => KeyError::Memory(error),
        XtsKeyError::Random(error) => KeyError::Random(error),
    })
}

/// The Secret of a file that has the volume key: the only Secret, or, in a file with several as `sealblk key generate`
/// writes it, the only one with the fields of a volume key.
pub fn pick_volume_secret(path: &Path, mut secrets: Vec<Secret>) -> Result<Secret, KeyError> {
    // A list of a whole namespace may have the CSI driver's copy beside the key's own Secret.
    let originals = || secrets.iter().filter(|secret| !secret.is_text() && has_wrapping(secret));
    let is_copy = |copy: &Secret| originals().any(|original| is_text_of(copy, original).unwrap_or(false));
    if let Some(copy) = secrets.iter().position(is_copy) {
        secrets.remove(copy);
    }
    pick(path, secrets, "volume", has_wrapping)
}

/// The Secret of a file that has the namespace key.
pub fn pick_namespace_secret(path: &Path, secrets: Vec<Secret>) -> Result<Secret, KeyError> {
    pick(path, secrets, "namespace", |secret| secret.has("key") && !has_wrapping(secret))
}

fn pick(
    path: &Path,
    mut secrets: Vec<Secret>,
    wanted: &'static str,
    fits: impl Fn(&Secret) -> bool,
) -> Result<Secret, KeyError> {
    if secrets.len() > 1 {
        secrets.retain(fits);
    }
    let found = secrets.len();
    match (secrets.pop(), found) {
        (Some(secret), 1) => Ok(secret),
        _ => Err(KeyError::NotOne { path: path.to_owned(), found, wanted }),
    }
}

/// Whether a Secret has a field that only the Secrets of volume keys have.
pub fn has_wrapping(secret: &Secret) -> bool {
    wrapping_fields(secret) > 0
}

/// Whether a Secret of a namespace has a volume key. Under another name it needs at least two of the fields: a single
/// one, such as `hmac`, may belong to another program.
pub fn is_of_volume(name: &ObjectName, secret: &Secret) -> bool {
    if secret.is_text() {
        return false;
    }
    let least = if name.as_str().starts_with(names::VOLUME_KEY_SECRET_PREFIX) { 1 } else { 2 };
    wrapping_fields(secret) >= least
}

fn wrapping_fields(secret: &Secret) -> usize {
    ["iv", "vuk", "hmac"].into_iter().filter(|field| secret.has(field)).count()
}

fn required(secret: &Secret, field: &'static str, expected_bytes: usize) -> Result<Zeroizing<Vec<u8>>, KeyError> {
    optional(secret, field, expected_bytes)?
        .ok_or_else(|| KeyError::MissingField { origin: secret.origin().clone(), field })
}

fn optional(
    secret: &Secret,
    field: &'static str,
    expected_bytes: usize,
) -> Result<Option<Zeroizing<Vec<u8>>>, KeyError> {
    match secret.field(field)? {
        Some(value) if value.len() != expected_bytes => {
            let origin = secret.origin().clone();
            Err(KeyError::FieldLength { origin, field, length_bytes: value.len(), expected_bytes })
        }
        value => Ok(value),
    }
}

// The functions below are never inlined: what they leave on the stack then lies below their callers' frames, where
// `zeroize_stack` wipes it.

#[inline(never)]
pub(crate) fn mac(iv: &[u8], key: &[u8]) -> Hmac<Sha256> {
    let mut mac = Hmac::<Sha256>::new_from_slice(iv).expect("HMAC takes a key of any length");
    mac.update(key);
    mac
}

#[inline(never)]
fn encrypt(
    key: &[u8; VOLUME_KEY_BYTES],
    namespace_key: &NamespaceKey,
    iv: &[u8],
    cbc_iv: &[u8; CBC_IV_BYTES],
    wrapped: &mut [u8],
) {
    let mut blocks = Zeroizing::new(*key);
    let wrapping_key = wrapping_key(namespace_key, iv);
    let mut cipher = cbc::Encryptor::<Aes256>::new((&*wrapping_key).into(), cbc_iv.into());
    for block in blocks.as_chunks_mut::<CBC_IV_BYTES>().0 {
        cipher.encrypt_block(block.into());
    }
    wrapped.copy_from_slice(&*blocks);
}

#[inline(never)]
fn decrypt(vuk: &[u8], namespace_key: &NamespaceKey, iv: &[u8]) -> Zeroizing<Vec<u8>> {
    let (cbc_iv, wrapped) = vuk.split_first_chunk::<CBC_IV_BYTES>().expect("the length is checked");
    let mut blocks = Zeroizing::new(wrapped.to_vec());
    let wrapping_key = wrapping_key(namespace_key, iv);
    let mut cipher = cbc::Decryptor::<Aes256>::new((&*wrapping_key).into(), cbc_iv.into());
    for block in blocks.as_chunks_mut::<CBC_IV_BYTES>().0 {
        cipher.decrypt_block(block.into());
    }
    blocks
}

fn wrapping_key(namespace_key: &NamespaceKey, iv: &[u8]) -> Zeroizing<[u8; 32]> {
    let mut key = Zeroizing::new([0; 32]);
    Hkdf::<Sha256>::new(Some(iv), namespace_key.bytes())
        .expand(&[], &mut *key)
        .expect("HKDF-SHA256 gives up to 8160 bytes");
    key
}

pub(crate) const IV_BYTES: usize = 32;
const CBC_IV_BYTES: usize = 16;
const VUK_BYTES: usize = CBC_IV_BYTES + VOLUME_KEY_BYTES;
pub(crate) const HMAC_BYTES: usize = 32;
const STACK_BYTES: usize = 16 * 1024;

#[cfg(test)]
mod tests {
    use aws_lc_rs::cipher::{AES_256, DecryptingKey, DecryptionContext, UnboundCipherKey};
    use aws_lc_rs::hkdf::{HKDF_SHA256, Salt};
    use aws_lc_rs::hmac::{HMAC_SHA256, Key, sign};

    use super::*;

    /// Unwraps a key with AWS-LC, as the table at the top of this file describes it.
    fn aws_lc_unwrap(wrapping: &Wrapping, namespace_key: &[u8]) -> Vec<u8> {
        let mut wrapping_key = [0; 32];
        let extracted = Salt::new(HKDF_SHA256, &wrapping.iv).extract(namespace_key);
        extracted.expand(&[], HKDF_SHA256).unwrap().fill(&mut wrapping_key).unwrap();

        let (iv, ciphertext) = wrapping.vuk.split_at(16);
        let cipher = DecryptingKey::cbc(UnboundCipherKey::new(&AES_256, &wrapping_key).unwrap()).unwrap();
        let mut key = ciphertext.to_vec();
        cipher.decrypt(&mut key, DecryptionContext::Iv128(iv.try_into().unwrap())).unwrap();
        key
    }

    #[test]
    fn aws_lc_unwraps_a_wrapped_key() {
        let key = XtsKey::generate().unwrap();
        let namespace_key = NamespaceKey::generate().unwrap();
        let wrapping = wrap(&key, &namespace_key).unwrap();
        assert_eq!(aws_lc_unwrap(&wrapping, namespace_key.bytes()), key.bytes());

        let hmac = sign(&Key::new(HMAC_SHA256, &wrapping.iv), key.bytes());
        assert_eq!(hmac.as_ref(), wrapping.hmac);
    }

    #[test]
    fn wrapped_key_opens_only_under_its_namespace_key() {
        let key = XtsKey::generate().unwrap();
        let namespace_key = NamespaceKey::generate().unwrap();
        let wrapping = wrap(&key, &namespace_key).unwrap();
        assert_eq!(decrypt(&wrapping.vuk, &namespace_key, &wrapping.iv)[..], key.bytes()[..]);
        let other = NamespaceKey::generate().unwrap();
        assert_ne!(decrypt(&wrapping.vuk, &other, &wrapping.iv)[..], key.bytes()[..]);
    }

    #[test]
    fn each_wrapping_has_new_random_values() {
        let key = XtsKey::generate().unwrap();
        let namespace_key = NamespaceKey::generate().unwrap();
        let first = wrap(&key, &namespace_key).unwrap();
        let second = wrap(&key, &namespace_key).unwrap();
        assert_ne!(first.iv, second.iv);
        assert_ne!(first.vuk[..16], second.vuk[..16]);
    }

    #[test]
    fn debug_output_hides_a_namespace_key() {
        assert_eq!(format!("{:?}", NamespaceKey::generate().unwrap()), "NamespaceKey([redacted])");
    }
}

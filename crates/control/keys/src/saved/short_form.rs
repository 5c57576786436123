//! A wrapping key in a form that a person can type: Bech32m (BIP 350), in groups of five characters.
//!
//! The second half of a new key is derived from the first, so its short form has only the first half. The short form of a key
//! from release 0.9.0 or earlier has both halves.

use bech32::primitives::decode::CheckedHrpstring;
use bech32::{Bech32m, Hrp};
use hkdf::Hkdf;
use sha2::Sha256;
use zeroize::Zeroizing;

use super::text::Letters;
use crate::KeyError;
use crate::generate::new_volume_key;
use crypto::xts::{KEY_BYTES, XtsKey};
use process::alloc::Wiping;

/// Makes a wrapping key of 256 random bits.
pub fn new_wrapping_key() -> Result<XtsKey, KeyError> {
    let _wiping = Wiping::start();
    let random = new_volume_key()?;
    let bytes = with_second_half(&random.bytes()[..HALF_BYTES]);
    crate::volume_key("a new key".as_ref(), &*bytes, None)
}

/// The short form of a key.
pub(super) fn of(key: &XtsKey) -> Zeroizing<String> {
    let first_half = &key.bytes()[..HALF_BYTES];
    let is_derived = with_second_half(first_half)[..] == key.bytes()[..];
    let bytes = if is_derived { first_half } else { &key.bytes()[..] };
    let encoded = Zeroizing::new(bech32::encode_upper::<Bech32m>(PREFIX, bytes).expect("a key is short enough"));
    let mut form = Zeroizing::new(BEGINNING.to_owned());
    for (position, character) in encoded[BEGINNING.len()..].chars().enumerate() {
        if position % GROUP_CHARS == 0 {
            form.push(' ');
        }
        form.push(character);
    }
    form
}

/// The keys of all short forms in a text whose checksums fit.
pub(super) fn find_all(letters: &Letters) -> Vec<XtsKey> {
    let mut keys = Vec::new();
    // A person may take the separator for a letter.
    for rest in letters.after(PREFIX.as_str()).filter_map(|rest| rest.strip_prefix(['1', 'l', 'L', 'i', 'I'])) {
        keys.extend(decode(rest, HALF_BYTES).or_else(|| decode(rest, KEY_BYTES)));
    }
    keys
}

/// Decodes so many bytes, and their checksum, from the beginning of some letters.
fn decode(letters: &str, length_bytes: usize) -> Option<XtsKey> {
    let length = (8 * length_bytes).div_ceil(5) + CHECKSUM_CHARS;
    let mut encoded = Zeroizing::new(BEGINNING.to_owned());
    encoded.extend(letters.get(..length)?.chars().map(as_meant));
    let checked = CheckedHrpstring::new::<Bech32m>(&encoded).ok()?;
    let bytes: Zeroizing<Vec<u8>> = Zeroizing::new(checked.byte_iter().collect());
    if length_bytes == HALF_BYTES {
        return XtsKey::from_bytes(&*with_second_half(&bytes)).ok();
    }
    XtsKey::from_bytes(&bytes).ok()
}

/// Replaces a character that Bech32 lacks by the one that looks like it.
fn as_meant(typed: char) -> char {
    match typed.to_ascii_uppercase() {
        'O' => '0',
        'I' | '1' => 'L',
        'B' => '8',
        other => other,
    }
}

fn with_second_half(first_half: &[u8]) -> Zeroizing<[u8; KEY_BYTES]> {
    let mut bytes = Zeroizing::new([0; KEY_BYTES]);
    let (first, second) = bytes.split_at_mut(HALF_BYTES);
    first.copy_from_slice(first_half);
    Hkdf::<Sha256>::new(None, first_half).expand(SECOND_HALF_LABEL, second).expect("one block of SHA-256");
    bytes
}

/// The prefix, and Bech32's separator.
pub(super) const BEGINNING: &str = "SEALBLK1";
const PREFIX: Hrp = Hrp::parse_unchecked("sealblk");
const SECOND_HALF_LABEL: &[u8] = b"sealblk v1 wrapping key";
const HALF_BYTES: usize = KEY_BYTES / 2;
const CHECKSUM_CHARS: usize = 6;
const GROUP_CHARS: usize = 5;

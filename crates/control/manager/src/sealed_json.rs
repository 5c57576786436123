//! Encrypts and authenticates a record that is stored where nodes or a target could read or change it.

use std::io::Write;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use flate2::Compression;
use flate2::read::DeflateDecoder;
use flate2::write::DeflateEncoder;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crypto::wrap::Wrapping;

/// Makes the text of a record: its JSON, compressed and wrapped, in Base64. The same record always gives the same text.
pub fn seal(record: &impl Serialize, wrapping: &Wrapping<'_>) -> String {
    let mut encoder = DeflateEncoder::new(Vec::new(), Compression::default());
    encoder.write_all(&serde_json::to_vec(record).expect("a record with string keys")).expect("memory takes all");
    let mut bytes = encoder.finish().expect("memory takes all");
    bytes.resize(bytes.len().next_multiple_of(BLOCK_BYTES).max(2 * BLOCK_BYTES), 0);
    STANDARD.encode(wrapping.wrap(&bytes))
}

/// Reads a record. `None` if its text was changed, or was sealed with another key.
pub fn open<T: DeserializeOwned>(text: &str, wrapping: &Wrapping<'_>) -> Option<T> {
    let bytes = wrapping.unwrap(&STANDARD.decode(text).ok()?)?;
    serde_json::from_reader(std::io::BufReader::new(DeflateDecoder::new(&bytes[..]))).ok()
}

/// AES-KW wraps two or more blocks of this size.
const BLOCK_BYTES: usize = 8;

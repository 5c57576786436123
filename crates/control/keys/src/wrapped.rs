//! The record that keeps a volume's key beside its view, wrapped under the wrapping key of a site.
//!
//! A wrapping key has the format of a volume's key. The [wrapping](crypto::wrap) is authenticated, and bound to the
//! volume's id.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::ring::KeyId;
use crypto::LockedError;
use crypto::wrap::Wrapping;
use crypto::xts::{XtsKey, XtsKeyError};

/// The key of a volume in wrapped form. No field is secret.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WrappedKey {
    format: u32,
    /// The wrapped key, in base64.
    wrapped: String,
    /// The serial number that the guest knows its disk by, unless that number comes from the volume's id.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub serial: Option<String>,
    /// The key that opens the record, for messages. Release 0.9.0 has not written it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub wrapping_key: Option<KeyId>,
}

/// Why a record yields no key.
#[derive(Debug, thiserror::Error)]
pub enum UnwrapError {
    #[error("its record is damaged")]
    Damaged,
    #[error("its record has format {0}, of a newer sealblk")]
    Newer(u32),
    #[error("{}", describe_mismatch(*.needed))]
    Mismatch { needed: Option<KeyId> },
    #[error(transparent)]
    Memory(LockedError),
}

impl WrappedKey {
    /// Wraps the `key` of a volume.
    pub fn new(wrapping_key: &XtsKey, volume: Uuid, key: &XtsKey) -> WrappedKey {
        let wrapped = Wrapping { key: wrapping_key, volume, context: CONTEXT }.wrap(key.bytes());
        WrappedKey::with_bytes(&wrapped)
    }

    /// Wraps the wrapping key that follows an `earlier` one, for its way to another host.
    pub fn of_successor(earlier: &XtsKey, successor: &XtsKey) -> WrappedKey {
        let wrapped =
            Wrapping { key: earlier, volume: Uuid::nil(), context: SUCCESSOR_CONTEXT }.wrap(successor.bytes());
        WrappedKey::with_bytes(&wrapped)
    }

    /// The record without a key, which says that a user has withdrawn it. No host stores that key again by itself.
    pub fn withdrawn() -> WrappedKey {
        WrappedKey::with_bytes(&[])
    }

    /// Whether a stored record is a [withdrawn](Self::withdrawn) one.
    pub fn is_withdrawn(content: &[u8]) -> bool {
        WrappedKey::parse(content).is_ok_and(|record| record.wrapped.is_empty())
    }

    fn with_bytes(wrapped: &[u8]) -> WrappedKey {
        WrappedKey { format: FORMAT, wrapped: STANDARD.encode(wrapped), serial: None, wrapping_key: None }
    }

    /// Unwraps what [`of_successor`](Self::of_successor) has made.
    pub fn open_successor(&self, earlier: &XtsKey) -> Option<XtsKey> {
        self.unwrap(Wrapping { key: earlier, volume: Uuid::nil(), context: SUCCESSOR_CONTEXT }).ok()
    }

    /// Parses a stored record.
    pub fn parse(content: &[u8]) -> Result<WrappedKey, UnwrapError> {
        #[derive(Deserialize)]
        struct Head {
            format: u32,
        }
        let head: Head = serde_json::from_slice(content).map_err(|_| UnwrapError::Damaged)?;
        if head.format > FORMAT {
            return Err(UnwrapError::Newer(head.format));
        }
        serde_json::from_slice(content).map_err(|_| UnwrapError::Damaged)
    }

    /// Whether the record has the form of a wrapped key. Only its wrapping key can tell more.
    pub fn is_well_formed(&self) -> bool {
        STANDARD.decode(&self.wrapped).is_ok_and(|wrapped| wrapped.len() == WRAPPED_BYTES)
    }

    /// The record as it is stored.
    pub fn render(&self) -> Vec<u8> {
        let mut content = serde_json::to_vec(self).expect("a record of strings and numbers");
        content.push(b'\n');
        content
    }

    /// Unwraps the key into locked memory.
    pub fn open(&self, wrapping_key: &XtsKey, volume: Uuid) -> Result<XtsKey, UnwrapError> {
        self.unwrap(Wrapping { key: wrapping_key, volume, context: CONTEXT })
    }

    fn unwrap(&self, wrapping: Wrapping<'_>) -> Result<XtsKey, UnwrapError> {
        let wrapped = STANDARD.decode(&self.wrapped).map_err(|_| UnwrapError::Damaged)?;
        let bytes = wrapping.unwrap(&wrapped).ok_or(UnwrapError::Mismatch { needed: None })?;
        match XtsKey::from_bytes(&bytes) {
            Ok(key) => Ok(key),
            Err(XtsKeyError::Memory(error)) => Err(UnwrapError::Memory(error)),
            Err(_) => Err(UnwrapError::Damaged),
        }
    }
}

fn describe_mismatch(needed: Option<KeyId>) -> String {
    match needed {
        Some(id) => format!("it needs the file with the wrapping key {id}, which `sealblk key load` takes"),
        None => "it was wrapped under another wrapping key, or its record was altered".to_owned(),
    }
}

const FORMAT: u32 = 1;
/// The length of a key, and of the check that the wrapping adds.
const WRAPPED_BYTES: usize = 64 + 8;
/// The contexts of a clone's origin begin with a digit, so none of them equals this one.
const CONTEXT: &[u8] = b"volume key";
const SUCCESSOR_CONTEXT: &[u8] = b"next wrapping key";

#[cfg(test)]
mod tests {
    use super::*;

    const VOLUME: Uuid = Uuid::from_bytes([7; 16]);
    /// The bytes 64 to 127, wrapped under the bytes 0 to 63 by OpenSSL as `docs/format.md` describes it.
    const RECORD: &str = concat!(
        r#"{"format":1,"wrapped":""#,
        "E4iuUckqtf67/laU/cMRG6qFBu8hFe7CriUePq3EU7vHFXp4z/gAI03f5q/IhZQOjoKz1boHG1CepqYgnXMR269/YM6IrHw3",
        "\"}\n"
    );

    fn key_from(first: u8) -> XtsKey {
        let bytes: Vec<u8> = (first..first + 64).collect();
        XtsKey::from_bytes(&bytes).unwrap()
    }

    #[test]
    fn record_has_the_documented_format() {
        assert_eq!(WrappedKey::new(&key_from(0), VOLUME, &key_from(64)).render(), RECORD.as_bytes());
    }

    #[test]
    fn record_opens_only_with_its_wrapping_key_and_volume() {
        let record = WrappedKey::parse(RECORD.as_bytes()).unwrap();
        assert_eq!(record.open(&key_from(0), VOLUME).unwrap().bytes(), key_from(64).bytes());
        assert!(matches!(record.open(&key_from(1), VOLUME), Err(UnwrapError::Mismatch { .. })));
        assert!(matches!(record.open(&key_from(0), Uuid::nil()), Err(UnwrapError::Mismatch { .. })));
    }

    #[test]
    fn newer_record_is_told_from_a_damaged_one() {
        assert!(matches!(WrappedKey::parse(br#"{"format":2}"#), Err(UnwrapError::Newer(2))));
        assert!(matches!(WrappedKey::parse(br#"{"format":1}"#), Err(UnwrapError::Damaged)));
    }
}

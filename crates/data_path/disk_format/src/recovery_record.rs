//! The record in a copy's folder from which a cluster that has lost its objects makes them again.
//!
//! The driver's controller writes the text, and nothing here parses it.

use std::path::Path;

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use crate::{StateFile, StateKind};

/// A copy's description of its volume's objects, which may have the volume's key in wrapped form.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecoveryRecord {
    /// The id of the key under which the text has the volume's key. `None` if the text has no key.
    pub wrapping_key: Option<u64>,
    pub text: String,
}

/// What the list of a node's copies says of a [`RecoveryRecord`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct RecordTag {
    /// The first bytes of the SHA-256 of the text.
    pub digest: u64,
    #[serde(rename = "key", default, skip_serializing_if = "Option::is_none")]
    pub wrapping_key: Option<u64>,
}

impl RecoveryRecord {
    /// The longest text that a replica stores.
    pub const TEXT_BYTES_MAX: usize = 64 << 10;

    /// The file of the copy in `dir`.
    pub fn file(dir: &Path) -> StateFile<RecoveryRecord> {
        StateFile::new(dir.join(RECOVERY_FILE), StateKind::Record)
    }

    pub fn tag(&self) -> RecordTag {
        let digest = Sha256::digest(&self.text);
        let digest = u64::from_be_bytes(*digest.first_chunk().expect("a digest has 32 bytes"));
        RecordTag { digest, wrapping_key: self.wrapping_key }
    }
}

/// Release 0.9.0 never writes a file of this name, and deletes it with its copy. So no key outlasts a volume after going back.
pub(crate) const RECOVERY_FILE: &str = "wrapped-key.json.spare";

//! What the manifest of a PVC's backup has, so that a restore can make such a PVC in another cluster.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// The PVC of a volume, as it was at the backup.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Pvc {
    pub storage_class: Option<String>,
    pub access_modes: Vec<String>,
    pub volume_mode: Option<String>,
    pub labels: BTreeMap<String, String>,
    /// What pods get, as the spec of the `Volume` has it: `disk`, `block`, `ext4` or `xfs`.
    pub kind: String,
    /// `None` if the namespace has no key, or if the volume's key is not the PVC's own.
    pub wrapped_key: Option<WrappedKey>,
    /// `None` in a backup of release 0.9.0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key_proof: Option<KeyProof>,
    /// True for a key that a user has brought, and that no wrapping key is to open.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_key_kept_apart: bool,
    /// `None` in a backup of release 0.9.0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub redundancy: Option<PvcRedundancy>,
}

/// What the volume of a PVC has really had. The PVC's labels may ask for something else.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct PvcRedundancy {
    pub copies: usize,
    /// The copies that upkeep was to reach, as after a salvage.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub asked_copies: Option<usize>,
    pub failure_mode: model::FailureMode,
}

impl Pvc {
    pub fn is_key_proven(&self) -> bool {
        self.key_proof == Some(KeyProof::Proven)
    }

    /// The id of the namespace's key, if that is known and not proven.
    pub fn unproven_key(&self) -> Option<&str> {
        match self.key_proof.as_ref()? {
            KeyProof::Proven => None,
            KeyProof::Unproven { namespace_key } => namespace_key.as_deref(),
        }
    }
}

/// Whether a file that a person has saved was seen to open a PVC's backup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum KeyProof {
    Proven,
    /// The person may have any key that the namespace has had.
    Unproven {
        /// The id of the key that has wrapped the volume's key.
        namespace_key: Option<String>,
    },
}

/// The volume's key, wrapped under the key of the PVC's namespace. The fields are those of a key's Secret.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct WrappedKey {
    #[serde(with = "hex")]
    pub iv: [u8; 32],
    #[serde(with = "hex")]
    pub vuk: Vec<u8>,
    #[serde(with = "hex")]
    pub hmac: [u8; 32],
}

//! The text of a recovery record: a description, its signature, and the wrapped key.
//!
//! The same key and description always give the same text. So the digest of a stored record shows whether that record is right.

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::Description;
use crypto::LockedError;
use crypto::derive::{WriterKey, key_check, verify_writer};
use crypto::xts::XtsKey;
use disk_format::{RecoveryRecord, Superblock};
use keys::ring::{KeyId, KeyRing};
use keys::{Cluster, KeyError, KeySource};

/// A record that is ready for the nodes.
pub struct NewRecord {
    pub volume: Uuid,
    pub stored: RecoveryRecord,
    /// Proves the volume's key to the nodes.
    pub signer: WriterKey,
}

/// The record of a copy, which a holder of that copy's key has signed.
pub struct Record {
    pub description: Description,
    pub wrapping_key: Option<KeyId>,
    wrapped_key: Option<String>,
    superblock: Superblock,
}

#[derive(Serialize, Deserialize)]
struct Text {
    format: u32,
    /// The [`Description`] in JSON.
    description: String,
    #[serde(with = "hex")]
    signature: [u8; 64],
    wrapped_key: Option<String>,
}

/// A volume's key in wrapped form.
struct Wrapped {
    by: KeyId,
    text: String,
}

impl NewRecord {
    /// Makes the record of a volume. It has the `key` if there is a `ring`.
    pub fn of(
        volume: Uuid,
        description: &Description,
        key: &XtsKey,
        ring: Option<&KeyRing>,
    ) -> Result<NewRecord, LockedError> {
        let wrap = |ring: &KeyRing| String::from_utf8_lossy(&ring.wrap(volume, key, None)).into_owned();
        NewRecord::sign(volume, description, key, ring.map(|ring| Wrapped { by: ring.id(), text: wrap(ring) }))
    }

    /// Makes a record with another description, and with the wrapped key of an `earlier` one.
    pub fn after(earlier: &Record, description: &Description, key: &XtsKey) -> Result<NewRecord, LockedError> {
        let wrapped = earlier.wrapping_key.zip(earlier.wrapped_key.clone()).map(|(by, text)| Wrapped { by, text });
        NewRecord::sign(earlier.superblock.id, description, key, wrapped)
    }

    fn sign(
        volume: Uuid,
        description: &Description,
        key: &XtsKey,
        wrapped: Option<Wrapped>,
    ) -> Result<NewRecord, LockedError> {
        let signer = WriterKey::derive(key, volume)?;
        let description = serde_json::to_string(description).expect("a description has string keys only");
        let signature = signer.sign(&message(volume, &description));
        let wrapping_key = wrapped.as_ref().map(|wrapped| wrapped.by.into());
        let text = Text { format: FORMAT, description, signature, wrapped_key: wrapped.map(|wrapped| wrapped.text) };
        let text = serde_json::to_string(&text).expect("a record of strings and numbers");
        Ok(NewRecord { volume, stored: RecoveryRecord { wrapping_key, text }, signer })
    }
}

impl Record {
    /// Parses the record of the copy with this superblock. `None` if it is forged, or of a later release.
    pub fn parse(stored: &RecoveryRecord, superblock: Superblock) -> Option<Record> {
        let text: Text = serde_json::from_str(&stored.text).ok()?;
        let message = message(superblock.id, &text.description);
        if text.format != FORMAT || !verify_writer(&superblock.writer_public_key?, &message, &text.signature) {
            return None;
        }
        Some(Record {
            description: serde_json::from_str(&text.description).ok()?,
            wrapping_key: stored.wrapping_key.map(KeyId::from),
            wrapped_key: text.wrapped_key,
            superblock,
        })
    }

    /// Whether a key is that of the copy.
    pub fn fits(&self, key: &XtsKey) -> bool {
        self.superblock.key_check == Some(key_check(key, self.superblock.id))
    }

    /// Opens the wrapped key. `None` if there is none, or the ring yields none that fits the copy.
    pub fn unwrap(&self, ring: Option<&KeyRing>) -> Option<XtsKey> {
        let found = ring?.open(self.superblock.id, self.wrapped_key.as_ref()?.as_bytes()).ok()?;
        self.fits(&found.key).then_some(found.key)
    }

    /// Finds the key without the volume's own Secret: in this record, or else in the Secret that the PVC has had.
    pub fn find_key(&self, ring: Option<&KeyRing>, cluster: &Cluster<'_>) -> Result<Option<XtsKey>, KeyError> {
        if let Some(key) = self.unwrap(ring) {
            return Ok(Some(key));
        }
        let Some(source) = self.secret_of_pvc() else { return Ok(None) };
        match source.load(None, cluster) {
            Ok(key) => Ok(self.fits(&key).then_some(key)),
            Err(KeyError::Cluster(error)) if error.is_no_secret() => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// A tenant's Secret vouches only for a PVC in its own namespace.
    fn secret_of_pvc(&self) -> Option<KeySource> {
        let holder = self.description.spec.pvc.as_ref()?;
        if self.description.pvc().is_some_and(|pvc| pvc.namespace != holder.namespace) {
            return None;
        }
        let name = holder.secret_name.as_ref()?.parse().ok()?;
        Some(KeySource::Kubernetes { namespace: holder.namespace.parse().ok()?, name })
    }
}

fn message(volume: Uuid, description: &str) -> Vec<u8> {
    [b"sealblk v1 recovery record", &volume.as_bytes()[..], description.as_bytes()].concat()
}

const FORMAT: u32 = 1;

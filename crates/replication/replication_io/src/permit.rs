//! A permit lets one node repair one volume for a limited time, without the volume's key.
//!
//! The process that has the key signs the permit with the writer's key. A replica accepts the permit in place of a
//! [`proof`](crate::proof), but only from a peer whose certificate has the name of the node. The node can then read and
//! write the volume's ciphertext, and make copies. It cannot delete a copy, or have a process ended.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use uuid::Uuid;

use crypto::derive::{WriterKey, verify_writer};
use model::NodeName;

/// The right of a node to repair a volume.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Permit {
    pub volume: Uuid,
    pub node: NodeName,
    /// The end of the permit, in seconds since 1970.
    pub expires_s: u64,
    pub signature: [u8; 64],
}

impl Permit {
    /// Signs a permit with the writer's key of `volume`.
    pub fn issue(key: &WriterKey, volume: Uuid, node: NodeName, expires_s: u64) -> Permit {
        let mut permit = Permit { volume, node, expires_s, signature: [0; 64] };
        permit.signature = key.sign(&permit.message());
        permit
    }

    /// Whether the permit was signed by the writer's key with this public key.
    pub fn is_signed_by(&self, public_key: &[u8; 32]) -> bool {
        verify_writer(public_key, &self.message(), &self.signature)
    }

    pub fn has_expired(&self, now: SystemTime) -> bool {
        let since_1970 = now.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        since_1970 >= Duration::from_secs(self.expires_s)
    }

    /// The signed bytes. Only the last value has no fixed length.
    fn message(&self) -> Vec<u8> {
        [LABEL, self.volume.as_bytes(), &self.expires_s.to_le_bytes(), self.node.as_str().as_bytes()].concat()
    }
}

/// What a writer shows to replicas, so that they let it write a volume.
#[derive(Clone)]
pub enum WriteRight {
    /// The volume is not encrypted, and the node's certificate decides.
    Certificate,
    Key(Arc<WriterKey>),
    Permit(Permit),
}

impl WriteRight {
    /// The right of a process with this writer's key, which is `None` for a volume without encryption.
    pub fn of_key(key: Option<WriterKey>) -> WriteRight {
        match key {
            Some(key) => WriteRight::Key(Arc::new(key)),
            None => WriteRight::Certificate,
        }
    }

    /// The writer's key, if this right is that key.
    pub fn signer(&self) -> Option<Arc<WriterKey>> {
        match self {
            WriteRight::Key(key) => Some(key.clone()),
            WriteRight::Certificate | WriteRight::Permit(_) => None,
        }
    }

    pub fn is_certificate(&self) -> bool {
        matches!(self, WriteRight::Certificate)
    }
}

/// The means by which a connection to a replica is authorized: a [`WriteRight`], or just an optional writer's key.
pub trait Authority {
    fn key(&self) -> Option<&WriterKey>;

    fn permit(&self) -> Option<&Permit>;
}

impl Authority for Option<&WriterKey> {
    fn key(&self) -> Option<&WriterKey> {
        *self
    }

    fn permit(&self) -> Option<&Permit> {
        None
    }
}

impl Authority for &WriteRight {
    fn key(&self) -> Option<&WriterKey> {
        match self {
            WriteRight::Key(key) => Some(key),
            WriteRight::Certificate | WriteRight::Permit(_) => None,
        }
    }

    fn permit(&self) -> Option<&Permit> {
        match self {
            WriteRight::Permit(permit) => Some(permit),
            WriteRight::Certificate | WriteRight::Key(_) => None,
        }
    }
}

/// No proof begins with these bytes, so no signature is valid as both.
const LABEL: &[u8] = b"sealblk v1 permit";

#[cfg(test)]
mod tests {
    use super::*;
    use crypto::derive::writer_public_key;
    use crypto::xts::XtsKey;

    const VOLUME: Uuid = Uuid::from_u128(0x00112233_4455_4677_8899_aabbccddeeff);

    #[test]
    fn signature_covers_the_volume_the_node_and_the_end() {
        let key = XtsKey::from_bytes(&std::array::from_fn::<u8, 64, _>(|index| index as u8)).unwrap();
        let public_key = writer_public_key(&key, VOLUME);
        let permit = Permit::issue(&WriterKey::derive(&key, VOLUME).unwrap(), VOLUME, "a".parse().unwrap(), 0x0102);
        let mut expected = b"sealblk v1 permit".to_vec();
        expected.extend(VOLUME.as_bytes());
        expected.extend(b"\x02\x01\0\0\0\0\0\0a");
        assert_eq!(permit.message(), expected);
        assert!(permit.is_signed_by(&public_key));

        for forged in [
            Permit { volume: Uuid::nil(), ..permit.clone() },
            Permit { node: "b".parse().unwrap(), ..permit.clone() },
            Permit { expires_s: u64::MAX, ..permit.clone() },
        ] {
            assert!(!forged.is_signed_by(&public_key), "{forged:?}");
        }
    }
}

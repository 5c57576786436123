//! The right to sign the backups of one volume, for a process that lacks the volume's key.

use std::io;

use ed25519_dalek::{Signer as _, SigningKey};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crypto::derive::{WriterKey, verify_writer};

/// A key that signs manifests, and the proof that the owner of the volume's key has allowed that.
///
/// It opens no data. Whoever has it and can write to a target can make a backup that a restore accepts.
#[derive(Serialize, Deserialize)]
pub struct BackupPermit {
    volume: Uuid,
    #[serde(with = "hex")]
    private_key: [u8; 32],
    signer: Signer,
}

/// The public half of a [`BackupPermit`].
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Signer {
    #[serde(with = "hex")]
    public_key: [u8; 32],
    /// The signature of the volume's writer's key under the public key.
    #[serde(with = "hex")]
    endorsement: [u8; 64],
}

impl BackupPermit {
    /// Makes a new signing key, and endorses it with the writer's key of `volume`.
    pub fn issue(key: &WriterKey, volume: Uuid) -> io::Result<BackupPermit> {
        let mut private_key = [0; 32];
        getrandom::fill(&mut private_key).map_err(io::Error::other)?;
        let public_key = SigningKey::from_bytes(&private_key).verifying_key().to_bytes();
        let endorsement = key.sign(&endorsed_message(volume, &public_key));
        Ok(BackupPermit { volume, private_key, signer: Signer { public_key, endorsement } })
    }

    /// Whether a restore of this volume will accept what the permit signs.
    pub fn is_for(&self, volume: Uuid, writer_public_key: &[u8; 32]) -> bool {
        self.signer.has_signed(volume, writer_public_key, b"", &self.sign(b""))
    }

    pub(crate) fn signer(&self) -> Signer {
        self.signer.clone()
    }

    pub(crate) fn sign(&self, message: &[u8]) -> [u8; 64] {
        SigningKey::from_bytes(&self.private_key).sign(message).to_bytes()
    }
}

impl Signer {
    /// Whether this signer may sign for the volume, and has signed `message`.
    pub fn has_signed(&self, volume: Uuid, writer_public_key: &[u8; 32], message: &[u8], signature: &[u8; 64]) -> bool {
        let endorsed = endorsed_message(volume, &self.public_key);
        let is_endorsed = verify_writer(writer_public_key, &endorsed, &self.endorsement);
        is_endorsed && verify_writer(&self.public_key, message, signature)
    }
}

fn endorsed_message(volume: Uuid, public_key: &[u8; 32]) -> Vec<u8> {
    [LABEL, volume.as_bytes(), public_key].concat()
}

/// Nothing else that the writer's key signs begins with these bytes.
const LABEL: &[u8] = b"sealblk v1 backup signer";

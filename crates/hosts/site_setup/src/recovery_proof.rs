//! The proof that whoever has recovered a site had its saved file: a signature of the new generation by the wrapping key.
//!
//! A drive that has missed a rotation has only a [messenger](crate::messenger) that the old hosts no longer believe. The proofs
//! stay in etcd, so they outlast the next rotation.

use std::collections::BTreeSet;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::SiteError;
use crate::news::Generation;
use crate::roster::Roster;
use crypto::derive::{WriterKey, verify_writer, writer_public_key};
use crypto::xts::XtsKey;
use keys::ring::KeyRing;
use manager::ManagerError;
use view_store::site::{RecordKind, SiteStore};

/// The signatures of one generation, in Base64.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Proofs(BTreeSet<String>);

impl Proofs {
    pub fn of(roster: &Roster) -> Proofs {
        let record = roster.dump.record(RecordKind::Site, &record(Generation::of(&roster.dump)));
        record.and_then(|content| serde_json::from_str(content).ok()).unwrap_or_default()
    }

    /// Whether the wrapping key of some host of the `roster` has signed a generation.
    pub fn prove(&self, generation: Generation, roster: &Roster) -> bool {
        let states = roster.states().filter_map(|(_, state)| state?.keys);
        let mut public_keys = states.filter_map(|keys| decode(keys.public.as_ref()?));
        let signatures: Vec<[u8; 64]> = self.0.iter().filter_map(|signature| decode(signature)).collect();
        public_keys.any(|public| signatures.iter().any(|one| verify_writer(&public, &statement(generation), one)))
    }
}

/// Signs the generation of a recovered site with all keys of a ring, unless the site has these signatures.
pub(crate) fn keep(ring: &KeyRing, roster: &Roster, store: &mut dyn SiteStore) -> Result<(), SiteError> {
    let generation = Generation::of(&roster.dump);
    if generation.is_first() {
        return Ok(());
    }
    let stored = Proofs::of(roster);
    let mut proofs = stored.clone();
    for key in ring.keys() {
        let signer = WriterKey::derive(key, SIGNER).map_err(ManagerError::from)?;
        proofs.0.insert(STANDARD.encode(signer.sign(&statement(generation))));
    }
    if proofs == stored {
        return Ok(());
    }
    Ok(store.put(RecordKind::Site, &record(generation), &serde_json::to_vec(&proofs).expect("a record of strings"))?)
}

/// The public key that checks the proofs of a wrapping key, in Base64.
pub(crate) fn public_key(wrapping_key: &XtsKey) -> String {
    STANDARD.encode(writer_public_key(wrapping_key, SIGNER))
}

fn statement(generation: Generation) -> Vec<u8> {
    format!("sealblk v1 recovery {} {}", generation.number, generation.token).into_bytes()
}

fn decode<const BYTES: usize>(text: &str) -> Option<[u8; BYTES]> {
    STANDARD.decode(text).ok()?.try_into().ok()
}

fn record(generation: Generation) -> String {
    format!("proofs-{}", generation.token)
}

/// Takes the place of a volume's id in the derivation of the key pair. No volume has this id.
const SIGNER: Uuid = Uuid::nil();

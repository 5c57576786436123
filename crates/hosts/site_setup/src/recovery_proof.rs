//! The proof that whoever has recovered a site had its saved file: a signature of the new generation by the wrapping key.
//!
//! A drive that has missed a rotation has only a [messenger](crate::messenger) that the old hosts no longer believe. The proofs
//! stay in etcd, so they outlast the next rotation.

use std::collections::BTreeSet;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::host_state::HostState;
use crate::news::Generation;
use crate::roster::Roster;
use crate::rotate::KeyState;
use crate::{SiteError, SiteFiles, secrets, theft, trust};
use crypto::derive::{WriterKey, verify_writer, writer_public_key};
use crypto::xts::XtsKey;
use host_disks::Host;
use keys::ring::KeyRing;
use manager::ManagerError;
use view_store::site::{RecordKind, SiteStore};

/// The signatures of one generation, in Base64.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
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

    /// As [`prove`](Self::prove), for proofs that any node may have brought.
    pub fn prove_endorsed(
        &self,
        generation: Generation,
        roster: &Roster,
        files: &SiteFiles,
    ) -> Result<bool, SiteError> {
        for signature in &self.0 {
            if is_by_endorsed_key(&statement(generation), signature, roster, files)? {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

/// Signs a message with a wrapping key, in Base64.
pub(crate) fn sign(wrapping_key: &XtsKey, message: &[u8]) -> Result<String, SiteError> {
    let signer = WriterKey::derive(wrapping_key, SIGNER).map_err(ManagerError::from)?;
    Ok(STANDARD.encode(signer.sign(message)))
}

/// Whether a message is [signed](sign) with a wrapping key for which a trusted authority has vouched.
pub(crate) fn is_by_endorsed_key(
    message: &[u8],
    signature: &str,
    roster: &Roster,
    files: &SiteFiles,
) -> Result<bool, SiteError> {
    let Some(signature) = decode(signature) else { return Ok(false) };
    for keys in roster.nodes.keys().filter_map(|node| HostState::of(&roster.dump, node)?.keys) {
        if let Some(public) = &keys.public
            && decode(public).is_some_and(|public| verify_writer(&public, message, &signature))
            && trust::is_signed(files, &endorsement_of(public), keys.endorsement.as_deref())?
        {
            return Ok(true);
        }
    }
    Ok(false)
}

/// The authority's signature of this host's wrapping key: the `earlier` one, if that still holds. So a host without keys can check
/// what the holder of the saved file has signed.
pub(crate) fn endorse(host: &Host, keys: &KeyState, earlier: Option<String>) -> Option<String> {
    let files = &SiteFiles::new(&host.root);
    let statement = endorsement_of(keys.public.as_ref()?);
    if trust::is_signed(files, &statement, earlier.as_deref()).unwrap_or(true) {
        return earlier;
    }
    // The next authority vouches for no key that a thief has.
    if theft::has_stolen_key(host).ok()? {
        return None;
    }
    secrets::read_authority(files).ok()?.sign_statement(&statement).ok()
}

fn endorsement_of(public: &str) -> String {
    format!("wrapping key {public}")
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
        proofs.0.insert(sign(key, &statement(generation))?);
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

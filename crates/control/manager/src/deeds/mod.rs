//! The *deed* of a volume: its name, wrapped key, members, parent, settings and deletion, signed with the volume's key.
//!
//! Every node of a site can write to etcd. So a host gives a name to no volume, and deletes no copy, against that volume's deed. The
//! drives keep the latest deeds, and store them again. A volume without a deed is taken as its view describes it, apart from
//! its deletion and the move of its only copy.
//!
//! | file | contents |
//! | --- | --- |
//! | this one | the record, and its signature |
//! | `registry` | reads and signs deeds, in etcd and with this host's drive as a witness |
//! | `signing` | since when a site signs |
//! | `first` | the first deed of a volume, which the copies may have to supply |
//! | [`on_drive`] | what a drive keeps when etcd has lost or changed it |
//! | `witnesses` | whether the copies confirm a view that is not signed |
//! | `harm` | what such a view may change |
//! | `site_views` | the store that signs views, and refuses those in doubt |
//! | `clones` | the holds that the deeds of clones imply |
//! | `consent` | whether upkeep may move a volume's only copy |

mod clones;
mod consent;
mod first;
mod harm;
pub mod on_drive;
mod registry;
mod signing;
mod site_views;
#[cfg(test)]
mod tests;
mod witnesses;

use std::collections::BTreeSet;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use uuid::Uuid;
use view_store::dump::Dump;
use view_store::site::RecordKind;

pub(crate) use clones::{give_up_clone, is_release_denied, lost_holds};
pub use consent::{Consent, only_copy};
use crypto::derive::{WriterKey, verify_writer};
pub use first::latest_signed;
pub use harm::Harm;
use model::{DiskName, Layer, View, ViewNumber};
pub use registry::{Registry, check_name, contradicted_views, is_deletion_denied, replica_root, statements};
pub(crate) use registry::{await_key_on_drive, has_other_name};
pub use signing::{allow_no_earlier_deletion, begin_signing, has_begun, signing_digest};
pub(crate) use site_views::{KeyedViews, beside_drive};
pub use witnesses::{Doubt, KnownMembers, Witnesses, is_discounted};

/// The public key of a volume's writers.
pub type PublicKey = [u8; 32];

/// What a deed says.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Statement {
    /// Grows with each deed of the volume, so that a replayed deed is known.
    pub number: u64,
    /// `None` also once the volume is deleted, as its name may be given again.
    pub name: Option<DiskName>,
    /// The view that deletes the volume.
    pub deleted_in: Option<ViewNumber>,
    /// The [digest](digest_of) of the record with the wrapped key.
    pub key_record: Option<String>,
    /// The disk's serial number in that record, where the wrapping does not cover it.
    pub serial: Option<String>,
    /// Empty until a host with the key has seen a view that is signed or confirmed.
    #[serde(default)]
    pub known_members: KnownMembers,
    /// `None` unless the volume is a clone that is not filled.
    pub parent: Option<ParentLayer>,
    /// The clones whose holds a person has dropped, although their deeds name this volume.
    #[serde(default)]
    pub given_up_clones: BTreeSet<Uuid>,
    pub consent: Option<Consent>,
    /// The record with the [settings that follow the disk](crate::shared_settings).
    pub settings: Option<String>,
}

/// The snapshot that a clone reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ParentLayer {
    pub volume: Uuid,
    pub layer: Layer,
}

impl ParentLayer {
    fn of(view: &View) -> Option<ParentLayer> {
        let parent = view.origin.as_ref().filter(|origin| !origin.is_filled())?.parent()?;
        Some(ParentLayer { volume: parent.volume, layer: parent.layer })
    }
}

/// A deed whose signature fits the public key that it names. Only a copy or the volume's key tells whether that key is the right one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Deed {
    pub statement: Statement,
    pub public: PublicKey,
    /// The record as it is stored.
    pub text: String,
}

/// The record. All but the statement is in Base64.
#[derive(Serialize, Deserialize)]
struct Record {
    /// The [`Statement`] in JSON.
    statement: String,
    public: String,
    signature: String,
}

impl Deed {
    fn sign(volume: Uuid, statement: Statement, signer: &WriterKey) -> Deed {
        let json = serde_json::to_string(&statement).expect("a record of strings and numbers");
        let signature = STANDARD.encode(signer.sign(&message(volume, &json)));
        let public = signer.public();
        let record = Record { statement: json, public: STANDARD.encode(public), signature };
        Deed { statement, public, text: serde_json::to_string(&record).expect("a record of strings") }
    }

    /// Parses a record. `None` if it is damaged, or of another volume.
    pub fn parse(volume: Uuid, text: &str) -> Option<Deed> {
        let record: Record = serde_json::from_str(text).ok()?;
        let public = decode(&record.public)?;
        if !verify_writer(&public, &message(volume, &record.statement), &decode(&record.signature)?) {
            return None;
        }
        Some(Deed { statement: serde_json::from_str(&record.statement).ok()?, public, text: text.to_owned() })
    }

    /// The later of the deeds that a drive has `kept` and that etcd has `stored`. Without the volume's `public` key, that of the drive's
    /// deed counts.
    pub fn latest(kept: Option<Deed>, stored: Option<Deed>, public: Option<PublicKey>) -> Option<Deed> {
        let public = public.or(kept.as_ref().or(stored.as_ref()).map(|deed| deed.public))?;
        let genuine = kept.into_iter().chain(stored).filter(|deed| deed.public == public);
        genuine.max_by_key(|deed| deed.statement.number)
    }

    /// The deed in a dump, unless it is of another key than the `public` one.
    pub fn in_dump(dump: &Dump, volume: Uuid, public: Option<PublicKey>) -> Option<Deed> {
        let deed = Deed::parse(volume, dump.record(RecordKind::Deed, &volume.to_string())?)?;
        public.is_none_or(|public| public == deed.public).then_some(deed)
    }
}

impl Statement {
    /// Parses a record without a check of its signature. That is enough to find a reason for doubt.
    pub fn unchecked(text: &[u8]) -> Option<Statement> {
        serde_json::from_str(&serde_json::from_slice::<Record>(text).ok()?.statement).ok()
    }

    /// Whether a view says that the volume is deleted, and no holder of the key has.
    pub fn contradicts_deletion(&self, view: &View) -> bool {
        (view.is_deleted() || view.is_kept) && self.deleted_in.is_none()
    }

    /// Whether this is the record with the volume's wrapped key.
    pub fn names_key_record(&self, record: &[u8]) -> bool {
        self.key_record.as_ref() == Some(&digest_of(record))
    }
}

/// The SHA-256 of a record, in Base64.
fn digest_of(record: &[u8]) -> String {
    STANDARD.encode(Sha256::digest(record))
}

fn message(volume: Uuid, statement: &str) -> Vec<u8> {
    [b"sealblk v1 deed", &volume.as_bytes()[..], statement.as_bytes()].concat()
}

fn decode<const BYTES: usize>(text: &str) -> Option<[u8; BYTES]> {
    STANDARD.decode(text).ok()?.try_into().ok()
}

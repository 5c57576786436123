//! What each host says of itself in the site's etcd, so that the hosts can wait for each other.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::memory::Memory;
use crate::rotate::KeyState;
use crate::{SiteError, SiteFiles, SiteNode, files, recovery_proof, secrets, theft, trust};
use crypto::xts::XtsKey;
use host_disks::lock::{self, LockState};
use host_disks::{Host, Root, wrapping};
use keys::ring::KeyRing;
use model::NodeName;
use tls::certificate::Certificate;
use view_store::dump::Dump;
use view_store::site::{RecordKind, SiteStore};

/// The record that a host stores under the name of its node. A host of release 0.8.0 has none.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct HostState {
    /// The address that the node's certificate needs.
    pub address: String,
    /// The node's certificate, in PEM.
    pub certificate: String,
    /// The serial numbers of all certificates that the node has had.
    pub serials: BTreeSet<String>,
    /// The keys of the authorities that the host and its running etcd trust.
    pub trusts: BTreeSet<String>,
    /// True if the host has the authority's key.
    pub can_sign: bool,
    /// True if that key is damaged, or not that of an authority which the host trusts.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_authority_unusable: bool,
    /// True if the host's etcd has worked as a member, the last time that it was one.
    pub is_proven: bool,
    pub is_restart_due: bool,
    /// The key of the authority that an invitation has brought to the host, until the host trusts no other.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub handover: Option<String>,
    /// The host's disks without copies that have stolen keys, until the theft is answered.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub exposed_disks: Vec<String>,
    /// False for a host of release 0.9.0, which neither makes nor checks the signatures of records.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub checks_signatures: bool,
    /// `None` for a host without a wrapping key.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub keys: Option<KeyState>,
    /// The node's name, signed with the host's wrapping key. Without it, an answer to a theft gives the host no keys.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key_proof: Option<String>,
}

/// Whether a host can make certificates.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Signing {
    Possible,
    NoKey,
    Unusable,
}

/// Reads what each host has last said of the authority's key.
pub fn signing_of_hosts(store: &mut dyn SiteStore) -> Result<BTreeMap<NodeName, Signing>, SiteError> {
    let mut hosts = BTreeMap::new();
    for record in store.list(RecordKind::HostState)? {
        if let Ok(node) = record.name.parse()
            && let Ok(state) = serde_json::from_slice::<HostState>(&record.content)
        {
            hosts.insert(node, state.signing());
        }
    }
    Ok(hosts)
}

impl HostState {
    pub fn of(dump: &Dump, node: &NodeName) -> Option<HostState> {
        serde_json::from_str(dump.record(RecordKind::HostState, node.as_str())?).ok()
    }

    pub fn read(store: &mut dyn SiteStore, node: &NodeName) -> Result<Option<HostState>, SiteError> {
        let content = store.get(RecordKind::HostState, node.as_str())?;
        Ok(content.and_then(|content| serde_json::from_slice(&content).ok()))
    }

    /// Brings the state up to date with this host's files.
    pub fn refresh(&mut self, host: &Host, node: &SiteNode) -> Result<(), SiteError> {
        let files = &SiteFiles::new(&host.root);
        // The status names a key that cannot be read. Until it is mended, a rotation waits for this host.
        if let Ok(mut keys) = KeyState::of(host) {
            if let Some(keys) = &mut keys {
                let earlier = self.keys.take().and_then(|earlier| earlier.endorsement);
                keys.endorsement = recovery_proof::endorse(host, keys, earlier);
            }
            self.keys = keys;
        }
        if let Ok(Some(ring)) = wrapping::ring(host) {
            self.key_proof = key_proof(&node.name, &ring.present);
        }
        // The status names what cannot be read. Until then, the earlier list stands.
        if let Ok(disks) = theft::exposed_here(host) {
            self.exposed_disks = disks;
        }
        let certificate = secrets::own_certificate(files)?;
        self.checks_signatures = true;
        self.handover = Memory::read(files)?.handover.and_then(|handover| handover.authority()).map(|next| next.key_id);
        self.address = node.address.to_string();
        self.serials.insert(certificate.serial);
        self.certificate = certificate.pem;
        let signing = Signing::of_host(&host.root)?;
        self.can_sign = signing != Signing::NoKey;
        self.is_authority_unusable = signing == Signing::Unusable;
        self.is_restart_due = files::exists(&files.restart_due())?;
        if !self.is_restart_due {
            self.trusts = trust::trusted(files)?.into_iter().map(|authority| authority.key_id).collect();
        }
        Ok(())
    }

    pub fn store(&self, store: &mut dyn SiteStore, node: &NodeName) -> Result<(), SiteError> {
        let content = serde_json::to_vec(self).expect("a record of strings");
        Ok(store.put(RecordKind::HostState, node.as_str(), &content)?)
    }

    /// Whether the host of `node` has shown that it has a wrapping key of the ring, and says that it has the authority's key.
    pub fn proves_keys(&self, node: &NodeName, ring: &KeyRing) -> bool {
        self.can_sign && self.key_proof.is_some() && ring.keys().any(|key| key_proof(node, key) == self.key_proof)
    }

    pub fn signing(&self) -> Signing {
        match self.can_sign {
            false => Signing::NoKey,
            true if self.is_authority_unusable => Signing::Unusable,
            true => Signing::Possible,
        }
    }

    /// Whether the host has a certificate from the `next` authority, or the means to get one.
    pub fn has_next(&self, next: &Certificate) -> bool {
        self.handover.as_ref() == Some(&next.key_id) || self.certificate().is_some_and(|own| own.is_from(next))
    }

    pub fn certificate(&self) -> Option<Certificate> {
        Certificate::parse(&self.certificate)
    }
}

impl Signing {
    /// Tries the key of this host. A locked key counts as usable, as the lock is a problem of its own.
    pub fn of_host(root: &Root) -> Result<Signing, SiteError> {
        let files = &SiteFiles::new(root);
        if !secrets::has_authority(files)? {
            return Ok(Signing::NoKey);
        }
        let is_usable = match secrets::read_authority(files) {
            Ok(authority) => {
                let key_id = secrets::certificate_of(&authority).key_id;
                trust::trusted(files)?.iter().any(|trusted| trusted.key_id == key_id)
            }
            Err(_) => matches!(lock::state(root), LockState::Shut { .. } | LockState::SealLost),
        };
        Ok(if is_usable { Signing::Possible } else { Signing::Unusable })
    }
}

fn key_proof(node: &NodeName, wrapping_key: &XtsKey) -> Option<String> {
    recovery_proof::sign(wrapping_key, format!("sealblk v1 host with keys {node}").as_bytes()).ok()
}

//! Shuts removed nodes out of etcd and of the replicas, by lists of their certificates.
//!
//! Each host [remembers](Memory) the certificates of a removed node, and only a *pardon* that the authority has signed takes one off
//! its list. A removed host that has the authority's key can make itself a new certificate: see [`theft`](crate::theft).

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use serde::{Deserialize, Serialize};

use crate::files::{self, PUBLIC};
use crate::host_state::HostState;
use crate::memory::Memory;
use crate::roster::Roster;
use crate::seating::Seating;
use crate::{SiteError, SiteFiles, secrets, trust};
use admin::snapshots::now_s;
use host_disks::Host;
use model::NodeName;
use tls::certificate::{Certificate, revoked_serials, unsigned_revocation_list};
use view_store::site::{NodeState, RecordKind, SiteStore};

/// The certificates of a node, by their serial numbers.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct KnownNode {
    valid: BTreeSet<String>,
    revoked: BTreeSet<String>,
    /// The number of the last pardon, which counts only once.
    pardon: u64,
}

/// The record by which a removed node gets a certificate back.
#[derive(Serialize, Deserialize)]
struct Pardon {
    serial: String,
    number: u64,
    signature: String,
}

/// Lets a removed node use its certificate again. Returns false if this host lacks the authority's key for that.
pub fn pardon(host: &Host, node: &NodeName, store: &mut dyn SiteStore) -> Result<bool, SiteError> {
    let files = SiteFiles::new(&host.root);
    let Some(certificate) = HostState::read(store, node)?.and_then(|state| state.certificate()) else {
        return Ok(true);
    };
    let known = Memory::read(&files)?.nodes.remove(node).unwrap_or_default();
    if !secrets::has_authority(&files)? {
        return Ok(!known.revoked.contains(&certificate.serial));
    }
    let number = now_s().max(known.pardon + 1);
    let signature = secrets::read_authority(&files)?.sign_statement(&statement(node, &certificate.serial, number))?;
    let record = serde_json::to_vec(&Pardon { serial: certificate.serial, number, signature });
    store.put(RecordKind::Site, &pardon_record(node), &record.expect("a record of strings"))?;
    Ok(true)
}

/// Notes the certificates of the other nodes, and which of them are revoked. Returns those.
pub(crate) fn remember(
    files: &SiteFiles,
    own: &NodeName,
    roster: &Roster,
    seating: &Seating,
) -> Result<BTreeSet<String>, SiteError> {
    let authorities = trust::trusted(files)?;
    let memory = Memory::change(files, |memory| {
        for (name, record) in &roster.nodes {
            let is_removed = record.state == NodeState::Removed;
            let is_unknown = memory.nodes.get(name).is_none_or(KnownNode::is_empty);
            // A host that joins under the name of a removed node shows its certificate before it is active.
            if (!is_removed || is_unknown)
                && let Some(state) = HostState::of(&roster.dump, name)
            {
                learn(&mut memory.nodes, name, &state, &authorities);
            }
            let known = memory.nodes.entry(name.clone()).or_default();
            if !is_removed {
                known.follow_pardon(name, roster, &authorities);
            } else if memory.demands_signatures && name != own && seating.seat_named(name).is_none() {
                known.revoked.append(&mut known.valid);
            }
        }
    })?;
    Ok(memory.nodes.into_values().flat_map(|known| known.revoked).collect())
}

/// Notes the certificates that a host names as its own. It may name those of others, to have them revoked with it.
fn learn(nodes: &mut BTreeMap<NodeName, KnownNode>, name: &NodeName, state: &HostState, authorities: &[Certificate]) {
    let is_known = |nodes: &BTreeMap<NodeName, KnownNode>, serial| nodes.values().any(|known| known.has(serial));
    // A certificate also has its node's address, which is a valid name of another node.
    let is_own = |shown: &Certificate| shown.names.first().is_some_and(|first| first == name.as_str());
    let shown = state.certificate().filter(is_own);
    if let Some(own) = shown.filter(|own| !nodes.get(name).is_some_and(|known| known.has(&own.serial)))
        && authorities.iter().any(|authority| own.is_from(authority))
    {
        nodes.values_mut().for_each(|known| known.forget(&own.serial));
        nodes.entry(name.clone()).or_default().valid.insert(own.serial);
    }
    let mut others = state.serials.iter().filter(|serial| !is_known(nodes, serial)).cloned().collect::<Vec<_>>();
    let known = nodes.entry(name.clone()).or_default();
    others.truncate(SERIALS_MAX.saturating_sub(known.valid.len()));
    known.valid.extend(others);
}

impl KnownNode {
    fn is_empty(&self) -> bool {
        self.valid.is_empty() && self.revoked.is_empty()
    }

    fn has(&self, serial: &str) -> bool {
        self.valid.contains(serial) || self.revoked.contains(serial)
    }

    fn forget(&mut self, serial: &str) {
        self.valid.remove(serial);
        self.revoked.remove(serial);
    }

    fn follow_pardon(&mut self, node: &NodeName, roster: &Roster, authorities: &[Certificate]) {
        let record = roster.dump.record(RecordKind::Site, &pardon_record(node)).unwrap_or_default();
        let Ok(Pardon { serial, number, signature }) = serde_json::from_str(record) else { return };
        let statement = statement(node, &serial, number);
        if number > self.pardon && authorities.iter().any(|authority| authority.has_signed(&statement, &signature)) {
            self.pardon = number;
            self.revoked.remove(&serial);
            self.valid.insert(serial);
        }
    }
}

fn statement(node: &NodeName, serial: &str, number: u64) -> String {
    format!("pardon {node} {serial} {number}")
}

fn pardon_record(node: &NodeName) -> String {
    format!("pardon-{node}")
}

/// Whether this host remembers a certificate as that of a removed node.
pub(crate) fn is_remembered(memory: &Memory, certificate: &Certificate) -> bool {
    memory.nodes.values().any(|known| known.revoked.contains(&certificate.serial))
}

/// Gives the replica and upkeep the list of the certificates that they refuse.
pub(crate) fn write_for_replica(files: &SiteFiles, serials: &BTreeSet<String>) -> Result<(), SiteError> {
    let file = secrets::certificate_paths(&files.certificate()).removed();
    let text: String = serials.iter().map(|serial| format!("{serial}\n")).collect();
    if *files::read(&file)?.unwrap_or_default() == text { Ok(()) } else { files::write(&file, &text, PUBLIC, None) }
}

/// Revokes the certificates of removed nodes that have no seat any more. A node that was added again gets its present
/// certificate back.
pub(crate) fn revoke_removed(roster: &Roster, seating: &Seating, store: &mut dyn SiteStore) -> Result<(), SiteError> {
    for name in roster.removed().filter(|name| seating.seat_named(name).is_none()) {
        let Some(state) = HostState::of(&roster.dump, name) else { continue };
        for serial in state.serials.iter().filter(|serial| roster.dump.record(RecordKind::Revoked, serial).is_none()) {
            store.put(RecordKind::Revoked, serial, b"{}")?;
            log::info!("etcd refuses the certificate {serial} of the removed node {name} from now on");
        }
    }
    for certificate in roster.states().filter_map(|(_, state)| state?.certificate()) {
        if roster.is_revoked(&certificate) {
            store.remove(RecordKind::Revoked, &certificate.serial)?;
        }
    }
    Ok(())
}

/// The serial numbers that the site has revoked, and those in the lists that the setting `tls-crl` names.
pub(crate) fn revoked(roster: &Roster, own_lists: Option<&Path>) -> Result<BTreeSet<String>, SiteError> {
    let mut serials: BTreeSet<_> = roster.dump.records(RecordKind::Revoked).map(|(name, _)| name.to_owned()).collect();
    if let Some(file) = own_lists {
        serials.extend(revoked_serials(&files::read_present(file)?));
    }
    Ok(serials)
}

pub(crate) fn write_list(files: &SiteFiles, serials: &BTreeSet<String>) -> Result<(), SiteError> {
    files::write_bytes(&files.revocation_list(), &unsigned_revocation_list(serials.iter())?, PUBLIC)
}

/// Writes an empty list if there is none. Without the file, etcd refuses every connection.
pub(crate) fn create_missing_list(files: &SiteFiles) -> Result<(), SiteError> {
    if files::exists(&files.revocation_list())? { Ok(()) } else { write_list(files, &BTreeSet::new()) }
}

/// The most earlier certificates that are noted for one node. It gets four in a year.
const SERIALS_MAX: usize = 200;

//! Rotates the site's wrapping key while the disks run.
//!
//! The command only gives its own host the new key. The [service](crate::tend) of each host does the rest:
//!
//! 1. It sees that another host has put its key among the earlier ones, and asks that host for the new key.
//! 2. When all hosts have the new key, it has the keys of its volumes and targets [wrapped anew](wrapping::wrap_all).
//! 3. When all hosts have done that, and its own drive has a dump of the result, it destroys the earlier key.
//!
//! Invariant: the new key reaches no drive in a form that an earlier key opens. It travels over TLS, wrapped under the
//! earlier keys, and only to the nodes of the site.

use std::cmp::Ordering;
use std::collections::BTreeSet;
use std::fmt;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::error::of_file;
use crate::memory::Memory;
use crate::news::News;
use crate::record::HostRecord;
use crate::roster::Roster;
use crate::{SiteError, SiteFiles, files, install, messenger, places, recovery_proof, replace_ca, site_key};
use admin::snapshots::now_s;
use crypto::xts::XtsKey;
use host_disks::Host;
use host_disks::wrapping;
use host_disks::wrapping::ledger::{KnownTarget, Ledger};
use host_disks::wrapping::stolen::StolenRing;
use keys::ring::{KeyId, KeyRing};
use keys::wrapped::WrappedKey;
use manager::orders::site::{AskedHost, Inquiry};
use model::NodeName;
use process::durable::{OWNER_ONLY, remove_durably};
use replication_io::transport;
use tls::PeerNames;
use view_store::dump::Dump;
use view_store::site::{RecordKind, SiteStore};

/// What a host says of its wrapping keys. No field is secret.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct KeyState {
    pub present: KeyId,
    pub earlier: Vec<KeyId>,
    /// The key that checks a [proof](recovery_proof) of the present key. Release 0.9.0 has none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub public: Option<String>,
    /// The authority's signature of that key.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub endorsement: Option<String>,
    /// True if nothing that the host knows of needs an earlier key.
    is_rewrapped: bool,
    /// The targets in which the host has stored keys.
    pub targets: Vec<KnownTarget>,
    /// True if some of the host's backups or volumes need the file of another wrapping key.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    needs_other_files: bool,
}

/// Something for which a rotation waits.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Awaited {
    /// The host does not have the new key.
    Key(NodeName),
    /// The host has the new key, and has not wrapped all keys anew.
    Rewrap(NodeName),
    /// No host has this target any more. That of `node` has had it.
    Target { place: String, node: NodeName },
    /// The host still has the earlier key, which nothing else needs.
    Retirement(NodeName),
    /// The host only stores copies, and its drive may have the keys as the earlier key has wrapped them.
    Drive(NodeName),
}

/// The new key, as a host leaves it for others in memory.
#[derive(Serialize, Deserialize)]
struct Offer {
    /// The nodes that may ask for it.
    nodes: BTreeSet<NodeName>,
    /// The key under each earlier key.
    wrapped: Vec<WrappedKey>,
}

/// The part of one host in a rotation.
#[derive(Default)]
pub(crate) struct Rotator {
    /// When the service that wraps keys was last started.
    started: Option<Instant>,
}

/// Fails unless a rotation can begin on this host.
pub fn check_can_begin(host: &Host) -> Result<(), SiteError> {
    HostRecord::member(&SiteFiles::new(&host.root))?;
    let ring = wrapping::required_ring(host)?;
    let roster = install::read_roster(host)?;
    for (node, state) in roster.states() {
        let Some(state) = state else { return Err(SiteError::Untended { node: node.clone() }) };
        if state.keys.is_some_and(|keys| !ring.has(keys.present)) {
            return Err(SiteError::KeysDiffer { node: node.clone() });
        }
    }
    // The state of a host stays in etcd when that host goes back to an earlier release.
    let answers = News::ask_each(host, &roster, roster.present().cloned().collect())?;
    let configs = install::options_of_services(host)?.certificate()?.current();
    for node in roster.present().filter(|node| answers.is_misunderstood_by(node)) {
        let address = &roster.nodes[node].address;
        if transport::newest_version(address, node, &configs, Instant::now() + ANSWER_TIME).is_ok() {
            return Err(SiteError::Untended { node: node.clone() });
        }
    }
    Ok(())
}

/// Gives this host a new wrapping key, between two rounds of its service.
pub fn begin(host: &Host, key: &XtsKey) -> Result<(), SiteError> {
    let _lock = SiteFiles::new(&host.root).lock()?;
    Ok(wrapping::replace(host, key)?)
}

/// All that the site lacks before every host has only this key.
pub fn awaited(host: &Host, key: KeyId) -> Result<Vec<Awaited>, SiteError> {
    Ok(awaited_in(&install::read_roster(host)?, key))
}

/// The other nodes whose hosts have backups or volumes that the present wrapping key does not open, and another one does.
pub fn nodes_needing_other_files(host: &Host) -> Result<Vec<NodeName>, SiteError> {
    let roster = install::read_roster(host)?;
    let own = HostRecord::member(&SiteFiles::new(&host.root))?.node.name;
    let needing = key_states(&roster).filter(|(node, keys)| keys.needs_other_files && **node != own);
    Ok(needing.map(|(node, _)| node.clone()).collect())
}

/// The nodes that have another wrapping key than those of this ring, and do not replace one of these by theirs.
pub fn nodes_with_other_keys(dump: Dump, ring: &KeyRing) -> Vec<NodeName> {
    let Ok(roster) = Roster::of(dump) else { return Vec::new() };
    let others = key_states(&roster).filter(|(_, keys)| !ring.has(keys.present) && !keys.earlier.contains(&ring.id()));
    others.map(|(node, _)| node.clone()).collect()
}

/// The answer of this host to a node that asks for its new key.
pub fn answer(files: &SiteFiles, asking: &PeerNames) -> serde_json::Value {
    let text = files::read(&files.key_offer()).ok().flatten().unwrap_or_default();
    match serde_json::from_str::<Offer>(&text) {
        Ok(offer) if offer.nodes.iter().any(|node| asking.has(node.as_str())) => serde_json::json!(offer.wrapped),
        _ => serde_json::Value::Null,
    }
}

impl KeyState {
    /// The state of this host. `None` if it has no wrapping key.
    pub fn of(host: &Host) -> Result<Option<KeyState>, SiteError> {
        let Some(ring) = wrapping::ring(host)? else { return Ok(None) };
        let ledger = Ledger::of(&host.root);
        Ok(Some(KeyState {
            present: ring.id(),
            earlier: ring.earlier_ids(),
            public: Some(recovery_proof::public_key(&ring.present)),
            endorsement: None,
            is_rewrapped: ring.earlier.is_empty() || ledger.is_complete(ring.id())?,
            needs_other_files: ledger.read()?.needs_other_files,
            targets: ledger.targets()?,
        }))
    }

    pub fn is_rotating(&self) -> bool {
        !self.earlier.is_empty()
    }
}

impl Rotator {
    /// Takes this host's next step, as far as the other hosts allow. `on_drive` is the dump beside this host's copies.
    pub fn advance(
        &mut self,
        host: &Host,
        roster: &Roster,
        on_drive: Option<&Dump>,
        store: &mut dyn SiteStore,
    ) -> Result<(), SiteError> {
        let Some(ring) = wrapping::ring(host)? else { return Ok(()) };
        // A thief may pose as any node, for as long as this host trusts the stolen authority.
        if Memory::read(&SiteFiles::new(&host.root))?.handover.is_some() {
            return Ok(());
        }
        if let Some(key) = fetch_successor(host, roster, &ring)? {
            // A rotation begins only with a key that a user has in a file.
            Ledger::of(&host.root).note_saved(KeyId::of(&key), now_s());
            wrapping::replace(host, &key)?;
            self.started = None;
            log::info!("this host has the new wrapping key {}", KeyId::of(&key));
            return Ok(());
        }
        update_offer(&SiteFiles::new(&host.root), roster, &ring)?;
        if ring.earlier.is_empty() {
            return share_saving(host, &ring.present, &roster.dump, store);
        }
        let awaited = awaited_in(roster, ring.id());
        if awaited.iter().any(|one| matches!(one, Awaited::Key(_))) {
            return Ok(());
        }
        // A command may have stored a record with the earlier key just after the rewrap.
        if !Ledger::of(&host.root).is_complete(ring.id())? || !rewrapped(&ring, &roster.dump).is_empty() {
            return self.start_rewrap(host);
        }
        let outdated_on_drive = on_drive.map(|dump| rewrapped(&ring, dump)).unwrap_or_default();
        if let Some(dump) = on_drive
            && let Some(stolen) = StolenRing::load(host)?
        {
            stolen.note_keys_of_site(&mut dump.clone())?;
        }
        for Rewrapped { volume, record } in &outdated_on_drive {
            let name = volume.to_string();
            // etcd has lost this volume, and the drive has its only key.
            if roster.dump.view(*volume).is_none() && roster.dump.record(RecordKind::Key, &name).is_none() {
                store.put(RecordKind::Key, &name, record)?;
            }
        }
        let is_needed_elsewhere = awaited.iter().any(|one| !matches!(one, Awaited::Retirement(_)));
        let is_needed_here = !outdated_on_drive.is_empty() || messenger::has_outdated(roster, &ring);
        if !is_needed_elsewhere && !is_needed_here && replace_ca::successor(roster).is_none() {
            wrapping::retire(host)?;
            log::info!("this host has destroyed its earlier wrapping key");
        }
        Ok(())
    }

    /// Starts the service that wraps keys. It has the credentials for S3, and may wait for a target.
    fn start_rewrap(&mut self, host: &Host) -> Result<(), SiteError> {
        if self.started.is_none_or(|started| started.elapsed() > RETRY_INTERVAL) {
            self.started = Some(Instant::now());
            install::service(host, wrapping::WRAPPING_SERVICE).start_in_background()?;
        }
        Ok(())
    }
}

/// Gives this host and the site the later of their notes that a key is saved, so that the note outlasts any host.
fn share_saving(host: &Host, key: &XtsKey, dump: &Dump, store: &mut dyn SiteStore) -> Result<(), SiteError> {
    let ledger = Ledger::of(&host.root);
    let id = KeyId::of(key);
    let own_s = ledger.read()?.saved.get(&id).copied().unwrap_or(0);
    let stored_s = site_key::Saving::read(dump, key).map_or(0, |saving| saving.time_s);
    match own_s.cmp(&stored_s) {
        Ordering::Less => ledger.change(|entries| _ = entries.saved.insert(id, stored_s))?,
        Ordering::Equal => {}
        Ordering::Greater => site_key::Saving::new(key, own_s).store(store, id)?,
    }
    Ok(())
}

/// Whether the hosts other than that of `node` have wrapping keys, and this one is the present key of none.
pub(crate) fn is_retired(roster: &Roster, node: &NodeName, key: KeyId) -> bool {
    let mut of_others = key_states(roster).filter(|(other, _)| *other != node).peekable();
    of_others.peek().is_some() && !of_others.any(|(_, keys)| keys.present == key)
}

/// Whether all hosts with keys have this one as their present key.
pub(crate) fn is_on_all_hosts(roster: &Roster, key: KeyId) -> bool {
    !awaited_in(roster, key).iter().any(|one| matches!(one, Awaited::Key(_)))
}

/// Whether some host has an earlier key.
pub(crate) fn is_under_way(roster: &Roster) -> bool {
    key_states(roster).any(|(_, keys)| keys.is_rotating())
}

fn key_states(roster: &Roster) -> impl Iterator<Item = (&NodeName, KeyState)> {
    roster.states().filter_map(|(node, state)| Some((node, state?.keys?)))
}

fn awaited_in(roster: &Roster, key: KeyId) -> Vec<Awaited> {
    let mut awaited = Vec::new();
    for (node, state) in roster.states() {
        let node = node.clone();
        let Some(state) = state else {
            awaited.push(Awaited::Key(node));
            continue;
        };
        match &state.keys {
            // A host with the authority has a wrapping key, too, and has yet to say which.
            None if state.can_sign => awaited.push(Awaited::Key(node)),
            Some(keys) if keys.present != key => awaited.push(Awaited::Key(node)),
            Some(keys) if !keys.is_rewrapped => awaited.push(Awaited::Rewrap(node)),
            Some(keys) if keys.is_rotating() => awaited.push(Awaited::Retirement(node)),
            _ => {}
        }
    }
    awaited.extend(
        places::orphans(roster).into_iter().map(|one| Awaited::Target { place: one.target.place, node: one.node }),
    );
    awaited.sort();
    awaited
}

/// Asks the hosts that have replaced this host's key for their new one.
fn fetch_successor(host: &Host, roster: &Roster, ring: &KeyRing) -> Result<Option<XtsKey>, SiteError> {
    let ahead = key_states(roster).filter(|(_, keys)| keys.earlier.contains(&ring.id()) && !ring.has(keys.present));
    let nodes: Vec<NodeName> = ahead.map(|(node, _)| node.clone()).collect();
    if nodes.is_empty() {
        return Ok(None);
    }
    let configs = install::options_of_services(host)?.certificate()?.current();
    let hosts = AskedHost::look_up(&mut roster.dump.clone(), nodes)?;
    let answers = AskedHost::ask_all(hosts, Inquiry::WrappingKey, &configs, Instant::now() + ANSWER_TIME);
    let offers =
        answers.into_iter().filter_map(|answer| serde_json::from_value::<Vec<WrappedKey>>(answer.report.ok()?).ok());
    let mut keys = offers.flatten().filter_map(|wrapped| wrapped.open_successor(&ring.present));
    Ok(keys.find(|key| !ring.has(KeyId::of(key))))
}

/// Leaves the new key for the nodes that still have an earlier one, or takes it away again.
fn update_offer(files: &SiteFiles, roster: &Roster, ring: &KeyRing) -> Result<(), SiteError> {
    let behind = key_states(roster).filter(|(_, keys)| ring.earlier_ids().contains(&keys.present));
    let nodes: BTreeSet<NodeName> = behind.map(|(node, _)| node.clone()).collect();
    let file = files.key_offer();
    if nodes.is_empty() {
        return remove_durably(&file).map_err(of_file(&file));
    }
    let wrapped = ring.earlier.iter().map(|earlier| WrappedKey::of_successor(earlier, &ring.present)).collect();
    files::write(
        &file,
        &serde_json::to_string(&Offer { nodes, wrapped }).expect("a record of strings"),
        OWNER_ONLY,
        None,
    )
}

/// The record that should replace one which only an earlier key opens.
struct Rewrapped {
    volume: Uuid,
    record: Vec<u8>,
}

fn rewrapped(ring: &KeyRing, dump: &Dump) -> Vec<Rewrapped> {
    let rewrap = |(name, content): (&str, &str)| {
        let volume = name.parse().ok()?;
        Some(Rewrapped { volume, record: ring.rewrap(volume, content.as_bytes()).ok()?? })
    };
    dump.records(RecordKind::Key).filter_map(rewrap).collect()
}

impl fmt::Display for Awaited {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Awaited::Key(node) => write!(f, "{node} to take the new key"),
            Awaited::Rewrap(node) => write!(f, "{node} to wrap its keys anew"),
            Awaited::Target { place, node } => write!(f, "the backup target {place} of an earlier host of {node}"),
            Awaited::Drive(node) => write!(f, "{node} to store the keys anew on its drive"),
            Awaited::Retirement(node) => write!(f, "{node} to destroy the earlier key"),
        }
    }
}

const ANSWER_TIME: Duration = Duration::from_secs(3);
const RETRY_INTERVAL: Duration = Duration::from_secs(30);

#[cfg(test)]
mod tests {
    use view_store::site::{NodeRecord, NodeState};

    use super::*;
    use crate::host_state::HostState;

    const OLD: &str = "0000000000000001";
    const NEW: &str = "0000000000000002";

    fn keys(present: &str, is_rewrapped: bool, labels: &[u128]) -> KeyState {
        let target = |&label| KnownTarget { place: "/backups".to_owned(), label: Uuid::from_u128(label) };
        let earlier = if present == NEW { vec![OLD.parse().unwrap()] } else { Vec::new() };
        KeyState {
            present: present.parse().unwrap(),
            earlier,
            public: None,
            endorsement: None,
            is_rewrapped,
            needs_other_files: false,
            targets: labels.iter().map(target).collect(),
        }
    }

    /// What a rotation awaits besides node-a, which has done its part and knows the target with the label 1.
    fn awaited_with(state: NodeState, other: Option<HostState>) -> Vec<String> {
        let mut dump = Dump::default();
        let own = HostState { keys: Some(keys(NEW, true, &[1])), ..HostState::default() };
        for (name, state, host) in [("node-a", NodeState::Active, Some(own)), ("node-b", state, other)] {
            let record = NodeRecord { address: format!("{name}:7420"), left_addresses: Vec::new(), zone: None, state };
            dump.set_record(RecordKind::Node, name, serde_json::to_string(&record).unwrap());
            host.into_iter().for_each(|host| host.store(&mut dump, &name.parse().unwrap()).unwrap());
        }
        let mut awaited = awaited_in(&Roster::of(dump).unwrap(), NEW.parse().unwrap());
        awaited.retain(|one| !matches!(one, Awaited::Retirement(_)));
        awaited.iter().map(ToString::to_string).collect()
    }

    fn with_keys(keys: KeyState) -> Option<HostState> {
        Some(HostState { keys: Some(keys), ..HostState::default() })
    }

    #[test]
    fn earlier_key_stays_for_each_host_that_may_need_it() {
        let awaited = |other| awaited_with(NodeState::Active, other);
        assert_eq!(awaited(None), ["node-b to take the new key"]);
        assert_eq!(awaited(Some(HostState { can_sign: true, ..HostState::default() })), awaited(None));
        assert_eq!(awaited(with_keys(keys(OLD, true, &[]))), awaited(None));
        assert_eq!(awaited(with_keys(keys(NEW, false, &[]))), ["node-b to wrap its keys anew"]);
        assert_eq!(awaited(with_keys(keys(NEW, true, &[]))), [""; 0]);
        assert_eq!(awaited(Some(HostState::default())), [""; 0]);
    }

    #[test]
    fn earlier_key_stays_for_a_target_that_only_a_removed_host_has_known() {
        let awaited = |labels: &[u128]| awaited_with(NodeState::Removed, with_keys(keys(OLD, true, labels)));
        assert_eq!(awaited(&[1]), [""; 0]);
        assert_eq!(awaited(&[1, 2]), ["the backup target /backups of an earlier host of node-b"]);
    }
}

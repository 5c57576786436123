//! The answer to a stolen host, whose thief has all keys of the site and can pose as any node.
//!
//! 1. This host makes a new authority. [Invitations](crate::invite) bring that to the other hosts, by a way that the thief lacks.
//! 2. Once no host trusts the stolen authority, the wrapping key is [rotated](crate::rotate).
//! 3. Then the disks get new keys, which are wrapped only under the new wrapping key.
//!
//! Invariant: no new key is stored or sent in a form that a stolen key opens, while the thief can still read it.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::dump_file::DumpFile;
use crate::host_state::HostState;
use crate::invitation::Invitation;
use crate::memory::Memory;
use crate::node::HostAddress;
use crate::record::{HostRecord, Stage};
use crate::replace_ca::{self, Handover};
use crate::roster::Roster;
use crate::site_key::SiteKeyIds;
use crate::{SiteError, SiteFiles, SiteNode, files, install, secrets};
use host_disks::wrapping::ledger::Ledger;
use host_disks::wrapping::stolen::{self, StolenKeys, StolenRing};
use host_disks::{Host, wrapping};
use keys::ring::{KeyId, KeyRing};
use manager::deeds::{Deed, on_drive};
use manager::site::hosts::{HostSite, label};
use model::{DiskName, NodeName};
use tls::authority::Authority;
use view_store::dump::Dump;
use view_store::site::{RecordKind, SiteStore};

/// What an invitation brings of a theft.
#[derive(Serialize, Deserialize)]
pub(crate) struct Notice {
    node: NodeName,
    handover: Handover,
}

/// A host that needs an invitation to get the new authority.
pub struct Uninvited {
    pub node: SiteNode,
    pub is_storage_only: bool,
    /// True if the host shows that it has the keys, although it was invited for storage only.
    pub may_have_got_keys: bool,
}

/// The disks whose keys the thief may have.
#[derive(Default)]
pub struct Exposed {
    pub on_this_host: Vec<DiskName>,
    /// The names of the other disks of the site.
    pub elsewhere: Vec<String>,
}

/// The stolen node, while this host has something left to do about it.
pub fn unanswered(files: &SiteFiles) -> Result<Option<NodeName>, SiteError> {
    Ok(Memory::read(files)?.stolen_node)
}

/// Whether this host is answering the theft of a node, and no other host has joined under that name since.
pub fn is_answering(host: &Host, stolen: &NodeName) -> Result<bool, SiteError> {
    let memory = Memory::read(&SiteFiles::new(&host.root))?;
    if memory.stolen_node.as_ref() != Some(stolen) {
        return Ok(false);
    }
    // No host can join while the authority is being replaced.
    Ok(memory.handover.is_some() || install::read_roster_patiently(host)?.present().all(|node| node != stolen))
}

/// Fails unless this host can begin the answer.
pub fn check_can_begin(host: &Host, stolen: &NodeName) -> Result<(), SiteError> {
    let files = SiteFiles::new(&host.root);
    if HostRecord::member(&files)?.node.name == *stolen {
        return Err(SiteError::OwnNode { node: stolen.clone() });
    }
    secrets::read_authority(&files)?;
    wrapping::required_ring(host)?;
    // The stolen host may have been etcd's leader.
    let roster = install::read_roster_patiently(host)?;
    if !roster.nodes.contains_key(stolen) {
        return Err(SiteError::UnknownNode { node: stolen.clone() });
    }
    let mut others = roster.states().filter(|(name, _)| *name != stolen);
    match others.find(|(_, state)| !state.as_ref().is_some_and(|state| state.checks_signatures)) {
        Some((node, _)) => Err(SiteError::EarlierRelease { node: node.clone() }),
        None => Ok(()),
    }
}

/// Notes the theft, and makes a new authority, as the thief may have that of an earlier answer. The node is removed already.
pub fn begin(host: &Host, stolen: &NodeName) -> Result<(), SiteError> {
    let files = SiteFiles::new(&host.root);
    let mut roster = install::read_roster(host)?;
    let of_hosts = roster.nodes.keys().filter_map(|node| HostState::of(&roster.dump, node)?.keys);
    stolen::note_theft(host, &of_hosts.map(|keys| keys.present).collect())?;
    if let Some(ring) = StolenRing::load(host)? {
        ring.note_keys_of_site(&mut roster.dump)?;
        ring.note_keys_of_site(&mut dump_on_drive(host))?;
    }
    Handover::begin(host)?;
    let _lock = files.lock()?;
    Memory::change(&files, |memory| memory.note_theft(stolen)).map(drop)
}

/// Waits until all hosts trust only the new authority. Returns at once with the hosts that need an invitation first.
pub fn replace_authority(host: &Host) -> Result<Vec<Uninvited>, SiteError> {
    let files = SiteFiles::new(&host.root);
    let memory = Memory::read(&files)?;
    let Some(handover) = memory.handover else { return Ok(Vec::new()) };
    let own = HostRecord::member(&files)?.node.name;
    let roster = install::read_roster_patiently(host)?;
    let ring = wrapping::required_ring(host)?;
    let describe = |name: NodeName| {
        let address = HostAddress::of_endpoint(&roster.nodes[&name].address)?;
        let has_keys = HostState::of(&roster.dump, &name).is_some_and(|state| state.proves_keys(&name, &ring));
        let is_storage_only = !has_keys || memory.storage_only.contains(&name);
        Some(Uninvited {
            node: SiteNode { name, address },
            is_storage_only,
            may_have_got_keys: is_storage_only && has_keys,
        })
    };
    let others = handover.uncertified(&roster).into_iter().filter(|name| *name != own);
    let uninvited: Vec<Uninvited> = others.filter_map(describe).collect();
    if uninvited.is_empty() {
        replace_ca::await_end(host)?;
    }
    Ok(uninvited)
}

/// Tells the site how far this host has come, without waiting for a round of its service.
pub fn report_progress(host: &Host) -> Result<(), SiteError> {
    let files = SiteFiles::new(&host.root);
    let node = HostRecord::member(&files)?.node;
    install::read_roster_patiently(host)?;
    let _lock = files.lock()?;
    let mut site = HostSite::open(&install::options_of_services(host)?)?;
    let mut state = HostState::read(site.store(), &node.name)?.unwrap_or_default();
    state.refresh(host, &node)?;
    state.store(site.store(), &node.name)
}

/// Whether this host has a theft to answer, and still wraps keys under a stolen key.
pub fn has_stolen_key(host: &Host) -> Result<bool, SiteError> {
    if unanswered(&SiteFiles::new(&host.root))?.is_none() {
        return Ok(false);
    }
    let stolen = StolenKeys::of(host)?.wrapping;
    Ok(wrapping::ring(host)?.is_some_and(|ring| stolen.contains(&ring.id())))
}

/// Lists the disks that need new keys. Ends the answer if there is none.
pub fn exposed(host: &Host) -> Result<Exposed, SiteError> {
    let roster = install::read_roster(host)?;
    let _lock = SiteFiles::new(&host.root).lock()?;
    let mut site = HostSite::open(&install::options_of_services(host)?)?;
    share_stolen_keys(host, &roster.dump, site.store())?;
    list_exposed(host, &roster)
}

/// Does this host's part in a round of its service. The caller has the lock of the site's files.
pub(crate) fn advance(host: &Host, roster: &Roster, store: &mut dyn SiteStore) -> Result<(), SiteError> {
    share_stolen_keys(host, &roster.dump, store)?;
    let memory = Memory::read(&SiteFiles::new(&host.root))?;
    if memory.stolen_node.is_some() && memory.handover.is_none() && !has_stolen_key(host)? {
        list_exposed(host, roster)?;
    }
    Ok(())
}

/// The names of this host's disks without copies that have stolen keys, while the host has a theft to answer.
pub(crate) fn exposed_here(host: &Host) -> Result<Vec<String>, SiteError> {
    if unanswered(&SiteFiles::new(&host.root))?.is_none() {
        return Ok(Vec::new());
    }
    let stolen = StolenKeys::of(host)?;
    let ring = wrapping::ring(host)?;
    let mut disks = host.disks()?;
    disks.retain(|disk| !disk.is_replicated() && stolen.has_key_of(disk, ring.as_ref()));
    Ok(disks.into_iter().map(|disk| disk.name).collect())
}

/// Fails if the site on this host's drive has replaced a wrapping key after its theft. Any node can say that of any key, so a user may insist.
pub fn check_not_stolen(host: &Host, key: KeyId, is_insisted_on: bool) -> Result<(), SiteError> {
    // A drive that cannot be read must not keep a host from its key.
    let Ok(Some(file)) = DumpFile::of_node(&host.root.replica_root()) else { return Ok(()) };
    match check_keys(key, &[key], &file.dump) {
        Err(SiteError::StolenWrappingKey { .. }) if is_insisted_on => {
            Ok(Ledger::of(&host.root).change(|entries| _ = entries.insisted_on.insert(key))?)
        }
        checked => checked,
    }
}

/// Fails if a recovery from a dump would go on with a wrapping key that the site has replaced after its theft.
pub(crate) fn check_own_key(host: &Host, dump: &Dump) -> Result<(), SiteError> {
    // A host whose keys are shut, or damaged, still recovers the site.
    let Ok(Ok(ring)) = wrapping::required_ring(host).map(KeyRing::with_loaded) else { return Ok(()) };
    if Ledger::of(&host.root).read().unwrap_or_default().insisted_on.contains(&ring.id()) {
        return Ok(());
    }
    check_keys(ring.id(), &Vec::from_iter(ring.keys().map(KeyId::of)), dump)
}

/// Fails if the `present` key is stolen, and the site in a dump has a later one that is not among a host's `keys`.
fn check_keys(present: KeyId, keys: &[KeyId], dump: &Dump) -> Result<(), SiteError> {
    let stolen = stolen_in(dump).wrapping;
    if !stolen.contains(&present) {
        return Ok(());
    }
    let later = &SiteKeyIds::of(&Roster::of(dump.clone())?).present - &stolen;
    match later.first() {
        Some(&of_site) if !keys.iter().any(|key| later.contains(key)) => {
            Err(SiteError::StolenWrappingKey { stolen: present, of_site })
        }
        _ => Ok(()),
    }
}

fn stolen_in(dump: &Dump) -> StolenKeys {
    let record = dump.record(RecordKind::Site, STOLEN_KEYS);
    record.and_then(|text| serde_json::from_str(text).ok()).unwrap_or_default()
}

/// Gives this host and the site the stolen keys that either knows. Each host has seen only some of them.
fn share_stolen_keys(host: &Host, dump: &Dump, store: &mut dyn SiteStore) -> Result<(), SiteError> {
    let stored = stolen_in(dump);
    let mut own = StolenKeys::of(host)?;
    if own == stored {
        return Ok(());
    }
    let mut believed = stored.clone();
    // Any node knows the ids of the wrapping keys in use, and could call them stolen.
    let ring = wrapping::ring(host)?;
    believed.wrapping.retain(|id| ring.as_ref().is_some_and(|ring| !ring.has(*id)));
    Ledger::of(&host.root).change(|entries| entries.stolen.include(&believed))?;
    own.include(&stored);
    if own != stored {
        store.put(RecordKind::Site, STOLEN_KEYS, &serde_json::to_vec(&own).expect("lists of ids"))?;
    }
    Ok(())
}

fn list_exposed(host: &Host, roster: &Roster) -> Result<Exposed, SiteError> {
    let files = SiteFiles::new(&host.root);
    let stolen = StolenKeys::of(host)?;
    let ring = wrapping::ring(host)?;
    let mut on_drive = dump_on_drive(host);
    let mut in_site = BTreeSet::new();
    if let Some(ring) = &ring {
        in_site.extend(stolen.volumes_in(&mut roster.dump.clone(), ring)?);
        in_site.extend(stolen.volumes_in(&mut on_drive, ring)?);
    }
    let mut exposed = Exposed::default();
    for disk in host.disks()?.iter().filter(|disk| !disk.is_read_only) {
        let has_stolen_record = disk.replicated_id().is_some_and(|volume| in_site.remove(&volume));
        if has_stolen_record || stolen.has_key_of(disk, ring.as_ref()) {
            exposed.on_this_host.extend(disk.name.parse());
        }
    }
    exposed.elsewhere.extend(in_site.into_iter().filter_map(|volume| label_of_live(volume, &roster.dump, &on_drive)));
    let own = HostRecord::member(&files)?.node.name;
    for (node, state) in roster.states().filter(|(node, _)| **node != own) {
        match state {
            Some(state) if !state.checks_signatures => {
                exposed.elsewhere.push(format!("perhaps some on {node} (it needs an upgrade)"))
            }
            Some(state) => exposed.elsewhere.extend(state.exposed_disks.iter().map(|disk| format!("{disk} on {node}"))),
            None => {}
        }
    }
    if exposed.on_this_host.is_empty() && exposed.elsewhere.is_empty() {
        Memory::change(&files, |memory| memory.stolen_node = None)?;
    }
    Ok(exposed)
}

/// What to call a volume. `None` if it is deleted. The thief may have forged a deletion, or have deleted the view.
fn label_of_live(volume: Uuid, in_etcd: &Dump, on_drive: &Dump) -> Option<String> {
    if let Some(view) = in_etcd.view(volume).filter(|view| !view.is_deleted() && !view.is_kept) {
        return Some(label(&view));
    }
    let deed = Deed::latest(Deed::in_dump(on_drive, volume, None), Deed::in_dump(in_etcd, volume, None), None)?;
    let name = deed.statement.name?;
    Some(format!("{name} (after `sealblk disk recover --id {volume}`)"))
}

/// The dump beside this host's copies, which has the records that a thief has deleted in etcd. Empty if it cannot be read.
fn dump_on_drive(host: &Host) -> Dump {
    on_drive::read_patiently(&host.root.replica_root()).unwrap_or_default()
}

impl Notice {
    /// What this host has to tell an invited one. `None` unless it is replacing a stolen authority.
    pub fn of(memory: &Memory) -> Option<Notice> {
        Some(Notice { node: memory.stolen_node.clone()?, handover: memory.handover.clone()? })
    }

    /// Gives this host the authority of an invitation. Its service does the rest. The caller has the lock of the site's files.
    pub fn accept(&self, host: &Host, invitation: &Invitation) -> Result<(), SiteError> {
        let files = SiteFiles::new(&host.root);
        let record = HostRecord::read(&files)?;
        if !record.is_some_and(|record| record.stage == Stage::Member && record.node == invitation.node) {
            return Err(SiteError::NoMember);
        }
        let memory = Memory::read(&files)?;
        // The thief of a later theft may have the authority of an earlier answer.
        let begin = self.handover.begin_time();
        if begin < memory.last_answer || begin == memory.last_answer && memory.handover.is_none() {
            return Err(SiteError::AnswerOutdated);
        }
        stolen::note_theft(host, &invitation.stolen_keys)?;
        Memory::change(&files, |memory| {
            memory.handover = Some(self.handover.clone());
            memory.note_theft(&self.node);
        })?;
        files::remove_folder(&files.next_certificate())?;
        match &invitation.keys {
            Some(keys) => {
                let authority = Authority::from_pem(&invitation.certificate.authority, &keys.authority_key)?;
                secrets::write_authority(&files, &authority)
            }
            None => invitation.certificate.write(&files.next_certificate(), None),
        }
    }
}

/// The record with the ids of the stolen keys.
const STOLEN_KEYS: &str = "stolen-keys";

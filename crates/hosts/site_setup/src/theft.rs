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

use crate::host_state::HostState;
use crate::invitation::Invitation;
use crate::memory::Memory;
use crate::node::HostAddress;
use crate::record::{HostRecord, Stage};
use crate::replace_ca::{self, Handover};
use crate::{SiteError, SiteFiles, SiteNode, files, install, secrets};
use host_disks::{Host, wrapping};
use keys::ring::KeyId;
use manager::installed::{self, DiskFile};
use manager::site::hosts::{HostSite, label};
use manager::{Handle, VolumeOptions};
use model::{DiskName, NodeName};
use tls::authority::Authority;
use view_store::site::RecordKind;

/// A theft that this host has not fully answered.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Theft {
    pub node: NodeName,
    /// The stolen wrapping key. `None` on a host for storage only.
    pub wrapping_key: Option<KeyId>,
    /// True on the host that has begun the answer, and looks after the disks of the whole site.
    leads: bool,
    /// The volumes whose keys the thief may have. They are noted when the wrapping key is replaced.
    exposed: Option<BTreeSet<Uuid>>,
}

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
    Ok(Memory::read(files)?.theft.map(|theft| theft.node))
}

/// Fails unless this host can begin the answer.
pub fn check_can_begin(host: &Host, stolen: &NodeName) -> Result<(), SiteError> {
    let files = SiteFiles::new(&host.root);
    if HostRecord::member(&files)?.node.name == *stolen {
        return Err(SiteError::OwnNode { node: stolen.clone() });
    }
    secrets::read_authority(&files)?;
    wrapping::required_ring(host)?;
    let roster = install::read_roster(host)?;
    if !roster.nodes.contains_key(stolen) {
        return Err(SiteError::UnknownNode { node: stolen.clone() });
    }
    let mut others = roster.states().filter(|(name, _)| *name != stolen);
    match others.find(|(_, state)| !state.as_ref().is_some_and(|state| state.checks_signatures)) {
        Some((node, _)) => Err(SiteError::EarlierRelease { node: node.clone() }),
        None => Ok(()),
    }
}

/// Notes the theft, and makes the new authority. The node is removed already.
pub fn begin(host: &Host, stolen: &NodeName) -> Result<(), SiteError> {
    let files = SiteFiles::new(&host.root);
    let wrapping_key = Some(wrapping::required_ring(host)?.id());
    Handover::begin(host)?;
    let _lock = files.lock()?;
    let theft = Theft { node: stolen.clone(), wrapping_key, leads: true, exposed: None };
    Memory::change(&files, |memory| memory.theft = Some(theft)).map(drop)
}

/// Waits until all hosts trust only the new authority. Returns at once with the hosts that need an invitation first.
pub fn replace_authority(host: &Host) -> Result<Vec<Uninvited>, SiteError> {
    let files = SiteFiles::new(&host.root);
    let memory = Memory::read(&files)?;
    let Some(handover) = memory.handover else { return Ok(Vec::new()) };
    let own = HostRecord::member(&files)?.node.name;
    let roster = install::read_roster_patiently(host)?;
    let describe = |name: NodeName| {
        let address = HostAddress::of_endpoint(&roster.nodes[&name].address)?;
        let has_keys = HostState::of(&roster.dump, &name).is_some_and(|state| state.can_sign);
        let is_storage_only = !has_keys || memory.storage_only.contains(&name);
        Some(Uninvited { node: SiteNode { name, address }, is_storage_only })
    };
    let others = handover.uncertified(&roster).into_iter().filter(|name| *name != own);
    let uninvited: Vec<Uninvited> = others.filter_map(describe).collect();
    if uninvited.is_empty() {
        replace_ca::await_end(host)?;
    }
    Ok(uninvited)
}

/// Tells the site that this host has the new authority, without waiting for a round of its service.
pub fn report_acceptance(host: &Host) -> Result<(), SiteError> {
    let files = SiteFiles::new(&host.root);
    let node = HostRecord::member(&files)?.node;
    install::read_roster_patiently(host)?;
    let _lock = files.lock()?;
    let mut site = HostSite::open(&install::options_of_services(host)?)?;
    let mut state = HostState::read(site.store(), &node.name)?.unwrap_or_default();
    state.refresh(host, &node)?;
    state.store(site.store(), &node.name)
}

/// Whether this host still wraps keys under the stolen key.
pub fn has_stolen_key(host: &Host) -> Result<bool, SiteError> {
    let stolen = Memory::read(&SiteFiles::new(&host.root))?.theft.and_then(|theft| theft.wrapping_key);
    Ok(stolen.is_some() && wrapping::ring(host)?.map(|ring| ring.id()) == stolen)
}

/// Lists the disks that need new keys. Ends the answer if there is none.
pub fn exposed(host: &Host) -> Result<Exposed, SiteError> {
    let files = SiteFiles::new(&host.root);
    let _lock = files.lock()?;
    let Some(theft) = Memory::read(&files)?.theft else { return Ok(Exposed::default()) };
    list_exposed(host, theft)
}

/// Ends the answer once this host has no stolen key left. The caller has the lock of the site's files.
pub(crate) fn forget_if_answered(host: &Host) -> Result<(), SiteError> {
    let memory = Memory::read(&SiteFiles::new(&host.root))?;
    match memory.theft {
        Some(theft) if memory.handover.is_none() && !has_stolen_key(host)? => list_exposed(host, theft).map(drop),
        _ => Ok(()),
    }
}

fn list_exposed(host: &Host, theft: Theft) -> Result<Exposed, SiteError> {
    let is_exposed = |volume: &Uuid| theft.exposed.as_ref().is_none_or(|noted| noted.contains(volume));
    let mut volumes = BTreeSet::new();
    let mut exposed = Exposed::default();
    for file in installed::disk_files(&host.root.disks())? {
        let disk = DiskFile::read(&file)?;
        // The thief has had no way to a key that is kept elsewhere.
        if disk.key_file().is_none() || disk.has_key_elsewhere() || disk.is_read_only {
            continue;
        }
        let volume = volume_of(&disk, &host.options)?;
        if is_exposed(&volume) && volumes.insert(volume) {
            exposed.on_this_host.extend(disk.name.parse());
        }
    }
    if theft.leads {
        let dump = install::read_roster(host)?.dump;
        let wrapped = dump.records(RecordKind::Key).filter_map(|(name, _)| dump.view(name.parse().ok()?));
        for view in wrapped.filter(|view| !view.is_deleted() && !view.is_kept && is_exposed(&view.volume)) {
            if volumes.insert(view.volume) {
                exposed.elsewhere.push(label(&view));
            }
        }
    }
    let rest = (!volumes.is_empty()).then(|| Theft { exposed: theft.exposed.clone().or(Some(volumes)), ..theft });
    Memory::change(&SiteFiles::new(&host.root), |memory| memory.theft = rest)?;
    Ok(exposed)
}

fn volume_of(disk: &DiskFile, options: &VolumeOptions) -> Result<Uuid, SiteError> {
    Ok(Handle::of_disk_by_id(disk.clone(), options.clone())?.id()?)
}

impl Notice {
    /// What this host has to tell an invited one. `None` unless it is replacing a stolen authority.
    pub fn of(memory: &Memory) -> Option<Notice> {
        Some(Notice { node: memory.theft.as_ref()?.node.clone(), handover: memory.handover.clone()? })
    }

    /// Gives this host the authority of an invitation. Its service does the rest. The caller has the lock of the site's files.
    pub fn accept(&self, host: &Host, invitation: &Invitation) -> Result<(), SiteError> {
        let files = SiteFiles::new(&host.root);
        let record = HostRecord::read(&files)?;
        if !record.is_some_and(|record| record.stage == Stage::Member && record.node == invitation.node) {
            return Err(SiteError::NoMember);
        }
        let wrapping_key = wrapping::ring(host)?.map(|ring| ring.id());
        let theft = Theft { node: self.node.clone(), wrapping_key, leads: false, exposed: None };
        Memory::change(&files, |memory| {
            memory.handover = Some(self.handover.clone());
            memory.theft = memory.theft.take().filter(|own| own.leads && own.node == self.node).or(Some(theft));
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

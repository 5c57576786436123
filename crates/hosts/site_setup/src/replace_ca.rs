//! Replaces the site's authority while the disks run.
//!
//! The command only stores the successor. The [service](crate::tend) of each host then takes three steps, each when all
//! hosts have taken the one before: it trusts the successor, gets a certificate from it, and ends the trust in all others.
//!
//! A host trusts a successor only if its wrapping key opens that, or a key that the host knows has signed it. In a [`Handover`], etcd
//! has no key of the successor, which invitations bring instead.

use std::slice;
use std::time::{Duration, Instant, SystemTime};

use serde::{Deserialize, Serialize};

use crate::host_state::HostState;
use crate::memory::Memory;
use crate::record::HostRecord;
use crate::roster::Roster;
use crate::secrets::{self, AUTHORITY_LIFE, NodeCertificate};
use crate::wrapped_pem::WrappedPem;
use crate::{SiteError, SiteFiles, SiteNode, files, install, recovery_proof, renew, trust};
use host_disks::Host;
use manager::site::hosts::HostSite;
use manager::wrapped_keys::load_ring;
use model::NodeName;
use process::wait;
use tls::authority::{Authority, Life};
use tls::certificate::Certificate;
use view_store::dump::Dump;
use view_store::site::{RecordKind, SiteStore};

/// The record of the authority that is to follow.
#[derive(Serialize, Deserialize)]
struct Successor {
    #[serde(flatten)]
    authority: WrappedPem,
    /// True if no host had the key of the present authority. Each host with the wrapping key then takes the next one.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    follows_loss: bool,
    /// The signature of the present authority.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    signature: Option<String>,
    /// The signature of the wrapping key, which takes the place of a lost authority.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    proof: Option<String>,
}

/// A replacement whose authority a person has brought to this host. No other record of a successor counts meanwhile.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Handover {
    /// The record of the successor.
    record: String,
}

/// The steps that each host takes.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Step {
    Trust,
    Certify,
    Distrust,
    Done,
}

/// Begins a replacement unless one is under way, and waits for its end.
pub fn replace_ca(host: &Host) -> Result<(), SiteError> {
    let files = SiteFiles::new(&host.root);
    let own = HostRecord::member(&files)?.node.name;
    let roster = install::read_roster(host)?;
    // This host's own record may be some seconds behind.
    let has_other_signer =
        roster.states().any(|(node, state)| *node != own && state.is_some_and(|state| state.can_sign));
    let has_own_key = secrets::has_authority(&files)?;
    if !has_own_key && has_other_signer {
        return Err(SiteError::NoAuthority { file: host.root.authority_key() });
    }
    host_disks::wrapping::required_ring(host)?;
    let memory = Memory::read(&files)?;
    if let Some(node) = memory.stolen_node {
        return Err(SiteError::TheftUnanswered { node });
    }
    if roster.present().count() == 1 && has_own_key && successor(&roster).is_none() {
        // No other host needs the key.
        if !Handover::has_begun(&files)? {
            Handover::begin(host)?;
        }
    } else if successor(&roster).is_none() {
        if let Some((node, _)) = roster.states().find(|(_, state)| state.is_none()) {
            return Err(SiteError::Untended { node: node.clone() });
        }
        let record = Successor { follows_loss: !has_own_key, ..Successor::create(&files)? };
        let record = serde_json::to_vec(&record).expect("a record of strings");
        HostSite::open(&install::options_of_services(host)?)?.store().put(RecordKind::Site, RECORD, &record)?;
    }
    await_end(host)
}

/// Waits for the end of a replacement, as long as any host takes a step.
pub(crate) fn await_end(host: &Host) -> Result<(), SiteError> {
    let files = SiteFiles::new(&host.root);
    let mut awaited = Vec::new();
    let mut last_progress = Instant::now();
    while last_progress.elapsed() < PATIENCE {
        wait::pause(LOOK_INTERVAL);
        // etcd restarts on each host in turn.
        let Ok(roster) = install::read_roster(host) else { continue };
        let handover = Memory::read(&files)?.handover.and_then(|handover| handover.authority());
        let Some(next) = handover.or_else(|| successor(&roster)) else { return Ok(()) };
        let laggards = laggards(&roster, &next);
        if laggards != awaited {
            last_progress = Instant::now();
            awaited = laggards;
        }
    }
    Err(SiteError::AuthorityWaits { nodes: awaited })
}

/// Whether no host of the site has the authority's key, as after a recovery on a host for storage only.
pub fn is_needed(host: &Host) -> Result<bool, SiteError> {
    Ok(!secrets::has_authority(&SiteFiles::new(&host.root))? && !has_signer(&install::read_roster(host)?))
}

/// Whether a replacement has begun and not ended.
pub fn is_under_way(store: &mut dyn SiteStore) -> Result<bool, SiteError> {
    Ok(store.get(RecordKind::Site, RECORD)?.is_some())
}

/// The authority that is replacing the present one.
pub(crate) fn successor(roster: &Roster) -> Option<Certificate> {
    Successor::of(&roster.dump)?.authority.certificate()
}

/// The nodes for which a replacement of the authority waits. Empty if none is under way.
pub fn awaited(dump: Dump) -> Vec<NodeName> {
    let Ok(roster) = Roster::of(dump) else { return Vec::new() };
    successor(&roster).map(|next| laggards(&roster, &next)).unwrap_or_default()
}

/// Takes this host's steps, as far as the other hosts allow.
pub(crate) fn advance(
    files: &SiteFiles,
    node: &SiteNode,
    roster: &Roster,
    store: &mut dyn SiteStore,
) -> Result<(), SiteError> {
    let memory = Memory::read(files)?;
    if let Some(handover) = &memory.handover {
        return handover.advance(files, node, roster, store);
    }
    let (Some(record), Some(next)) = (Successor::of(&roster.dump), successor(roster)) else { return Ok(()) };
    let is_signed = !memory.demands_signatures || record.is_signed(&next, roster, files)?;
    // Only a host with the wrapping key can have made a record that opens.
    let authority = match record.open(files) {
        Ok(authority) if secrets::has_authority(files)? || record.follows_loss || !has_signer(roster) => {
            Some(authority)
        }
        Err(SiteError::SuccessorUnopened { .. }) if !is_signed && secrets::has_authority(files)? => {
            log::warn!("etcd has named a next authority that no key of the site has signed, which is dropped");
            return Ok(store.remove(RecordKind::Site, RECORD)?);
        }
        Err(error) if record.authority.has_key() && secrets::has_authority(files)? => return Err(error),
        _ if !is_signed => return Err(SiteError::SuccessorUnsigned),
        _ => None,
    };
    if !is_signed {
        // A host of release 0.9.0 has made the record.
        let signed = record.signed(&next, files)?;
        store.put(RecordKind::Site, RECORD, &serde_json::to_vec(&signed).expect("a record of strings"))?;
    }
    take_steps(files, roster, store, &next, || {
        let Some(authority) = authority else { return Ok(()) };
        secrets::write_authority(files, &authority)?;
        renew::renew_own(files, node)
    })
}

/// Takes the steps towards the `next` authority. `certify` gives this host its certificate, unless another host does that.
fn take_steps(
    files: &SiteFiles,
    roster: &Roster,
    store: &mut dyn SiteStore,
    next: &Certificate,
    certify: impl FnOnce() -> Result<(), SiteError>,
) -> Result<(), SiteError> {
    let step = step_of_site(roster, next);
    trust::add(files, next)?;
    if step >= Step::Certify && !secrets::own_certificate(files)?.is_from(next) {
        certify()?;
    }
    if step >= Step::Distrust && secrets::own_certificate(files)?.is_from(next) {
        trust::set(files, slice::from_ref(next))?;
    }
    if step == Step::Done {
        store.remove(RecordKind::Site, RECORD)?;
        log::info!("all hosts trust only the new authority");
    }
    Ok(())
}

impl Handover {
    /// Whether an interrupted command has given this host a new authority.
    fn has_begun(files: &SiteFiles) -> Result<bool, SiteError> {
        let present = secrets::certificate_of(&secrets::read_authority(files)?);
        let begun = Memory::read(files)?.handover.and_then(|handover| handover.authority());
        Ok(begun.is_some_and(|next| next.key_id == present.key_id))
    }

    /// Gives this host a new authority.
    pub fn begin(host: &Host) -> Result<(), SiteError> {
        let files = SiteFiles::new(&host.root);
        let _lock = files.lock()?;
        let present = secrets::read_authority(&files)?;
        let authority = Authority::create(Life::from_now(SystemTime::now(), AUTHORITY_LIFE))?;
        let next = secrets::certificate_of(&authority);
        let record = Successor {
            signature: Some(present.sign_statement(&statement(&next))?),
            authority: WrappedPem::without_key(next.pem),
            follows_loss: false,
            proof: None,
        };
        let handover = Handover { record: serde_json::to_string(&record).expect("a record of strings") };
        Memory::change(&files, |memory| memory.handover = Some(handover))?;
        secrets::write_authority(&files, &authority)
    }

    /// The certificate of the next authority.
    pub fn authority(&self) -> Option<Certificate> {
        serde_json::from_str::<Successor>(&self.record).ok()?.authority.certificate()
    }

    /// When the next authority was made.
    pub fn begin_time(&self) -> Option<SystemTime> {
        Some(self.authority()?.life.begin)
    }

    /// The other hosts that still lack their certificates from the next authority.
    pub fn uncertified(&self, roster: &Roster) -> Vec<NodeName> {
        let Some(next) = self.authority() else { return Vec::new() };
        let lacking = roster.states().filter(|(_, state)| state.as_ref().is_none_or(|state| !state.has_next(&next)));
        lacking.map(|(name, _)| name.clone()).collect()
    }

    fn advance(
        &self,
        files: &SiteFiles,
        node: &SiteNode,
        roster: &Roster,
        store: &mut dyn SiteStore,
    ) -> Result<(), SiteError> {
        let Some(next) = self.authority() else { return Ok(()) };
        let has_key =
            secrets::read_authority(files).is_ok_and(|own| secrets::certificate_of(&own).key_id == next.key_id);
        let staged = NodeCertificate::read(&files.next_certificate())?;
        let is_certified = secrets::own_certificate(files)?.is_from(&next);
        if !has_key && staged.is_none() && !is_certified {
            // The command was interrupted, or this host's keys are shut.
            return Ok(());
        }
        let stored = roster.dump.record(RecordKind::Site, RECORD);
        if stored != Some(&self.record) {
            if trust::trusted(files)? == [next.clone()] {
                files::remove_folder(&files.next_certificate())?;
                return Memory::change(files, |memory| memory.handover = None).map(drop);
            }
            store.put(RecordKind::Site, RECORD, self.record.as_bytes())?;
        }
        take_steps(files, roster, store, &next, || match staged {
            Some(certificate) => install::install_certificate(files, &certificate),
            None => renew::renew_own(files, node),
        })
    }
}

fn statement(next: &Certificate) -> String {
    format!("next authority {}", next.key_id)
}

fn has_signer(roster: &Roster) -> bool {
    roster.states().any(|(_, state)| state.is_some_and(|state| state.can_sign))
}

fn step_of_site(roster: &Roster, next: &Certificate) -> Step {
    roster.states().map(|(_, state)| step_of_host(state, next)).min().unwrap_or(Step::Trust)
}

/// The step that a host has to take next.
fn step_of_host(state: Option<HostState>, next: &Certificate) -> Step {
    match state.filter(|state| state.trusts.contains(&next.key_id)) {
        None => Step::Trust,
        Some(state) if !state.certificate().is_some_and(|own| own.is_from(next)) => Step::Certify,
        Some(state) if state.trusts.len() > 1 => Step::Distrust,
        Some(_) => Step::Done,
    }
}

fn laggards(roster: &Roster, next: &Certificate) -> Vec<NodeName> {
    let step = step_of_site(roster, next);
    let behind = roster.states().filter(|(_, state)| step_of_host(state.clone(), next) == step);
    behind.map(|(name, _)| name.clone()).collect()
}

impl Successor {
    fn of(dump: &Dump) -> Option<Successor> {
        serde_json::from_str(dump.record(RecordKind::Site, RECORD)?).ok()
    }

    fn create(files: &SiteFiles) -> Result<Successor, SiteError> {
        let authority = Authority::create(Life::from_now(SystemTime::now(), AUTHORITY_LIFE))?;
        let ring = load_ring(&files.wrapping_key())?;
        let authority = WrappedPem::new(&ring.present, secrets::certificate_of(&authority).pem, &authority.key());
        let next = authority.certificate().expect("a certificate that sealblk has made");
        Successor { authority, follows_loss: false, signature: None, proof: None }.signed(&next, files)
    }

    /// Adds the signatures of the keys that this host has.
    fn signed(mut self, next: &Certificate, files: &SiteFiles) -> Result<Successor, SiteError> {
        let statement = statement(next);
        if let Ok(present) = secrets::read_authority(files) {
            self.signature = Some(present.sign_statement(&statement)?);
        }
        self.proof = Some(recovery_proof::sign(&load_ring(&files.wrapping_key())?.present, statement.as_bytes())?);
        Ok(self)
    }

    fn is_signed(&self, next: &Certificate, roster: &Roster, files: &SiteFiles) -> Result<bool, SiteError> {
        let statement = statement(next);
        if trust::trusted(files)?.contains(next) || trust::is_signed(files, &statement, self.signature.as_deref())? {
            return Ok(true);
        }
        let Some(proof) = &self.proof else { return Ok(false) };
        recovery_proof::is_by_endorsed_key(statement.as_bytes(), proof, roster, files)
    }

    fn open(&self, files: &SiteFiles) -> Result<Authority, SiteError> {
        let key = self.authority.open(&load_ring(&files.wrapping_key())?);
        let key = key.ok_or_else(|| SiteError::SuccessorUnopened { file: files.wrapping_key() })?;
        Ok(Authority::from_pem(&self.authority.certificate, &key)?)
    }
}

pub(crate) const RECORD: &str = "next-authority";
/// How long the command waits for the next step of any host.
const PATIENCE: Duration = Duration::from_secs(120);
const LOOK_INTERVAL: Duration = Duration::from_secs(1);

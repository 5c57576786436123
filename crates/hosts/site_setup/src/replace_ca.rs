//! Replaces the site's authority while the disks run.
//!
//! The command only stores the successor. The [service](crate::tend) of each host then takes three steps, each when all
//! hosts have taken the one before: it trusts the successor, gets a certificate from it, and ends the trust in all others.

use std::thread;
use std::time::{Duration, Instant, SystemTime};

use serde::{Deserialize, Serialize};

use crate::host_state::HostState;
use crate::record::HostRecord;
use crate::roster::Roster;
use crate::secrets::{self, AUTHORITY_LIFE};
use crate::wrapped_pem::WrappedPem;
use crate::{SiteError, SiteFiles, SiteNode, install, renew, trust};
use host_disks::Host;
use manager::site::hosts::HostSite;
use manager::wrapped_keys::load_ring;
use model::NodeName;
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
    HostRecord::member(&files)?;
    let roster = install::read_roster(host)?;
    if !secrets::has_authority(&files)? && has_signer(&roster) {
        return Err(SiteError::NoAuthority { file: host.root.authority_key() });
    }
    host_disks::wrapping::required_ring(host)?;
    if successor(&roster).is_none() {
        if let Some((node, _)) = roster.states().find(|(_, state)| state.is_none()) {
            return Err(SiteError::Untended { node: node.clone() });
        }
        let record = Successor { follows_loss: !has_signer(&roster), ..Successor::create(&files)? };
        let record = serde_json::to_vec(&record).expect("a record of strings");
        HostSite::open(&install::options_of_services(host)?)?.store().put(RecordKind::Site, RECORD, &record)?;
    }
    let mut awaited = Vec::new();
    let mut last_progress = Instant::now();
    while last_progress.elapsed() < PATIENCE {
        thread::sleep(LOOK_INTERVAL);
        // etcd restarts on each host in turn.
        let Ok(roster) = install::read_roster(host) else { continue };
        let Some(next) = successor(&roster) else { return Ok(()) };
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
    let (Some(record), Some(next)) = (Successor::of(&roster.dump), successor(roster)) else { return Ok(()) };
    // Only a host with the wrapping key can have made a record that opens.
    let authority = if secrets::has_authority(files)? {
        Some(record.open(files)?)
    } else if record.follows_loss || !has_signer(roster) {
        record.open(files).ok()
    } else {
        None
    };
    let step = step_of_site(roster, &next);
    trust::add(files, &next)?;
    if step >= Step::Certify
        && let Some(authority) = authority
        && !secrets::own_certificate(files)?.is_from(&next)
    {
        secrets::write_authority(files, &authority)?;
        renew::renew_own(files, node)?;
        log::info!("this host has a certificate from the new authority");
    }
    if step >= Step::Distrust && secrets::own_certificate(files)?.is_from(&next) {
        trust::set(files, &[next])?;
    }
    if step == Step::Done {
        store.remove(RecordKind::Site, RECORD)?;
        log::info!("all hosts trust only the new authority");
    }
    Ok(())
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
        Ok(Successor { authority, follows_loss: false })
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

//! The places in which a site has wrapped keys, besides its etcd: the targets of all hosts, and the drives of all nodes.
//!
//! Invariant: a target is in the [site's list](SiteTarget) before the state of a host stops naming it.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use uuid::Uuid;

use crate::earlier_hosts::{self, EarlierHost};
use crate::host_state::HostState;
use crate::news::News;
use crate::roster::Roster;
use crate::{SiteError, install};
use backup::{Target, key_objects};
use host_disks::Host;
use host_disks::wrapping::ledger::{KnownTarget, Ledger};
use host_disks::wrapping::site_targets::SiteTarget;
use manager::ManagerError;
use manager::site::hosts::HostSite;
use model::NodeName;
use view_store::site::{RecordKind, SiteStore};

/// Takes over the targets that no host has any more, as far as this host reaches them: at their places, or as one of `given`.
pub fn adopt_targets(host: &Host, given: &[Target]) -> Result<(), SiteError> {
    let ledger = Ledger::of(&host.root);
    let own = ledger.targets()?;
    for orphan in orphans(&install::read_roster(host)?) {
        if own.iter().any(|known| known.label == orphan.target.label) {
            continue;
        }
        if let Some(found) = find(orphan.target, given)? {
            ledger.change(|entries| entries.enter(found))?;
        }
    }
    Ok(())
}

fn find(wanted: KnownTarget, given: &[Target]) -> Result<Option<KnownTarget>, SiteError> {
    for target in given {
        if key_objects::labels(target).map_err(ManagerError::from)?.contains(&wanted.label) {
            return Ok(Some(KnownTarget { place: target.place().to_string(), ..wanted }));
        }
    }
    Ok(wanted.open().is_ok().then_some(wanted))
}

/// Stops waiting for the targets at a place that this host does not have. Returns whether there were any.
pub fn give_up_targets(host: &Host, place: &str) -> Result<bool, SiteError> {
    let roster = install::read_roster(host)?;
    let ledger = Ledger::of(&host.root).read()?;
    let mut site = HostSite::open(&install::options_of_services(host)?)?;
    let of_own = all(&roster).into_values().filter(|one| ledger.given_up.contains(&one.target.label));
    let meant = of_own.chain(orphans(&roster).into_iter().filter(|one| one.target.place == place));
    let mut is_known = false;
    for target in meant.filter(|one| !ledger.targets.iter().any(|own| own.target.label == one.target.label)) {
        is_known |= target.target.place == place;
        SiteTarget { is_given_up: true, ..target }.store(site.store())?;
    }
    // Release 0.9.0 waits for the targets in these states.
    for node in roster.removed() {
        let Some(mut state) = HostState::of(&roster.dump, node) else { continue };
        if let Some(keys) = &mut state.keys
            && keys.targets.extract_if(.., |target| target.place == place).count() > 0
        {
            state.store(site.store(), node)?;
        }
    }
    Ok(is_known)
}

/// A drive that no rotation reaches.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub enum UnreachedDrive {
    OfRemoved(NodeName),
    /// Another host has become this node.
    OfReplaced(NodeName),
}

impl UnreachedDrive {
    pub fn node(&self) -> &NodeName {
        let (UnreachedDrive::OfRemoved(node) | UnreachedDrive::OfReplaced(node)) = self;
        node
    }
}

impl fmt::Display for UnreachedDrive {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            UnreachedDrive::OfRemoved(node) => write!(f, "the drive of the removed node {node}"),
            UnreachedDrive::OfReplaced(node) => write!(f, "the drive of the earlier host of {node}"),
        }
    }
}

/// The drives that have left the site, and that a user has not given up.
pub fn unreached_drives(host: &Host) -> Result<Vec<UnreachedDrive>, SiteError> {
    let roster = install::read_roster(host)?;
    let removed = roster.removed().filter(|node| !is_drive_given_up(&roster, node)).cloned();
    let replaced = EarlierHost::replaced(&roster).into_iter().map(|one| UnreachedDrive::OfReplaced(one.node));
    let drives: BTreeSet<UnreachedDrive> = removed.map(UnreachedDrive::OfRemoved).chain(replaced).collect();
    Ok(Vec::from_iter(drives))
}

/// Notes that nobody needs the drive of a removed node, or those of a node's earlier hosts.
pub fn give_up_drive(host: &Host, node: &NodeName) -> Result<(), SiteError> {
    let roster = install::read_roster(host)?;
    if !roster.nodes.contains_key(node) {
        return Err(SiteError::UnknownNode { node: node.clone() });
    }
    let mut site = HostSite::open(&install::options_of_services(host)?)?;
    if roster.removed().any(|removed| removed == node) {
        site.store().put(RecordKind::Site, &drive_record(node), b"{}")?;
    } else if !EarlierHost::replaced(&roster).iter().any(|one| one.node == *node) {
        log::warn!("{node} is not removed, and has no earlier host whose drive could be given up");
    }
    earlier_hosts::give_up(site.store(), node)
}

pub(crate) fn is_drive_given_up(roster: &Roster, node: &NodeName) -> bool {
    roster.dump.record(RecordKind::Site, &drive_record(node)).is_some()
}

/// The revision of etcd now.
pub fn revision(host: &Host) -> Result<i64, SiteError> {
    Ok(install::read_roster(host)?.dump.revision)
}

/// The hosts for storage only that do not say that their drives have this revision of etcd. The other hosts check that themselves.
pub fn outdated_drives(host: &Host, revision: i64) -> Result<Vec<NodeName>, SiteError> {
    let roster = install::read_roster(host)?;
    let without_keys = roster.states().filter(|(_, state)| state.as_ref().is_none_or(|state| state.keys.is_none()));
    let mut nodes: Vec<NodeName> = without_keys.map(|(node, _)| node.clone()).collect();
    let answers = News::ask_each(host, &roster, nodes.clone())?;
    nodes.retain(|node| !answers.get(node).is_some_and(|news| news.has_on_drive(revision)));
    Ok(nodes)
}

/// Enters the targets that the states of hosts name, and takes back what a user has given up and a host has again.
pub(crate) fn update(host: &Host, roster: &Roster, store: &mut dyn SiteStore) -> Result<(), SiteError> {
    let listed = listed(roster);
    // The status names a ledger that cannot be read.
    let own = Ledger::of(&host.root).read().unwrap_or_default().targets;
    for (label, target) in all(roster) {
        let is_back =
            target.is_given_up && own.iter().any(|one| one.target.label == label && one.wrapped_with.is_some());
        if is_back || !listed.contains_key(&label) {
            SiteTarget { is_given_up: false, ..target }.store(store)?;
        }
    }
    for node in roster.present().filter(|node| is_drive_given_up(roster, node)) {
        store.remove(RecordKind::Site, &drive_record(node))?;
    }
    Ok(())
}

/// The targets that are not given up, and that no host of the site has.
pub(crate) fn orphans(roster: &Roster) -> Vec<SiteTarget> {
    let states = roster.states().filter_map(|(_, state)| state?.keys);
    let kept: BTreeSet<Uuid> = states.flat_map(|keys| keys.targets).map(|target| target.label).collect();
    all(roster).into_values().filter(|one| !one.is_given_up && !kept.contains(&one.target.label)).collect()
}

/// The list, and what only the states of hosts name so far.
fn all(roster: &Roster) -> BTreeMap<Uuid, SiteTarget> {
    let mut targets = listed(roster);
    for node in roster.nodes.keys() {
        let keys = HostState::of(&roster.dump, node).and_then(|state| state.keys);
        for target in keys.into_iter().flat_map(|keys| keys.targets) {
            targets.entry(target.label).or_insert(SiteTarget { target, node: node.clone(), is_given_up: false });
        }
    }
    targets
}

fn listed(roster: &Roster) -> BTreeMap<Uuid, SiteTarget> {
    let records = roster.dump.records(RecordKind::Site);
    let targets = records.filter_map(|(name, content)| SiteTarget::parse(name, content.as_bytes()));
    targets.map(|one| (one.target.label, one)).collect()
}

fn drive_record(node: &NodeName) -> String {
    format!("given-up-{node}")
}

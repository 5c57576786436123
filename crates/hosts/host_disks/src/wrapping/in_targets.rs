//! The copy of the list of targets in each target. A host that is recovered from one target learns of the others.
//!
//! Whoever can write to a target can add to that list. So a host never opens a target that it has only heard of: it names it.

use std::collections::BTreeSet;

use uuid::Uuid;

use super::ledger::{KnownTarget, Ledger};
use super::site_targets::SiteTarget;
use super::{required_ring, with_own_defaults};
use crate::{DiskError, Host};
use backup::Target;
use backup::key_objects::{self, OtherTarget};
use keys::ring::KeyRing;
use manager::ManagerError;
use manager::wrapped_keys::site_of;

/// Calls [`update`] for each target of this host that is there.
pub(super) fn update_all(host: &Host) {
    for known in Ledger::of(&host.root).targets().unwrap_or_default() {
        if let Err(error) = known.open().and_then(|target| update(host, &target)) {
            log::debug!("{}: {error}", known.place);
        }
    }
}

/// Enters the targets that a target names for this host's wrapping keys, and lets it name all that the host knows.
pub(super) fn update(host: &Host, target: &Target) -> Result<(), DiskError> {
    let ring = required_ring(host)?.with_loaded()?;
    let mut named = key_objects::other_targets(target).map_err(ManagerError::from)?;
    named.retain(|one| one.wrapping_key.parse().is_ok_and(|id| ring.has(id)));
    // The status reports a store that does not answer.
    let of_site = of_site(host).unwrap_or_default();
    let ledger = Ledger::of(&host.root);
    let is_of_site = |label: Uuid| of_site.iter().any(|one| one.target.label == label);
    ledger.change(|entries| {
        for one in &named {
            let is_own = entries.targets.iter().any(|entry| entry.target.label == one.label);
            if !is_own && !entries.given_up.contains(&one.label) {
                entries.heard_of.insert(KnownTarget { place: one.place.clone(), label: one.label });
            }
        }
        entries.heard_of.retain(|one| !is_of_site(one.label));
    })?;
    let entries = ledger.read()?;
    let mut known: BTreeSet<KnownTarget> = entries.heard_of;
    known.extend(entries.targets.into_iter().map(|entry| entry.target));
    known.extend(of_site.iter().filter(|one| !one.is_given_up).map(|one| one.target.clone()));
    let mut given_up = entries.given_up;
    given_up.extend(of_site.iter().filter(|one| one.is_given_up).map(|one| one.target.label));
    // A target may take no writes, or no deletions. Its own backups do not depend on the list.
    if let Err(error) = write(target, &ring, &named, &known, &given_up) {
        log::debug!("{} does not learn of the other targets: {error}", target.place());
    }
    Ok(())
}

/// Adds the `known` targets that are not `named` yet, and takes out those that are given up.
fn write(
    target: &Target,
    ring: &KeyRing,
    named: &[OtherTarget],
    known: &BTreeSet<KnownTarget>,
    given_up: &BTreeSet<Uuid>,
) -> Result<(), ManagerError> {
    let wrapping_key = ring.id().to_string();
    let mut labels = key_objects::labels(target)?;
    labels.extend(named.iter().filter(|one| one.wrapping_key == wrapping_key).map(|one| one.label));
    for one in known.iter().filter(|one| labels.insert(one.label)) {
        OtherTarget { wrapping_key: wrapping_key.clone(), label: one.label, place: one.place.clone() }.store(target)?;
    }
    for one in named.iter().filter(|one| given_up.contains(&one.label)) {
        if !known.iter().any(|known| known.label == one.label) {
            one.delete(target)?;
        }
    }
    Ok(())
}

pub(super) fn of_site(host: &Host) -> Result<Vec<SiteTarget>, DiskError> {
    let Some(mut site) = site_of(&with_own_defaults(host).options)? else { return Ok(Vec::new()) };
    Ok(SiteTarget::read_all(&mut *site)?)
}

//! Which wrapping key a site has, by the states of its hosts.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::dump_file::DumpFile;
use crate::record::{HostRecord, Stage};
use crate::roster::Roster;
use crate::{SiteError, SiteFiles, install};
use crypto::wrap::Wrapping;
use crypto::xts::XtsKey;
use host_disks::wrapping::ledger::{Entries, Ledger};
use host_disks::{Host, wrapping};
use keys::ring::KeyId;
use view_store::dump::Dump;
use view_store::site::{RecordKind, SiteStore};

/// A wrapping key that a site needs, and a host lacks.
pub struct MissingKey {
    pub id: KeyId,
    /// When a user has last saved or loaded its file, in seconds since 1970.
    pub saved_s: Option<u64>,
}

/// Whether some host of the site has this key as its present one, and no host has replaced it.
pub fn is_present(host: &Host, key: KeyId) -> Result<bool, SiteError> {
    Ok(SiteKeyIds::of(&install::read_roster(host)?).present.contains(&key))
}

/// The keys of the site in a dump that this host has not even loaded.
pub(crate) fn missing(host: &Host, dump: &Dump) -> Result<Vec<MissingKey>, SiteError> {
    let ring = wrapping::ring(host)?.map(|ring| ring.with_loaded()).transpose()?;
    let present = SiteKeyIds::of(&Roster::of(dump.clone())?).present;
    let missing = present.into_iter().filter(|&id| !ring.as_ref().is_some_and(|ring| ring.has(id)));
    Ok(missing.map(|id| MissingKey { id, saved_s: saved_s(dump, id) }).collect())
}

/// Fails if a user has given this host the key of the site in a dump, and one that the dump does not know, in no order. That one may
/// be of a later rotation, which the recovery must not undo.
pub(crate) fn check_order(host: &Host, dump: &Dump) -> Result<(), SiteError> {
    // A host whose keys are shut, or damaged, still recovers the site.
    let Ok(Some(ring)) = wrapping::ring(host) else { return Ok(()) };
    let ids = SiteKeyIds::of(&Roster::of(dump.clone())?);
    let Entries { mut replaced, outranked, .. } = Ledger::of(&host.root).read().unwrap_or_default();
    replaced.extend(outranked.into_iter().chain(ring.earlier_ids()));
    replaced.remove(&ring.id());
    let Ok(ring) = ring.with_loaded() else { return Ok(()) };
    let unordered = || ring.keys().map(KeyId::of).filter(|id| !replaced.contains(id));
    let of_site = unordered().find(|id| ids.present.contains(id));
    let unknown = unordered().find(|&id| !ids.all().any(|known| known == id) && saved_s(dump, id).is_none());
    match of_site.zip(unknown) {
        Some((of_site, other)) => Err(SiteError::UnclearKeyOrder { of_site, other }),
        None => Ok(()),
    }
}

/// Whether this host is no node, and has the drive of one, which needs one of the host's keys. No rotation reaches that drive.
pub fn awaits_recovery(host: &Host) -> Result<bool, SiteError> {
    let is_node = match HostRecord::read(&SiteFiles::new(&host.root))? {
        Some(record) => record.stage == Stage::Member,
        // A site that is kept by hand has only its store in the defaults.
        None => manager::wrapped_keys::site_of(&host.options).map_err(host_disks::DiskError::from)?.is_some(),
    };
    if is_node {
        return Ok(false);
    }
    let Some(file) = DumpFile::of_node(&host.root.replica_root())? else { return Ok(false) };
    let ring = wrapping::required_ring(host)?.with_loaded()?;
    Ok(SiteKeyIds::of(&Roster::of(file.dump)?).all().any(|id| ring.has(id)))
}

/// Gives this host the keys of the site in a dump, as far as a user has loaded them.
pub(crate) fn take_from_loaded(host: &Host, dump: &Dump) -> Result<(), SiteError> {
    let Some(ring) = wrapping::ring(host)? else { return Ok(()) };
    let ids = SiteKeyIds::of(&Roster::of(dump.clone())?);
    let own = wrapping::required_ring(host)?;
    let ring = ring.with_loaded()?;
    // A dump may lag behind the rotation that this host has begun.
    let is_ahead = ids.present.iter().all(|id| own.earlier_ids().contains(id));
    if is_ahead {
        return Ok(());
    }
    let Some(present) = ids.present.iter().find_map(|&id| ring.get(id)) else { return Ok(()) };
    let Entries { replaced, outranked, .. } = Ledger::of(&host.root).read()?;
    let id = KeyId::of(present);
    if id != own.id() && (replaced.contains(&id) || outranked.contains(&id)) {
        let mut missed = ids.all().filter(|&id| !own.has(id)).filter_map(|id| ring.get(id));
        return Ok(missed.try_for_each(|key| wrapping::add_earlier(host, key))?);
    }
    for earlier in ids.earlier.iter().filter(|&&id| !own.has(id)).filter_map(|&id| ring.get(id)) {
        wrapping::replace(host, earlier)?;
    }
    Ok(wrapping::replace(host, present)?)
}

/// The record that says when a key was saved.
#[derive(PartialEq, Serialize, Deserialize)]
pub(crate) struct Saving {
    pub time_s: u64,
    /// The time, wrapped under that key. A node without the key could otherwise silence the warning of an unsaved key.
    voucher: Vec<u8>,
}

impl Saving {
    pub fn new(key: &XtsKey, time_s: u64) -> Saving {
        let wrapping = Wrapping { key, volume: Uuid::nil(), context: b"saved" };
        Saving { time_s, voucher: wrapping.wrap(&u128::from(time_s).to_be_bytes()) }
    }

    /// Reads the record of a key, if a holder of the key has stored it.
    pub fn read(dump: &Dump, key: &XtsKey) -> Option<Saving> {
        Saving::unchecked(dump, KeyId::of(key)).filter(|saving| *saving == Saving::new(key, saving.time_s))
    }

    pub fn store(&self, store: &mut dyn SiteStore, key: KeyId) -> Result<(), SiteError> {
        let content = serde_json::to_vec(self).expect("a record of numbers");
        Ok(store.put(RecordKind::Site, &Saving::record(key), &content)?)
    }

    fn unchecked(dump: &Dump, key: KeyId) -> Option<Saving> {
        serde_json::from_str(dump.record(RecordKind::Site, &Saving::record(key))?).ok()
    }

    fn record(key: KeyId) -> String {
        format!("saved-{key}")
    }
}

fn saved_s(dump: &Dump, key: KeyId) -> Option<u64> {
    Saving::unchecked(dump, key).map(|saving| saving.time_s)
}

/// The keys of a site's hosts.
pub(crate) struct SiteKeyIds {
    /// One key, unless the hosts disagree.
    pub present: BTreeSet<KeyId>,
    /// The keys that a rotation is replacing.
    pub earlier: BTreeSet<KeyId>,
}

impl SiteKeyIds {
    pub fn of(roster: &Roster) -> SiteKeyIds {
        let states: Vec<_> = roster.states().filter_map(|(_, state)| state?.keys).collect();
        let earlier: BTreeSet<KeyId> = states.iter().flat_map(|keys| keys.earlier.iter().copied()).collect();
        let present = states.iter().map(|keys| keys.present).filter(|id| !earlier.contains(id)).collect();
        SiteKeyIds { present, earlier }
    }

    pub fn all(&self) -> impl Iterator<Item = KeyId> {
        self.present.iter().chain(&self.earlier).copied()
    }
}

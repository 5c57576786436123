//! The keys that the thief of a host has: its wrapping keys, and each key that one of them has wrapped.
//!
//! A restore can bring such a key back at any time, so the [ledger](super::ledger) keeps their ids for good.

use std::collections::BTreeSet;
use std::path::Path;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::ledger::Ledger;
use super::ring;
use crate::error::not_changed;
use crate::files::key_in;
use crate::{DiskError, Host};
use backup::{Archive, Target};
use crypto::xts::XtsKey;
use keys::ring::{KeyId, KeyRing};
use manager::installed::DiskFile;
use manager::wrapped_keys::{archive, folder};
use manager::{ManagerError, settings_edit, shared_settings};
use view_store::site::{RecordKind, SiteStore};

/// The ids of the stolen keys.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct StolenKeys {
    pub wrapping: BTreeSet<KeyId>,
    pub of_disks: BTreeSet<KeyId>,
}

/// The stolen wrapping keys that this host still has. They show which other keys the thief has.
pub struct StolenRing {
    ring: KeyRing,
    ledger: Ledger,
}

impl StolenKeys {
    pub fn of(host: &Host) -> Result<StolenKeys, DiskError> {
        Ok(Ledger::of(&host.root).read()?.stolen)
    }

    pub fn is_empty(&self) -> bool {
        *self == StolenKeys::default()
    }

    /// Adds the keys of another list.
    pub fn include(&mut self, other: &StolenKeys) {
        self.wrapping.extend(&other.wrapping);
        self.of_disks.extend(&other.of_disks);
    }

    /// Whether the key of a disk is stolen, as far as this host's files tell.
    pub fn has_key_of(&self, disk: &DiskFile, ring: Option<&KeyRing>) -> bool {
        if self.of_disks.is_empty() || disk.is_read_only {
            return false;
        }
        let in_folder = || Some(KeyId::of(&folder::get(ring?, disk.dir.as_ref()?).ok()??.key));
        key_in_file(disk).or_else(in_folder).is_some_and(|id| self.of_disks.contains(&id))
    }

    /// The volumes of a site whose records have stolen keys.
    pub fn volumes_in(&self, site: &mut dyn SiteStore, ring: &KeyRing) -> Result<BTreeSet<Uuid>, DiskError> {
        let mut keys = keys_in(site, ring)?;
        keys.retain(|(_, id)| self.of_disks.contains(id));
        Ok(keys.into_iter().map(|(volume, _)| volume).collect())
    }
}

/// Notes that a thief has the wrapping keys of this host and the `others`, and the keys of this host's disks.
pub fn note_theft(host: &Host, others: &BTreeSet<KeyId>) -> Result<(), DiskError> {
    let Some(ring) = ring(host)? else { return Ok(()) };
    let ring = ring.with_loaded()?;
    let wrapping = ring.keys().map(KeyId::of).chain(others.iter().copied()).collect();
    note(host, &StolenKeys { wrapping, of_disks: keys_of_disks(host)? })?;
    doubt_commands(host)
}

/// Turns the commands of this host's disks with copies into proposals. The thief could have vouched for them before they came here.
fn doubt_commands(host: &Host) -> Result<(), DiskError> {
    for disk in host.disks()?.iter().filter(|disk| disk.is_replicated()) {
        let changes = shared_settings::doubt_commands(disk);
        if !changes.is_empty() {
            settings_edit::rewrite(&disk.file, &changes).map_err(not_changed(&disk.file))?;
            log::warn!(
                "the commands in {} are comments now: take the comment off those that are yours",
                disk.file.display()
            );
        }
    }
    Ok(())
}

/// Notes the stolen wrapping keys of a site that this host joins. If the host still uses one, or has
/// had one among its `former` keys, its disks' keys are stolen, too.
pub fn note_missed_thefts(host: &Host, wrapping_keys: &BTreeSet<KeyId>, former: &[KeyId]) -> Result<(), DiskError> {
    if wrapping_keys.is_empty() {
        return Ok(());
    }
    // The join may be what mends a damaged key.
    if ring(host).ok().flatten().is_some_and(|ring| wrapping_keys.contains(&ring.id())) {
        return note_theft(host, wrapping_keys);
    }
    let known = StolenKeys::of(host)?.wrapping;
    let has_missed_one = former.iter().any(|id| wrapping_keys.contains(id) && !known.contains(id));
    let of_disks = if has_missed_one { keys_of_disks(host)? } else { BTreeSet::new() };
    note(host, &StolenKeys { wrapping: wrapping_keys.clone(), of_disks })
}

fn note(host: &Host, stolen: &StolenKeys) -> Result<(), DiskError> {
    Ledger::of(&host.root).change(|entries| entries.stolen.include(stolen))
}

/// The keys of this host's disks that a thief of its wrapping key has.
fn keys_of_disks(host: &Host) -> Result<BTreeSet<KeyId>, DiskError> {
    // The thief has had no way to a key that is kept elsewhere, unless that is wrapped.
    Ok(host.disks()?.iter().filter(|disk| !disk.has_key_elsewhere()).filter_map(key_in_file).collect())
}

/// Notes the key of a volume that comes back as stolen, if it was stored under a stolen one of these `wrapping_keys`. Returns
/// whether the key is stolen.
pub fn note_return(host: &Host, key: &XtsKey, wrapping_keys: &[KeyId]) -> Result<bool, DiskError> {
    let stolen = StolenKeys::of(host)?;
    if !wrapping_keys.iter().any(|id| stolen.wrapping.contains(id)) {
        return Ok(stolen.of_disks.contains(&KeyId::of(key)));
    }
    Ledger::of(&host.root).change(|entries| _ = entries.stolen.of_disks.insert(KeyId::of(key)))?;
    Ok(true)
}

impl StolenRing {
    /// Loads those wrapping keys of this host that are stolen. `None` if there is none.
    pub fn load(host: &Host) -> Result<Option<StolenRing>, DiskError> {
        let stolen = StolenKeys::of(host)?.wrapping;
        if stolen.is_empty() {
            return Ok(None);
        }
        let Some(all) = ring(host)? else { return Ok(None) };
        let KeyRing { file, present, earlier } = all.with_loaded()?;
        let mut keys = [present].into_iter().chain(earlier).filter(|key| stolen.contains(&KeyId::of(key)));
        let Some(present) = keys.next() else { return Ok(None) };
        let ring = KeyRing { file, present, earlier: keys.collect() };
        Ok(Some(StolenRing { ring, ledger: Ledger::of(&host.root) }))
    }

    pub fn note_keys_of_site(&self, site: &mut dyn SiteStore) -> Result<(), DiskError> {
        self.note(keys_in(site, &self.ring)?.into_iter().map(|(_, id)| id))
    }

    /// Notes the key of a folder. The rotation itself reports a record that cannot be read.
    pub(super) fn note_key_of_folder(&self, dir: &Path) -> Result<(), DiskError> {
        let found = folder::get(&self.ring, dir).ok().flatten();
        self.note(found.map(|found| KeyId::of(&found.key)))
    }

    /// The same for all backups in a target.
    pub(super) fn note_keys_of_target(&self, target: &Target) -> Result<(), DiskError> {
        let archives = Archive::all(target).map_err(ManagerError::from)?;
        let keys = archives.into_iter().filter_map(|archive| archive::get(&self.ring, archive).ok().flatten());
        self.note(keys.map(|key| KeyId::of(&key)))
    }

    fn note(&self, keys: impl IntoIterator<Item = KeyId>) -> Result<(), DiskError> {
        let keys = BTreeSet::from_iter(keys);
        self.ledger.change(|entries| entries.stolen.of_disks.extend(keys))
    }
}

fn key_in_file(disk: &DiskFile) -> Option<KeyId> {
    // A pipe would wait for its writer.
    let file = disk.key_file().filter(|file| file.is_file())?;
    Some(KeyId::of(&key_in(&file)?))
}

/// The key of each volume whose record a ring opens.
fn keys_in(site: &mut dyn SiteStore, ring: &KeyRing) -> Result<Vec<(Uuid, KeyId)>, DiskError> {
    let mut keys = Vec::new();
    for record in site.list(RecordKind::Key).map_err(ManagerError::from)? {
        if let Ok(volume) = record.name.parse()
            && let Ok(found) = ring.open(volume, &record.content)
        {
            keys.push((volume, KeyId::of(&found.key)));
        }
    }
    Ok(keys)
}

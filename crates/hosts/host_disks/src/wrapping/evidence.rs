//! Tries the wrapped keys in a target, and leaves the results for `sealblk status`, which opens no target.

use std::collections::BTreeMap;

use uuid::Uuid;

use super::ledger::{KnownTarget, Ledger};
use super::unopened::{self, OwnArchive};
use super::{ring, with_own_defaults};
use crate::nightly::record::EntriesOfTarget;
use crate::{DiskError, Host};
use admin::snapshots::now_s;
use backup::review::{Check, GivenUp, Review, review};
use backup::{Archive, BackupError, Target, key_objects};
use block_io::pass::Unwatched;
use keys::ring::KeyRing;
use manager::ManagerError;
use manager::operations::backup::BackupKey;
use manager::wrapped_keys::archive::{self, StoredKey};

/// What a command has done with the backups of a volume.
#[derive(Clone, Copy)]
pub enum ArchiveEvent {
    /// It has read them back, and so many are not whole.
    Verified { damaged: u64 },
    /// It has deleted one, or has pruned them.
    Deleted,
}

/// Brings this host's records of one archive up to date. Does nothing for a target that the host does not use.
pub fn note_archive(host: &Host, target: &Target, volume: Uuid, event: ArchiveEvent) -> Result<(), DiskError> {
    let scheduled = EntriesOfTarget::find(&host.root, target);
    if scheduled.has(volume) {
        // A later backup by hand counts only once it is checked.
        let limit_s = if matches!(event, ArchiveEvent::Deleted) { scheduled.newest_s(volume) } else { u64::MAX };
        let newest_s = newest_s(target, volume, limit_s)?;
        let damaged = match event {
            ArchiveEvent::Verified { damaged } => damaged,
            ArchiveEvent::Deleted => known_damage(Archive::new(target, volume)).map_err(ManagerError::from)?,
        };
        scheduled.change(|id, state| {
            if id == volume {
                state.damaged = damaged;
                state.newest_s = newest_s;
            }
        })?;
    }
    let known = find_in_ledger(host, target)?;
    if known.is_none() && !scheduled.has(volume) {
        return Ok(());
    }
    Look::take(host, target, Some(volume))?.store(host, &scheduled, known.as_ref())
}

/// Whether this host's records say that an archive should have a wrapped key which opens, and has none.
pub fn is_key_lost(host: &Host, target: &Target, volume: Uuid) -> bool {
    let place = target.place().to_string();
    let unopened = unopened::unopened_backups(&host.root);
    let is_unopened = unopened.iter().any(|backup| backup.volume == volume && backup.target == place);
    is_unopened || EntriesOfTarget::find(&host.root, target).key(volume) == Some(BackupKey::Broken)
}

/// Notes the scheduled disks whose newest backups a target has lost.
pub fn note_missing_archives(host: &Host, target: &Target) -> Result<(), DiskError> {
    let scheduled = EntriesOfTarget::find(&host.root, target);
    let mut newest = BTreeMap::new();
    for volume in scheduled.volumes() {
        newest.insert(volume, newest_s(target, volume, scheduled.newest_s(volume))?);
    }
    scheduled.change(|volume, state| {
        state.newest_s = state.newest_s.min(newest[&volume]);
    })
}

/// Brings this host's records of all wrapped keys in a target up to date.
pub(super) fn note_keys(host: &Host, target: &Target, known: &KnownTarget) -> Result<(), DiskError> {
    // An entry that a run adds later may be of a backup that this look has missed.
    let scheduled = EntriesOfTarget::find(&host.root, target);
    Look::take(host, target, None)?.store(host, &scheduled, Some(known))
}

fn find_in_ledger(host: &Host, target: &Target) -> Result<Option<KnownTarget>, DiskError> {
    let place = target.place().to_string();
    for entry in Ledger::of(&host.root).read()?.targets.into_iter().filter(|entry| entry.target.place == place) {
        if entry.target.is(&place, &key_objects::labels(target).map_err(ManagerError::from)?) {
            return Ok(Some(entry.target));
        }
    }
    Ok(None)
}

/// Counts the backups that lack an object, or are recorded as damaged. Reads none of their data.
pub fn known_damage(archive: Archive<'_>) -> Result<u64, BackupError> {
    let request = Review {
        check: Check::Unrecorded,
        retention: None,
        is_dry_run: true,
        now_s: now_s(),
        known_list: None,
        given_up: GivenUp::default(),
    };
    let reviewed = review(archive, request, &mut Unwatched)?;
    Ok(reviewed.kept.iter().filter(|verdict| verdict.problem.is_some()).count() as u64)
}

/// The time of the newest backup up to `limit_s` whose manifest can be read. 0 if there is none.
fn newest_s(target: &Target, volume: Uuid, limit_s: u64) -> Result<u64, ManagerError> {
    let archive = Archive::new(target, volume);
    let find = || {
        for manifest in archive.usable_manifests(&archive.backups()?) {
            let taken_s = manifest?.snapshot.taken_s;
            if taken_s <= limit_s {
                return Ok(taken_s);
            }
        }
        Ok::<_, BackupError>(0)
    };
    match find() {
        Err(_) if target.is_directory() => Ok(0),
        found => Ok(found?),
    }
}

/// The wrapped keys of a target, as they were read back.
struct Look {
    /// The one volume that was looked at. `None` for all.
    only: Option<Uuid>,
    /// The archives that have backups.
    found: BTreeMap<Uuid, Found>,
    /// The archives that could not be read.
    unseen: Vec<Uuid>,
    /// True if this host stores keys with its backups.
    stores_keys: bool,
}

/// The wrapped key of one archive.
struct Found {
    disk: String,
    key: StoredKey,
}

impl Look {
    /// Looks at a target, and does so again if a rotation has begun meanwhile.
    fn take(host: &Host, target: &Target, only: Option<Uuid>) -> Result<Look, DiskError> {
        let first_ring = ring(host)?;
        let look = Look::with_ring(host, first_ring.as_ref(), target, only)?;
        let last_ring = ring(host)?;
        if last_ring.as_ref().map(KeyRing::id) == first_ring.as_ref().map(KeyRing::id) {
            return Ok(look);
        }
        Ok(Look::with_ring(host, last_ring.as_ref(), target, only)?)
    }

    fn with_ring(
        host: &Host,
        ring: Option<&KeyRing>,
        target: &Target,
        only: Option<Uuid>,
    ) -> Result<Look, ManagerError> {
        let stores_keys = ring.is_some() && archive::are_keys_allowed(&with_own_defaults(host).options)?;
        let mut look = Look { only, found: BTreeMap::new(), unseen: Vec::new(), stores_keys };
        let archives = match only {
            Some(volume) => vec![Archive::new(target, volume)],
            None => Archive::all(target)?,
        };
        for archive in archives {
            match look.add(ring, archive) {
                Ok(()) => {}
                // A bucket would take minutes for each further failure.
                Err(error) if !target.is_directory() => return Err(error.into()),
                Err(error) => {
                    log::warn!("the wrapped key in the backups of volume {} was not tried: {error}", archive.volume);
                    look.unseen.push(archive.volume);
                }
            }
        }
        Ok(look)
    }

    fn add(&mut self, ring: Option<&KeyRing>, archive: Archive<'_>) -> Result<(), BackupError> {
        if let Some(newest) = archive.newest_usable_manifest()? {
            let key = archive::examine(ring, archive, &newest)?;
            self.found.insert(archive.volume, Found { disk: newest.disk.name, key });
        }
        Ok(())
    }

    fn covers(&self, volume: Uuid) -> bool {
        self.only.is_none_or(|only| only == volume) && !self.unseen.contains(&volume)
    }

    fn store(
        &self,
        host: &Host,
        scheduled: &EntriesOfTarget<'_>,
        known: Option<&KnownTarget>,
    ) -> Result<(), DiskError> {
        if let Some(known) = known {
            unopened::change(&host.root, |archives| self.update_archives(archives, known))?;
        }
        scheduled.change(|volume, state| state.key = self.key_after(volume, state.key))
    }

    fn key_after(&self, volume: Uuid, earlier: BackupKey) -> BackupKey {
        if !self.covers(volume) || earlier == BackupKey::Unneeded {
            return earlier;
        }
        let Some(found) = self.found.get(&volume) else { return BackupKey::Untried };
        let has_had_key =
            matches!(earlier, BackupKey::Opens(_) | BackupKey::Broken) || matches!(found.key, StoredKey::Foreign);
        found.key.as_recorded(self.stores_keys && has_had_key)
    }

    fn update_archives(&self, archives: &mut Vec<OwnArchive>, known: &KnownTarget) {
        // A drive that is away cannot be told from a target that was emptied. Its archives count again when it returns.
        for away in archives.iter_mut().filter(|one| one.target.place == known.place && one.target != *known) {
            away.is_unopened = false;
        }
        let earlier: Vec<_> = archives.extract_if(.., |one| one.target == *known && self.covers(one.volume)).collect();
        for (&volume, found) in &self.found {
            let is_own = matches!(found.key, StoredKey::Opens(_) | StoredKey::Damaged(_));
            if is_own || earlier.iter().any(|one| one.volume == volume) {
                let is_unopened = found.key.as_recorded(self.stores_keys) == BackupKey::Broken;
                archives.push(OwnArchive { target: known.clone(), volume, disk: found.disk.clone(), is_unopened });
            }
        }
    }
}

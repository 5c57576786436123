//! Brings the wrapped keys in all places up to date: adds those that are missing, and wraps those of earlier keys anew.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::PathBuf;

use uuid::Uuid;

use super::ledger::{KnownTarget, Ledger};
use super::stolen::StolenRing;
use super::{evidence, in_targets, loose_folders, on_drive, required_ring, with_own_defaults};
use crate::error::not_opened;
use crate::files::key_in;
use crate::{DiskError, Host, crash};
use admin::discovery::drive_dirs;
use backup::{Archive, BackupError, Manifest, Target, TargetPlace, key_objects};
use crypto::xts::XtsKey;
use keys::ring::{KeyId, KeyRing, without_links};
use manager::installed::{self, DiskFile};
use manager::operations::backup::Schedule;
use manager::wrapped_keys::{self, WrappedKeys, archive, folder};
use manager::{ManagerError, defaults};
use process::durable::sync_folder_of;

/// The outcome of [`wrap_all`].
#[derive(Default)]
pub struct Wrapped {
    /// The targets in which the wrapping key opens the backups of all disks but those that are `left_out`.
    pub targets: BTreeSet<String>,
    /// The targets that could not be tried.
    pub away: BTreeSet<String>,
    /// The targets of earlier hosts that only another target names.
    pub heard_of: BTreeSet<String>,
    /// The backups that the wrapping key does not open.
    pub unopened: Vec<UnopenedArchive>,
    /// The names of the disks whose backups are meant to have no wrapped key, as it is erased, or kept elsewhere.
    pub left_out: BTreeSet<String>,
    /// The folders whose wrapped keys the present wrapping key does not open.
    pub unopened_folders: BTreeSet<String>,
    /// The loose folders that could not be tried.
    pub away_folders: BTreeSet<String>,
    /// The names of this host's disks whose keys are kept elsewhere, or in a cluster.
    pub with_own_key: BTreeSet<String>,
    /// True if the defaults keep the wrapped keys out of backups.
    pub are_backups_excluded: bool,
    pub failures: Vec<Failure>,
}

impl Wrapped {
    /// Whether some backups or volumes may need another file than that of the present wrapping key.
    pub fn needs_other_files(&self) -> bool {
        !self.unopened_folders.is_empty()
            || !self.away_folders.is_empty()
            || !self.heard_of.is_empty()
            || self.unopened.iter().any(|archive| !archive.needed.is_empty())
    }
}

/// The backups of a volume that have no key under this host's wrapping key.
pub struct UnopenedArchive {
    /// The disk's name in its newest backup.
    pub disk: String,
    pub place: String,
    /// The wrapping keys that open them, each with the time by which it was saved.
    pub needed: BTreeMap<KeyId, Option<u64>>,
}

impl UnopenedArchive {
    /// Reads which wrapping keys open an archive.
    pub fn of(target: &Target, archive: Archive<'_>, disk: &str) -> Result<UnopenedArchive, BackupError> {
        let mut needed = BTreeMap::new();
        for id in archive::wrapping_keys(archive)? {
            needed.insert(id, key_objects::saved_s(target, &id.to_string())?);
        }
        Ok(UnopenedArchive { disk: disk.to_owned(), place: target.place().to_string(), needed })
    }
}

/// A place that was not brought up to date.
pub struct Failure {
    /// The disk, the directory or the target.
    pub subject: String,
    pub error: DiskError,
}

/// Brings all places up to date. A place that fails stops no other.
pub fn wrap_all(host: &Host) -> Result<Wrapped, DiskError> {
    let host = &with_own_defaults(host);
    let are_backups_excluded = !archive::are_keys_allowed(&host.options)?;
    let outcome = Wrapped { are_backups_excluded, ..Wrapped::default() };
    let ring = required_ring(host)?;
    let stolen = StolenRing::load(host)?;
    let mut pass = Pass { host, ring, stolen, disks: host.disks()?, kept_elsewhere: Vec::new(), outcome };
    let ledger = Ledger::of(&host.root);
    let id = pass.ring.id();
    let is_rotating = !pass.ring.earlier.is_empty();
    if is_rotating {
        // A command that was killed may have written the present key, which is then not durable yet.
        let file = without_links(&pass.ring.file);
        sync_folder_of(&file).map_err(not_opened(&file))?;
    }

    on_drive::update(host);
    pass.wrap_keys_of_disks();
    // Only a rotation has to wait for these. A key that is in no record does not depend on the earlier wrapping key.
    let missing = pass.outcome.failures.len();
    pass.rewrap_volumes()?;
    pass.try_folders()?;
    pass.enter_scheduled_targets(&ledger)?;
    on_drive::update(host);
    pass.note_other_files(&ledger)?;
    if pass.outcome.failures.len() == missing {
        ledger.change(|entries| entries.volumes_wrapped_with = Some(id))?;
    }

    for entry in ledger.read()?.targets {
        let known = entry.target;
        let wrapped = pass.wrap_target(&known);
        if wrapped.is_err() {
            pass.outcome.away.insert(known.place.clone());
        }
        pass.note_other_files(&ledger)?;
        match wrapped {
            Ok(()) => ledger.note_wrapped(&known, id)?,
            // A drive may be plugged in only now and then.
            Err(error) if entry.wrapped_with == Some(id) => log::debug!("{}: {error}", known.place),
            Err(error) if !is_rotating => log::warn!("backup target {}: {error}", known.place),
            Err(error) => pass.note(format!("backup target {}", known.place), Err(error)),
        }
    }
    if pass.outcome.away.is_empty() && !pass.outcome.needs_other_files() {
        ledger.change(|entries| entries.needs_other_files = false)?;
    }
    Ok(pass.outcome)
}

/// One run of [`wrap_all`].
struct Pass<'a> {
    host: &'a Host,
    ring: KeyRing,
    /// Notes each key that the thief has, before its record is wrapped anew.
    stolen: Option<StolenRing>,
    disks: Vec<DiskFile>,
    /// The volumes whose backups get no key, although a restored disk may have brought that key here.
    kept_elsewhere: Vec<Uuid>,
    outcome: Wrapped,
}

/// An archive whose key has yet to be found.
struct Lacking<'a> {
    archive: Archive<'a>,
    newest: Manifest,
    /// Why a wrapped key that may be whole was not read. A rotation has to wait for such a key.
    obstacle: Option<ManagerError>,
}

impl Pass<'_> {
    /// Lets the other hosts know of what needs another file, before they learn that this host has done its part.
    fn note_other_files(&mut self, ledger: &Ledger) -> Result<(), DiskError> {
        self.outcome.heard_of = ledger.read()?.heard_of.into_iter().map(|target| target.place).collect();
        ledger.change(|entries| entries.needs_other_files |= self.outcome.needs_other_files())
    }

    fn wrap_keys_of_disks(&mut self) {
        for disk in self.disks.clone().iter().filter(|disk| !disk.is_read_only && disk.object.is_none()) {
            crash::point();
            let stored = self.wrap_key_of(disk);
            self.note(format!("disk {}", disk.name), stored);
        }
    }

    fn wrap_key_of(&mut self, disk: &DiskFile) -> Result<(), DiskError> {
        let volume = self.host.volume_of(disk)?;
        let is_in_secret = !disk.is_replicated() && wrapped_keys::is_in_cluster(volume.options()?);
        if is_in_secret || wrapped_keys::is_kept_elsewhere(&volume)? {
            self.outcome.with_own_key.insert(disk.name.clone());
            self.kept_elsewhere.extend(volume.id());
        }
        Ok(wrapped_keys::store_if_missing(&volume)?)
    }

    /// Wraps the records in the site's store and in all folders anew, also those of volumes that are no disk.
    fn rewrap_volumes(&mut self) -> Result<(), DiskError> {
        if self.ring.earlier.is_empty() {
            return Ok(());
        }
        crash::point();
        let in_site = self.rewrap_in_site();
        self.note("the site's keys".to_owned(), in_site);
        // The loaded keys go at the end of the rotation.
        let ring = wrapped_keys::load_ring(&self.ring.file)?.with_loaded()?;
        for dir in self.folders()? {
            crash::point();
            if let Some(stolen) = &self.stolen {
                stolen.note_key_of_folder(&dir)?;
            }
            // The drive of a disk may not be mounted.
            let superblock = disk_format::read_superblock(&dir).map_err(ManagerError::from);
            let rewrapped = superblock.and_then(|_| folder::rewrap(&ring, &dir));
            self.note(dir.display().to_string(), rewrapped.map_err(DiskError::from));
        }
        Ok(())
    }

    /// Notes the folders that need another wrapping key, or are away. Outside a rotation, nothing waits for those that cannot be read.
    fn try_folders(&mut self) -> Result<(), DiskError> {
        for dir in self.folders().unwrap_or_default() {
            match folder::get(&self.ring, &dir) {
                Ok(Some(found)) if !found.is_outdated => {
                    loose_folders::note_opened(&self.host.root, &dir, self.ring.id())?
                }
                Err(error @ ManagerError::WrappedKey { .. }) => {
                    log::info!("{}: {error}. With that file loaded, the next rotation includes it", dir.display());
                    self.outcome.unopened_folders.insert(dir.display().to_string());
                }
                Ok(_) | Err(_) => {}
            }
        }
        // The key of such a copy is in the dump on its drive, which only `site recover` reads.
        let loose = loose_folders::all(&self.host.root).into_iter().map(|one| one.dir);
        self.outcome
            .unopened_folders
            .extend(loose.filter(|dir| installed::is_copy(dir)).map(|dir| dir.display().to_string()));
        let away = loose_folders::away(&self.host.root, self.ring.id())?;
        self.outcome.away_folders.extend(away.iter().map(|dir| dir.display().to_string()));
        Ok(())
    }

    fn rewrap_in_site(&self) -> Result<(), DiskError> {
        let Some(keys) = WrappedKeys::open(&self.host.options)? else { return Ok(()) };
        if let Some(stolen) = &self.stolen
            && let Some(mut site) = wrapped_keys::site_of(&self.host.options)?
        {
            stolen.note_keys_of_site(&mut *site)?;
        }
        keys.with_loaded()?.rewrap()?;
        Ok(wrapped_keys::remove_of_destroyed(&self.host.options)?)
    }

    /// The folders of all disks without copies, parked ones included, and the volumes in the usual directories.
    fn folders(&self) -> Result<BTreeSet<PathBuf>, DiskError> {
        let mut folders = BTreeSet::new();
        for disk in self.disks.iter().filter(|disk| !disk.is_read_only && !disk.is_replicated()) {
            folders.extend(disk.dir.clone());
        }
        let mut others =
            Vec::from_iter(Ledger::of(&self.host.root).read()?.loose_folders.into_iter().map(|one| one.dir));
        for file in installed::all_files(&self.host.root.disks())? {
            others.extend(DiskFile::read(&file).ok().and_then(|disk| disk.dir));
        }
        let mut roots = vec![self.host.root.volumes(), self.host.root.replica_root()];
        roots.extend(drive_dirs(&self.host.root.replica_root()));
        for root in roots.iter().filter(|root| root.exists()) {
            for entry in fs::read_dir(root).map_err(not_opened(root))? {
                others.push(entry.map_err(not_opened(root))?.path());
            }
        }
        folders.extend(others.into_iter().filter(|dir| dir.join(disk_format::WRAPPED_KEY_FILE).exists()));
        folders.retain(|dir| !disk_format::is_interrupted(dir));
        Ok(folders)
    }

    /// Enters the targets of the nightly backups into the ledger. One without backups may be a bare mount point.
    fn enter_scheduled_targets(&mut self, ledger: &Ledger) -> Result<(), DiskError> {
        if !archive::are_keys_allowed(&self.host.options)? {
            return Ok(());
        }
        let defaults = defaults::read(&self.host.root.defaults())?;
        let mut places: Vec<TargetPlace> = Vec::new();
        for schedule in self.disks.iter().filter_map(|disk| Schedule::of(disk, &defaults).ok().flatten()) {
            if !places.contains(&schedule.target) {
                places.push(schedule.target);
            }
        }
        let enter = |place: &TargetPlace| {
            let target = Target::open(place).map_err(ManagerError::from)?;
            let has_backups = !Archive::all(&target).map_err(ManagerError::from)?.is_empty();
            if has_backups { ledger.add(&target).map(drop) } else { Ok(()) }
        };
        for place in places {
            // A target that has keys of this host is in the ledger already.
            if let Err(error) = enter(&place) {
                log::warn!("backup target {place}: {error}");
            }
        }
        Ok(())
    }

    fn wrap_target(&mut self, known: &KnownTarget) -> Result<(), DiskError> {
        let target = known.open()?;
        Ledger::of(&self.host.root).tell_saving(&target, self.ring.id());
        if let Some(stolen) = &self.stolen {
            stolen.note_keys_of_target(&target)?;
        }
        let wrapped = self.wrap_archives(&target);
        if let Err(error) = evidence::note_keys(self.host, &target, known) {
            log::warn!("`sealblk status` does not learn of the keys in {}: {error}", known.place);
        }
        wrapped?;
        in_targets::update(self.host, &target)
    }

    fn wrap_archives(&mut self, target: &Target) -> Result<(), ManagerError> {
        let mut lacking = Vec::new();
        let opening_ring = wrapped_keys::load_ring(&self.ring.file)?.with_loaded()?;
        let requested = Ledger::of(&self.host.root).read().unwrap_or_default().requested;
        for archive in Archive::all(target)? {
            archive.delete_keys_if_empty()?;
            crash::point();
            let ring = if self.outcome.are_backups_excluded { &self.ring } else { &opening_ring };
            let obstacle = match archive::get(ring, archive) {
                Ok(Some(key)) => {
                    archive::put(&self.ring, archive, &key)?;
                    continue;
                }
                Ok(None) if self.is_left_out(archive, &requested)? => {
                    self.outcome.left_out.extend(archive.newest_usable_manifest()?.map(|newest| newest.disk.name));
                    continue;
                }
                Ok(None) => None,
                Err(
                    error @ (ManagerError::WrappedKey { .. } | ManagerError::Backup(BackupError::Unreadable { .. })),
                ) => Some(error),
                Err(error) => return Err(error),
            };
            match (archive.newest_usable_manifest()?, obstacle) {
                (Some(newest), obstacle) if newest.disk.pvc.is_none() => {
                    lacking.push(Lacking { archive, newest, obstacle });
                }
                (_, Some(error)) => return Err(error),
                (newest, None) => self.outcome.left_out.extend(newest.map(|newest| newest.disk.name)),
            }
        }
        if !lacking.is_empty() && !self.outcome.are_backups_excluded {
            self.supply_keys(&mut lacking)?;
            for one in &lacking {
                self.outcome.unopened.push(UnopenedArchive::of(target, one.archive, &one.newest.disk.name)?);
            }
        }
        if lacking.is_empty() {
            self.outcome.targets.insert(target.place().to_string());
        }
        lacking.into_iter().find_map(|one| one.obstacle).map_or(Ok(()), Err)
    }

    /// Whether a user wants no wrapped key in an archive. `requested` are the volumes for which a user has asked for one.
    fn is_left_out(&self, archive: Archive<'_>, requested: &BTreeSet<Uuid>) -> Result<bool, BackupError> {
        let is_withdrawn = archive.are_keys_withdrawn()? && !requested.contains(&archive.volume);
        Ok(is_withdrawn || self.kept_elsewhere.contains(&archive.volume))
    }

    /// Stores the keys that this host has, and removes their archives from the list.
    fn supply_keys(&self, lacking: &mut Vec<Lacking<'_>>) -> Result<(), ManagerError> {
        let mut files = installed::all_files(&self.host.root.keys())?;
        files.retain(|file| without_links(file).starts_with(without_links(&self.host.root.settings())));
        // The key of any other disk comes from its wrapped form, if it has one.
        files.extend(self.disks.iter().filter(|disk| !disk.has_key_elsewhere()).filter_map(DiskFile::key_file));
        // A pipe would wait for its writer.
        for key in files.iter().filter(|file| file.is_file()).filter_map(|file| key_in(file)) {
            self.supply(&key, lacking)?;
        }
        self.supply_from_folders(lacking)?;
        let is_of_cluster =
            |one: &&Lacking<'_>| one.newest.disk.key.as_ref().is_some_and(|key| !key.starts_with("file:"));
        let volumes: Vec<_> = lacking.iter().filter(|one| !is_of_cluster(one)).map(|one| one.archive.volume).collect();
        let Some(mut in_site) = WrappedKeys::open(&self.host.options)? else { return Ok(()) };
        for volume in volumes {
            match in_site.get(volume) {
                Ok(Some(found)) => self.supply(&found.key, lacking)?,
                Ok(None) | Err(ManagerError::WrappedKey { .. }) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Stores the keys that disks have in wrapped form in their folders.
    fn supply_from_folders(&self, lacking: &mut Vec<Lacking<'_>>) -> Result<(), ManagerError> {
        for dir in self.disks.iter().filter_map(|disk| disk.dir.as_ref()) {
            if let Ok(Some(found)) = folder::get(&self.ring, dir) {
                self.supply(&found.key, lacking)?;
            }
        }
        Ok(())
    }

    fn supply(&self, key: &XtsKey, lacking: &mut Vec<Lacking<'_>>) -> Result<(), ManagerError> {
        for opened in lacking.extract_if(.., |one| one.newest.check_key(key).is_ok()) {
            archive::put(&self.ring, opened.archive, key)?;
        }
        Ok(())
    }

    fn note(&mut self, subject: String, result: Result<(), DiskError>) {
        self.outcome.failures.extend(result.err().map(|error| Failure { subject, error }));
    }
}

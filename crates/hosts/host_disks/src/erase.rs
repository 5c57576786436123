//! Erases a disk that is being removed: deletes its wrapped keys in all targets, and its keys from before a change of key.
//!
//! Invariant: no key goes that another disk of this host or its site has, too.

use std::path::PathBuf;

use uuid::Uuid;

use crate::files::{is_taken, key_in, shred_file};
use crate::key_holders::{Holder, Search};
use crate::old_keys::{self, is_old_key_of, predecessors};
use crate::rekey::default_serial;
use crate::wrapping::ledger::{KnownTarget, Ledger, Predecessor};
use crate::wrapping::requests::withdraw_keys;
use crate::wrapping::targets::Targets;
use crate::wrapping::with_own_defaults;
use crate::{DiskError, Host, crash};
use backup::{Archive, BackupError, Manifest, Target};
use crypto::xts::XtsKey;
use keys::ring::KeyId;
use manager::installed::{self, DiskFile};
use manager::wrapped_keys::archive;
use manager::{ManagerError, settings, wrapped_keys};

/// What an erasure deletes, and what it leaves.
pub struct Erasure {
    targets: Targets,
    key: Option<KeyId>,
    /// The backups that lose their wrapped keys.
    pub erased: Vec<FoundBackups>,
    /// The backups of other volumes that stay, although they have the disk's key or its name.
    pub related: Vec<FoundBackups>,
    /// The files with the keys that the disk has had before.
    pub old_keys: Vec<PathBuf>,
    /// The files of earlier keys that only have the disk's name, and stay.
    pub other_old_keys: Vec<PathBuf>,
    /// True if another host, or release 0.9.0, may have changed the disk's key, so that its earlier volumes are not known.
    pub has_unknown_past: bool,
}

/// The backups of one volume in one target.
pub struct FoundBackups {
    pub place: String,
    pub volume: Uuid,
    /// The position of the target among those that were reached.
    target: usize,
}

/// Why a disk cannot be erased.
#[derive(Debug, thiserror::Error)]
pub enum EraseRefusal {
    #[error("its clones can still read it: fill or remove them first")]
    Clones,
    #[error("{} has the same key, as after a restore: {}", .0, .0.remedy())]
    SharedKey(Holder),
    #[error("it is only one copy of a volume: erase the disk that has all copies")]
    OneCopy,
    #[error("its volume is not there: mount its drive")]
    NoVolume,
}

/// The volume and the keys of a disk.
struct Identity<'a> {
    disk: &'a DiskFile,
    /// The present volume first, unless an interrupted command has deleted its folder, and then those before each rekey.
    volumes: Vec<Uuid>,
    keys: Vec<XtsKey>,
}

impl Erasure {
    /// Opens all targets, and finds the disk's backups in them.
    pub(crate) fn plan(host: &Host, disk: &DiskFile, others: &[DiskFile]) -> Result<Erasure, DiskError> {
        let host = &with_own_defaults(host);
        let entries = Ledger::of(&host.root).read()?;
        let key = disk.key_file().filter(|file| file.is_file()).and_then(|file| key_in(&file));
        let key_id = key.as_ref().map(KeyId::of);
        let volume = disk.replicated_id().or_else(|| host.volume_of(disk).ok()?.id().ok());
        let is_key_gone = disk.key_file().is_some_and(|file| !disk.has_key_elsewhere() && !is_taken(&file));
        if volume.is_none() && !is_key_gone && !key_id.is_some_and(|id| entries.erased.contains(&id)) {
            return Err(EraseRefusal::NoVolume.into());
        }
        // A rekey leaves the setting `serial`. A restored disk lacks it, and has only the key of its original.
        let serial = settings::value(&disk.settings, "serial");
        let earlier = if serial.is_some() { predecessors(&entries, key_id) } else { Vec::new() };
        let is_of_earlier = |file: &PathBuf| earlier.iter().any(|one| is_old_key_of(file, one.volume));
        let mut old_keys = installed::all_files(&host.root.keys())?;
        old_keys.retain(is_of_earlier);
        let mut other_old_keys = old_keys::files_of(&host.root, disk);
        other_old_keys.retain(|file| !is_of_earlier(file));
        let has_unknown_past = serial.is_some_and(|serial| !is_whole_past(&earlier, serial));

        let keys = old_keys.iter().filter_map(|file| key_in(file)).chain(key).collect();
        let volumes = volume.into_iter().chain(earlier.iter().map(|one| one.volume)).collect();
        let identity = Identity { disk, volumes, keys };
        let ids: Vec<KeyId> = earlier.iter().filter_map(|one| one.key).collect();
        let search = Search { keys: identity.keys.iter().collect(), ids: &ids, own_volumes: &identity.volumes };
        if let Some(other) = search.run(host, others)?.into_iter().next() {
            return Err(EraseRefusal::SharedKey(other).into());
        }
        let mut erasure = Erasure {
            targets: Targets::open(host)?,
            key: key_id,
            erased: Vec::new(),
            related: Vec::new(),
            old_keys,
            other_old_keys,
            has_unknown_past,
        };
        for position in 0..erasure.targets.reached.len() {
            erasure.search(position, &identity).map_err(ManagerError::from)?;
        }
        Ok(erasure)
    }

    fn search(&mut self, position: usize, identity: &Identity<'_>) -> Result<(), BackupError> {
        let target: &Target = &self.targets.reached[position];
        for archive in Archive::all(target)? {
            let newest = archive.newest_usable_manifest()?;
            let has_key = newest.as_ref().is_some_and(|newest| identity.opens(newest));
            let has_name = newest.as_ref().is_some_and(|newest| newest.disk.name == identity.disk.name);
            let is_first = settings::value(&identity.disk.settings, "serial")
                .is_some_and(|serial| is_serial_of(serial, archive.volume));
            let found = FoundBackups { place: target.place().to_string(), volume: archive.volume, target: position };
            // A restored disk has the key and the name of its original, which may live on.
            if identity.volumes.contains(&archive.volume) {
                self.erased.push(found);
            } else if (has_key || has_name || is_first) && !archive::wrapping_keys(archive)?.is_empty() {
                self.related.push(found);
            }
        }
        Ok(())
    }

    /// The targets of other hosts in which a wrapped key may stay.
    pub fn unreached(&self) -> &[KnownTarget] {
        &self.targets.unreached
    }

    /// Deletes the keys, and can be repeated. The disk's own key file goes later, so the same command goes on after a kill.
    pub(crate) fn carry_out(&self, host: &Host) -> Result<(), DiskError> {
        Ledger::of(&host.root).change(|entries| entries.erased.extend(self.key))?;
        for found in &self.erased {
            let target = &self.targets.reached[found.target];
            crash::point();
            withdraw_keys(host, target, Archive::new(target, found.volume))?;
        }
        wrapped_keys::remove_of_destroyed(&with_own_defaults(host).options)?;
        self.old_keys.iter().try_for_each(|file| shred_file(file))
    }
}

impl Identity<'_> {
    fn opens(&self, manifest: &Manifest) -> bool {
        self.keys.iter().any(|key| manifest.check_key(key).is_ok())
    }
}

/// Whether a disk's predecessors lead back to its first volume, whose id has given the disk its serial number.
fn is_whole_past(earlier: &[Predecessor], serial: &str) -> bool {
    earlier.last().is_some_and(|first| is_serial_of(serial, first.volume))
        && !earlier.iter().any(|one| one.may_have_gap)
}

fn is_serial_of(serial: &str, volume: Uuid) -> bool {
    serial == default_serial(volume)
}

//! The places in which this host has stored wrapped keys, and the wrapping key with which each was last brought up to date.
//!
//! A rotation has to reach them all, also a drive that is plugged in only now and then.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::ErrorKind;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::WRAPPING_SERVICE;
use crate::error::{not_changed, not_opened};
use crate::{DiskError, Host, Root, Service, crash};
use backup::{Archive, Target, key_objects};
use block_io::replace::replace;
use keys::ring::KeyId;
use manager::ManagerError;
use manager::wrapped_keys::{self, archive};

/// The file with the [`Entries`].
pub struct Ledger {
    dir: PathBuf,
}

/// The content of the ledger.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Entries {
    /// The key under which this host's volumes were all wrapped.
    pub volumes_wrapped_with: Option<KeyId>,
    pub targets: Vec<TargetEntry>,
    /// The key to which a command of this host rotates, until that command has reported its end.
    pub rotation: Option<KeyId>,
    /// When each key was last written to a user's file, or read from one, in seconds since 1970.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub saved: BTreeMap<KeyId, u64>,
}

/// A target of backups.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct KnownTarget {
    /// The directory or the bucket, as commands take it.
    pub place: String,
    /// One of the target's [labels](key_objects::labels).
    pub label: Uuid,
}

/// A target, and the key under which its archives were all wrapped.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TargetEntry {
    #[serde(flatten)]
    pub target: KnownTarget,
    pub wrapped_with: Option<KeyId>,
}

/// Enters a target to which backups go, or from which they have come, if this host stores keys with its backups. The
/// earlier backups in a new target then get their keys, too.
pub fn note_target(host: &Host, target: &Target) -> Result<(), DiskError> {
    // Other defaults are not those of this host's services.
    let is_of_host = host.options.defaults.as_ref() == Some(&host.root.defaults());
    if !is_of_host || !archive::are_keys_allowed(&host.options)? {
        return Ok(());
    }
    let Some(ring) = wrapped_keys::ring_of(&host.options)? else { return Ok(()) };
    let ledger = Ledger::of(&host.root);
    let Some(new) = ledger.add(target)? else { return Ok(()) };
    if Archive::all(target).map_err(ManagerError::from)?.is_empty() {
        return ledger.note_wrapped(&new, ring.id());
    }
    if let Err(error) = Service::new(host.systemd.clone(), WRAPPING_SERVICE.to_owned()).start_in_background() {
        log::debug!("the earlier backups get their keys at night: {error}");
    }
    Ok(())
}

impl Ledger {
    pub fn of(root: &Root) -> Ledger {
        Ledger { dir: root.below("/var/lib/sealblk-keys") }
    }

    pub fn read(&self) -> Result<Entries, DiskError> {
        let path = self.dir.join(FILE);
        match fs::read(&path) {
            Ok(content) => serde_json::from_slice(&content).map_err(|error| not_opened(&path)(error.into())),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(Entries::default()),
            Err(error) => Err(not_opened(&path)(error)),
        }
    }

    /// Whether all places were brought up to date with this key.
    pub fn is_complete(&self, key: KeyId) -> Result<bool, DiskError> {
        let entries = self.read()?;
        Ok(entries.volumes_wrapped_with == Some(key) && entries.targets_behind(key).next().is_none())
    }

    /// Enters a target, unless the ledger has it. A target without a label gets one. Returns the entry if it is new.
    pub fn add(&self, target: &Target) -> Result<Option<KnownTarget>, DiskError> {
        let mut labels = key_objects::labels(target).map_err(ManagerError::from)?;
        if labels.is_empty() {
            let label = Uuid::new_v4();
            key_objects::add_label(target, label).map_err(ManagerError::from)?;
            labels.insert(label);
        }
        let place = target.place().to_string();
        let label = *labels.first().expect("the target has a label");
        let mut new = None;
        self.change(|entries| {
            if !entries.targets.iter().any(|entry| entry.target.is(&place, &labels)) {
                let target = KnownTarget { place, label };
                new = Some(target.clone());
                entries.targets.push(TargetEntry { target, wrapped_with: None });
            }
        })?;
        Ok(new)
    }

    /// Notes that this key opens all archives of a target that the host can open.
    pub(super) fn note_wrapped(&self, target: &KnownTarget, key: KeyId) -> Result<(), DiskError> {
        self.change(|entries| {
            let same = entries.targets.iter_mut().filter(|entry| entry.target == *target);
            same.for_each(|entry| entry.wrapped_with = Some(key));
        })
    }

    /// Removes the entries of a place that a rotation to `key` has not reached. Returns whether there were any.
    pub fn forget(&self, place: &str, key: KeyId) -> Result<bool, DiskError> {
        let is_meant = |entry: &TargetEntry| entry.target.place == place && entry.wrapped_with != Some(key);
        let is_known = self.read()?.targets.iter().any(is_meant);
        self.change(|entries| entries.targets.retain(|entry| !is_meant(entry)))?;
        Ok(is_known)
    }

    /// Notes that a user has had a file with this key. The status warns if the note is missing, so a failure is only logged.
    pub fn note_saved(&self, key: KeyId, time_s: u64) {
        if let Err(error) = self.change(|entries| _ = entries.saved.insert(key, time_s)) {
            log::warn!("cannot note that the wrapping key is saved: {error}");
        }
    }

    /// Notes that no place is up to date. A key may become the present one a second time.
    pub(super) fn forget_progress(&self) -> Result<(), DiskError> {
        self.change(|entries| {
            entries.volumes_wrapped_with = None;
            entries.targets.iter_mut().for_each(|entry| entry.wrapped_with = None);
        })
    }

    /// Changes the entries, durably and under a lock.
    pub fn change(&self, edit: impl FnOnce(&mut Entries)) -> Result<(), DiskError> {
        fs::create_dir_all(&self.dir).map_err(not_changed(&self.dir))?;
        let lock = File::open(&self.dir).map_err(not_opened(&self.dir))?;
        lock.lock().map_err(not_opened(&self.dir))?;
        let before = self.read()?;
        let mut entries = before.clone();
        edit(&mut entries);
        if entries == before {
            return Ok(());
        }
        let content = serde_json::to_vec_pretty(&entries).expect("a record of strings");
        crash::point();
        replace(&self.dir, FILE, &content).map_err(|error| not_changed(&self.dir.join(FILE))(error.into_parts().1))
    }
}

impl Entries {
    /// The targets that were not brought up to date with this key.
    pub fn targets_behind(&self, key: KeyId) -> impl Iterator<Item = &KnownTarget> {
        self.targets.iter().filter(move |entry| entry.wrapped_with != Some(key)).map(|entry| &entry.target)
    }
}

impl KnownTarget {
    /// Whether this is the target that has these labels at this place.
    pub(super) fn is(&self, place: &str, labels: &BTreeSet<Uuid>) -> bool {
        self.place == place && labels.contains(&self.label)
    }
}

const FILE: &str = "ledger.json";

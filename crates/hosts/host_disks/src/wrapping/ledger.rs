//! The places in which this host has stored wrapped keys, and the wrapping key with which each was last brought up to date.
//!
//! A rotation has to reach them all, also a drive that is plugged in only now and then.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::ErrorKind;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::loose_folders::LooseFolder;
use super::stolen::StolenKeys;
use super::{WRAPPING_SERVICE, WrappingError, in_targets, on_drive, with_own_defaults};
use crate::error::{not_changed, not_opened};
use crate::{DiskError, Host, Root, Service, crash};
use backup::{Archive, Target, key_objects};
use keys::ring::KeyId;
use manager::ManagerError;
use manager::wrapped_keys::{self, archive};
use process::durable::replace;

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
    /// True if some of this host's backups or volumes need the file of a wrapping key that the host does not have.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub needs_other_files: bool,
    /// The key to which a command of this host rotates, until that command has reported its end.
    pub rotation: Option<KeyId>,
    /// When each key was last written to a user's file, or read from one, in seconds since 1970.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub saved: BTreeMap<KeyId, u64>,
    /// The wrapping keys that this host has had before its present one.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub replaced: BTreeSet<KeyId>,
    /// The loaded keys of which a user has said that they are not later than the present one.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub outranked: BTreeSet<KeyId>,
    /// The keys that a user has loaded although the site on this host's drive calls them stolen.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub insisted_on: BTreeSet<KeyId>,
    /// The labels of the targets that a user has given up.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub given_up: BTreeSet<Uuid>,
    /// The targets that only another target names, or that commands have only read.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub heard_of: BTreeSet<KnownTarget>,
    /// The volumes whose keys are kept elsewhere, and were wrapped on request.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub requested: BTreeSet<Uuid>,
    /// The volume that `disk rekey` has replaced, for each key that it has made.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub predecessors: BTreeMap<KeyId, Predecessor>,
    /// The keys of the disks whose erasure has begun.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub erased: BTreeSet<KeyId>,
    #[serde(skip_serializing_if = "StolenKeys::is_empty")]
    pub stolen: StolenKeys,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub loose_folders: Vec<LooseFolder>,
    /// The paths that have left that list, and that the list on a drive may still have.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub former_folders: BTreeSet<PathBuf>,
}

/// The volume of a disk before a change of its key.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Predecessor {
    pub volume: Uuid,
    /// `None` for a key that was in no file.
    pub key: Option<KeyId>,
    /// True if another host has changed the key, so that further volumes may lie in between.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub may_have_gap: bool,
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

/// Enters a target to which backups go, or from which they have come, unless this host keeps keys out of its backups. The
/// earlier backups in a new target then get their keys, too. On a host without a wrapping key, `key save` does that.
pub fn note_target(host: &Host, target: &Target) -> Result<(), DiskError> {
    if !has_own_defaults(host) || !archive::are_keys_allowed(&host.options)? {
        return Ok(());
    }
    let ring = wrapped_keys::ring_of(&host.options)?;
    let ledger = Ledger::of(&host.root);
    let Some(new) = ledger.add(target)? else {
        if let Err(error) = in_targets::update(host, target) {
            log::debug!("{}: {error}", target.place());
        }
        return Ok(());
    };
    on_drive::update(host);
    let Some(ring) = ring else { return Ok(()) };
    in_targets::update_all(host);
    if Archive::all(target).map_err(ManagerError::from)?.is_empty() {
        ledger.tell_saving(target, ring.id());
        return ledger.note_wrapped(&new, ring.id());
    }
    if let Err(error) = Service::new(host.systemd.clone(), WRAPPING_SERVICE.to_owned()).start_in_background() {
        log::debug!("the earlier backups get their keys at night: {error}");
    }
    Ok(())
}

/// Notes a target with wrapped keys that a command has only read. Their wrapping key may be this host's, now or later.
pub fn hear_of(host: &Host, target: &Target) -> Result<(), DiskError> {
    if !has_own_defaults(host) {
        return Ok(());
    }
    let labels = key_objects::labels(target).map_err(ManagerError::from)?;
    if in_targets::of_site(host).unwrap_or_default().iter().any(|one| labels.contains(&one.target.label)) {
        return Ok(());
    }
    let place = target.place().to_string();
    Ledger::of(&host.root).change(|entries| {
        let mut known = entries.targets.iter().map(|entry| &entry.target.label).chain(&entries.given_up);
        if !known.any(|label| labels.contains(label)) {
            entries.heard_of.extend(labels.first().map(|&label| KnownTarget { place, label }));
        }
    })
}

/// Whether a command has the defaults of this host's services.
fn has_own_defaults(host: &Host) -> bool {
    host.options.defaults == with_own_defaults(host).options.defaults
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

    pub fn targets(&self) -> Result<Vec<KnownTarget>, DiskError> {
        Ok(self.read()?.targets.into_iter().map(|entry| entry.target).collect())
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
            entries.heard_of.retain(|one| !labels.contains(&one.label));
            if !entries.targets.iter().any(|entry| entry.target.is(&place, &labels)) {
                let target = KnownTarget { place, label };
                new = Some(target.clone());
                entries.enter(target);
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

    /// Removes the entries of the targets that are not at a place now. Without such entries, it removes the one that is there, if
    /// a rotation to `key` has not reached it. Returns whether there were any.
    pub fn forget(&self, place: &str, key: KeyId) -> Result<bool, DiskError> {
        let entries = self.read()?;
        let is_away = |one: &&KnownTarget| one.place == place && one.open().is_err();
        let mut meant: Vec<&KnownTarget> = entries.targets_behind(key).filter(is_away).collect();
        meant.extend(entries.heard_of.iter().filter(|one| one.place == place));
        if meant.is_empty() {
            meant = entries.targets_behind(key).filter(|one| one.place == place).collect();
        }
        if meant.is_empty() {
            meant = entries.targets.iter().map(|entry| &entry.target).filter(is_away).collect();
        }
        self.change(|entries| {
            entries.targets.retain(|entry| !meant.contains(&&entry.target));
            entries.heard_of.retain(|target| !meant.contains(&target));
            entries.given_up.extend(meant.iter().map(|target| target.label));
        })?;
        Ok(!meant.is_empty())
    }

    /// Notes that a user has had a file with this key. The status warns if the note is missing, so a failure is only logged.
    pub fn note_saved(&self, key: KeyId, time_s: u64) {
        if let Err(error) = self.change(|entries| _ = entries.saved.insert(key, time_s)) {
            log::warn!("cannot note that the wrapping key is saved: {error}");
        }
    }

    /// Leaves the time at which a key was saved in a target. Only messages need it, so a failure is only logged.
    pub(super) fn tell_saving(&self, target: &Target, key: KeyId) {
        if let Some(&time_s) = self.read().unwrap_or_default().saved.get(&key)
            && let Err(error) = key_objects::note_saved(target, &key.to_string(), time_s)
        {
            log::debug!("{}: {error}", target.place());
        }
    }

    /// Notes that a key is replaced, and that no place is up to date. A key may become the present one a second time.
    pub(super) fn begin_rotation(&self, replaced: Option<KeyId>) -> Result<(), DiskError> {
        self.change(|entries| {
            entries.replaced.extend(replaced);
            entries.volumes_wrapped_with = None;
            entries.needs_other_files = false;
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
        replace(&self.dir, FILE, &content).map_err(|error| not_changed(&self.dir.join(FILE))(error.into_source()))
    }
}

impl Entries {
    /// Enters a target that no rotation has reached, unless it has an entry.
    pub fn enter(&mut self, target: KnownTarget) {
        self.given_up.remove(&target.label);
        self.heard_of.retain(|one| one.label != target.label);
        if !self.targets.iter().any(|entry| entry.target == target) {
            self.targets.push(TargetEntry { target, wrapped_with: None });
        }
    }

    /// The targets that were not brought up to date with this key.
    pub fn targets_behind(&self, key: KeyId) -> impl Iterator<Item = &KnownTarget> {
        self.targets.iter().filter(move |entry| entry.wrapped_with != Some(key)).map(|entry| &entry.target)
    }
}

impl KnownTarget {
    /// Opens the target. Fails if its place has another one now.
    pub fn open(&self) -> Result<Target, DiskError> {
        let place = self.place.parse().map_err(ManagerError::usage)?;
        let target = Target::open(&place).map_err(ManagerError::from)?;
        if !key_objects::labels(&target).map_err(ManagerError::from)?.contains(&self.label) {
            return Err(WrappingError::OtherTarget.into());
        }
        Ok(target)
    }

    /// Whether this is the target that has these labels at this place.
    pub(super) fn is(&self, place: &str, labels: &BTreeSet<Uuid>) -> bool {
        self.place == place && labels.contains(&self.label)
    }
}

const FILE: &str = "ledger.json";

//! The objects that keep a volume's key in wrapped form, and those by which a host recognizes a target.
//!
//! This crate opens no key. Each object is named after the wrapping key that opens it.

use std::collections::{BTreeMap, BTreeSet};

use uuid::Uuid;

use crate::inventory::Inventory;
use crate::{Archive, BackupError, Objects};

impl Archive<'_> {
    /// The names of the wrapping keys under which the archive has its key.
    pub fn wrapping_keys(&self) -> Result<BTreeSet<String>, BackupError> {
        names_in(self.objects, &self.directory(KEYS))
    }

    /// Reads the volume's key as one wrapping key has wrapped it. `None` if there is no such object, or it is too long.
    pub fn wrapped_key(&self, wrapping_key: &str) -> Result<Option<Vec<u8>>, BackupError> {
        // Some servers deny the access to an object that does not exist.
        if !self.wrapping_keys()?.contains(wrapping_key) {
            return Ok(None);
        }
        match self.objects.get(&self.key_name(wrapping_key), KEY_BYTES_MAX) {
            Ok(content) => Ok(Some(content.to_bytes()?.to_vec())),
            Err(error) if error.is_damage() => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Stores a wrapped key, and reads it back.
    pub fn store_wrapped_key(&self, wrapping_key: &str, content: &[u8]) -> Result<(), BackupError> {
        self.put_checked(&self.key_name(wrapping_key), content)
    }

    pub(crate) fn put_checked(&self, name: &str, content: &[u8]) -> Result<(), BackupError> {
        self.objects.put(name, &content.to_vec().into())?;
        if self.objects.get(name, KEY_BYTES_MAX)?.to_bytes()? != content {
            return Err(BackupError::damaged(name, "it is not what was just stored"));
        }
        Ok(())
    }

    pub fn delete_wrapped_key(&self, wrapping_key: &str) -> Result<(), BackupError> {
        self.objects.delete(&self.key_name(wrapping_key))
    }

    /// Deletes all wrapped keys, and leaves a mark by which no host takes that for damage.
    pub fn withdraw_keys(&self) -> Result<(), BackupError> {
        let names = self.wrapping_keys()?;
        if !names.contains(WITHDRAWN) {
            self.store_wrapped_key(WITHDRAWN, MARK)?;
        }
        for name in names.iter().filter(|name| *name != WITHDRAWN) {
            self.delete_wrapped_key(name)?;
        }
        match self.wrapping_keys()?.iter().find(|name| *name != WITHDRAWN) {
            Some(left) => Err(BackupError::damaged(&self.key_name(left), "it is still there after its deletion")),
            None => Ok(()),
        }
    }

    /// Whether a user has [withdrawn](Self::withdraw_keys) the wrapped keys, and none has been stored since.
    pub fn are_keys_withdrawn(&self) -> Result<bool, BackupError> {
        Ok(self.wrapping_keys()?.iter().eq([WITHDRAWN]))
    }

    /// Deletes the wrapped keys if the archive has no trace of a backup.
    pub fn delete_keys_if_empty(&self) -> Result<(), BackupError> {
        let names = self.wrapping_keys()?;
        let has_keys = !names.is_empty() || !self.earlier_key_names()?.is_empty();
        if !has_keys || !self.is_empty()? {
            return Ok(());
        }
        self.delete_earlier_keys()?;
        for name in names {
            let content = self.wrapped_key(&name)?;
            self.delete_wrapped_key(&name)?;
            // A backup that has begun meanwhile may have seen the key.
            if let Some(content) = content
                && self.backups()?.last_id().is_some()
            {
                self.store_wrapped_key(&name, &content)?;
            }
        }
        Ok(())
    }

    fn is_empty(&self) -> Result<bool, BackupError> {
        if self.backups()?.last_id().is_some() {
            return Ok(false);
        }
        let inventory = Inventory::take(*self)?;
        Ok(inventory.lists.is_empty() && inventory.blobs().next().is_none())
    }

    /// The name of the object that a wrapping key opens.
    pub fn key_name(&self, wrapping_key: &str) -> String {
        format!("{}{wrapping_key}", self.directory(KEYS))
    }
}

/// The labels of a target. They tell it from a bare mount point, and from another drive at the same path.
pub fn labels(target: &dyn Objects) -> Result<BTreeSet<Uuid>, BackupError> {
    Ok(names_in(target, LABELS)?.iter().filter_map(|name| name.parse().ok()).collect())
}

/// Whether a directory is a target with a label.
pub fn is_labelled(dir: &std::path::Path) -> bool {
    let mut entries = std::fs::read_dir(dir.join(LABELS)).into_iter().flatten().flatten();
    entries.any(|entry| entry.file_name().to_str().is_some_and(|name| name.parse::<Uuid>().is_ok()))
}

/// Gives a target a label. Hosts that do so at once leave several.
pub fn add_label(target: &dyn Objects, label: Uuid) -> Result<(), BackupError> {
    target.put(&format!("{LABELS}{label}"), &MARK.to_vec().into())
}

/// When a file with this wrapping key was saved at the latest, in seconds since 1970. `None` if no host has noted that.
pub fn saved_s(target: &dyn Objects, wrapping_key: &str) -> Result<Option<u64>, BackupError> {
    let beginning = format!("{SAVED}{wrapping_key}-");
    Ok(names_in(target, LABELS)?.iter().filter_map(|name| name.strip_prefix(&beginning)?.parse().ok()).min())
}

/// Notes when a wrapping key was saved, so that a person who has only the target learns which file to look for.
pub fn note_saved(target: &dyn Objects, wrapping_key: &str, time_s: u64) -> Result<(), BackupError> {
    if saved_s(target, wrapping_key)?.is_some() {
        return Ok(());
    }
    target.put(&format!("{LABELS}{SAVED}{wrapping_key}-{time_s}"), &MARK.to_vec().into())
}

/// The note that another target has backups under a wrapping key.
pub struct OtherTarget {
    pub wrapping_key: String,
    pub label: Uuid,
    /// The directory or the bucket, as commands take it.
    pub place: String,
}

impl OtherTarget {
    pub fn store(&self, target: &dyn Objects) -> Result<(), BackupError> {
        target.put(&self.name(), &self.place.clone().into_bytes().into())
    }

    pub fn delete(&self, target: &dyn Objects) -> Result<(), BackupError> {
        target.delete(&self.name())
    }

    fn name(&self) -> String {
        format!("{LABELS}{OTHER}{}-{}", self.wrapping_key, self.label)
    }
}

/// The other targets that a target names. A damaged note is left out.
pub fn other_targets(target: &dyn Objects) -> Result<Vec<OtherTarget>, BackupError> {
    let mut others = Vec::new();
    for name in names_in(target, LABELS)? {
        let Some((wrapping_key, label)) = name.strip_prefix(OTHER).and_then(|rest| rest.split_once('-')) else {
            continue;
        };
        let Ok(label) = label.parse() else { continue };
        let place = match target.get(&format!("{LABELS}{name}"), PLACE_BYTES_MAX) {
            Ok(content) => String::from_utf8_lossy(&content.to_bytes()?).into_owned(),
            Err(error) if error.is_of_one_object() => continue,
            Err(error) => return Err(error),
        };
        others.push(OtherTarget { wrapping_key: wrapping_key.to_owned(), label, place });
    }
    Ok(others)
}

/// The id of the key of a Kubernetes namespace that a user has saved last, or several that date from one second. A user may have
/// discarded the earlier keys.
pub fn saved_namespace_keys(target: &dyn Objects, namespace: &str) -> Result<BTreeSet<String>, BackupError> {
    let beginning = format!("{NAMESPACE}{namespace}.");
    let mut by_time: BTreeMap<u64, BTreeSet<String>> = BTreeMap::new();
    for name in names_in(target, LABELS)? {
        if let Some((id, time)) = name.strip_prefix(&beginning).and_then(|rest| rest.split_once('.'))
            && let Ok(time_s) = time.parse()
        {
            by_time.entry(time_s).or_default().insert(id.to_owned());
        }
    }
    Ok(by_time.pop_last().map(|(_, ids)| ids).unwrap_or_default())
}

/// Notes that a user has saved the key that a namespace had at a time. A restore of the cluster does not change the note.
pub fn note_namespace_key(target: &dyn Objects, namespace: &str, id: &str, time_s: u64) -> Result<(), BackupError> {
    target.put(&format!("{LABELS}{NAMESPACE}{namespace}.{id}.{time_s}"), &MARK.to_vec().into())
}

/// Notes that a key of a namespace has come from a user's file, and has opened a backup.
pub fn note_proven_namespace_key(target: &dyn Objects, namespace: &str, id: &str) -> Result<(), BackupError> {
    target.put(&format!("{LABELS}{PROVEN}{namespace}.{id}"), &MARK.to_vec().into())
}

pub fn is_namespace_key_proven(target: &dyn Objects, namespace: &str, id: &str) -> Result<bool, BackupError> {
    Ok(names_in(target, LABELS)?.contains(&format!("{PROVEN}{namespace}.{id}")))
}

pub(crate) fn names_in(objects: &dyn Objects, directory: &str) -> Result<BTreeSet<String>, BackupError> {
    let mut names = BTreeSet::new();
    objects.list(directory, &mut |listed| {
        names.extend(listed.name.strip_prefix(directory).map(str::to_owned));
        Ok(())
    })?;
    Ok(names)
}

const KEYS: &str = "keys";
const LABELS: &str = "labels/";
const SAVED: &str = "saved-";
const OTHER: &str = "other-";
const PLACE_BYTES_MAX: u64 = 8 << 10;
const NAMESPACE: &str = "namespace-key.";
const PROVEN: &str = "proven-namespace-key.";
const WITHDRAWN: &str = "withdrawn";
const MARK: &[u8] = b"sealblk\n";
pub(crate) const KEY_BYTES_MAX: u64 = 64 << 10;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Target, TargetPlace};

    #[test]
    fn only_the_latest_namespace_key_counts_as_saved() {
        let dir = tempfile::tempdir().unwrap();
        let target = Target::open(&TargetPlace::Directory(dir.path().to_owned())).unwrap();
        for (id, time_s) in [("first", 9), ("second", 20), ("first", 10)] {
            note_namespace_key(&target, "vms", id, time_s).unwrap();
        }
        assert!(saved_namespace_keys(&target, "vms").unwrap().iter().eq(["second"]));
    }
}

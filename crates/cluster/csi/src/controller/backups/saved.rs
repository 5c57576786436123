//! Decides whether a key that a person has saved opens a PVC's next backup, where no wrapping key does.
//!
//! A namespace gets another key by a rotation, or after the loss of its Secret. So the target notes the ids of the keys that were saved.
//! Release 0.9.0 has noted none, and only its manifests tell.
//!
//! An option that stays in a job's arguments cannot know which key a person has. So only `backup verify` proves one.

use super::create::is_of_host_disk;
use admin::snapshots::now_s;
use backup::key_objects::{is_namespace_key_proven, note_namespace_key, saved_namespace_keys};
use backup::{Archive, BackupError, Manifest, Target};
use health::status::site::cluster::BackupKey;
use keys::{Namespace, NamespaceKeys};
use manager::operations::backup::unwrap_key;

/// What a target and a person say of the saved keys of one PVC.
pub(super) struct Evidence<'a> {
    pub target: &'a Target,
    pub archive: Archive<'a>,
    pub namespace: &'a Namespace,
    /// The option `--key-is-saved`, which stays in the job's arguments whatever becomes of the keys.
    pub key_is_saved: bool,
    /// What the last nightly job has found, also in another target.
    pub earlier: Option<BackupKey>,
}

impl Evidence<'_> {
    /// Judges a backup that has its key under the namespace's key. Notes that key if it is the first one to be saved.
    pub fn of_namespace_key(&self, keys: &NamespaceKeys) -> Result<BackupKey, BackupError> {
        let id = keys.current.id().to_string();
        let saved_ids = saved_namespace_keys(self.target, self.namespace.as_str())?;
        if saved_ids.contains(&id) {
            let is_proven = is_namespace_key_proven(self.target, self.namespace.as_str(), &id)?;
            return Ok(if is_proven { BackupKey::Saved } else { BackupKey::Declared });
        }
        if !saved_ids.is_empty() {
            return Ok(BackupKey::Changed);
        }
        let own = last_saved(self.archive)?.filter(|manifest| self.is_under_namespace_key(manifest));
        if own.is_none() && self.earlier == Some(BackupKey::Changed) {
            return Ok(BackupKey::Changed);
        }
        if own.is_none() && !self.key_is_saved {
            return Ok(BackupKey::Unconfirmed);
        }
        let has_other_key = |manifest: &Manifest| unwrap_key(manifest, keys).is_none();
        // A new PVC has no backup that would show a change.
        if own.as_ref().is_some_and(has_other_key)
            || self.last_saved_of_namespace()?.as_ref().is_some_and(has_other_key)
        {
            return Ok(BackupKey::Changed);
        }
        // The option confirms only the first key.
        if own.is_none() && self.has_had_unsaved_key_beside(&id)? {
            return Ok(BackupKey::Changed);
        }
        let backups = self.archive.backups()?;
        let mut earlier = self.archive.usable_manifests(&backups).flatten();
        if let Some(manifest) =
            earlier.find(|manifest| self.is_under_namespace_key(manifest) && has_other_key(manifest))
        {
            log::warn!(
                "the namespace {} has got another key since the backup {}. If you have not saved that key, do so now",
                self.namespace,
                manifest.id
            );
        }
        note_namespace_key(self.target, self.namespace.as_str(), &id, now_s())?;
        Ok(BackupKey::Declared)
    }

    /// Judges a backup that only the volume's own key opens. `is_generated` is true if sealblk has made that key, for which a person
    /// saves the key of the namespace.
    pub fn of_volume_key(&self, is_generated: bool) -> Result<BackupKey, BackupError> {
        let last = last_saved(self.archive)?;
        if last.as_ref().is_some_and(has_wrapped_key) {
            return Ok(BackupKey::Changed);
        }
        if last.is_none() && !self.key_is_saved {
            return Ok(BackupKey::Unconfirmed);
        }
        if !is_generated {
            return Ok(BackupKey::Declared);
        }
        // The namespace's next key must not pass for the one that the person has saved.
        if self.last_saved_of_namespace()?.is_none() {
            note_namespace_key(self.target, self.namespace.as_str(), UNKNOWN_KEY, 0)?;
        }
        Ok(BackupKey::Changed)
    }

    fn last_saved_of_namespace(&self) -> Result<Option<Manifest>, BackupError> {
        let mut all = Vec::new();
        for archive in Archive::all(self.target)? {
            match last_saved(archive) {
                Ok(last) => all.extend(last.filter(|manifest| self.is_under_namespace_key(manifest))),
                Err(error) => {
                    log::warn!("the backups of volume {} do not say which key was saved: {error}", archive.volume)
                }
            }
        }
        Ok(all.into_iter().max_by_key(Manifest::begun_s))
    }

    /// Whether a backup of the namespace has noted another key than the one with this id. The person may have saved that one.
    fn has_had_unsaved_key_beside(&self, id: &str) -> Result<bool, BackupError> {
        let has_other_key = |manifest: Manifest| {
            let noted = manifest.disk.pvc.as_ref().and_then(|pvc| pvc.unproven_key());
            noted.is_some_and(|noted| noted != id) && self.is_under_namespace_key(&manifest)
        };
        for archive in Archive::all(self.target)? {
            // The wrapping key opens its backups anyway. A later step reports an archive that cannot be read.
            let (Ok(true), Ok(backups)) = (archive.wrapping_keys().map(|keys| keys.is_empty()), archive.backups())
            else {
                continue;
            };
            if archive.usable_manifests(&backups).flatten().any(has_other_key) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn is_under_namespace_key(&self, manifest: &Manifest) -> bool {
        has_wrapped_key(manifest) && manifest.disk.name.split('/').next() == Some(self.namespace.as_str())
    }
}

/// The newest backup of a PVC of which a person has said that its key is saved.
fn last_saved(archive: Archive<'_>) -> Result<Option<Manifest>, BackupError> {
    // A wrapping key makes each backup count as saved, which says nothing of other keys.
    if !archive.wrapping_keys()?.is_empty() {
        return Ok(None);
    }
    let backups = archive.backups()?;
    for manifest in archive.usable_manifests(&backups) {
        let manifest = manifest?;
        if is_of_host_disk(&manifest) {
            break;
        }
        if manifest.disk.pvc.is_some() && manifest.disk.key_is_saved {
            return Ok(Some(manifest));
        }
    }
    Ok(None)
}

/// Whether a backup has its key under the key of its PVC's namespace.
pub(super) fn has_wrapped_key(manifest: &Manifest) -> bool {
    manifest.disk.pvc.as_ref().is_some_and(|pvc| pvc.wrapped_key.is_some())
}

/// Takes the place of the id of a saved key that was gone before the first backup.
const UNKNOWN_KEY: &str = "unknown";

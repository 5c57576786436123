//! The wrapped keys that deleted backups of a PVC leave behind.
//!
//! Such a backup has the volume's key under the key that its namespace had then, and a person may have saved only that one. So the
//! wrapped key outlasts its backup, until a saved file is seen to open a later backup.

use std::collections::BTreeSet;

use crate::key_objects::{KEY_BYTES_MAX, names_in};
use crate::{Archive, BackupError, Manifest, WrappedKey};

impl Archive<'_> {
    /// Reads the wrapped keys of deleted backups. A damaged one is left out.
    pub fn earlier_keys(&self) -> Result<Vec<WrappedKey>, BackupError> {
        let mut keys = Vec::new();
        for name in self.earlier_key_names()? {
            match self.objects.get(&self.earlier_key_name(&name), KEY_BYTES_MAX) {
                Ok(content) => keys.extend(serde_json::from_slice(&content.to_bytes()?).ok()),
                Err(error) if error.is_damage() => log::warn!("{error}"),
                Err(error) => return Err(error),
            }
        }
        Ok(keys)
    }

    /// Stores the wrapped key of a backup that is to be deleted, and reads it back.
    pub(crate) fn keep_key_of(&self, manifest: &Manifest) -> Result<(), BackupError> {
        let Some(pvc) = &manifest.disk.pvc else { return Ok(()) };
        let Some(key) = &pvc.wrapped_key else { return Ok(()) };
        let name = pvc.unproven_key().map_or_else(|| manifest.id.to_string(), str::to_owned);
        let content = serde_json::to_vec(key).expect("a record of strings");
        self.put_checked(&self.earlier_key_name(&name), &content)
    }

    pub(crate) fn delete_earlier_keys(&self) -> Result<(), BackupError> {
        self.earlier_key_names()?.iter().try_for_each(|name| self.objects.delete(&self.earlier_key_name(name)))
    }

    pub(crate) fn earlier_key_names(&self) -> Result<BTreeSet<String>, BackupError> {
        names_in(self.objects, &self.directory(EARLIER_KEYS))
    }

    fn earlier_key_name(&self, name: &str) -> String {
        format!("{}{name}", self.directory(EARLIER_KEYS))
    }
}

/// The keys that open the whole backups which stay in a prune.
pub(crate) struct StayingKeys<'a> {
    /// True if a saved file was seen to open the newest one.
    pub is_proven: bool,
    /// The ids of keys of the namespace.
    unproven: BTreeSet<&'a str>,
}

impl<'a> StayingKeys<'a> {
    /// The manifests come newest first.
    pub fn of(manifests: impl Iterator<Item = &'a Manifest>) -> StayingKeys<'a> {
        let pvcs: Vec<_> = manifests.filter_map(|manifest| manifest.disk.pvc.as_ref()).collect();
        StayingKeys {
            is_proven: pvcs.first().is_some_and(|newest| newest.is_key_proven()),
            unproven: pvcs.iter().filter_map(|pvc| pvc.unproven_key()).collect(),
        }
    }

    /// Whether a person who has the key of this backup can open those that stay.
    pub fn cover(&self, manifest: &Manifest) -> bool {
        let id = manifest.disk.pvc.as_ref().and_then(|pvc| pvc.unproven_key());
        self.is_proven || id.is_some_and(|id| self.unproven.contains(id))
    }
}

const EARLIER_KEYS: &str = "earlier-keys";

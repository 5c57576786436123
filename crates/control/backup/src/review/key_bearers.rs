//! Finds the backups of a PVC through which a saved key may open all others.
//!
//! A backup has the volume's key under the key that its namespace had then. A person may have saved any of those keys. So the newest
//! whole backup under each of them stays, back to the newest one that a saved file was seen to open.

use std::collections::BTreeSet;

use crate::{BackupId, KeyProof, Manifest};

/// What the backups so far have shown. They come newest first.
#[derive(Default)]
pub(super) struct KeyBearers {
    /// True once a whole backup was proven.
    is_proven: bool,
    /// True once a whole backup has counted as saved.
    is_declared: bool,
    /// The keys of the namespace under which a whole backup was seen.
    namespace_keys: BTreeSet<String>,
    under_unknown_keys: BTreeSet<BackupId>,
}

impl KeyBearers {
    /// Whether the next backup has to stay for its key.
    pub fn admit(&mut self, manifest: &Manifest, is_whole: bool) -> bool {
        let (false, Some(pvc)) = (self.is_proven, &manifest.disk.pvc) else { return false };
        let is_last_declared = manifest.disk.key_is_saved && !self.is_declared;
        self.is_declared |= is_last_declared && is_whole;
        let has_further_key = match &pvc.key_proof {
            Some(KeyProof::Proven) => {
                self.is_proven = is_whole;
                true
            }
            Some(KeyProof::Unproven { namespace_key, under_unknown_keys }) => {
                self.under_unknown_keys.extend(under_unknown_keys);
                namespace_key.as_ref().is_some_and(|id| self.admit_key(id, is_whole))
            }
            None => self.under_unknown_keys.contains(&manifest.id),
        };
        has_further_key || is_last_declared
    }

    /// Whether no newer backup that is whole has this key of the namespace.
    fn admit_key(&mut self, id: &str, is_whole: bool) -> bool {
        let is_new = !self.namespace_keys.contains(id);
        if is_whole {
            self.namespace_keys.insert(id.to_owned());
        }
        is_new
    }
}

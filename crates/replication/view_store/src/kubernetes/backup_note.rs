//! The annotation in which the nightly job notes a volume's last backup, as the status opens no target.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::json;

use super::ClusterVolume;
use crate::ViewStoreError;

/// A backup that was complete, and had no damaged one beside it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupNote {
    pub target: String,
    pub id: String,
    /// When the backup ended, in seconds since 1970.
    pub time_s: u64,
    /// True if a later command has deleted the backup, or has found damage.
    pub is_lost: bool,
}

impl BackupNote {
    pub(super) fn among(annotations: &BTreeMap<String, String>) -> Option<BackupNote> {
        serde_json::from_str(annotations.get(ANNOTATION)?).ok()
    }
}

impl ClusterVolume {
    pub fn note_backup(&self, note: &BackupNote) -> Result<(), ViewStoreError> {
        self.change_metadata(&json!({"annotations": {ANNOTATION: json!(note).to_string()}}))
    }
}

const ANNOTATION: &str = "sealblk.io/last-backup";

//! The annotation in which the nightly job notes a volume's last backup, as the status opens no target.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::json;

use super::ClusterVolume;
use crate::ViewStoreError;

/// What the job, or a later command, has seen of a volume in the job's target. Times are in seconds since 1970.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupNote {
    pub seen_s: u64,
    /// The time of the newest backup. `None` if none is left.
    pub newest_s: Option<u64>,
    pub has_damage: bool,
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

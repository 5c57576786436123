//! The record of the archives that this host's wrapping key should open, also those of removed disks.

use std::fs::File;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::ledger::{KnownTarget, Ledger};
use crate::error::{not_changed, not_opened};
use crate::{DiskError, Root};
use disk_format::{StateFile, StateKind};
use manager::operations::backup::{BackupKey, ScheduledDisk};

/// The backups of a volume whose wrapped key is damaged or gone.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UnopenedBackup {
    /// The disk's name in its newest backup.
    pub disk: String,
    pub volume: Uuid,
    /// The directory or the bucket, as commands take it.
    pub target: String,
}

/// An archive that this host has opened, or whose key is named after a wrapping key of this host.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct OwnArchive {
    pub target: KnownTarget,
    pub volume: Uuid,
    pub disk: String,
    /// True if the last look at the target's place has found the archive, and could not open it.
    pub is_unopened: bool,
}

/// The backups that did not open at the last look, except those that a [`ScheduledDisk`] reports. Opens no target.
pub fn unopened_backups(root: &Root) -> Vec<UnopenedBackup> {
    let mut archives = file(root).read().unwrap_or_default();
    archives.retain(|archive| archive.is_unopened);
    if let Ok(ledger) = Ledger::of(root).read() {
        archives.retain(|archive| ledger.targets.iter().any(|entry| entry.target == archive.target));
    }
    for reported in ScheduledDisk::read_all(&root.volumes()).iter().filter(|disk| disk.key == BackupKey::Broken) {
        archives.retain(|archive| Some(archive.volume) != reported.volume);
    }
    archives
        .into_iter()
        .map(|one| UnopenedBackup { disk: one.disk, volume: one.volume, target: one.target.place })
        .collect()
}

/// Changes the record, durably and under the lock of the ledger.
pub(super) fn change(root: &Root, edit: impl FnOnce(&mut Vec<OwnArchive>)) -> Result<(), DiskError> {
    let dir = dir(root);
    let lock = File::open(&dir).map_err(not_opened(&dir))?;
    lock.lock().map_err(not_opened(&dir))?;
    let before = file(root).read().unwrap_or_default();
    let mut archives = before.clone();
    edit(&mut archives);
    archives.sort_by_key(|archive| (archive.target.label, archive.volume));
    if archives == before {
        return Ok(());
    }
    file(root).write(&archives).map_err(not_changed(&dir))
}

fn file(root: &Root) -> StateFile<Vec<OwnArchive>> {
    StateFile::new(dir(root).join("archives.json"), StateKind::DurableReport)
}

fn dir(root: &Root) -> PathBuf {
    root.below("/var/lib/sealblk-keys")
}

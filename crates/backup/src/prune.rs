//! Deletes old backups, and then the pieces that no backup needs.

use std::collections::{BTreeSet, HashSet};

use crate::archive::DataObject;
use crate::{Archive, BackupError, BackupId, Backups, Retention, parallel};

/// What a prune does with the backups of an archive.
pub struct Choice {
    pub kept: BTreeSet<BackupId>,
    pub dropped: BTreeSet<BackupId>,
    /// Unfinished backups that a later one has replaced.
    abandoned: Vec<BackupId>,
}

/// The outcome of a [`sweep`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Swept {
    Deleted {
        pieces: usize,
    },
    /// No piece was deleted, because this unfinished backup may need any of them.
    WaitsFor(BackupId),
}

impl Choice {
    /// Chooses the backups to keep. Fails unless all their manifests and lists are whole, so that no good backup is
    /// deleted in favour of a damaged one.
    pub fn make(archive: Archive<'_>, retention: &Retention) -> Result<Choice, BackupError> {
        let backups = archive.backups()?;
        let kept = retention.kept(&backups.finished);
        for &id in &kept {
            archive.open(id)?;
        }
        let newest = backups.finished.last();
        let abandoned = backups.unfinished.iter().filter(|&id| Some(id) < newest).copied().collect();
        Ok(Choice { dropped: &backups.finished - &kept, kept, abandoned })
    }

    /// Deletes the backups that are not kept. Their space returns with a [`sweep`].
    pub fn carry_out(&self, archive: Archive<'_>) -> Result<(), BackupError> {
        for &id in self.abandoned.iter().chain(&self.dropped) {
            forget(archive, id)?;
        }
        Ok(())
    }
}

/// Deletes one backup. Its space returns with a [`sweep`].
pub fn forget(archive: Archive<'_>, id: BackupId) -> Result<(), BackupError> {
    archive.objects.delete(&archive.claim_name(id))
}

/// Deletes the objects that no backup needs.
pub fn sweep(archive: Archive<'_>) -> Result<Swept, BackupError> {
    // The order matters: the owner of each listed object has its claim by now, unless it was deleted.
    let mut unneeded = archive.data_objects(None)?;
    let backups = archive.backups()?;
    if let Some(&id) = backups.unfinished.last() {
        return Ok(Swept::WaitsFor(id));
    }
    let needed = needed_objects(archive, &backups)?;
    unneeded.retain(|object| !needed.contains(object));

    let delete = |object: &DataObject| archive.objects.delete(&archive.data_name(*object));
    parallel::for_each(&unneeded, archive.objects.concurrency(), delete, Ok)?;
    if let Some(&newest) = backups.finished.last() {
        archive.tidy_before(newest);
    }
    for &id in &backups.deleted {
        archive.objects.delete(&archive.manifest_name(id))?;
    }
    let pieces = unneeded.iter().filter(|object| matches!(object, DataObject::Piece(_))).count();
    Ok(Swept::Deleted { pieces })
}

fn needed_objects(archive: Archive<'_>, backups: &Backups) -> Result<HashSet<DataObject>, BackupError> {
    let mut needed = HashSet::new();
    for &id in &backups.finished {
        needed.insert(DataObject::List(id));
        needed.extend(archive.open(id)?.list.0.into_values().map(DataObject::Piece));
    }
    Ok(needed)
}

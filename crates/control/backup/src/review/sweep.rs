//! Deletes the objects that no backup needs.
//!
//! The absence of a manifest proves nothing: fsck may have moved it, or a copy of the target may not have brought it yet.
//! So a list without a manifest is **unowned**, unless a mark says that its backup is deleted on purpose, or has never
//! finished. Such a list stays with its blobs until a person gives it up. So do the blobs of an archive that has no trace of any backup.

use std::collections::BTreeSet;
use std::thread;

use super::CheckRecord;
use super::survey::Survey;
use crate::blob::BlobName;
use crate::{Archive, BackupError, BackupId, Backups};
use block_io::pass::{Flight, JobKind, Pass, Unwatched};

/// The outcome of a [`sweep`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Swept {
    Deleted {
        pieces: usize,
    },
    /// No blob was deleted, because this unfinished backup may need any of them.
    WaitsFor(BackupId),
    /// No blob was deleted, because the manifest or the list of this backup cannot be used.
    UnsureOf(BackupId),
}

/// What a sweep knows about the backups that have no manifest.
pub(super) struct Absences<'a> {
    /// The backups that this process has deleted.
    pub deleted: &'a BTreeSet<BackupId>,
    /// True if a person has given up all that is unowned.
    pub is_unowned_given_up: bool,
}

/// Deletes the objects that no backup needs, after the caller has deleted these backups.
pub fn sweep(archive: Archive<'_>, deleted: &[BackupId]) -> Result<Swept, BackupError> {
    let deleted = &deleted.iter().copied().collect();
    finish(&mut Survey::begin(archive, None)?, &Absences { deleted, is_unowned_given_up: false })
}

/// The backups of which a survey has found objects, and that have vanished without being deleted.
pub(super) fn find_unowned(
    survey: &Survey<'_>,
    backups: &Backups,
    absences: &Absences<'_>,
) -> Result<BTreeSet<BackupId>, BackupError> {
    let archive = survey.archive;
    if absences.is_unowned_given_up {
        return Ok(BTreeSet::new());
    }
    let is_deleted = |id: &BackupId| absences.deleted.contains(id) || backups.is_marked_deleted(*id);
    let has_deletion = !absences.deleted.is_empty() || backups.marks.iter().any(|mark| is_deleted(&mark.backup));
    let mut absent = survey.inventory.lists.clone();
    if absent.is_empty() && backups.last_id().is_none() && !has_deletion {
        absent = survey.inventory.owners_of_uncounted();
    }
    absent.retain(|id| !backups.finished.contains(id) && !backups.claimed.contains(id) && !is_deleted(id));
    absent.retain(|&id| !backups.is_marked_unfinished(id));
    let mut unowned = BTreeSet::new();
    for id in absent {
        // Another host may have swept since the survey.
        let is_swept = survey.inventory.lists.contains(&id) && !archive.has_list(id)?;
        if !is_swept && !archive.has_unlisted(&archive.manifest_name(id))? {
            unowned.insert(id);
        }
    }
    Ok(unowned)
}

/// Deletes the objects of a survey that no backup needs.
pub(super) fn finish(survey: &mut Survey<'_>, absences: &Absences<'_>) -> Result<Swept, BackupError> {
    let archive = survey.archive;
    // The order matters: the owner of each surveyed object has its claim by now, unless it was deleted.
    let backups = archive.backups()?;
    if let Some(&id) = backups.unfinished.last() {
        return Ok(Swept::WaitsFor(id));
    }
    for &id in &backups.finished {
        if let Some(obstacle) = count(survey, id)? {
            return Ok(obstacle);
        }
    }
    survey.unowned = find_unowned(survey, &backups, absences)?;
    for id in survey.unowned.clone() {
        match archive.unowned_list(id) {
            Ok(list) => survey.count_list(id, &list)?,
            Err(error) if error.is_of_one_object() => return Ok(Swept::UnsureOf(id)),
            Err(error) => return Err(error),
        }
    }
    for id in presumed_deleted(survey, &backups) {
        if archive.has_unlisted(&archive.manifest_name(id))? {
            if let Some(obstacle) = count(survey, id)? {
                return Ok(obstacle);
            }
        } else if archive.has_unlisted(&archive.claim_name(id))? {
            return Ok(Swept::WaitsFor(id));
        }
    }

    let pieces = delete_blobs(survey)?;
    for &id in survey.inventory.lists.difference(&survey.counted) {
        archive.objects.delete(&archive.list_name(id))?;
    }
    delete_notes(survey)?;
    for mark in backups.marks.iter().filter(|mark| !survey.counted.contains(&mark.backup)) {
        mark.delete(archive)?;
    }
    if survey.counted.is_empty() {
        CheckRecord::delete_all(archive)?;
        archive.delete_keys_if_empty()?;
    }
    if let Some(&newest) = backups.finished.last() {
        archive.tidy_before(newest);
    }
    Ok(Swept::Deleted { pieces })
}

/// Counts the blobs of a backup as needed, unless that is done. Returns the outcome of the sweep if it cannot go on.
fn count(survey: &mut Survey<'_>, id: BackupId) -> Result<Option<Swept>, BackupError> {
    if survey.counted.contains(&id) {
        return Ok(None);
    }
    match survey.archive.open(id) {
        Ok(backup) => survey.count_list(id, &backup.list).map(|()| None),
        // Another host may have deleted the backup. Then it sweeps, too.
        Err(error) if error.is_of_one_object() => Ok(Some(Swept::UnsureOf(id))),
        Err(error) => Err(error),
    }
}

/// The backups that the list does not show, and of which the sweep would delete something.
fn presumed_deleted(survey: &Survey<'_>, backups: &Backups) -> BTreeSet<BackupId> {
    let mut ids = survey.inventory.owners_of_uncounted();
    ids.extend(&survey.inventory.lists);
    ids.extend(backups.marks.iter().map(|mark| mark.backup));
    &ids - &survey.counted
}

fn delete_blobs(survey: &Survey<'_>) -> Result<usize, BackupError> {
    let archive = survey.archive;
    let inventory = &survey.inventory;
    let delete = |blob: BlobName| archive.objects.delete(&archive.blob_name(blob));
    let unneeded = inventory.blobs().filter(|blob| !matches!(blob, Ok(blob) if inventory.is_counted(*blob)));
    thread::scope(|scope| {
        let flight = Flight::start(scope, archive.objects.concurrency(), unneeded, delete)?;
        let mut watcher = Unwatched;
        let mut pass = Pass::new(JobKind::Verify, None, &mut watcher);
        let mut deleted = 0;
        while pass.next_piece(&flight)?.is_some() {
            deleted += 1;
        }
        Ok(deleted)
    })
}

/// Deletes the notes of damage whose blobs are gone.
fn delete_notes(survey: &Survey<'_>) -> Result<(), BackupError> {
    let archive = survey.archive;
    for blob in survey.inventory.noted() {
        let blob = blob?;
        if !survey.inventory.is_counted(blob) && !archive.has_unlisted(&archive.blob_name(blob))? {
            archive.objects.delete(&archive.note_name(blob))?;
        }
    }
    Ok(())
}

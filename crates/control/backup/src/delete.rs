//! Deletes single backups. Their space returns with a [sweep](crate::review::sweep).

use crate::mark::{Mark, MarkKind};
use crate::review::sweep;
use crate::{Archive, BackupError, BackupId, Groups, manifest};

/// Deletes a backup that a user has named, finished or not. Fails if the backup is protected.
pub fn delete(archive: Archive<'_>, id: BackupId) -> Result<(), BackupError> {
    if archive.backups()?.is_protected(id) {
        return Err(BackupError::Protected { id });
    }
    if let Ok(manifest) = archive.manifest(id)
        && Groups::of(archive.objects).is_protected(&manifest).unwrap_or(false)
    {
        log::warn!("a protected backup of another disk has the instant of {id}, and loses its group");
    }
    let mut unstored = None;
    if let Ok(manifest) = archive.manifest(id)
        && archive.keep_key_of(&manifest).is_err()
    {
        unstored = Some(manifest);
    }
    mark_deleted(archive, id);
    archive.objects.delete(&archive.manifest_name(id))?;
    archive.objects.delete(&archive.claim_name(id))?;
    // A full target takes the backup's key only once the backup has made room.
    let Some(manifest) = unstored else { return Ok(()) };
    sweep(archive, &[id])?;
    if archive.backups()?.finished.is_empty() { Ok(()) } else { archive.keep_key_of(&manifest) }
}

/// Deletes a finished backup, unless a user or a restore has pinned it by now. Returns whether the backup is gone.
pub(crate) fn delete_unless_pinned(archive: Archive<'_>, id: BackupId) -> Result<bool, BackupError> {
    let protection = archive.mark_name(Mark { backup: id, kind: MarkKind::Protected });
    let before = archive.backups()?;
    if before.is_pinned(id) || archive.has_unlisted(&protection)? {
        return Ok(false);
    }
    let name = archive.manifest_name(id);
    let manifest = match archive.objects.get(&name, manifest::BYTES_MAX) {
        Ok(manifest) => Some(manifest),
        Err(error) if error.is_damage() => None,
        Err(error) => return Err(error),
    };
    let deletion = mark_deleted(archive, id);
    archive.objects.delete(&name)?;
    let is_pin = |mark: Mark| matches!(mark.kind, MarkKind::Protected | MarkKind::Held { .. });
    let is_new_pin = |mark: Mark| is_pin(mark) && !before.marks.contains(&mark);
    if archive.backups()?.marks_on(id).any(is_new_pin)
        && let Some(manifest) = manifest
    {
        archive.objects.put(&name, &manifest)?;
        deletion.delete(archive)?;
        return Ok(false);
    }
    archive.objects.delete(&archive.claim_name(id))?;
    Ok(true)
}

/// Tells later sweeps that a backup is deleted on purpose. A full target may refuse the mark, and must not stop a prune.
fn mark_deleted(archive: Archive<'_>, id: BackupId) -> Mark {
    let mark = Mark { backup: id, kind: MarkKind::Deleted };
    if let Err(error) = mark.store(archive) {
        log::debug!("{error}");
    }
    mark
}

/// Deletes the claim of a backup that a list has shown as unfinished. If that backup still runs, it will fail.
pub(crate) fn abandon(archive: Archive<'_>, id: BackupId) -> Result<(), BackupError> {
    let protection = archive.mark_name(Mark { backup: id, kind: MarkKind::Protected });
    if archive.has_unlisted(&archive.manifest_name(id))? || archive.has_unlisted(&protection)? {
        return Ok(());
    }
    archive.objects.delete(&archive.claim_name(id))
}

//! Marks on a backup, which decide whether a prune may delete it. Each mark is an empty object beside the manifest.
//!
//! Who sets a mark looks for the manifest afterwards, and a prune looks for marks after it has deleted the manifest. So
//! either the prune sees the mark and puts the manifest back, or the other side learns that the backup is gone.

use std::fmt;

use sha2::{Digest as _, Sha256};

use crate::group::Companion;
use crate::{Archive, BackupError, BackupId, Backups, DAY_S, Groups, Manifest};

/// A mark on one backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Mark {
    pub backup: BackupId,
    pub kind: MarkKind,
}

/// What a mark says. Times are in seconds since 1970.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum MarkKind {
    /// A user wants the backup to stay.
    Protected,
    /// A restore reads the backup. `destination` is a digest of what the restore makes.
    Held { since_s: u64, destination: u32 },
    /// A schedule has seen that the backup's volume is deleted.
    VolumeGone { seen_s: u64 },
    /// The backup is deleted on purpose, so a sweep may free its space.
    Deleted,
    /// The backup is about to store its list, and has not finished. So the lack of its manifest is no loss.
    Unfinished,
    /// A command has seen that each volume of the backup's [group](crate::Group) has its backup.
    GroupComplete,
    /// A user has protected another backup of the group. The mark counts while that backup is out of sight.
    Companion,
    /// A check has found the backup damaged, and had no room for the notes that name the pieces. A mark needs no block.
    Damaged,
    /// No check has found damage that lacks its notes. A backup of format 3 begins with this mark, as a target that takes no
    /// object at all still lets a check delete one.
    Sound,
}

impl Mark {
    pub fn unfinished(backup: BackupId) -> Mark {
        Mark { backup, kind: MarkKind::Unfinished }
    }

    pub fn sound(backup: BackupId) -> Mark {
        Mark { backup, kind: MarkKind::Sound }
    }

    /// Parses what follows the backup's id and a dot in the name of an object.
    pub fn parse(backup: BackupId, text: &str) -> Option<Mark> {
        let kind = match text.split('-').collect::<Vec<_>>()[..] {
            ["protected"] => MarkKind::Protected,
            ["deleted"] => MarkKind::Deleted,
            ["complete"] => MarkKind::GroupComplete,
            ["companion"] => MarkKind::Companion,
            ["damaged"] => MarkKind::Damaged,
            ["sound"] => MarkKind::Sound,
            ["unfinished"] => MarkKind::Unfinished,
            ["held", since_s, destination] => MarkKind::Held {
                since_s: since_s.parse().ok()?,
                destination: u32::from_str_radix(destination, 16).ok()?,
            },
            ["gone", seen_s] => MarkKind::VolumeGone { seen_s: seen_s.parse().ok()? },
            _ => return None,
        };
        (kind.to_string() == text).then_some(Mark { backup, kind })
    }

    pub fn store(self, archive: Archive<'_>) -> Result<(), BackupError> {
        archive.objects.put(&archive.mark_name(self), &Vec::new().into())
    }

    pub fn delete(self, archive: Archive<'_>) -> Result<(), BackupError> {
        archive.objects.delete(&archive.mark_name(self))
    }

    /// Whether this is the hold of a restore that has shown no life for a week before `time_s`.
    pub fn has_lapsed_at(self, time_s: u64) -> bool {
        matches!(self.kind, MarkKind::Held { since_s, .. } if time_s.saturating_sub(since_s) > HOLD_S)
    }
}

impl fmt::Display for MarkKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            MarkKind::Protected => f.write_str("protected"),
            MarkKind::Deleted => f.write_str("deleted"),
            MarkKind::GroupComplete => f.write_str("complete"),
            MarkKind::Companion => f.write_str("companion"),
            MarkKind::Damaged => f.write_str("damaged"),
            MarkKind::Sound => f.write_str("sound"),
            MarkKind::Unfinished => f.write_str("unfinished"),
            MarkKind::Held { since_s, destination } => write!(f, "held-{since_s}-{destination:08x}"),
            MarkKind::VolumeGone { seen_s } => write!(f, "gone-{seen_s}"),
        }
    }
}

impl Backups {
    pub fn is_protected(&self, id: BackupId) -> bool {
        self.marks.contains(&Mark { backup: id, kind: MarkKind::Protected })
    }

    /// Whether a backup has a mark that it is deleted on purpose.
    pub(crate) fn is_marked_deleted(&self, id: BackupId) -> bool {
        self.marks.contains(&Mark { backup: id, kind: MarkKind::Deleted })
    }

    /// Whether a backup's group is known to have been complete.
    pub fn was_group_complete(&self, id: BackupId) -> bool {
        self.marks.contains(&Mark { backup: id, kind: MarkKind::GroupComplete })
    }

    pub(crate) fn is_companion(&self, id: BackupId) -> bool {
        self.marks.contains(&Mark { backup: id, kind: MarkKind::Companion })
    }

    /// Whether a backup lacks the mark of soundness with which it has begun. Formats 1 and 2 have never had that mark.
    pub(crate) fn has_lost_soundness(&self, manifest: &Manifest) -> bool {
        manifest.has_packs() && !self.marks.contains(&Mark::sound(manifest.id))
    }

    /// Whether a backup without a manifest is known never to have finished.
    pub(crate) fn is_marked_unfinished(&self, id: BackupId) -> bool {
        self.marks.contains(&Mark::unfinished(id))
    }

    /// Whether a restore reads a backup, or was interrupted and may go on.
    pub fn is_held(&self, id: BackupId) -> bool {
        self.marks_on(id).any(|mark| matches!(mark.kind, MarkKind::Held { .. }))
    }

    /// Whether a prune has to keep a backup, whatever its rules say.
    pub(crate) fn is_pinned(&self, id: BackupId) -> bool {
        self.is_protected(id) || self.is_held(id)
    }

    pub(crate) fn marks_on(&self, id: BackupId) -> impl Iterator<Item = Mark> {
        self.marks.iter().copied().filter(move |mark| mark.backup == id)
    }
}

/// Deletes the holds of restores that were given up. The clock of the last backup but one has to agree with `now_s`, so
/// that one night with a wrong clock ends no hold.
pub(crate) fn end_lapsed_holds(archive: Archive<'_>, now_s: u64) -> Result<(), BackupError> {
    let backups = archive.backups()?;
    for &mark in backups.marks.iter().filter(|mark| mark.has_lapsed_at(now_s)) {
        let Some(earlier) = archive.usable_manifests(&backups).nth(1).transpose()? else { break };
        if mark.has_lapsed_at(earlier.begun_s()) {
            mark.delete(archive)?;
        }
    }
    Ok(())
}

/// Notes that a backup's group is complete. A full target may refuse the mark, and must not stop a prune.
pub fn mark_group_complete(archive: Archive<'_>, backup: BackupId) {
    if let Err(error) = (Mark { backup, kind: MarkKind::GroupComplete }).store(archive) {
        log::debug!("{error}");
    }
}

/// Deletes the marks that finished backups have kept, because they were killed just after storing their manifests.
pub(crate) fn unmark_finished(archive: Archive<'_>, backups: &Backups) {
    let mut finished = backups.finished.intersection(&backups.claimed).filter(|id| backups.is_marked_unfinished(**id));
    // Credentials that may only add objects are enough for rules that keep all backups.
    if let Err(error) = finished.try_for_each(|&id| Mark::unfinished(id).delete(archive)) {
        log::debug!("{error}");
    }
}

/// Keeps a backup from being pruned, from expiring and from being deleted. No prune deletes the other backups of its group.
pub fn protect(archive: Archive<'_>, id: BackupId) -> Result<(), BackupError> {
    Mark { backup: id, kind: MarkKind::Protected }.store(archive)?;
    let manifest = archive.manifest(id)?;
    for Companion { archive, id } in Groups::of(archive.objects).companions_of(&manifest)? {
        Mark { backup: id, kind: MarkKind::Companion }.store(archive)?;
    }
    Ok(())
}

/// Ends the protection of a backup.
pub fn unprotect(archive: Archive<'_>, id: BackupId) -> Result<(), BackupError> {
    let before = archive.backups()?;
    Mark { backup: id, kind: MarkKind::Protected }.delete(archive)?;
    if !before.is_protected(id) {
        return Ok(());
    }
    let manifest = match archive.manifest(id) {
        Err(error) if error.is_of_one_object() => return Ok(()),
        read => read?,
    };
    let mut groups = Groups::of(archive.objects);
    if manifest.provenance.group.is_none() || groups.is_protected(&manifest)? {
        return Ok(());
    }
    for Companion { archive, id } in groups.companions_of(&manifest)?.into_iter().chain([Companion { archive, id }]) {
        Mark { backup: id, kind: MarkKind::Companion }.delete(archive)?;
    }
    Ok(())
}

/// Keeps a backup from being pruned while it is restored. It outlasts the process, so that the restore can go on later.
pub struct Hold<'a> {
    archive: Archive<'a>,
    backup: BackupId,
    destination: u32,
    /// When the mark was stored last, by this host's clock. `None` before the first time.
    renewed_s: Option<u64>,
}

impl<'a> Hold<'a> {
    /// Prepares a hold. Each attempt at one restore must give the same `destination`.
    pub fn new(archive: Archive<'a>, backup: BackupId, destination: &str) -> Hold<'a> {
        let digest = Sha256::digest(destination);
        let destination = u32::from_be_bytes([digest[0], digest[1], digest[2], digest[3]]);
        Hold { archive, backup, destination, renewed_s: None }
    }

    /// Stores the mark, unless that was tried within the last day. Removes the marks of earlier attempts.
    pub fn renew(&mut self, now_s: u64) -> Result<(), BackupError> {
        if self.renewed_s.is_some_and(|renewed_s| renewed_s.abs_diff(now_s) < DAY_S) {
            return Ok(());
        }
        self.renewed_s = Some(now_s);
        let backups = self.archive.backups()?;
        // The clock of a host that has just been set up may be far behind.
        let newest = self.archive.usable_manifests(&backups).next().transpose()?;
        let since_s = now_s.max(newest.map_or(0, |manifest| manifest.begun_s()));
        let mark = Mark { backup: self.backup, kind: MarkKind::Held { since_s, destination: self.destination } };
        mark.store(self.archive)?;
        self.own_marks(&backups).filter(|&earlier| earlier != mark).try_for_each(|earlier| earlier.delete(self.archive))
    }

    /// Removes the marks of this restore.
    pub fn release(self) -> Result<(), BackupError> {
        self.own_marks(&self.archive.backups()?).try_for_each(|mark| mark.delete(self.archive))
    }

    fn own_marks(&self, backups: &Backups) -> impl Iterator<Item = Mark> {
        let is_own =
            |mark: &Mark| matches!(mark.kind, MarkKind::Held { destination, .. } if destination == self.destination);
        backups.marks.iter().copied().filter(is_own)
    }
}

const HOLD_S: u64 = 7 * DAY_S;

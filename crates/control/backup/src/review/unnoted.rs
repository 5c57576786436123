//! Remembers damage for whose notes a target has no room. Each review then reads all blobs, until the damage has its notes.

use super::Verdict;
use crate::mark::{Mark, MarkKind};
use crate::{Archive, BackupError, BackupId, Backups, Manifest};

/// The signs that an earlier review has left of such damage.
pub struct Signs {
    marks_of_damage: Vec<Mark>,
    /// The backups that have lost their mark of soundness.
    unsound: Vec<BackupId>,
}

impl Signs {
    pub fn find(archive: Archive<'_>, backups: &Backups) -> Result<Signs, BackupError> {
        let marks_of_damage = backups.marks.iter().copied().filter(|mark| mark.kind == MarkKind::Damaged).collect();
        let mut unsound = Vec::new();
        for &id in backups.finished.iter().filter(|&&id| !backups.marks.contains(&Mark::sound(id))) {
            match archive.manifest(id) {
                Ok(manifest) if backups.has_lost_soundness(&manifest) => unsound.push(id),
                Ok(_) => {}
                Err(error) if error.is_of_one_object() => {}
                Err(error) => return Err(error),
            }
        }
        Ok(Signs { marks_of_damage, unsound })
    }

    pub fn is_empty(&self) -> bool {
        self.marks_of_damage.is_empty() && self.unsound.is_empty()
    }

    /// Removes the signs from the backups that are `kept`. A sign that stays costs the next review another reading.
    pub fn remove(self, archive: Archive<'_>, kept: &[Verdict]) {
        let deletions = self.marks_of_damage.into_iter().map(|mark| mark.delete(archive));
        let unsound = kept.iter().filter(|verdict| self.unsound.contains(&verdict.id));
        let stores = unsound.map(|verdict| Mark::sound(verdict.id).store(archive));
        for error in deletions.chain(stores).filter_map(Result::err) {
            log::debug!("{error}");
        }
    }
}

/// Leaves a sign on each damaged backup. Returns false if the target allows none.
pub fn leave_sign(archive: Archive<'_>, kept: &[Verdict]) -> bool {
    if kept.iter().all(|verdict| verdict.problem.is_none()) {
        return true;
    }
    let mut is_left = false;
    for verdict in kept.iter().filter(|verdict| verdict.problem.is_some()) {
        let has_packs = verdict.manifest.as_ref().is_some_and(Manifest::has_packs);
        is_left |= (has_packs && Mark::sound(verdict.id).delete(archive).is_ok())
            || Mark { backup: verdict.id, kind: MarkKind::Damaged }.store(archive).is_ok();
    }
    is_left
}

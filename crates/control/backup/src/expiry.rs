//! Deletes the backups of a volume some time after the volume was deleted.
//!
//! Only the schedule that has made the newest backup of a line judges that line. So a new host or cluster, to which all
//! volumes look deleted, lets nothing expire. The waiting time begins when the schedule first sees the volume gone. It
//! has to be over in two runs, so that one night with a wrong clock deletes nothing.

use std::collections::{BTreeSet, HashMap};

use crate::delete::{abandon, delete_unless_pinned};
use crate::line::Line;
use crate::mark::{Mark, MarkKind};
use crate::review::{Swept, sweep};
use crate::{Archive, BackupError, BackupId, Backups, DAY_S, Groups, Lines, Manifest};

/// The terms on which backups expire.
#[derive(Clone, Copy)]
pub struct Expiry<'a> {
    /// See [`Provenance::schedule`](crate::Provenance::schedule).
    pub schedule: &'a str,
    /// How long the backups of a deleted volume stay.
    pub after_s: u64,
    /// The time, in seconds since 1970.
    pub now_s: u64,
}

/// The backups of one line, whose newest backup this schedule has made.
pub struct OwnLine<'a> {
    archive: Archive<'a>,
    backups: Backups,
    pub newest: Manifest,
    /// The backups that no other line shares.
    ids: BTreeSet<BackupId>,
}

/// What has become of the backups of a deleted volume.
pub enum Expired {
    /// They stay until this time, in seconds since 1970.
    NotBefore(u64),
    /// These are deleted. Protected backups stay, with their groups.
    Deleted(Vec<BackupId>),
}

impl Expiry<'_> {
    /// The lines in an archive that this schedule judges.
    pub fn own_lines<'a>(&self, archive: Archive<'a>) -> Result<Vec<OwnLine<'a>>, BackupError> {
        let backups = archive.backups()?;
        let mut finder = Lines::default();
        let mut lines: HashMap<Line, OwnLine<'a>> = HashMap::new();
        for &id in backups.finished.iter().rev() {
            // A manifest that cannot be read may be the newest of any line.
            let newest = archive.manifest(id)?;
            let shared = finder.of(&newest);
            for &line in &shared {
                let fresh =
                    || OwnLine { archive, backups: backups.clone(), newest: newest.clone(), ids: BTreeSet::new() };
                let line = lines.entry(line).or_insert_with(fresh);
                if shared.len() == 1 {
                    line.ids.insert(id);
                }
            }
        }
        let is_own = |line: &OwnLine<'_>| line.newest.provenance.schedule.as_deref() == Some(self.schedule);
        Ok(lines.into_values().filter(is_own).collect())
    }
}

impl OwnLine<'_> {
    /// Whether an earlier run has seen that the volume is deleted.
    pub fn was_seen_gone(&self) -> bool {
        !self.sightings().is_empty()
    }

    /// Notes that the volume exists, so that a later deletion has its whole waiting time.
    pub fn volume_exists(&self) -> Result<(), BackupError> {
        for seen_s in self.sightings() {
            self.sighting(seen_s).delete(self.archive)?;
        }
        Ok(())
    }

    /// Notes that the volume is deleted, and deletes its backups if their time is over.
    pub fn volume_is_gone(&self, expiry: Expiry<'_>) -> Result<Expired, BackupError> {
        let now_s = expiry.now_s;
        let sightings = self.sightings();
        let Some(&first_s) = sightings.first() else {
            // This clock may be behind.
            let first_s = now_s.max(self.newest.begun_s());
            self.sighting(first_s).store(self.archive)?;
            return Ok(Expired::NotBefore(first_s.saturating_add(expiry.after_s)));
        };
        let due_s = first_s.saturating_add(expiry.after_s);
        if now_s < due_s {
            return Ok(Expired::NotBefore(due_s));
        }
        let Some(&overdue_s) = sightings.range(due_s..=now_s).next() else {
            self.sighting(now_s).store(self.archive)?;
            return Ok(Expired::NotBefore(now_s + CONFIRMATION_S));
        };
        if now_s < overdue_s + CONFIRMATION_S {
            return Ok(Expired::NotBefore(overdue_s + CONFIRMATION_S));
        }
        self.delete(now_s).map(Expired::Deleted)
    }

    /// Deletes the newest backup last, as it has the marks from which an interrupted expiry goes on.
    fn delete(&self, now_s: u64) -> Result<Vec<BackupId>, BackupError> {
        let archive = self.archive;
        // No further backup will end these holds, or overtake these claims.
        for mark in &self.backups.marks {
            if self.ids.contains(&mark.backup) && mark.has_lapsed_at(now_s) {
                mark.delete(archive)?;
            }
        }
        for &id in &self.backups.unfinished {
            if id.is_too_old_to_run(now_s) {
                abandon(archive, id)?;
            }
        }
        let mut deleted = Vec::new();
        let mut groups = Groups::of(archive.objects);
        for &id in &self.ids {
            if !groups.keeps(&archive.manifest(id)?, &self.backups)? && delete_unless_pinned(archive, id)? {
                deleted.push(id);
            }
        }
        if !deleted.is_empty() && !matches!(sweep(archive, &deleted)?, Swept::Deleted { .. }) {
            log::warn!("the space of volume {} returns with a later `sealblk backup prune`", archive.volume);
        }
        Ok(deleted)
    }

    /// The times at which the volume was seen gone.
    fn sightings(&self) -> BTreeSet<u64> {
        let time_of = |mark: Mark| match mark.kind {
            MarkKind::VolumeGone { seen_s } => Some(seen_s),
            MarkKind::Protected
            | MarkKind::Held { .. }
            | MarkKind::Deleted
            | MarkKind::Unfinished
            | MarkKind::Companion
            | MarkKind::Damaged
            | MarkKind::Sound
            | MarkKind::GroupComplete => None,
        };
        self.backups.marks_on(self.newest.id).filter_map(time_of).collect()
    }

    fn sighting(&self, seen_s: u64) -> Mark {
        Mark { backup: self.newest.id, kind: MarkKind::VolumeGone { seen_s } }
    }
}

/// The least time between the two runs that find the waiting time over.
const CONFIRMATION_S: u64 = DAY_S / 2;

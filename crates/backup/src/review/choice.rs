//! Decides which backups of an archive stay.
//!
//! The rules are applied to each line twice: to all its backups, and to its whole backups alone. A backup stays if either
//! keeps it. So a damaged backup never takes the place of a whole one.
//!
//! For each block that a kept backup has lost, the newest earlier backup that has the block stays, too.

use std::collections::{BTreeSet, HashMap};

use super::survey::Judged;
use crate::line::Line;
use crate::retention::Quota;
use crate::{BackupError, Backups, Lines, LostRanges, Retention};

/// The decision about backups that come newest first.
pub struct Choice<'a> {
    retention: Retention,
    backups: &'a Backups,
    lines: Lines,
    quotas: HashMap<Line, Quotas>,
    /// For each kept backup of a line, the lost blocks that no earlier backup has supplied so far.
    wanted: HashMap<Line, Vec<LostRanges>>,
    /// The lines of the last backup with a manifest. A backup without one is taken for a part of those lines.
    last_lines: BTreeSet<Line>,
}

struct Quotas {
    all: Quota,
    whole: Quota,
}

impl<'a> Choice<'a> {
    pub fn new(retention: Retention, backups: &'a Backups) -> Choice<'a> {
        Choice {
            retention,
            backups,
            lines: Lines::default(),
            quotas: HashMap::new(),
            wanted: HashMap::new(),
            last_lines: BTreeSet::new(),
        }
    }

    /// Whether the next backup stays.
    pub fn keeps(&mut self, judged: &Judged) -> bool {
        if self.is_remnant(judged) {
            return false;
        }
        let is_kept = self.rules_keep(judged) || self.backups.is_pinned(judged.verdict.id);
        let Some(manifest) = &judged.verdict.manifest else { return is_kept };
        let lost = &manifest.contents.lost;
        let is_supplier = self.supplies(lost, judged.verdict.problem.is_none());
        if is_kept && !lost.is_empty() {
            for &line in &self.last_lines {
                self.wanted.entry(line).or_default().push(lost.clone());
            }
        }
        is_kept || is_supplier
    }

    /// Whether the next backup, which has lost these blocks, has a block that is wanted. Only a whole backup ends the
    /// search for that block.
    fn supplies(&mut self, lost: &LostRanges, is_whole: bool) -> bool {
        let mut is_supplier = false;
        for line in &self.last_lines {
            for wanted in self.wanted.get_mut(line).into_iter().flatten() {
                let still_wanted = wanted.shared_with(lost);
                is_supplier |= still_wanted != *wanted;
                if is_whole {
                    *wanted = still_wanted;
                }
            }
        }
        is_supplier
    }

    /// Whether a manifest is all that an interrupted prune of release 0.7.0 has left of a backup.
    fn is_remnant(&self, judged: &Judged) -> bool {
        let lacks_list = judged.list.is_none() && matches!(judged.verdict.problem, Some(BackupError::Missing { .. }));
        lacks_list && !self.backups.claimed.contains(&judged.verdict.id)
    }

    fn rules_keep(&mut self, judged: &Judged) -> bool {
        let verdict = &judged.verdict;
        let is_lasting = verdict.problem.as_ref().is_some_and(BackupError::is_damage);
        let time_s = match &verdict.manifest {
            Some(manifest) => {
                self.last_lines = self.lines.of(manifest);
                manifest.begun_s()
            }
            None if is_lasting => verdict.id.begun_s(),
            // It may be the only backup of its line.
            None => return true,
        };
        let mut is_kept = self.last_lines.is_empty();
        for &line in &self.last_lines {
            let fresh = || Quotas { all: Quota::new(self.retention), whole: Quota::new(self.retention) };
            let quotas = self.quotas.entry(line).or_insert_with(fresh);
            is_kept |= quotas.all.admit(time_s);
            is_kept |= match verdict.problem {
                None => quotas.whole.admit(time_s),
                // Until a whole backup is seen, each damaged one may have what the others lack.
                Some(_) if is_lasting => quotas.whole.is_unused(),
                Some(_) => quotas.whole.would_admit(time_s),
            };
        }
        is_kept
    }
}

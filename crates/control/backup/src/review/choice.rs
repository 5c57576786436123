//! Decides which backups of an archive stay.
//!
//! The rules are applied to each line twice: to all its backups, and to its whole backups alone. A backup stays if either
//! keeps it. So a damaged backup never takes the place of a whole one.
//!
//! They are applied again to the backups whose [group](crate::group) is complete, and to those whose group has been. So all disks of a VM
//! keep the same instants, also if one of them has missed some nights, or if its manifests are away for a while. A backup that is protected or out of sight keeps its whole group.
//!
//! A line has **ended** if a newer line has come from the same path of the same host, as after the directory was put back
//! from a copy. Once a backup of the newer line has been read back whole, the ended line counts as a part of that line.
//!
//! For each block that a kept backup has lost, the newest earlier backup that has the block stays, too.
//!
//! The newest whole backup of a PVC that a saved key opens stays, too.

use std::collections::{BTreeSet, HashMap};

use uuid::Uuid;

use super::survey::{Judged, Verdict};
use crate::group::GroupState;
use crate::line::Line;
use crate::retention::Quota;
use crate::{BackupError, Backups, DAY_S, Lines, LostRanges, Manifest, Retention};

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
    /// True if all lines of one writer's key count as one.
    is_one_line: bool,
    /// What is known of each line that was seen so far.
    seen: HashMap<Line, SeenLine>,
    /// The places from which the backups so far have come, with the lines of a backup that was read back whole.
    places: HashMap<Place, Option<BTreeSet<Line>>>,
    /// When the newest backup began, in seconds since 1970.
    newest_s: Option<u64>,
    /// True once a whole backup was seen that a saved key opens.
    has_saved_key: bool,
    /// The volumes of each complete group that was seen, unless a newer group has had them all.
    groups: Vec<BTreeSet<Uuid>>,
}

struct SeenLine {
    /// The lines whose rules apply to the backups of this one.
    counts_as: BTreeSet<Line>,
    has_ended: bool,
}

/// Where backups come from. The writer's key keeps those of a stranger apart.
#[derive(PartialEq, Eq, Hash)]
struct Place {
    writer_public_key: [u8; 32],
    host: Option<String>,
    directory: Option<String>,
}

struct Quotas {
    all: Quota,
    whole: Quota,
    /// A backup without a group counts in these two, so that the groups from before it leave in their turn.
    complete: Quota,
    once_complete: Quota,
}

impl<'a> Choice<'a> {
    pub fn new(retention: Retention, backups: &'a Backups, is_one_line: bool) -> Choice<'a> {
        Choice {
            retention,
            backups,
            lines: Lines::default(),
            quotas: HashMap::new(),
            wanted: HashMap::new(),
            last_lines: BTreeSet::new(),
            is_one_line,
            seen: HashMap::new(),
            places: HashMap::new(),
            newest_s: None,
            has_saved_key: false,
            groups: Vec::new(),
        }
    }

    /// Whether the next backup stays.
    pub fn keeps(&mut self, judged: &Judged) -> bool {
        if self.is_remnant(judged) {
            return false;
        }
        let is_kept = self.rules_keep(judged) || self.backups.is_pinned(judged.verdict.id) || judged.is_kept_by_group;
        let Some(manifest) = &judged.verdict.manifest else { return is_kept };
        let is_kept = self.is_last_with_saved_key(manifest, &judged.verdict) || is_kept;
        let is_kept = self.is_last_group(manifest, judged) || is_kept;
        let lost = &manifest.contents.lost;
        let is_supplier = self.supplies(lost, judged.verdict.problem.is_none());
        if is_kept && !lost.is_empty() {
            for &line in &self.last_lines {
                self.wanted.entry(line).or_default().push(lost.clone());
            }
        }
        is_kept || is_supplier
    }

    /// Whether no newer backup that is whole opens with a saved key, and the next one does.
    fn is_last_with_saved_key(&mut self, manifest: &Manifest, verdict: &Verdict) -> bool {
        if self.has_saved_key || manifest.disk.pvc.is_none() || !manifest.disk.key_is_saved {
            return false;
        }
        self.has_saved_key = verdict.problem.is_none();
        true
    }

    /// Whether the next backup is the newest one of a complete group with all its volumes, and is recent. Some of those may have
    /// got backups without the others since.
    fn is_last_group(&mut self, manifest: &Manifest, judged: &Judged) -> bool {
        let is_whole = judged.group == Some(GroupState::Complete) && judged.verdict.problem.is_none();
        let Some(group) = manifest.provenance.group.as_ref().filter(|_| is_whole) else { return false };
        let volumes: BTreeSet<Uuid> = group.volumes.iter().chain(&group.in_other_targets).copied().collect();
        if self.groups.iter().any(|newer| newer.is_superset(&volumes)) {
            return false;
        }
        self.groups.push(volumes);
        self.newest_s.is_some_and(|newest_s| newest_s.saturating_sub(manifest.begun_s()) < LAST_GROUP_S)
    }

    /// Whether the directory that has made the last backup makes no backups any more.
    pub fn has_line_ended(&self) -> bool {
        self.last_lines.iter().all(|line| self.seen[line].has_ended)
    }

    /// The lines whose rules apply to the next backup.
    fn lines_of(&mut self, manifest: &Manifest, verdict: &Verdict) -> BTreeSet<Line> {
        let place = self.place_of(manifest);
        let earlier = place.as_ref().and_then(|place| self.places.get(place));
        // Two directories at one path may take turns, as on drives that are swapped.
        let heirs = earlier.cloned().flatten().filter(|_| self.is_one_line || !manifest.provenance.has_rival);
        let newest_s = *self.newest_s.get_or_insert(manifest.begun_s());
        let has_ended = earlier.is_some() || newest_s.saturating_sub(manifest.begun_s()) > IDLE_LINE_S;
        let mut lines = BTreeSet::new();
        for line in self.lines.of(manifest) {
            let new = || SeenLine { counts_as: heirs.clone().unwrap_or_else(|| BTreeSet::from([line])), has_ended };
            lines.extend(&self.seen.entry(line).or_insert_with(new).counts_as);
        }
        if let Some(place) = place {
            let heirs = self.places.entry(place).or_default();
            if self.is_one_line || verdict.problem.is_none() && verdict.read_s.is_some() {
                heirs.get_or_insert_with(|| lines.clone());
            }
        }
        lines
    }

    /// `None` if the manifest names no directory.
    fn place_of(&self, manifest: &Manifest) -> Option<Place> {
        let writer_public_key = manifest.disk.writer_public_key;
        if self.is_one_line {
            return Some(Place { writer_public_key, host: None, directory: None });
        }
        let home = manifest.provenance.home.as_ref()?;
        Some(Place { writer_public_key, host: home.host.clone(), directory: Some(home.directory.clone()?) })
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
                self.last_lines = self.lines_of(manifest, verdict);
                manifest.time_for_rules_s()
            }
            None if is_lasting => verdict.id.begun_s(),
            // It may be the only backup of its line.
            None => return true,
        };
        let mut is_kept = self.last_lines.is_empty();
        for &line in &self.last_lines {
            let fresh = || Quotas {
                all: Quota::new(self.retention),
                whole: Quota::new(self.retention),
                complete: Quota::new(self.retention),
                once_complete: Quota::new(self.retention),
            };
            let quotas = self.quotas.entry(line).or_insert_with(fresh);
            is_kept |= quotas.all.admit(time_s);
            is_kept |= quotas.keep_for_group(judged, self.backups, time_s);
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

impl Quotas {
    /// Whether a backup stays as one of the instants at which all disks of its VM can be restored.
    fn keep_for_group(&mut self, judged: &Judged, backups: &Backups, time_s: u64) -> bool {
        let is_whole = judged.verdict.problem.is_none();
        let Some(state) = judged.group else {
            if is_whole {
                self.complete.admit(time_s);
                self.once_complete.admit(time_s);
            }
            return false;
        };
        let is_kept = match state {
            GroupState::Complete if is_whole => self.complete.admit(time_s),
            GroupState::Complete | GroupState::Damaged => self.complete.would_admit(time_s),
            GroupState::Lacking => false,
        };
        let was_complete = state > GroupState::Lacking || backups.was_group_complete(judged.verdict.id);
        (was_complete && self.once_complete.admit(time_s)) || is_kept
    }
}

/// How long the newest complete group stays beside later backups without a group, or with a smaller one.
const LAST_GROUP_S: u64 = 7 * DAY_S;
/// A line counts as ended if its last backup is older than the newest one of its volume by more than this.
const IDLE_LINE_S: u64 = 7 * DAY_S;

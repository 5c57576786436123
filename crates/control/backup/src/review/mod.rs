//! Checks the backups of an archive, deletes those that the rules do not keep, and frees their space.
//!
//! All of that is one pass, in which each list is fetched once. The pass goes from the newest backup to the oldest. So
//! when it decides about a backup, it has seen whether the newer ones are whole.
//!
//! | file | what it does |
//! | --- | --- |
//! | `survey` | finds out whether a backup is whole |
//! | `reading` | reads pieces back, and leaves a note for each damaged one |
//! | `unnoted` | remembers damage for whose notes the target has no room |
//! | `record` | what the last check has found, and which pieces are due to be read |
//! | `choice` | decides which backups stay |
//! | `sweep` | deletes the objects that no backup needs |

mod choice;
mod reading;
mod record;
mod survey;
mod sweep;
mod unnoted;

use std::collections::BTreeSet;

use crate::delete::{abandon, delete_unless_pinned};
use crate::earlier_keys::StayingKeys;
use crate::group::GroupState;
use crate::mark::{end_lapsed_holds, mark_group_complete, unmark_finished};
use crate::{Archive, BackupError, BackupId, Backups, BlobList, Retention, Watcher};
use choice::Choice;
pub use record::{CheckRecord, Checked};
use survey::Survey;
pub use survey::Verdict;
use sweep::Absences;
pub use sweep::{Swept, sweep};
use unnoted::Signs;

/// A request for a review.
pub struct Review {
    pub check: Check,
    /// `None` deletes nothing.
    pub retention: Option<Retention>,
    /// True if the review only tells what it would delete.
    pub is_dry_run: bool,
    /// The time, in seconds since 1970.
    pub now_s: u64,
    pub known_list: Option<KnownList>,
    pub given_up: GivenUp,
}

/// What a person has given up, beyond what the rules delete by themselves.
#[derive(Clone, Copy, Debug, Default)]
pub struct GivenUp {
    /// The objects of backups that have vanished without being deleted.
    pub is_unowned: bool,
    /// The backups that stay only because another directory has made them.
    pub is_other_lines: bool,
}

/// The list of a backup that the caller has just fetched.
pub struct KnownList {
    pub(crate) backup: BackupId,
    pub(crate) list: BlobList,
}

/// How far a review checks. Each review looks whether all pieces are there.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Check {
    /// The review leaves no record.
    Unrecorded,
    /// The review reads only pieces that are in doubt.
    Presence,
    /// The review reads so many pieces that regular reviews read all of them within the period.
    InTurns {
        period_s: u64,
    },
    Everything,
}

/// The outcome of a review.
pub struct Reviewed {
    /// The backups that stay, oldest first.
    pub kept: Vec<Verdict>,
    pub deleted: BTreeSet<BackupId>,
    /// `None` if the review was not asked to free space.
    pub swept: Option<Swept>,
    /// The backups that have vanished without being deleted. Their objects stay.
    pub unowned: BTreeSet<BackupId>,
    /// True if the newest backup is among those, or the newest one of the last check. No prune has deleted that one.
    pub has_lost_newest: bool,
    pub spared: Spared,
    /// Why the findings could not be stored in the target.
    pub unrecorded: Option<BackupError>,
    /// True if a damaged piece has got neither a note nor a mark, so that a later prune would take it for a good one.
    pub has_unnoted_damage: bool,
}

/// How many backups stay only because the rules apply to each directory of a volume by itself.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Spared {
    pub backups: usize,
    /// Those among them whose directories make no backups any more.
    pub of_ended_lines: usize,
}

impl Reviewed {
    /// The backups that stay, and are not whole.
    pub fn damaged(&self) -> impl Iterator<Item = BackupId> {
        self.kept.iter().filter(|verdict| verdict.problem.is_some()).map(|verdict| verdict.id)
    }

    /// Whether a backup is whole, or has made way for a later one of another host.
    pub fn has_whole(&self, id: BackupId) -> bool {
        self.kept.iter().any(|verdict| verdict.id >= id && verdict.problem.is_none())
            && self.kept.iter().all(|verdict| verdict.id != id || verdict.problem.is_none())
    }
}

/// Reviews the backups of one archive. Damage is no error: see [`Verdict::problem`].
pub fn review(archive: Archive<'_>, request: Review, watcher: &mut dyn Watcher) -> Result<Reviewed, BackupError> {
    review_beside(archive, request, &BTreeSet::new(), watcher)
}

/// Reviews one archive, whose groups may have these `damaged` backups in other archives.
pub fn review_beside(
    archive: Archive<'_>,
    request: Review,
    damaged: &BTreeSet<BackupId>,
    watcher: &mut dyn Watcher,
) -> Result<Reviewed, BackupError> {
    if let Some(retention) = &request.retention {
        retention.check().map_err(BackupError::Rules)?;
    }
    let may_delete = request.retention.is_some() && !request.is_dry_run;
    if may_delete {
        end_lapsed_holds(archive, request.now_s)?;
    }
    // These backups were finished before the pieces are listed.
    let backups = archive.backups()?;
    if may_delete {
        unmark_finished(archive, &backups);
    }
    let mut record = CheckRecord::read(archive)?.unwrap_or_else(|| CheckRecord::new(request.now_s));
    let without_manifest = find_lost_manifests(archive, &backups, &record)?;
    let mut survey = Survey::begin(archive, request.known_list)?;
    survey.groups.damaged = damaged.clone();
    let signs = Signs::find(archive, &backups)?;
    let mut unrecorded =
        reading::take_turn(&mut survey, &mut record, &backups, &signs, request.check, request.now_s, watcher)?;

    let retention = request.retention.unwrap_or(Retention::ALL);
    let mut choice = Choice::new(retention, &backups, request.given_up.is_other_lines);
    let mut as_one_line = Choice::new(retention, &backups, true);
    let mut spared = Spared::default();
    let mut kept = Vec::new();
    let mut dropped = Vec::new();
    for &id in backups.finished.iter().rev() {
        let Some(judged) = survey.judge(id, &backups, &record)? else { continue };
        let is_kept_anyway = as_one_line.keeps(&judged);
        if choice.keeps(&judged) {
            spared.backups += usize::from(!is_kept_anyway);
            spared.of_ended_lines += usize::from(!is_kept_anyway && choice.has_line_ended());
            survey.count(&judged)?;
            if may_delete && judged.group > Some(GroupState::Lacking) && !backups.was_group_complete(id) {
                mark_group_complete(archive, id);
            }
            kept.push(judged.verdict);
        } else {
            dropped.push(judged.verdict);
        }
    }

    let mut deleted = BTreeSet::new();
    let mut swept = None;
    let is_unowned_given_up = request.given_up.is_unowned;
    if may_delete {
        kept.extend(keep_keys(archive, &kept, &mut dropped)?);
        for verdict in dropped.into_iter().rev() {
            if delete_unless_pinned(archive, verdict.id)? {
                deleted.insert(verdict.id);
            } else {
                kept.push(verdict);
            }
        }
        abandon_overtaken(archive, &backups)?;
        swept = Some(sweep::finish(&mut survey, &Absences { deleted: &deleted, is_unowned_given_up })?);
    } else {
        let absences = Absences { deleted: &deleted, is_unowned_given_up };
        survey.unowned = sweep::find_unowned(&survey, &archive.backups()?, &absences)?;
        if request.retention.is_some() {
            deleted.extend(dropped.iter().map(|verdict| verdict.id));
        }
    }
    let lacks_notes = unrecorded.is_some();
    let has_unnoted_damage = lacks_notes && !unnoted::leave_sign(archive, &kept);
    let has_written_notes = request.check != Check::Unrecorded && !lacks_notes;
    let needs_no_notes = may_delete && kept.iter().all(|verdict| verdict.problem.is_none());
    if has_written_notes || needs_no_notes {
        signs.remove(archive, &kept);
    }
    let unowned = std::mem::take(&mut survey.unowned);
    let was_newest = |&id: &BackupId| Some(id) > backups.last_id() || record.backups.keys().next_back() == Some(&id);
    let has_lost_newest = survey.inventory.lists.intersection(&unowned).any(was_newest);

    forget_deleted_meanwhile(archive, &mut kept)?;
    kept.extend(without_manifest);
    kept.sort_by_key(|verdict| verdict.id);
    // The record would count the damaged pieces as read.
    if request.check != Check::Unrecorded && !kept.is_empty() && !lacks_notes {
        unrecorded = record.store(archive, &kept, request.now_s).err();
    }
    Ok(Reviewed { kept, deleted, swept, unowned, has_lost_newest, spared, unrecorded, has_unnoted_damage })
}

/// Gives its notes to damage that an earlier review has had no room to note. Returns whether no such damage is left.
pub(crate) fn note_known_damage(
    archive: Archive<'_>,
    now_s: u64,
    watcher: &mut dyn Watcher,
) -> Result<bool, BackupError> {
    if Signs::find(archive, &archive.backups()?)?.is_empty() {
        return Ok(true);
    }
    let check = Check::Everything;
    let given_up = GivenUp::default();
    let request = Review { check, retention: None, is_dry_run: false, now_s, known_list: None, given_up };
    Ok(review(archive, request, watcher)?.unrecorded.is_none())
}

/// Frees the space of interrupted backups that a later one has replaced. Does nothing while a backup may still run, or a manifest
/// may be away.
pub fn free_overtaken(archive: Archive<'_>, now_s: u64) -> Result<(), BackupError> {
    let backups = archive.backups()?;
    let Some(last) = backups.unfinished.last() else { return Ok(()) };
    if Some(last) > backups.finished.last() || !last.is_too_old_to_run(now_s) {
        return Ok(());
    }
    match archive.check_no_manifest_is_lost(&backups) {
        Err(BackupError::Missing { .. }) => return Ok(()),
        other => other?,
    }
    abandon_overtaken(archive, &backups)?;
    sweep(archive, &[]).map(drop)
}

/// Stores the keys that would be lost with the `dropped` backups. Takes out and returns each backup whose key cannot be stored.
fn keep_keys(archive: Archive<'_>, kept: &[Verdict], dropped: &mut Vec<Verdict>) -> Result<Vec<Verdict>, BackupError> {
    let whole = kept.iter().filter(|verdict| verdict.problem.is_none());
    let staying = StayingKeys::of(whole.filter_map(|verdict| verdict.manifest.as_ref()));
    if staying.is_proven {
        archive.delete_earlier_keys()?;
    }
    let mut needed = Vec::new();
    for verdict in std::mem::take(dropped) {
        let outcome = match &verdict.manifest {
            Some(manifest) if !staying.cover(manifest) => archive.keep_key_of(manifest),
            _ => Ok(()),
        };
        match outcome {
            Ok(()) => dropped.push(verdict),
            Err(error) => {
                log::warn!("backup {} stays, as a saved key may need it: {error}", verdict.id);
                needed.push(verdict);
            }
        }
    }
    Ok(needed)
}

/// The verdicts on backups that were finished, and have only their claim now.
///
/// An interrupted prune that could not mark the backup leaves the same, but hardly of a protected backup, or of the newest one at the last check.
fn find_lost_manifests(
    archive: Archive<'_>,
    backups: &Backups,
    record: &CheckRecord,
) -> Result<Vec<Verdict>, BackupError> {
    let newest_known = record.backups.keys().next_back();
    let mut verdicts = Vec::new();
    for &id in &backups.unfinished {
        let object = archive.manifest_name(id);
        let is_expected =
            backups.is_protected(id) || (record.backups.contains_key(&id) && !backups.is_marked_deleted(id));
        if !is_expected || archive.has_unlisted(&object)? || !archive.has_unlisted(&archive.claim_name(id))? {
            continue;
        }
        let problem = BackupError::Missing { object };
        if backups.is_protected(id) || newest_known == Some(&id) {
            verdicts.push(Verdict { id, manifest: None, problem: Some(problem), read_s: None });
        } else {
            log::warn!("{problem}: the target has lost it, unless a prune was interrupted");
        }
    }
    Ok(verdicts)
}

/// Deletes the claims of unfinished backups that a later one has replaced.
fn abandon_overtaken(archive: Archive<'_>, backups: &Backups) -> Result<(), BackupError> {
    let Some(&newest) = backups.finished.last() else { return Ok(()) };
    backups.unfinished.range(..newest).try_for_each(|&id| abandon(archive, id))
}

/// Drops the verdicts on backups that only look damaged, because another host has deleted them during the review.
fn forget_deleted_meanwhile(archive: Archive<'_>, verdicts: &mut Vec<Verdict>) -> Result<(), BackupError> {
    if verdicts.iter().all(|verdict| verdict.problem.is_none()) {
        return Ok(());
    }
    let finished = archive.backups()?.finished;
    verdicts.retain(|verdict| verdict.problem.is_none() || finished.contains(&verdict.id));
    Ok(())
}

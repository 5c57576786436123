//! What a schedule does after the backups of a VM's disks: it checks all their backups, and prunes them.

use std::collections::BTreeSet;

use uuid::Uuid;

use super::create::describe_loss;
use super::prune::Pruned;
use crate::cli::volume::operation_progress::OperationProgress;
use crate::cli::{CliError, output};
use admin::snapshots::now_s;
use backup::create::Created;
use backup::review::{Check, GivenUp, KnownList, Review, Reviewed, Verdict, free_overtaken, review_beside};
use backup::{Archive, BackupError, BackupId, Manifest, Retention, Target};
use manager::operations::Watcher;
use manager::operations::backup::Surplus;

/// What a schedule's settings say.
#[derive(Clone, Copy)]
pub struct Rules {
    /// `None` keeps all backups.
    pub retention: Option<Retention>,
    pub check: Check,
}

/// The outcome of a review that has run to its end.
pub struct Outcome {
    /// How many backups are not whole. The log names each.
    pub damaged: u64,
    pub surplus: Vec<Surplus>,
    /// An error if the new backup is among them or has lost blocks, or if a part of the work was not done.
    pub result: Result<(), CliError>,
}

/// A volume whose backups are to be checked and pruned.
pub struct Work<'a> {
    pub target: &'a Target,
    pub volume: Uuid,
    pub rules: Rules,
    /// Tonight's backup.
    pub created: Option<Created>,
}

/// Checks and prunes the backups of the disks of one VM, and prints the results.
///
/// A prune keeps the instants at which all disks are whole. So of several disks, all are checked before any is pruned.
pub fn run(mut works: Vec<Work<'_>>, progress: &mut OperationProgress) -> Vec<Result<Outcome, CliError>> {
    if let [work] = &mut works[..] {
        let reviewed = work.check(work.rules.retention, progress);
        return vec![reviewed.and_then(|reviewed| work.report(&reviewed, None))];
    }
    let checks: Vec<_> = works.iter_mut().map(|work| work.check(None, progress)).collect();
    let verdicts: Vec<&Verdict> = checks.iter().flatten().flat_map(|checked| &checked.kept).collect();
    mark_complete_groups(&works, &verdicts);
    let mut damaged = with_damage_in_group(&verdicts);
    damaged.extend(checks.iter().flatten().flat_map(Reviewed::damaged));
    let mut outcomes = Vec::new();
    for (work, checked) in works.iter().zip(checks) {
        outcomes.push(checked.and_then(|checked| {
            let pruned = work.prune(&checked, &damaged, progress)?;
            work.report(&checked, pruned.as_ref())
        }));
    }
    outcomes
}

/// Marks the backups whose whole groups the checks have seen. A prune learns of other targets only by that mark.
fn mark_complete_groups(works: &[Work<'_>], verdicts: &[&Verdict]) {
    let whole = verdicts.iter().filter(|verdict| verdict.problem.is_none());
    let whole: Vec<&Manifest> = whole.filter_map(|verdict| verdict.manifest.as_ref()).collect();
    for work in works {
        // The prune reports an archive that cannot be listed.
        let Ok(backups) = work.archive().backups() else { continue };
        for manifest in whole.iter().filter(|manifest| manifest.disk.volume == work.volume) {
            let is_complete = manifest.provenance.group.as_ref().is_some_and(|group| group.is_complete_with(&whole));
            if is_complete && !backups.was_group_complete(manifest.id) {
                backup::mark_group_complete(work.archive(), manifest.id);
            }
        }
    }
}

/// All backups of the groups that have a damaged one, in any target.
fn with_damage_in_group(verdicts: &[&Verdict]) -> BTreeSet<BackupId> {
    let group_of = |verdict: &Verdict| Some(verdict.manifest.as_ref()?.provenance.group.as_ref()?.id);
    let damaged = verdicts.iter().filter(|verdict| verdict.problem.is_some());
    let damaged_groups: BTreeSet<Uuid> = damaged.filter_map(|verdict| group_of(verdict)).collect();
    let is_hit = |verdict: &Verdict| group_of(verdict).is_some_and(|group| damaged_groups.contains(&group));
    verdicts.iter().filter(|verdict| is_hit(verdict)).map(|verdict| verdict.id).collect()
}

impl Work<'_> {
    fn archive(&self) -> Archive<'_> {
        Archive::new(self.target, self.volume)
    }

    fn manifest(&self) -> Option<&Manifest> {
        self.created.as_ref().map(|created| &created.manifest)
    }

    /// Frees the space of interrupted backups if no prune does so. The credentials may only allow additions.
    fn tidy(&self, checked: &Reviewed) {
        if self.rules.retention.is_none()
            && self.manifest().is_some_and(|new| checked.has_whole(new.id))
            && let Err(error) = free_overtaken(self.archive(), now_s())
        {
            log::warn!("an interrupted backup of volume {} keeps its space: {error}", self.volume);
        }
    }

    /// Checks the backups, and prunes them if there is a `retention`.
    fn check(&mut self, retention: Option<Retention>, progress: &mut OperationProgress) -> Result<Reviewed, CliError> {
        let has_mended = self.created.as_ref().is_some_and(|created| created.mended_pieces > 0);
        let check = match self.rules.check {
            // What has damaged the pieces that the backup has stored again may have damaged others.
            Check::InTurns { .. } if has_mended => Check::Everything,
            usual => usual,
        };
        let known_list = self.created.as_mut().and_then(|created| created.base_list.take());
        let checked = self.review(Rules { retention, check }, known_list, &BTreeSet::new(), progress)?;
        self.tidy(&checked);
        Ok(checked)
    }

    /// Prunes the backups after they were `checked`. Returns `None` if there is no prune.
    fn prune(
        &self,
        checked: &Reviewed,
        damaged: &BTreeSet<BackupId>,
        progress: &mut OperationProgress,
    ) -> Result<Option<Reviewed>, CliError> {
        if self.rules.retention.is_none() || checked.has_unnoted_damage {
            return Ok(None);
        }
        self.review(Rules { check: Check::Unrecorded, ..self.rules }, None, damaged, progress).map(Some)
    }

    fn review(
        &self,
        rules: Rules,
        known_list: Option<KnownList>,
        damaged: &BTreeSet<BackupId>,
        progress: &mut OperationProgress,
    ) -> Result<Reviewed, CliError> {
        if !progress.goes_on() {
            return Err(BackupError::Stopped.into());
        }
        let Rules { retention, check } = rules;
        let request =
            Review { check, retention, is_dry_run: false, now_s: now_s(), known_list, given_up: GivenUp::default() };
        let reviewed = review_beside(self.archive(), request, damaged, progress);
        progress.end_phase();
        Ok(reviewed?)
    }

    /// Prints what the check has found, and what it or a `later_prune` has deleted.
    fn report(&self, checked: &Reviewed, later_prune: Option<&Reviewed>) -> Result<Outcome, CliError> {
        let last = later_prune.unwrap_or(checked);
        let pruned = Pruned::of(self.archive(), last, false);
        if self.rules.retention.is_some() {
            output::show(&pruned.lines())?;
        }
        let surplus = pruned.log_surplus(last, self.target, self.rules.retention.unwrap_or(Retention::ALL));
        pruned.log_damage(checked);
        let damaged = checked.damaged().filter(|id| !last.deleted.contains(id)).count() as u64;

        let mut result = Ok(());
        if let Some(Manifest { id, .. }) = self.manifest()
            && !checked.has_whole(*id)
        {
            let what = format!("the new backup {id} is not whole in the target: the next backup mends it");
            result = Err(CliError::Backups(what));
        } else if checked.has_lost_newest || last.has_lost_newest {
            result = Err(CliError::Backups("backups have vanished from the target".to_owned()));
        } else if let Some(loss) = self.manifest().and_then(describe_loss) {
            result = Err(CliError::LostBlocks(loss));
        } else if let Some(error) = &checked.unrecorded {
            result = Err(CliError::Backups(format!("the check is not recorded: {error}")));
        }
        Ok(Outcome { damaged, surplus, result })
    }
}

//! What a schedule does after the backups of a VM's disks: it checks all their backups, and prunes them.

use std::collections::BTreeSet;

use uuid::Uuid;

use super::create::describe_loss;
use super::prune::Pruned;
use crate::cli::volume::operation_progress::OperationProgress;
use crate::cli::{CliError, output};
use admin::snapshots::now_s;
use backup::create::Created;
use backup::review::{Check, GivenUp, KnownList, Review, Reviewed, review_beside};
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
    mark_if_complete(&works, &checks);
    let damaged: BTreeSet<BackupId> = checks.iter().flatten().flat_map(Reviewed::damaged).collect();
    let mut outcomes = Vec::new();
    for (work, checked) in works.iter().zip(checks) {
        outcomes.push(checked.and_then(|checked| {
            let pruned = work.prune(&checked, &damaged, progress)?;
            work.report(&checked, pruned.as_ref())
        }));
    }
    outcomes
}

/// Marks the new backups if they are a whole group. A prune learns of other targets only by that mark.
fn mark_if_complete(works: &[Work<'_>], checks: &[Result<Reviewed, CliError>]) {
    let mut whole = Vec::new();
    for (work, checked) in works.iter().zip(checks) {
        whole.extend(work.manifest().filter(|new| checked.as_ref().is_ok_and(|checked| checked.has_whole(new.id))));
    }
    for work in works {
        if let Some(manifest) = work.manifest()
            && manifest.provenance.group.as_ref().is_some_and(|group| group.is_complete_with(&whole))
        {
            backup::mark_group_complete(work.archive(), manifest.id);
        }
    }
}

impl Work<'_> {
    fn archive(&self) -> Archive<'_> {
        Archive::new(self.target, self.volume)
    }

    fn manifest(&self) -> Option<&Manifest> {
        self.created.as_ref().map(|created| &created.manifest)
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
        self.review(Rules { retention, check }, known_list, &BTreeSet::new(), progress)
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

//! What a schedule does for a volume after each backup: it checks the volume's backups, and prunes them.

use uuid::Uuid;

use super::create::describe_loss;
use super::prune::Pruned;
use crate::cli::volume::operation_progress::OperationProgress;
use crate::cli::{CliError, output};
use admin::snapshots::now_s;
use backup::create::Created;
use backup::review::{Check, GivenUp, Review, review};
use backup::{Archive, BackupError, Retention, Target};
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

/// Checks and prunes the backups of one volume, and prints the result. `created` is tonight's backup.
pub fn run(
    target: &Target,
    volume: Uuid,
    rules: Rules,
    created: Option<Created>,
    progress: &mut OperationProgress,
) -> Result<Outcome, CliError> {
    if !progress.goes_on() {
        return Err(BackupError::Stopped.into());
    }
    let archive = Archive::new(target, volume);
    let new = created.as_ref().map(|created| created.manifest.id);
    let loss = created.as_ref().and_then(|created| describe_loss(&created.manifest));
    let request = Review {
        check: rules.check,
        retention: rules.retention,
        is_dry_run: false,
        now_s: now_s(),
        known_list: created.and_then(|created| created.base_list),
        given_up: GivenUp::default(),
    };
    let reviewed = review(archive, request, progress);
    progress.end_phase();
    let reviewed = reviewed?;
    let pruned = Pruned::of(archive, &reviewed, false);
    if rules.retention.is_some() {
        output::show(&pruned.lines())?;
    }
    let surplus = pruned.log_surplus(&reviewed, target, rules.retention.unwrap_or(Retention::ALL));
    let damaged = pruned.log_damage(&reviewed);

    let mut result = Ok(());
    if let Some(id) = new
        && !reviewed.has_whole(id)
    {
        let what = format!("the new backup {id} is not whole in the target: the next backup mends it");
        result = Err(CliError::Backups(what));
    } else if reviewed.has_lost_newest {
        result = Err(CliError::Backups("backups have vanished from the target".to_owned()));
    } else if let Some(loss) = loss {
        result = Err(CliError::LostBlocks(loss));
    } else if let Some(error) = reviewed.unrecorded {
        result = Err(CliError::Backups(format!("the check is not recorded: {error}")));
    }
    Ok(Outcome { damaged, surplus, result })
}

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

/// Checks the backups of a volume whose new one has a group. This comes before any disk of that group is pruned, as each prune goes by
/// what is known of the others. Returns whether the new backup is whole, or has no group.
///
/// [`run`] reports all that this finds, except for the error that it returns.
pub fn check_ahead(
    target: &Target,
    created: &Created,
    check: Check,
    progress: &mut OperationProgress,
) -> Result<bool, CliError> {
    if !has_group(created) {
        return Ok(true);
    }
    let request = Review {
        check: check_after(created, check),
        retention: None,
        is_dry_run: false,
        now_s: now_s(),
        known_list: None,
        given_up: GivenUp::default(),
    };
    let reviewed = review(Archive::new(target, created.manifest.disk.volume), request, progress);
    progress.end_phase();
    match reviewed {
        Ok(reviewed) if reviewed.has_lost_newest => Err(vanished()),
        Ok(reviewed) => Ok(reviewed.has_whole(created.manifest.id)),
        Err(_) => Ok(false),
    }
}

fn has_group(created: &Created) -> bool {
    created.manifest.provenance.group.is_some()
}

/// What has damaged the pieces that a backup has stored again may have damaged others.
fn check_after(created: &Created, usual: Check) -> Check {
    if created.mended_pieces > 0 && matches!(usual, Check::InTurns { .. }) { Check::Everything } else { usual }
}

fn vanished() -> CliError {
    CliError::Backups("backups have vanished from the target".to_owned())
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
    let unchecked = created.as_ref().filter(|created| !has_group(created));
    let request = Review {
        check: unchecked.map_or(rules.check, |created| check_after(created, rules.check)),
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
        result = Err(vanished());
    } else if let Some(loss) = loss {
        result = Err(CliError::LostBlocks(loss));
    } else if let Some(error) = reviewed.unrecorded {
        result = Err(CliError::Backups(format!("the check is not recorded: {error}")));
    }
    Ok(Outcome { damaged, surplus, result })
}

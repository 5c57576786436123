//! Backs up, checks and prunes the disks of one VM.

use std::time::Duration;

use crate::cli::backup::freeze::Frozen;
use crate::cli::backup::{create, upkeep};
use crate::cli::volume::operation_progress::OperationProgress;
use crate::cli::{CliError, output};
use admin::snapshots::now_s;
use backup::Target;
use backup::create::Created;
use host_disks::nightly::NightlyDisk;
use host_disks::nightly::need::{Need, may_be_in_use, open};
use manager::ManagerError;
use manager::operations::backup::{BackupJob, BackupRequest, FreezeCommands, Right};
use manager::orders::{NoCourier, Refusal};

/// A disk whose target is open.
struct Member<'a> {
    disk: &'a mut NightlyDisk,
    target: Target,
    need: Need,
}

/// The outcomes of the backups of a group.
struct Made {
    /// One for each member.
    backups: Vec<Result<Created, ManagerError>>,
    /// Why the guest was not frozen or not thawed.
    freeze_failure: Option<String>,
}

/// Does the night's work for the disks of a group. `schedule` names this host's schedule.
pub fn look_after(group: Vec<&mut NightlyDisk>, schedule: &str, progress: &mut OperationProgress) {
    let mut members = Vec::new();
    for disk in group {
        match open(disk) {
            Ok((target, need)) => members.push(Member { disk, target, need }),
            Err(error) => disk.fail(error),
        }
    }
    if members.iter().all(|member| member.need != Need::Backup) {
        for member in &mut members {
            let outcome = skip(member, progress);
            member.note(outcome);
        }
        return;
    }
    let made = back_up(&members, schedule, progress);
    for (member, backup) in members.iter_mut().zip(made.backups) {
        if let Some(failure) = &made.freeze_failure {
            member.disk.fail_because(failure);
        }
        let outcome = finish(member, backup, progress);
        member.note(outcome);
    }
}

impl Member<'_> {
    fn note(&mut self, outcome: Result<(), CliError>) {
        match outcome {
            Ok(()) => {}
            Err(CliError::Manager(error)) => self.disk.fail(error),
            Err(error) => self.disk.fail_because(error),
        }
    }
}

fn skip(member: &mut Member<'_>, progress: &mut OperationProgress) -> Result<(), CliError> {
    output::show(&format!("{} has a recent backup\n", member.disk.volume))?;
    if member.need == Need::Check {
        // The host that has made the backup has pruned by its own rules.
        member.disk.schedule.retention = None;
    }
    review(member, None, progress)
}

/// Takes the snapshots of all members while the guest is frozen, and then backs each up.
fn back_up(members: &[Member<'_>], schedule: &str, progress: &mut OperationProgress) -> Made {
    let mut jobs: Vec<_> = members.iter().map(|member| prepare(member, schedule)).collect();
    let mut freeze_failure = None;
    let mut frozen = Vec::new();
    for commands in freeze_commands(members) {
        match Frozen::freeze(commands, Some(FREEZE_LIMIT)) {
            Ok(guest) => frozen.push(guest),
            // A backup as after a power cut is better than none.
            Err(error) => freeze_failure = Some(format!("the guest is not frozen for its backup: {error}")),
        }
    }
    for job in &mut jobs {
        if let Ok(prepared) = job
            && let Err(error) = prepared.take_snapshot()
        {
            *job = Err(error);
        }
    }
    for guest in frozen {
        if let Err(error) = guest.thaw() {
            freeze_failure = Some(error.to_string());
        }
    }
    let mut backups = Vec::new();
    for job in jobs {
        backups.push(job.and_then(|job| job.run(progress)));
        progress.end_phase();
    }
    Made { backups, freeze_failure }
}

fn prepare<'a>(member: &'a Member<'_>, schedule: &'a str) -> Result<BackupJob<'a>, ManagerError> {
    let job = BackupJob::prepare(BackupRequest {
        volume: &member.disk.volume,
        target: &member.target,
        snapshot: None,
        right: Right::Key,
        is_full: false,
        key_is_saved: false,
        // The serving host makes the backup in its own run.
        courier: &NoCourier,
        pvc: None,
        schedule: Some(schedule),
    })?;
    if job.stores_key() {
        crate::cli::backup::note_target(&member.target);
    }
    Ok(job)
}

/// The different commands of a group. There are none while its VM does not run on this host.
fn freeze_commands<'a>(members: &'a [Member<'_>]) -> Vec<&'a FreezeCommands> {
    let mut all = Vec::new();
    for commands in members.iter().filter_map(|member| member.disk.schedule.freeze.as_ref()) {
        if !all.contains(&commands) {
            all.push(commands);
        }
    }
    if !all.is_empty() && !members.iter().any(|member| may_be_in_use(&member.disk.volume)) {
        all.clear();
    }
    all
}

/// Reports a backup, and then checks and prunes the disk's backups.
fn finish(
    member: &mut Member<'_>,
    backup: Result<Created, ManagerError>,
    progress: &mut OperationProgress,
) -> Result<(), CliError> {
    match backup {
        Ok(created) => {
            member.disk.state.newest_s = created.manifest.snapshot.taken_s;
            member.disk.state.mended_pieces = created.mended_pieces;
            create::report(&created)?;
            review(member, Some(created), progress)
        }
        Err(ManagerError::Refused(refused)) if matches!(refused.refusal, Refusal::Elsewhere(_)) => {
            output::show(&format!("{} is left to another host: {}\n", member.disk.volume, refused.refusal))
        }
        Err(error) => {
            member.disk.fail(error);
            // The target may be full.
            review(member, None, progress)
        }
    }
}

fn review(member: &mut Member<'_>, created: Option<Created>, progress: &mut OperationProgress) -> Result<(), CliError> {
    let disk = &mut *member.disk;
    let rules = upkeep::Rules { retention: disk.schedule.retention, check: disk.schedule.check };
    let outcome = upkeep::run(&member.target, disk.volume.id()?, rules, created, progress)?;
    disk.state.damaged = outcome.damaged;
    // The host that prunes reports what stays beyond its rules.
    disk.state.surplus = outcome.surplus;
    disk.state.checked_s = now_s();
    outcome.result
}

/// How long a command may take to freeze or to thaw. The other disks of the host wait for it.
const FREEZE_LIMIT: Duration = Duration::from_secs(5 * 60);

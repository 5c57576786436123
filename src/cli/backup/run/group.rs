//! Backs up, checks and prunes the disks of one VM.

use std::time::Duration;

use super::disk::NightlyDisk;
use crate::cli::backup::freeze::Frozen;
use crate::cli::backup::{create, upkeep};
use crate::cli::volume::operation_progress::OperationProgress;
use crate::cli::{CliError, output};
use admin::client::volume_status;
use admin::snapshots::now_s;
use backup::create::Created;
use backup::review::CheckRecord;
use backup::{Archive, BackupId, Manifest, Target};
use manager::operations::backup::{BackupJob, BackupRequest, FreezeCommands, Right};
use manager::orders::{NoCourier, Refusal};
use manager::{Handle, ManagerError};

/// A disk whose target is open.
struct Member<'a> {
    disk: &'a mut NightlyDisk,
    target: Target,
    need: Need,
}

/// What a disk needs tonight. Several hosts may have settings for a disk with copies, and once a night is enough.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Need {
    Backup,
    /// The disk has a recent backup that no schedule has seen, as after one by hand.
    CheckAndPrune,
    Check,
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
            member.disk.fail(CliError::Backups(failure.clone()));
        }
        let outcome = finish(member, backup, progress);
        member.note(outcome);
    }
}

impl Member<'_> {
    fn note(&mut self, outcome: Result<(), CliError>) {
        if let Err(error) = outcome {
            self.disk.fail(error);
        }
    }
}

/// Opens a disk's target, and notes what the target says of the disk's backups.
fn open(disk: &mut NightlyDisk) -> Result<(Target, Need), CliError> {
    let target = Target::open(&disk.schedule.target)?;
    let archive = Archive::new(&target, disk.volume.id()?);
    let backups = archive.backups()?;
    let newest = backups.finished.last().and_then(|&id| archive.manifest(id).ok());
    if disk.state.newest_s > 0 && backups.finished.is_empty() {
        log::warn!(
            "{} had backups, and {} has none: unless the drive is new, they are lost",
            disk.volume,
            target.place()
        );
    }
    disk.state.newest_s = newest.as_ref().map_or(0, |manifest| manifest.snapshot.taken_s);
    let record = CheckRecord::read(archive)?;
    disk.state.checked_s = record.as_ref().map_or(0, |record| record.checked_s);
    let checked = |id: BackupId| record.as_ref()?.backups.get(&id);
    let is_damaged = |id| checked(id).is_some_and(|checked| checked.problem.is_some());
    disk.state.damaged = backups.finished.iter().filter(|&&id| is_damaged(id)).count() as u64;

    let is_complete = |manifest: &Manifest| !is_damaged(manifest.id) && manifest.contents.lost.is_empty();
    let need = match &newest {
        Some(newest) if disk.volume.is_replicated()? && is_recent(disk.state.newest_s) && is_complete(newest) => {
            if checked(newest.id).is_some() {
                Need::Check
            } else {
                Need::CheckAndPrune
            }
        }
        _ => Need::Backup,
    };
    Ok((target, need))
}

/// A time that is far in the future comes from a wrong clock.
fn is_recent(time_s: u64) -> bool {
    let now_s = now_s();
    (now_s.saturating_sub(RECENT_S)..now_s + SKEW_S).contains(&time_s)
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

fn may_be_in_use(volume: &Handle) -> bool {
    match volume.process() {
        Ok(Some(place)) => !matches!(volume_status(&place), Ok(Some(status)) if status.device.activity.queues == 0),
        Ok(None) => false,
        Err(_) => true,
    }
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
            member.disk.fail(error.into());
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

const RECENT_S: u64 = 12 * 3600;
/// How far the clock of another host may be ahead.
const SKEW_S: u64 = 3600;
/// How long a command may take to freeze or to thaw. The other disks of the host wait for it.
const FREEZE_LIMIT: Duration = Duration::from_secs(5 * 60);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backup_from_the_future_is_not_recent() {
        let now_s = now_s();
        assert!(is_recent(now_s - 3600) && is_recent(now_s + 60));
        assert!(!is_recent(now_s - 13 * 3600) && !is_recent(now_s + 24 * 3600) && !is_recent(0));
    }
}

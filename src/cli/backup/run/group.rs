//! Backs up, checks and prunes the disks of one VM.

use crate::cli::backup::{create, note_target, upkeep};
use crate::cli::volume::operation_progress::OperationProgress;
use crate::cli::{CliError, output};
use admin::snapshots::now_s;
use backup::create::Created;
use backup::{Archive, Manifest};
use host_disks::nightly::group::{Member, Snapshots, take_snapshots};
use host_disks::nightly::need::{Need, open};
use host_disks::nightly::{DiskGroup, key};
use manager::ManagerError;
use manager::orders::Refusal;

/// Does the night's work for the disks of a group. `schedule` names this host's schedule.
pub fn look_after(group: DiskGroup<'_>, schedule: &str, progress: &mut OperationProgress) {
    let DiskGroup { disks, mut absent } = group;
    let mut members = Vec::new();
    for disk in disks {
        match open(disk) {
            Ok((target, need)) => members.push(Member { disk, target, need }),
            Err(error) => {
                absent.extend(disk.state.volume);
                disk.fail(error);
            }
        }
    }
    if members.iter().all(|member| member.need != Need::Backup) {
        for member in &mut members {
            let outcome = skip(member, progress);
            conclude(member, outcome);
        }
        return;
    }
    let Snapshots { jobs, failure } = take_snapshots(&members, absent, schedule, note_target);
    let mut backups = Vec::new();
    for job in jobs {
        backups.push(job.and_then(|job| job.run(progress)));
        progress.end_phase();
    }
    check_together(&mut members, &backups, progress);
    for (member, backup) in members.iter_mut().zip(backups) {
        if let Some(failure) = &failure {
            member.disk.fail_because(failure);
        }
        let outcome = finish(member, backup, progress);
        conclude(member, outcome);
    }
}

/// Checks all members, and marks their new backups if those are a complete group. A prune learns of other targets only by that mark.
fn check_together(
    members: &mut [Member<'_>],
    backups: &[Result<Created, ManagerError>],
    progress: &mut OperationProgress,
) {
    let mut whole: Vec<&Manifest> = Vec::new();
    for (member, backup) in members.iter_mut().zip(backups) {
        let Ok(created) = backup else { continue };
        match upkeep::check_ahead(&member.target, created, member.disk.schedule.check, progress) {
            Ok(is_whole) => whole.extend(is_whole.then_some(&created.manifest)),
            Err(error) => member.disk.fail_because(error),
        }
    }
    for (member, backup) in members.iter().zip(backups) {
        if let Ok(Created { manifest, .. }) = backup
            && manifest.provenance.group.as_ref().is_some_and(|group| group.is_complete_with(&whole))
        {
            backup::mark_group_complete(Archive::new(&member.target, manifest.disk.volume), manifest.id);
        }
    }
}

/// Notes the outcome of a disk's night, and tries the wrapped key of its backups.
fn conclude(member: &mut Member<'_>, outcome: Result<(), CliError>) {
    match outcome {
        Ok(()) => {}
        Err(CliError::Manager(error)) => member.disk.fail(error),
        Err(error) => member.disk.fail_because(error),
    }
    key::prove(member.disk, &member.target, note_target);
}

fn skip(member: &mut Member<'_>, progress: &mut OperationProgress) -> Result<(), CliError> {
    output::show(&format!("{} has a recent backup\n", member.disk.volume))?;
    if member.need == Need::Check {
        // The host that has made the backup has pruned by its own rules.
        member.disk.schedule.retention = None;
    }
    review(member, None, progress)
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

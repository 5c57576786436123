//! Backs up, checks and prunes the disks of one VM.

use uuid::Uuid;

use crate::cli::backup::upkeep::{Outcome, Rules, Work};
use crate::cli::backup::{create, note_target, upkeep};
use crate::cli::volume::operation_progress::OperationProgress;
use crate::cli::{CliError, output};
use admin::snapshots::now_s;
use backup::Target;
use backup::create::Created;
use host_disks::nightly::group::{Member, Snapshots, take_snapshots};
use host_disks::nightly::need::{Need, open};
use host_disks::nightly::{DiskGroup, NightlyDisk, key};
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
    let backups = if members.iter().any(|member| member.need == Need::Backup) {
        back_up(&mut members, absent, schedule, progress)
    } else {
        Vec::new()
    };
    let mut backups = backups.into_iter();
    let mut works = Vec::new();
    let mut reviewed = Vec::new();
    for Member { disk, target, need } in &mut members {
        match report(disk, target, *need, backups.next()) {
            Ok(Some(work)) => {
                works.push(work);
                reviewed.push(disk);
            }
            Ok(None) => {}
            Err(error) => fail(disk, error),
        }
    }
    for (disk, outcome) in reviewed.into_iter().zip(upkeep::run(works, progress)) {
        if let Err(error) = outcome.and_then(|outcome| note_review(disk, outcome)) {
            fail(disk, error);
        }
    }
    for member in &mut members {
        key::prove(member.disk, &member.target, note_target);
    }
}

fn back_up(
    members: &mut [Member<'_>],
    absent: Vec<Uuid>,
    schedule: &str,
    progress: &mut OperationProgress,
) -> Vec<Result<Created, ManagerError>> {
    let Snapshots { jobs, failure } = take_snapshots(members, absent, schedule, note_target);
    let mut backups = Vec::new();
    for job in jobs {
        backups.push(job.and_then(|job| job.run(progress)));
        progress.end_phase();
    }
    if let Some(failure) = &failure {
        members.iter_mut().for_each(|member| member.disk.fail_because(failure));
    }
    backups
}

/// Reports a disk's backup, which is `None` if none was due. Returns the review that is to follow on this host.
fn report<'a>(
    disk: &mut NightlyDisk,
    target: &'a Target,
    need: Need,
    backup: Option<Result<Created, ManagerError>>,
) -> Result<Option<Work<'a>>, CliError> {
    let created = match backup {
        None => {
            output::show(&format!("{} has a recent backup\n", disk.volume))?;
            if need == Need::Check {
                // The host that has made the backup has pruned by its own rules.
                disk.schedule.retention = None;
            }
            None
        }
        Some(Ok(created)) => {
            disk.state.newest_s = created.manifest.snapshot.taken_s;
            disk.state.mended_pieces = created.mended_pieces;
            create::report(&created)?;
            Some(created)
        }
        Some(Err(ManagerError::Refused(refused))) if matches!(refused.refusal, Refusal::Elsewhere(_)) => {
            output::show(&format!("{} is left to another host: {}\n", disk.volume, refused.refusal))?;
            return Ok(None);
        }
        // The target may be full, so the prune still runs.
        Some(Err(error)) => {
            disk.fail(error);
            None
        }
    };
    let rules = Rules { retention: disk.schedule.retention, check: disk.schedule.check };
    Ok(Some(Work { target, volume: disk.volume.id()?, rules, created }))
}

fn note_review(disk: &mut NightlyDisk, outcome: Outcome) -> Result<(), CliError> {
    disk.state.damaged = outcome.damaged;
    // The host that prunes reports what stays beyond its rules.
    disk.state.surplus = outcome.surplus;
    disk.state.checked_s = now_s();
    outcome.result
}

fn fail(disk: &mut NightlyDisk, error: CliError) {
    match error {
        CliError::Manager(error) => disk.fail(error),
        error => disk.fail_because(error),
    }
}

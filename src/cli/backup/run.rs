//! `sealblk backup run`: the nightly backups of this host's disks.

use std::path::{Path, PathBuf};

use clap::Args;

use super::{Failures, create, prune};
use crate::cli::volume::operation_progress::OperationProgress;
use crate::cli::{CliError, disk_args, output, usage};
use admin::snapshots::now_s;
use backup::{Archive, Target};
use manager::installed::{DISKS, DiskFile, VOLUMES, disk_files};
use manager::operations::Progress;
use manager::operations::backup::{BackupJob, BackupRequest, Right, Schedule, ScheduledDisk};
use manager::orders::{NoCourier, Refusal};
use manager::settings::Settings;
use manager::{Handle, ManagerError, defaults};

#[derive(Args)]
#[command(after_help = usage::examples(EXAMPLES))]
pub struct RunArgs {
    /// Directory with the settings files of the disks
    #[arg(long, value_name = "DIR", default_value = DISKS)]
    disks: PathBuf,
    /// Directory in which to leave the outcome for `sealblk metrics`
    #[arg(long, value_name = "DIR", default_value = VOLUMES)]
    state: PathBuf,
}

const EXAMPLES: &str = "  \
  echo 'backup: /mnt/backups' >> /etc/sealblk/disks/vm-1.yaml
  sealblk backup run
  sealblk backup run --disks /srv/disks --state /srv/state";

pub fn run(args: &RunArgs) -> Result<(), CliError> {
    let defaults = match defaults::file() {
        Some(file) => defaults::read(&file)?,
        None => Settings::new(),
    };
    // A missing directory would look like a host without disks, and end the alerts about their backups.
    std::fs::metadata(&args.disks).map_err(|source| CliError::Open { path: args.disks.clone(), source })?;
    let earlier = ScheduledDisk::read_all(&args.state);
    let mut failures = Failures::default();
    let mut states = Vec::new();
    let mut progress = OperationProgress::default();
    for file in disk_files(&args.disks)? {
        if !progress.goes_on() {
            return Err(backup::BackupError::Stopped.into());
        }
        let mut state = earlier_state(&earlier, &file);
        let outcome = look_after(&file, &defaults, &mut state, &mut progress);
        progress.end_phase();
        state.has_failed = outcome.is_err();
        match outcome {
            Ok(Scheduled::No) => continue,
            Ok(Scheduled::Yes) => {}
            Err(error @ CliError::Manager(ManagerError::NotBackedUp { .. })) => failures.note(error),
            Err(error) => failures.note(format!("{}: {error}", state.name)),
        }
        states.push(state);
    }
    ScheduledDisk::write_all(&args.state, &states)
        .map_err(|source| CliError::Open { path: args.state.clone(), source })?;
    failures.into_result("disks could not be backed up and pruned")
}

/// Whether a disk has nightly backups.
enum Scheduled {
    Yes,
    No,
}

fn earlier_state(earlier: &[ScheduledDisk], file: &Path) -> ScheduledDisk {
    let name = file.file_stem().unwrap_or_default().display().to_string();
    let known = earlier.iter().find(|disk| disk.name == name).cloned();
    known.unwrap_or(ScheduledDisk { name, volume: None, newest_s: 0, has_failed: false })
}

/// Backs one disk up and prunes its backups. `state` gets what is learned, also if a later step fails.
fn look_after(
    file: &Path,
    defaults: &Settings,
    state: &mut ScheduledDisk,
    progress: &mut OperationProgress,
) -> Result<Scheduled, CliError> {
    let disk = match DiskFile::read(file) {
        Ok(disk) => disk,
        Err(error) if state.volume.is_some() || defaults.contains_key("backup") => return Err(error.into()),
        // Nothing says that this disk is meant to have backups.
        Err(error) => {
            log::warn!("{error}");
            return Ok(Scheduled::No);
        }
    };
    let Some(schedule) = Schedule::of(&disk, defaults)? else { return Ok(Scheduled::No) };
    let volume = Handle::of_disk(DiskFile::read_absolute(file)?, disk_args::options())?;
    let id = volume.id()?;
    if state.volume.replace(id) != Some(id) {
        state.newest_s = 0;
    }
    let target = Target::open(&schedule.target)?;
    let archive = Archive::new(&target, id);
    let newest = archive.backups()?.finished.last().and_then(|&id| archive.manifest(id).ok());
    state.newest_s = newest.map_or(0, |manifest| manifest.snapshot.taken_s);

    // Several hosts may have settings for a replicated disk, and one backup a night is enough.
    if volume.is_replicated()? && now_s().saturating_sub(state.newest_s) < RECENT_SECONDS {
        output::show(&format!("{volume} has a recent backup\n"))?;
        return Ok(Scheduled::Yes);
    }
    let outcome = match back_up(&volume, &target, progress) {
        Ok(created) => {
            state.newest_s = created.manifest.snapshot.taken_s;
            progress.end_phase();
            create::report(&created)
        }
        Err(ManagerError::Refused(refused)) if matches!(refused.refusal, Refusal::Elsewhere(_)) => {
            output::show(&format!("{volume} is left to another host: {}\n", refused.refusal))?;
            return Ok(Scheduled::Yes);
        }
        Err(error) => Err(error.into()),
    };
    // A prune follows a failed backup, too, because the target may be full.
    let pruned = prune::prune_and_report(archive, schedule.retention.as_ref());
    outcome.and(pruned).map(|()| Scheduled::Yes)
}

fn back_up(
    volume: &Handle,
    target: &Target,
    progress: &mut OperationProgress,
) -> Result<backup::create::Created, ManagerError> {
    let request = BackupRequest {
        volume,
        target,
        snapshot: None,
        right: Right::Key,
        is_full: false,
        key_is_saved: false,
        // The serving host makes the backup in its own run.
        courier: &NoCourier,
        pvc: None,
    };
    let mut job = BackupJob::prepare(request)?;
    job.take_snapshot()?;
    job.run(progress)
}

const RECENT_SECONDS: u64 = 12 * 3600;

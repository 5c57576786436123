//! `sealblk backup run`: the nightly backups of this host's disks.
//!
//! | file | what it does |
//! | --- | --- |
//! | `disk` | one disk with a schedule, and what becomes of it |
//! | `group` | backs up, checks and prunes the disks of one VM |

mod disk;
mod group;

use std::path::{Path, PathBuf};

use clap::Args;

use super::{Failures, expire};
use crate::cli::key::wrapping::wrap_or_warn;
use crate::cli::volume::operation_progress::OperationProgress;
use crate::cli::{CliError, disk_args, usage};
use backup::{BackupError, Manifest, Target, TargetPlace};
use disk::{Disks, NightlyDisk};
use manager::installed::{DISKS, VOLUMES, disk_files};
use manager::operations::Watcher;
use manager::operations::backup::{
    Schedule, ScheduledDisk, ScheduledExpiry, check_mounted, is_deleted, schedule_of_host,
};
use manager::settings::Settings;
use manager::{ManagerError, defaults};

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
    // A missing directory would look like a host without disks, and end the alerts about their backups.
    std::fs::metadata(&args.disks).map_err(|source| CliError::Open { path: args.disks.clone(), source })?;
    let files = disk_files(&args.disks)?;
    let earlier = ScheduledDisk::read_all(&args.state);
    let defaults = match defaults::of_host() {
        Ok(defaults) => defaults,
        Err(error) => {
            let states: Vec<ScheduledDisk> = files.iter().map(|file| disk::failed_state(&earlier, file)).collect();
            if let Err(second) = store_states(&args.state, &states) {
                log::warn!("{second}");
            }
            return Err(error.into());
        }
    };

    let schedule = schedule_of_host(&args.disks);
    let mut disks = Disks::read(&files, &defaults, &earlier);
    fail_at_unmounted_targets(&mut disks.scheduled);
    let mut progress = OperationProgress::default();
    for group in disks.groups() {
        if progress.goes_on() {
            group::look_after(group, &schedule, &mut progress);
        } else {
            group.into_iter().for_each(|disk| disk.fail(BackupError::Stopped.into()));
        }
    }
    let states = disks.states();
    store_states(&args.state, &states)?;

    if progress.goes_on() {
        wrap_or_warn();
    }
    let mut expired = Ok(());
    if let Some(expiry) = ScheduledExpiry::of(&defaults)
        && progress.goes_on()
    {
        expired = let_expire(&disks, &expiry, &schedule);
    }
    Failures(states.iter().filter(|state| state.has_failed).count())
        .into_result("disks could not be backed up and pruned, or have lost blocks")?;
    Failures(states.iter().filter(|state| state.damaged > 0).count()).into_result("disks have damaged backups")?;
    expired
}

/// Fails if the defaults have rules by which nothing is pruned.
fn check_default_rules(defaults: &Settings) -> Result<(), ManagerError> {
    match defaults::file() {
        Some(file) => Schedule::check_rules(&file, defaults),
        None => Ok(()),
    }
}

fn store_states(dir: &Path, states: &[ScheduledDisk]) -> Result<(), CliError> {
    ScheduledDisk::write_all(dir, states).map_err(|source| CliError::Open { path: dir.to_owned(), source })
}

/// Gives up all disks of a target that one of them finds unmounted. A new disk would not notice that by itself.
fn fail_at_unmounted_targets(disks: &mut [NightlyDisk]) {
    let mut unmounted = Vec::new();
    for disk in disks.iter() {
        if let TargetPlace::Directory(_) = disk.schedule.target
            && let Ok(target) = Target::open(&disk.schedule.target)
            && let Err(ManagerError::Unmounted { mount_point, evidence }) = check_mounted(&disk.volume, &target)
        {
            unmounted.push((disk.schedule.target.clone(), mount_point, evidence));
        }
    }
    for disk in disks {
        if let Some((_, mount_point, evidence)) = unmounted.iter().find(|(place, ..)| *place == disk.schedule.target) {
            disk.fail(ManagerError::Unmounted { mount_point: mount_point.clone(), evidence: evidence.clone() }.into());
            disk.is_given_up = true;
        }
    }
}

/// Lets the backups of this host's deleted volumes expire, in all targets that the settings name.
fn let_expire(disks: &Disks, expiry: &ScheduledExpiry, schedule: &str) -> Result<(), CliError> {
    let Some(volumes) = &disks.all_volumes else {
        log::warn!("no backups expire while the volume of a disk cannot be found");
        return Ok(());
    };
    let mut places: Vec<&TargetPlace> = Vec::new();
    for place in expiry.default_target.iter().chain(disks.scheduled.iter().map(|disk| &disk.schedule.target)) {
        if !places.contains(&place) {
            places.push(place);
        }
    }
    let options = disk_args::options();
    let is_gone = |manifest: &Manifest| Ok(!volumes.contains(&manifest.disk.volume) && is_deleted(manifest, &options)?);
    let mut failures = Failures::default();
    for place in places {
        let target = Target::open(place).map_err(CliError::from);
        if let Err(error) = target.and_then(|target| expire::run(&target, schedule, expiry.after_s, &is_gone)) {
            failures.note(error);
        }
    }
    failures.into_result("targets could not be searched for backups that expire")
}

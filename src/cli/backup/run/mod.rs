//! `sealblk backup run`: the nightly backups of this host's disks.
//!
//! [`host_disks::nightly`] finds the disks and what each needs. `group` does the work for one VM, and prints the results.

mod group;

use std::path::PathBuf;

use clap::Args;

use super::{Failures, expire};
use crate::cli::config_check::missing_partner;
use crate::cli::key::wrapping::wrap_or_warn;
use crate::cli::volume::operation_progress::OperationProgress;
use crate::cli::{CliError, disk_args, usage};
use backup::{BackupError, Manifest, Target, TargetPlace};
use host_disks::nightly::{DiskReader, Disks, fail_at_unmounted_targets, failed_state, record};
use manager::defaults;
use manager::installed::{DISKS, VOLUMES, disk_files};
use manager::operations::Watcher;
use manager::operations::backup::{ScheduledDisk, ScheduledExpiry, is_deleted, schedule_of_host};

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
            let states: Vec<ScheduledDisk> = files.iter().map(|file| failed_state(&earlier, file)).collect();
            if let Err(second) = store_states(args, &earlier, &states) {
                log::warn!("{second}");
            }
            return Err(error.into());
        }
    };

    let schedule = schedule_of_host(&args.disks);
    let reader = DiskReader { options: disk_args::options(), missing_partner };
    let mut disks = Disks::read(&files, &defaults, &earlier, &reader);
    fail_at_unmounted_targets(&mut disks.scheduled);
    let mut progress = OperationProgress::default();
    for group in disks.groups() {
        if progress.goes_on() {
            group::look_after(group, &schedule, &mut progress);
        } else {
            group.disks.into_iter().for_each(|disk| disk.fail(BackupError::Stopped.into()));
        }
    }
    let states = disks.states();
    store_states(args, &earlier, &states)?;

    let mut expired = Ok(());
    if let Some(expiry) = ScheduledExpiry::of(&defaults)
        && progress.goes_on()
    {
        expired = let_expire(&disks, &expiry, &schedule);
    }
    // This comes last, so that no expired backup is recorded as lacking its key.
    if progress.goes_on() {
        wrap_or_warn();
    }
    Failures(states.iter().filter(|state| state.has_failed).count())
        .into_result("disks could not be backed up and pruned, or have lost blocks")?;
    Failures(states.iter().filter(|state| state.damaged > 0).count()).into_result("disks have damaged backups")?;
    expired
}

fn store_states(args: &RunArgs, earlier: &[ScheduledDisk], states: &[ScheduledDisk]) -> Result<(), CliError> {
    record::store(&args.state, &args.disks, earlier, states)
        .map_err(|source| CliError::Open { path: args.state.clone(), source })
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
    let is_gone =
        |manifest: &Manifest| Ok(Some(!volumes.contains(&manifest.disk.volume) && is_deleted(manifest, &options)?));
    let mut failures = Failures::default();
    for place in places {
        let target = Target::open(place).map_err(CliError::from);
        if let Err(error) = target.and_then(|target| expire::run(&target, schedule, expiry.after_s, &is_gone)) {
            failures.note(error);
        }
    }
    failures.into_result("targets could not be searched for backups that expire")
}

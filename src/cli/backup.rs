//! `sealblk backup`: backups of disks, as ciphertext in a directory or in S3.

pub(super) mod create;
pub(super) mod environment;
pub(super) mod expire;
mod freeze;
mod list;
pub(super) mod partial;
mod permit;
mod protect;
pub(super) mod prune;
pub(super) mod queue;
pub(super) mod restore;
mod restore_all;
pub(super) mod restore_group;
mod run;
pub(super) mod upkeep;
mod verify;

use std::collections::HashMap;

use clap::{Args, Subcommand};
use uuid::Uuid;

use super::cluster::ListedCluster;
use super::disk::host::this_host;
use super::{CliError, cluster, usage};
use backup::{Archive, BackupError, Target, TargetPlace};
use cluster_names::Access;
use host_disks::wrapping::{self, ArchiveEvent};
use manager::operations::backup::is_place_of;

pub(super) use list::day_text;

#[derive(Subcommand)]
pub enum BackupCommand {
    /// Back disks up, also while their VM runs. Only what has changed is read and stored
    Create(Box<create::CreateArgs>),
    /// List the backups in a target
    List(list::ListArgs),
    /// Read backups back, and check every byte
    Verify(Box<verify::VerifyArgs>),
    /// Delete old backups, and the data that no other backup needs
    Prune(prune::PruneArgs),
    /// Delete one backup
    Delete(prune::DeleteArgs),
    /// Keep one backup from being pruned or deleted
    #[command(after_help = usage::examples(protect::PROTECT_EXAMPLES))]
    Protect(protect::ProtectArgs),
    /// End the protection of a backup
    #[command(after_help = usage::examples(protect::UNPROTECT_EXAMPLES))]
    Unprotect(protect::ProtectArgs),
    /// Make a new disk from a backup, or all disks of a target
    Restore(Box<restore::RestoreArgs>),
    /// Let a node back a disk up without the disk's key
    Permit(Box<permit::PermitArgs>),
    /// Back up, check and prune all disks of this host that have the setting `backup`. A timer runs this each night
    Run(run::RunArgs),
    /// Back up, check and prune the PVCs of namespaces. A CronJob runs this each night
    Pvcs(Box<cluster::PvcBackupArgs>),
    /// Make new PVCs from their backups
    RestorePvcs(Box<cluster::PvcRestoreArgs>),
}

/// The argument that names a target.
#[derive(Args)]
pub(super) struct TargetArg {
    /// Where the backups are: an existing directory, or s3://BUCKET/PREFIX. The endpoint and the credentials for S3 come
    /// from AWS_ENDPOINT_URL, AWS_REGION, AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY
    #[arg(value_name = "TARGET", required = true)]
    target: TargetPlace,
}

impl TargetArg {
    pub fn open(&self) -> Result<Target, CliError> {
        Ok(Target::open(&self.target)?)
    }
}

/// The argument that names the target of a restore, unless `--all` does.
#[derive(Args)]
pub(super) struct RestoreTargetArg {
    /// Where the backups are: an existing directory, or s3://BUCKET/PREFIX. The endpoint and the credentials for S3 come
    /// from AWS_ENDPOINT_URL, AWS_REGION, AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY
    #[arg(value_name = "TARGET", required_unless_present = "all")]
    target: Option<TargetPlace>,
}

impl RestoreTargetArg {
    /// Opens the target. `all` is the value of that option.
    pub fn open(&self, all: Option<&TargetPlace>) -> Result<Target, CliError> {
        let place = all.or(self.target.as_ref()).ok_or_else(|| CliError::usage("name the target"))?;
        Ok(Target::open(place)?)
    }
}

pub fn run(command: BackupCommand) -> Result<(), CliError> {
    match command {
        BackupCommand::Create(args) => create::run(&args),
        BackupCommand::List(args) => list::run(&args),
        BackupCommand::Verify(args) => verify::run(&args),
        BackupCommand::Prune(args) => prune::run(&args),
        BackupCommand::Delete(args) => prune::delete(&args),
        BackupCommand::Protect(args) => protect::protect(&args),
        BackupCommand::Unprotect(args) => protect::unprotect(&args),
        BackupCommand::Restore(args) if args.all.is_some() => restore_all::run(&args),
        BackupCommand::Restore(args) => restore::run(&args, host_disks::lost::Loss::Proven),
        BackupCommand::Permit(args) => permit::run(&args),
        BackupCommand::Run(args) => run::run(&args),
        BackupCommand::Pvcs(args) => cluster::back_up_pvcs(*args),
        BackupCommand::RestorePvcs(args) => cluster::restore_pvcs(*args),
    }
}

/// Notes a target that has wrapped keys, so that a rotation of the wrapping key reaches it.
fn note_target(target: &Target) {
    if let Err(error) = host_disks::wrapping::ledger::note_target(&this_host(), target) {
        log::warn!("`sealblk key rotate` will need --target {}: {error}", target.place());
    }
}

/// Lets a rotation know of a target that was only read. A user without root has no ledger, so a failure is no warning.
fn hear_of(target: &Target) {
    if let Err(error) = host_disks::wrapping::ledger::hear_of(&this_host(), target) {
        log::debug!("no rotation of a wrapping key will name {}: {error}", target.place());
    }
}

/// Whether a target has a key under one of this host's wrapping keys.
fn has_keys_of_host(target: &Target) -> bool {
    let Ok(Some(ring)) = manager::wrapped_keys::opening_ring_of(&this_host().options) else { return false };
    let archives = backup::Archive::all(target).unwrap_or_default();
    archives.into_iter().flat_map(manager::wrapped_keys::archive::wrapping_keys).flatten().any(|id| ring.has(id))
}

/// Tells `sealblk status` what a command has found out about an archive. Only root keeps the records of a host.
fn note_archive(target: &Target, archive: Archive<'_>, event: ArchiveEvent) {
    if rustix::process::geteuid().is_root()
        && let Err(error) = wrapping::note_archive(&this_host(), target, archive.volume, event)
    {
        log::warn!("`sealblk status` learns of this only in the next night: {error}");
    }
}

/// Whether a target is that of a cluster's nightly job. `None` without the variable that the job and the pod for commands have.
pub(super) fn is_target_of_job(target: &Target) -> Option<bool> {
    std::env::var(JOB_TARGET).ok().map(|place| is_place_of(&place, target))
}

/// The target of a cluster's nightly job, in the pod for commands.
pub(super) fn target_of_job() -> Option<TargetPlace> {
    std::env::var(JOB_TARGET).ok()?.parse().ok()
}

/// Tells a cluster's status what the job's target has now. `damaged` counts the damaged backups of the volumes that were read.
fn note_in_cluster(target: &Target, damaged: &HashMap<Uuid, usize>) {
    if is_target_of_job(target) == Some(true)
        && let Some(mut cluster) = ListedCluster::find(&Access::default())
        && let Err(error) = cluster.note_backups(target, damaged)
    {
        log::warn!("`sealblk status` learns of this only in the next night: {error}");
    }
}

/// Tells `sealblk status` of which disks a target has lost the newest backups.
fn note_missing_archives(target: &Target) {
    if rustix::process::geteuid().is_root()
        && let Err(error) = wrapping::note_missing_archives(&this_host(), target)
    {
        log::warn!("`sealblk status` learns of missing backups only in the next night: {error}");
    }
}

/// Logs the failure of one disk or backup, so that a command can go on with the others.
#[derive(Default)]
pub(super) struct Failures(usize);

impl Failures {
    pub fn note(&mut self, error: impl std::fmt::Display) {
        log::error!("{}", super::one_line(&error.to_string()));
        self.0 += 1;
    }

    /// Notes a failure of one archive. Returns the error if it is likely to hit the other archives, too.
    pub fn note_of_archive(&mut self, archive: Archive<'_>, target: &Target, error: CliError) -> Result<(), CliError> {
        match &error {
            CliError::Backup(BackupError::Stopped) | CliError::Output(_) => Err(error),
            // A bucket would take minutes for each further failure.
            CliError::Backup(BackupError::Target { .. }) if !target.is_directory() => Err(error),
            _ => {
                self.note(format!("volume {}: {error}", archive.volume));
                Ok(())
            }
        }
    }

    /// The result of the command. `what` completes a sentence such as "2 of the disks were not backed up".
    pub fn into_result(self, what: &str) -> Result<(), CliError> {
        match self.0 {
            0 => Ok(()),
            count => Err(CliError::Backups(format!("{count} of the {what}"))),
        }
    }
}

/// The variable that has the target of a cluster's nightly job.
const JOB_TARGET: &str = "TARGET";

#[cfg(test)]
pub mod tests {
    use serde_json::{Value, json};

    use super::*;

    /// All that the commands can print with `--json`.
    pub fn printed() -> Vec<(&'static str, Vec<Value>)> {
        vec![
            ("backup create --json ", vec![json!([create::example()])]),
            ("backup list --json ", vec![json!([list::example()])]),
            ("backup verify --json ", vec![json!([verify::example()])]),
            ("backup prune --json ", vec![json!([prune::example()])]),
        ]
    }

    pub(super) fn id() -> backup::BackupId {
        "20261224T020000Z-5f0c93a1".parse().unwrap()
    }
}

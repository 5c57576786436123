//! `sealblk backup create`: backs the disks of one VM up, from snapshots that are taken together.

use std::path::PathBuf;

use clap::Args;
use serde::Serialize;

use super::freeze::FreezeArgs;
use super::list::ListedBackup;
use super::{Failures, TargetArg, permit};
use crate::cli::disk_args::{VolumeArgs, disk_parser, snapshot_in};
use crate::cli::volume::operation_progress::OperationProgress;
use crate::cli::{CliError, output, size, usage};
use backup::create::Created;
use backup::{Archive, Manifest, Target};
use manager::operations::backup::group::{self, GroupRequest};
use manager::operations::backup::{BackupJob, BackupRequest, Right, object_of};
use manager::orders::instant::Flaw;
use manager::orders::site::SiteCourier;
use manager::{DiskRef, Handle, ManagerError};
use model::SnapshotName;

#[derive(Args)]
#[command(after_help = usage::examples(EXAMPLES))]
pub struct CreateArgs {
    /// Name, directory, socket or id of a disk. DISK@NAME backs an existing snapshot up
    #[arg(value_name = "DISK", value_parser = disk_parser(), required = true, num_args = 1..)]
    disks: Vec<DiskRef>,
    #[command(flatten)]
    target: TargetArg,
    #[command(flatten)]
    freeze: FreezeArgs,
    /// Read and store everything anew, and share nothing with earlier backups
    #[arg(long)]
    full: bool,
    /// Keep the new backups from being pruned, as `sealblk backup protect` does
    #[arg(long)]
    protect: bool,
    /// Confirm that the keys of the disks are backed up elsewhere. Later backups to the target remember that
    #[arg(long)]
    key_is_saved: bool,
    /// Sign the backup with this file from `sealblk backup permit`, on a node that lacks the disk's key
    #[arg(long, value_name = "FILE")]
    permit: Option<PathBuf>,
    /// Print JSON
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    volume: VolumeArgs,
}

const EXAMPLES: &str = "  \
  sealblk backup create vm-1 /mnt/backups
  sealblk backup create vm-1 s3://backups/site-a
  sealblk backup create db-system db-data /mnt/backups \\
      --freeze 'virsh domfsfreeze db' --thaw 'virsh domfsthaw db'";

/// One argument of the command.
struct Named {
    volume: Handle,
    snapshot: Option<SnapshotName>,
}

/// What `backup create --json` prints for each disk.
#[derive(Serialize)]
struct Report {
    #[serde(flatten)]
    backup: ListedBackup,
    read_bytes: u64,
    mended_pieces: u64,
}

pub fn run(args: &CreateArgs) -> Result<(), CliError> {
    let named = resolve_all(args)?;
    let target = args.target.open()?;
    let mut jobs = Vec::new();
    for disk in &named {
        jobs.push(prepare(args, disk, &target)?);
    }
    let is_root = rustix::process::geteuid().is_root();
    if jobs.iter().any(|job| job.stores_key() || is_root && job.is_of_disk()) {
        super::note_target(&target);
    }
    let mut prepared: Vec<_> = jobs.into_iter().map(Ok).collect();
    let request = GroupRequest { absent: Vec::new(), is_guest_frozen: args.freeze.is_given(), freeze_guest: &|| () };
    let flaw = args.freeze.around(|| Ok(group::take_snapshots(&mut prepared, request)))?.into_flaw();
    let jobs: Vec<BackupJob<'_>> = prepared.into_iter().collect::<Result<_, _>>()?;
    let mut instant = Ok(());
    match flaw {
        Some(flaw @ Flaw::Interrupted(_)) => instant = Err(ManagerError::NoInstant(flaw)),
        // The disks may belong to different VMs.
        Some(flaw) => log::warn!("{}", ManagerError::NoInstant(flaw)),
        None => {}
    }

    let is_single = jobs.len() == 1;
    let mut failures = Failures::default();
    let mut reports = Vec::new();
    let mut losses = Vec::new();
    let mut grouped = Vec::new();
    let mut progress = OperationProgress::default();
    for job in jobs {
        let outcome = job.run(&mut progress).and_then(|created| {
            if args.protect {
                backup::protect(Archive::new(&target, created.manifest.disk.volume), created.manifest.id)?;
            }
            Ok(created)
        });
        progress.end_phase();
        if let Ok(created) = &outcome {
            grouped.extend(created.manifest.provenance.group.is_some().then(|| created.manifest.clone()));
            losses.extend(describe_loss(&created.manifest));
        }
        match outcome {
            Ok(created) if args.json => {
                warn_of(&created);
                let backup = ListedBackup::of(&created.manifest, args.protect);
                reports.push(Report { backup, read_bytes: created.read_bytes, mended_pieces: created.mended_pieces });
            }
            Ok(created) => report(&created)?,
            Err(error) if is_single => return Err(error.into()),
            Err(error) => failures.note(error),
        }
    }
    if failures.0 == 0 {
        for manifest in &grouped {
            backup::mark_group_complete(Archive::new(&target, manifest.disk.volume), manifest.id);
        }
    }
    if args.json {
        output::print(&output::json(&reports))?;
    }
    if failures.0 > 0 {
        losses.iter().for_each(|loss| log::error!("{loss}"));
    }
    failures.into_result("disks could not be backed up")?;
    instant?;
    if losses.is_empty() { Ok(()) } else { Err(CliError::LostBlocks(losses.join("; "))) }
}

/// Says what a new backup lacks. `None` if the disk had lost no block.
pub fn describe_loss(manifest: &Manifest) -> Option<String> {
    let first = manifest.contents.lost.0.first()?.start;
    let lost = size::rounded(manifest.contents.lost.bytes());
    Some(format!(
        "backup {}@{} is stored, but lacks {lost} that the disk has lost, first at byte {first}: see `sealblk disk status`",
        manifest.disk.name, manifest.id
    ))
}

fn resolve_all(args: &CreateArgs) -> Result<Vec<Named>, CliError> {
    let mut named: Vec<Named> = Vec::new();
    for argument in &args.disks {
        let disk = match snapshot_in(argument)? {
            Some(snapshot) => {
                Named { volume: args.volume.resolve_in_site(&snapshot.disk)?, snapshot: Some(snapshot.name) }
            }
            None => Named { volume: args.volume.resolve_in_site(argument)?, snapshot: None },
        };
        for earlier in &named {
            if earlier.volume.id()? == disk.volume.id()? {
                return Err(CliError::Usage(format!("{argument} is named twice")));
            }
        }
        named.push(disk);
    }
    Ok(named)
}

fn prepare<'a>(args: &CreateArgs, disk: &'a Named, target: &'a Target) -> Result<BackupJob<'a>, CliError> {
    let right = match &args.permit {
        Some(_) if disk.snapshot.is_none() && disk.volume.process()?.is_none() && disk.volume.is_replicated()? => {
            let what = "a permit cannot take a snapshot: take one on a host with the key, and name it as DISK@NAME";
            return Err(CliError::usage(what));
        }
        Some(file) => Right::Permit(permit::read(file)?),
        None => Right::Key,
    };
    Ok(BackupJob::prepare(BackupRequest {
        vm: host_disks::libvirt::definitions::of_volume(&host_disks::Root::new("/"), &disk.volume),
        volume: &disk.volume,
        target,
        snapshot: disk.snapshot.clone(),
        right,
        is_full: args.full,
        key_is_saved: args.key_is_saved,
        courier: &SiteCourier,
        pvc: None,
        schedule: None,
    })?)
}

/// Tells people of a finished backup.
pub fn report(created: &Created) -> Result<(), CliError> {
    let manifest = &created.manifest;
    let read = size::rounded(created.read_bytes);
    let added = size::rounded(manifest.contents.added_bytes);
    output::show(&format!("backed up {}@{}: read {read}, stored {added}\n", manifest.disk.name, manifest.id))?;
    warn_of(created);
    Ok(())
}

fn warn_of(created: &Created) {
    let name = &created.manifest.disk.name;
    if created.mended_pieces > 0 {
        log::warn!(
            "the target had lost {} pieces of {name}, which are stored again. Check its drive, or its lifecycle rules",
            created.mended_pieces
        );
    }
    if let Some(other) = &created.parted_from {
        let home = other.provenance.home.as_ref().map(|home| format!(" from {home}")).unwrap_or_default();
        log::warn!(
            "{name} does not continue backup {}{home}, as after a copy of the disk's directory. The backups from both \
             places are kept: see `sealblk backup list`",
            other.id
        );
    }
    remind_of_key(created);
}

fn remind_of_key(created: &Created) {
    let disk = &created.manifest.disk;
    // The job for PVCs knows more of their keys.
    if disk.key_is_saved || disk.pvc.is_some() {
        return;
    }
    let key = disk.key.as_ref().map(|source| format!(" ({source})")).unwrap_or_default();
    if object_of(&created.manifest).is_some() {
        log::warn!(
            "this backup has no key of {}{key}. `sealblk backup pvcs` stores the key with the volume's backups, under \
             the key that you have saved",
            disk.name
        );
        return;
    }
    log::warn!(
        "only the key of {}{key} opens this backup, and the key is not in the backup. A key outside /etc/sealblk needs \
         `sealblk key wrap DISK`, or without a disk a place in /etc/sealblk/keys. For any other, run `sealblk key save FILE` once, and after a backup with a permit `sealblk key wrap --target TARGET`. Or \
         save the key elsewhere, then confirm that once with `sealblk backup create --key-is-saved`",
        disk.name
    );
}

#[cfg(test)]
pub(super) fn example() -> impl Serialize {
    Report { backup: super::list::example(), read_bytes: 1, mended_pieces: 1 }
}

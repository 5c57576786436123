//! `sealblk backup pvcs` and `sealblk backup restore-pvcs`: the backups of a cluster's PVCs.

use clap::Args;

use super::CommandError;
use crate::cli::backup::prune::{KeepArgs, prune_and_report};
use crate::cli::backup::{Failures, TargetArg, create};
use crate::cli::key_args::ClusterArgs;
use crate::cli::volume::operation_progress::OperationProgress;
use crate::cli::{CliError, TlsArgs, output, usage};
use backup::{Archive, BackupError, Retention};
use csi::controller::backups::{
    BACKUP_LABEL, GivenKey, Outcome, PvcBackupError, PvcBackupRequest, PvcBackups, PvcName, PvcRestoreRequest,
    Restored, WantedPvcs, find_pvcs,
};
use keys::{Namespace, ObjectName};
use manager::VolumeOptions;
use manager::operations::Progress;
use manager::options::{KeyOptions, own_name};

#[derive(Args)]
#[command(after_help = usage::examples(BACKUP_EXAMPLES))]
pub struct PvcBackupArgs {
    #[command(flatten)]
    target: TargetArg,
    /// Namespace whose PVCs to back up; repeat it for more [default: those with the label sealblk.io/backup=true]
    #[arg(long = "namespace", id = "namespaces", value_name = "NAME")]
    namespaces: Vec<Namespace>,
    /// Only the PVC of this name; repeat it for more
    #[arg(long = "pvc", id = "pvcs", value_name = "NAME", requires = "namespaces")]
    pvcs: Vec<ObjectName>,
    /// Read and store everything anew, and share nothing with earlier backups. Use this after `verify` has found damage
    #[arg(long)]
    full: bool,
    /// Confirm that the keys of the namespaces are backed up elsewhere
    #[arg(long)]
    key_is_saved: bool,
    #[command(flatten)]
    keep: KeepArgs,
    #[command(flatten)]
    tls: TlsArgs,
    #[command(flatten)]
    cluster: ClusterArgs,
}

const BACKUP_EXAMPLES: &str = "  \
  sealblk backup pvcs s3://backups/cluster-a --keep-daily 7 --keep-weekly 4
  sealblk backup pvcs s3://backups/cluster-a --namespace vms --pvc disk-0";

#[derive(Args)]
#[command(after_help = usage::examples(RESTORE_EXAMPLES))]
pub struct PvcRestoreArgs {
    /// NAMESPACE for all its PVCs, NAMESPACE/PVC for one, or NAMESPACE/PVC@BACKUP for another backup than the newest
    #[arg(value_name = "PVCS")]
    wanted: WantedPvcs,
    #[command(flatten)]
    target: TargetArg,
    /// Namespace of the new PVCs [default: the one in the backup]
    #[arg(long, value_name = "NAME")]
    namespace: Option<Namespace>,
    /// Name of the new PVC [default: the name in the backup]
    #[arg(long, value_name = "NAME")]
    name: Option<ObjectName>,
    /// StorageClass of the new PVCs [default: the one in the backup]
    #[arg(long, value_name = "NAME")]
    storage_class: Option<String>,
    /// Namespace key that opens the backups: file:PATH or kubernetes:NAMESPACE/SECRET [default: that of the new PVC's
    /// namespace, or of the original's]
    #[arg(long, value_name = "SOURCE")]
    namespace_key: Option<String>,
    /// Key of the volume, for a backup that no namespace key opens: file:PATH or kubernetes:NAMESPACE/SECRET
    #[arg(long, value_name = "SOURCE")]
    key: Option<String>,
    #[command(flatten)]
    tls: TlsArgs,
    #[command(flatten)]
    cluster: ClusterArgs,
}

const RESTORE_EXAMPLES: &str = "  \
  sealblk backup restore-pvcs vms s3://backups/cluster-a
  sealblk backup restore-pvcs vms/disk-0@20261224T020000Z-5f0c93a1 \\
      s3://backups/cluster-a --name disk-0-old";

pub fn back_up(args: PvcBackupArgs) -> Result<(), CliError> {
    let target = args.target.open()?;
    // A target that cannot be used would otherwise fail each PVC, after minutes of attempts.
    Archive::all(&target)?;
    let cluster = connect(args.tls.clone(), &args.cluster)?;
    let pvcs = choose_pvcs(&cluster, &args)?;
    let request = PvcBackupRequest { target: &target, is_full: args.full, key_is_saved: args.key_is_saved };
    let retention = args.keep.retention();
    let mut failures = Failures::default();
    let mut progress = OperationProgress::default();
    for pvc in pvcs {
        if !progress.goes_on() {
            return Err(BackupError::Stopped.into());
        }
        if let Err(error) = back_up_and_prune(&cluster, &pvc, &request, retention.as_ref(), &mut progress) {
            failures.note(format!("{pvc}: {error}"));
        }
    }
    failures.into_result("PVCs could not be backed up and pruned")
}

fn choose_pvcs(cluster: &PvcBackups, args: &PvcBackupArgs) -> Result<Vec<PvcName>, CliError> {
    let mut namespaces = args.namespaces.clone();
    if namespaces.is_empty() {
        namespaces = cluster.labelled_namespaces().map_err(failed)?;
    }
    if namespaces.is_empty() {
        return Err(CliError::Backups(format!(
            "no namespace has the label {BACKUP_LABEL}=true, so nothing was backed up"
        )));
    }
    let mut pvcs = Vec::new();
    for namespace in &namespaces {
        pvcs.extend(cluster.pvcs_in(namespace).map_err(failed)?);
    }
    if let Some(unknown) = args.pvcs.iter().find(|&name| pvcs.iter().all(|pvc| pvc.name != *name)) {
        return Err(CliError::Backups(format!("there is no PVC {unknown}")));
    }
    pvcs.retain(|pvc| args.pvcs.is_empty() || args.pvcs.contains(&pvc.name));
    Ok(pvcs)
}

fn back_up_and_prune(
    cluster: &PvcBackups,
    pvc: &PvcName,
    request: &PvcBackupRequest<'_>,
    retention: Option<&Retention>,
    progress: &mut OperationProgress,
) -> Result<(), CliError> {
    let outcome = cluster.back_up(pvc, request, progress);
    progress.end_phase();
    match outcome.map_err(failed)? {
        Outcome::Skipped(reason) => output::show(&format!("skipped {pvc}: {reason}\n")),
        Outcome::BackedUp(created) => {
            create::report(&created)?;
            prune_and_report(Archive::new(request.target, created.manifest.disk.volume), retention)
        }
        Outcome::Failed { volume, error } => {
            // The target may be full.
            if let Err(error) = prune_and_report(Archive::new(request.target, volume), retention) {
                log::warn!("{pvc} was not pruned: {error}");
            }
            Err(failed(error))
        }
    }
}

pub fn restore(args: PvcRestoreArgs) -> Result<(), CliError> {
    if args.name.is_some() && args.wanted.name.is_none() {
        return Err(CliError::usage("--name is for one PVC: name that PVC as NAMESPACE/PVC"));
    }
    let target = args.target.open()?;
    let backups = find_pvcs(&target, &args.wanted).map_err(failed)?;
    let key = load_given_key(&args)?;
    let cluster = connect(args.tls, &args.cluster)?;
    let mut failures = Failures::default();
    let mut progress = OperationProgress::default();
    for backup in &backups {
        if !progress.goes_on() {
            return Err(BackupError::Stopped.into());
        }
        let destination = PvcName {
            namespace: args.namespace.as_ref().unwrap_or(&backup.name.namespace).clone(),
            name: args.name.as_ref().unwrap_or(&backup.name.name).clone(),
        };
        let request = PvcRestoreRequest { backup, destination, class: args.storage_class.as_deref(), key: &key };
        let outcome = cluster.restore(&request, &mut progress);
        progress.end_phase();
        let what = format!("{}@{} as PVC {}", backup.name, backup.id, request.destination);
        match outcome {
            Ok(Restored::Now) => output::show(&format!("restored {what}\n"))?,
            Ok(Restored::Earlier) => output::show(&format!("an earlier command has restored {what}\n"))?,
            Err(error) => failures.note(format!("{}: {error}", request.destination)),
        }
    }
    failures.into_result("PVCs could not be restored")
}

fn load_given_key(args: &PvcRestoreArgs) -> Result<GivenKey, CliError> {
    let key =
        KeyOptions { source: args.key.clone(), namespace_key: args.namespace_key.clone(), ..KeyOptions::default() };
    let options = VolumeOptions { key, cluster: args.cluster.options(), ..VolumeOptions::default() };
    if args.key.is_some() {
        return Ok(options.load_key(None)?.map_or(GivenKey::None, GivenKey::OfVolume));
    }
    Ok(options.load_namespace_keys()?.map_or(GivenKey::None, GivenKey::OfNamespace))
}

fn connect(mut tls: TlsArgs, cluster: &ClusterArgs) -> Result<PvcBackups, CliError> {
    tls.fill_from_defaults()?;
    let tls = tls.open()?;
    PvcBackups::connect(own_name(&tls)?, tls, cluster.cluster()).map_err(failed)
}

fn failed(error: PvcBackupError) -> CliError {
    CommandError::PvcBackup(error).into()
}

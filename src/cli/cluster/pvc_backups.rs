//! `sealblk backup pvcs` and `sealblk backup restore-pvcs`: the backups of a cluster's PVCs.

use std::collections::HashMap;
use std::path::PathBuf;

use clap::Args;
use uuid::Uuid;

use super::{CommandError, pvc_instants};
use crate::cli::backup::is_target_of_job;
use crate::cli::backup::partial::{PartialArg, list_lost};
use crate::cli::backup::prune::KeepArgs;
use crate::cli::backup::queue::QueuedBackups;
use crate::cli::backup::upkeep::{self, Rules, Work};
use crate::cli::backup::{Failures, RestoreTargetArg, TargetArg, create, expire};
use crate::cli::key::saved_file;
use crate::cli::key_args::ClusterArgs;
use crate::cli::volume::operation_progress::OperationProgress;
use crate::cli::{CliError, TlsArgs, one_line, output, size, usage};
use backup::create::Created;
use backup::{Archive, BackupError, Manifest, Retention, Target, TargetPlace};
use csi::controller::backups::{
    BACKUP_LABEL, GivenKey, GroupOutcome, Outcome, PvcBackupError, PvcBackupRequest, PvcBackups, PvcName,
    PvcRestoreRequest, VolumeFate, WantedPvcs, find_pvcs, note_target,
};
use health::status::site::cluster::BackupKey;
use keys::names::NAMESPACE_KEY_SECRET;
use keys::ring::KeyRing;
use keys::{Namespace, ObjectName};
use manager::operations::Watcher;
use manager::operations::backup::Days;
use manager::options::{KeyOptions, own_name};
use manager::orders::instant::Flaw;
use manager::{ManagerError, VolumeOptions};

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
    /// Read and store everything anew, and share nothing with earlier backups
    #[arg(long)]
    full: bool,
    /// Do not remind of the first key of any namespace, also of a later namespace, nor of the keys that users have brought. Only `backup verify --namespace-key file:PATH` proves a key
    #[arg(long)]
    key_is_saved: bool,
    #[command(flatten)]
    keep: KeepArgs,
    /// The time within which the nightly jobs read all backups back, or off
    #[arg(long, value_name = "DAYS", default_value = "30d")]
    verify: Days,
    /// Delete the backups of a volume so long after the volume was deleted
    #[arg(long, value_name = "DAYS", default_value = "off")]
    expire: Days,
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
    #[arg(value_name = "PVCS", required_unless_present = "all")]
    wanted: Option<WantedPvcs>,
    #[command(flatten)]
    target: RestoreTargetArg,
    /// Restore the PVCs of all namespaces from this target, and make the namespaces that are missing
    #[arg(long, value_name = "TARGET", conflicts_with_all = ["wanted", "namespace", "name", "key"])]
    all: Option<TargetPlace>,
    /// The cluster's saved wrapping key, or - for standard input [default: the one that this cluster has]
    #[arg(long, value_name = "FILE", conflicts_with_all = ["key", "namespace_key"])]
    wrapping_key: Option<PathBuf>,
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
    partial: PartialArg,
    #[command(flatten)]
    tls: TlsArgs,
    #[command(flatten)]
    cluster: ClusterArgs,
}

const RESTORE_EXAMPLES: &str = "  \
  sealblk backup restore-pvcs vms s3://backups/cluster-a
  sealblk backup restore-pvcs --all s3://backups/cluster-a
  sealblk backup restore-pvcs vms/disk-0@20261224T020000Z-5f0c93a1 \\
      s3://backups/cluster-a --name disk-0-old";

pub fn back_up(args: PvcBackupArgs) -> Result<(), CliError> {
    let target = args.target.open()?;
    // A target that cannot be used would otherwise fail each PVC, after minutes of attempts.
    Archive::all(&target)?;
    let cluster = connect(args.tls.clone(), &args.cluster)?;
    let pvcs = choose_pvcs(&cluster, &args)?;
    let schedule = cluster.schedule().map_err(failed)?;
    let request =
        PvcBackupRequest { target: &target, is_full: args.full, key_is_saved: args.key_is_saved, schedule: &schedule };
    // A mistake in the rules costs no backup.
    let rules_checked = args.keep.retention().map_or(Ok(()), |retention| retention.check());
    let retention = if rules_checked.is_ok() { args.keep.retention() } else { None };
    let rules = Rules { retention, check: args.verify.check() };
    let is_nightly = is_target_of_job(&target).unwrap_or(args.namespaces.is_empty());
    let mut failures = Failures::default();
    let mut flaws = Failures::default();
    let mut progress = OperationProgress::default();
    let mut night = Night { cluster: &cluster, target: &target, rules, is_of_job: is_nightly, backups: HashMap::new() };
    for group in cluster.group(pvcs) {
        if !progress.goes_on() {
            return Err(BackupError::Stopped.into());
        }
        let GroupOutcome { pvcs, flaw } = cluster.back_up(&group, &request, &mut progress);
        progress.end_phase();
        if let Some(flaw) = flaw {
            note_flaw(flaw, &pvcs, &mut flaws);
        }
        night.look_after(pvcs, &mut failures, &mut progress);
    }
    if let Err(error) = cluster.wrap_earlier_backups(&target, &schedule) {
        log::warn!("the backups of deleted PVCs may lack their wrapped keys: {error}");
    }
    let mut expired = Ok(());
    if let Some(after_s) = args.expire.seconds() {
        expired = let_expire(&cluster, &request, after_s);
    }
    failures.into_result("PVCs could not be backed up and pruned, or have lost blocks or damaged backups")?;
    flaws.into_result("groups have got backups of different instants")?;
    rules_checked.map_err(BackupError::Rules)?;
    expired
}

/// Reports a group whose backups are not of one instant. That is no failure while a node has an earlier release.
fn note_flaw(flaw: Flaw, pvcs: &[(PvcName, Outcome)], failures: &mut Failures) {
    let names: Vec<String> = pvcs.iter().map(|(pvc, _)| pvc.to_string()).collect();
    let is_of_earlier_release = flaw.is_of_earlier_release();
    let text = format!("{}: {}", names.join(", "), ManagerError::NoInstant(flaw));
    if is_of_earlier_release { log::warn!("{text}") } else { failures.note(text) }
}

fn let_expire(cluster: &PvcBackups, request: &PvcBackupRequest<'_>, after_s: u64) -> Result<(), CliError> {
    let deletions = cluster.deletions().map_err(failed)?;
    let is_gone = |manifest: &Manifest| {
        let fate = cluster.fate_of(manifest, &deletions).map_err(failed)?;
        Ok((fate != VolumeFate::Unknown).then_some(fate == VolumeFate::Deleted))
    };
    expire::run(request.target, request.schedule, after_s, &is_gone)
}

/// Warns of a backup that no saved key is known to open.
fn remind_of_key(pvc: &PvcName, manifest: &Manifest, opened_by: BackupKey) {
    let secret = format!("{}/{NAMESPACE_KEY_SECRET}", pvc.namespace);
    let has_wrapped_key = manifest.disk.pvc.as_ref().is_some_and(|pvc| pvc.wrapped_key.is_some());
    match opened_by {
        BackupKey::Wrapping(_) | BackupKey::Saved | BackupKey::Declared => {}
        BackupKey::Changed if has_wrapped_key => log::warn!(
            "the Secret {secret} has another key than the one that was saved, or is not known to be that one. The last backup that the saved key opens stays, if \
             there is one. {SAVE_ONCE}. Or save that Secret again, and prove it with `sealblk backup verify TARGET --disk {pvc} \
             --namespace-key file:PATH`"
        ),
        BackupKey::Changed => log::warn!(
            "no namespace key opens this backup, as the Secret {secret} is gone, or the PVC has no Secret with the volume's key. The \
             last backup that a saved key opens stays, if there is one. {SAVE_ONCE}"
        ),
        BackupKey::Unconfirmed if has_wrapped_key => log::warn!(
            "without this cluster, only a saved key opens this backup. {SAVE_ONCE}. Or save the Secret {secret} elsewhere, then \
             prove it with `sealblk backup verify TARGET --disk {pvc} --namespace-key file:PATH`. --key-is-saved ends only this reminder"
        ),
        BackupKey::Unconfirmed => log::warn!(
            "only the key of {pvc} ({}) opens this backup, and the key is not in the backup. Save that Secret elsewhere, then \
             confirm that with --key-is-saved",
            manifest.disk.key.as_deref().unwrap_or_default()
        ),
    }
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

/// One run over the PVCs.
struct Night<'a> {
    cluster: &'a PvcBackups,
    target: &'a Target,
    rules: Rules,
    /// True if the target is that of the nightly job.
    is_of_job: bool,
    /// How many backups the run has made of each volume.
    backups: HashMap<Uuid, usize>,
}

/// A PVC whose backups are to be checked and pruned.
struct DuePvc {
    name: PvcName,
    /// `None` if the backup has failed.
    backup: Option<NewBackup>,
}

struct NewBackup {
    manifest: Manifest,
    opened_by: BackupKey,
}

impl<'a> Night<'a> {
    /// Reports the backups of the PVCs of one group, and then checks and prunes their backups.
    fn look_after(&mut self, pvcs: Vec<(PvcName, Outcome)>, failures: &mut Failures, progress: &mut OperationProgress) {
        let mut due = Vec::new();
        let mut works = Vec::new();
        for (name, outcome) in pvcs {
            let mut reported = Ok(());
            match outcome {
                Outcome::Skipped(reason) => reported = output::show(&format!("skipped {name}: {reason}\n")),
                Outcome::BackedUp { created, opened_by } => {
                    reported = create::report(&created);
                    let manifest = created.manifest.clone();
                    remind_of_key(&name, &manifest, opened_by);
                    *self.backups.entry(manifest.disk.volume).or_default() += 1;
                    works.push(self.work(manifest.disk.volume, Some(*created)));
                    due.push(DuePvc { name: name.clone(), backup: Some(NewBackup { manifest, opened_by }) });
                }
                Outcome::Failed { volume, error } => {
                    failures.note(format!("{name}: {}", failed(*error)));
                    // The target may be full.
                    if let Some(volume) = volume {
                        works.push(self.work(volume, None));
                        due.push(DuePvc { name: name.clone(), backup: None });
                    }
                }
            }
            if let Err(error) = reported {
                failures.note(format!("{name}: {error}"));
            }
        }
        for (DuePvc { name, backup }, outcome) in due.into_iter().zip(upkeep::run(works, progress)) {
            if let Some(backup) = backup {
                if let Err(error) = outcome.and_then(|outcome| self.note_review(&backup, outcome)) {
                    failures.note(format!("{name}: {error}"));
                }
            } else if let Err(error) = outcome {
                log::warn!("{name} was not pruned: {error}");
            }
        }
    }

    /// The rules are widened to keep this run's backups of the volume. With two PVCs, each backup has another name and key.
    fn work(&self, volume: Uuid, created: Option<Created>) -> Work<'a> {
        let new = self.backups.get(&volume).copied().unwrap_or(0);
        let retention = self.rules.retention.map(|retention| Retention { last: retention.last.max(new), ..retention });
        Work { target: self.target, volume, rules: Rules { retention, ..self.rules }, created }
    }

    fn note_review(&self, backup: &NewBackup, outcome: upkeep::Outcome) -> Result<(), CliError> {
        if self.is_of_job {
            self.cluster.note_backup(&backup.manifest, backup.opened_by, outcome.damaged > 0);
        }
        outcome.result?;
        if outcome.damaged > 0 {
            return Err(CliError::Backups(format!(
                "{} of its backups are damaged: see `sealblk backup verify` and `sealblk backup delete`",
                outcome.damaged
            )));
        }
        Ok(())
    }
}

pub fn restore(args: PvcRestoreArgs) -> Result<(), CliError> {
    let wanted = args.wanted.clone().unwrap_or_default();
    if args.name.is_some() && wanted.name.is_none() {
        return Err(CliError::usage("--name is for one PVC: name that PVC as NAMESPACE/PVC"));
    }
    let target = args.target.open(args.all.as_ref())?;
    let mut found = find_pvcs(&target, &wanted).map_err(failed)?;
    let key = load_given_key(&args)?;
    let cluster = connect(args.tls, &args.cluster)?;
    let destination_of = |original: &PvcName| PvcName {
        namespace: args.namespace.as_ref().unwrap_or(&original.namespace).clone(),
        name: args.name.as_ref().unwrap_or(&original.name).clone(),
    };
    if wanted.name.is_none() {
        pvc_instants::choose(&mut found.pvcs, &destination_of, &cluster, &target)?;
    }
    if cluster.ring().is_ok_and(|ring| ring.is_some())
        && let Err(error) = note_target(&target, &args.cluster.cluster())
    {
        log::warn!("`sealblk key rotate` will need --target {}: {error}", target.place());
    }
    let mut failures = Failures::default();
    let mut progress = OperationProgress::default();
    let mut partial_pvcs = 0;
    let namespace = args.namespace.as_ref().map(Namespace::to_string).unwrap_or_default();
    let mut queued = QueuedBackups::to(format!("{} {namespace}", cluster.schedule().unwrap_or_default()));
    if wanted.name.is_none() {
        found.pvcs.iter().for_each(|pvc| queued.add(pvc.archive, pvc.id));
    }
    for backup in &found.pvcs {
        if !progress.goes_on() {
            return Err(BackupError::Stopped.into());
        }
        let destination = destination_of(&backup.name);
        let class = args.storage_class.as_deref();
        let on_damage = args.partial.on_damage();
        let request =
            PvcRestoreRequest { backup, destination, class, key: &key, on_damage, makes_namespace: args.all.is_some() };
        let outcome = cluster.restore(&request, &mut progress);
        progress.end_phase();
        let what = format!("{}@{} as PVC {}", backup.name, backup.id, request.destination);
        match outcome {
            Ok(restored) => {
                let verb = if restored.is_earlier { "an earlier command has restored" } else { "restored" };
                let lost = size::rounded(restored.lost_bytes);
                let loss = if restored.lost_bytes > 0 { format!(", without {lost}") } else { String::new() };
                output::show(&format!("{verb} {what}{loss}\n"))?;
                list_lost(&request.destination.to_string(), &restored.lost)?;
                partial_pvcs += usize::from(restored.lost_bytes > 0);
            }
            Err(PvcBackupError::Backup(error)) if error.is_of_one_object() => {
                failures.note(format!("{}: {error}. Add --partial to restore all that is whole", request.destination));
            }
            Err(error) => failures.note(format!("{}: {error}", request.destination)),
        }
    }
    for left_out in &found.left_out {
        log::error!("{}", one_line(&left_out.to_string()));
    }
    failures.into_result("PVCs could not be restored")?;
    queued.release();
    match (found.left_out.len(), partial_pvcs) {
        (0, 0) => Ok(()),
        (0, partial) => {
            Err(CliError::PartlyRestored(format!("{partial} of the PVCs lack ranges: check their file systems")))
        }
        (_, _) if found.pvcs.is_empty() => Err(CliError::Backups("no PVC was restored".to_owned())),
        (left_out, _) => Err(CliError::PartlyRestored(format!("the backups of {left_out} volumes are left out"))),
    }
}

fn load_given_key(args: &PvcRestoreArgs) -> Result<GivenKey, CliError> {
    if let Some(file) = &args.wrapping_key {
        return Ok(GivenKey::Wrapping(KeyRing::of_key(saved_file::read(file)?.key)));
    }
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

pub(super) fn failed(error: PvcBackupError) -> CliError {
    CommandError::PvcBackup(error).into()
}

const SAVE_ONCE: &str = "Run `sealblk key save` once, and give the Volume of a key that a user has brought the annotation sealblk.io/wrap-key=true";

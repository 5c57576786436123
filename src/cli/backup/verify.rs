//! `sealblk backup verify`: reads backups back, and checks them.

use clap::Args;
use serde::Serialize;
use uuid::Uuid;

use super::TargetArg;
use crate::cli::volume::operation_progress::OperationProgress;
use crate::cli::{CliError, KeyArgs, output, usage};
use backup::{Archive, BackupError, BackupId, Manifest, Verifier};
use crypto::xts::XtsKey;
use keys::NamespaceKeys;
use manager::VolumeOptions;
use manager::operations::backup::{Watching, archives_of, unwrap_key};

#[derive(Args)]
#[command(after_help = usage::examples(EXAMPLES))]
pub struct VerifyArgs {
    #[command(flatten)]
    target: TargetArg,
    /// Only the backups of the disk with this name or volume id
    #[arg(long, value_name = "DISK")]
    disk: Option<String>,
    /// Print JSON
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    key: KeyArgs,
}

const EXAMPLES: &str = "  \
  sealblk backup verify /mnt/backups
  sealblk backup verify /mnt/backups --disk vm-1 --key file:saved-key.yaml

Without --key, the command finds damage. With --key, it also proves that the
key opens the backups, and that no stranger has made them. For the backups of
PVCs, --namespace-key alone proves the same.";

/// The outcome for one backup.
#[derive(Serialize)]
struct Verdict {
    volume: Uuid,
    backup: BackupId,
    /// `None` if the manifest cannot be read.
    disk: Option<String>,
    /// Why the backup cannot be restored. `None` for a good backup.
    problem: Option<String>,
    /// True if the only known problem is that the given key is not the backup's.
    #[serde(skip)]
    needs_other_key: bool,
}

pub fn run(args: &VerifyArgs) -> Result<(), CliError> {
    let options =
        VolumeOptions { key: args.key.options(), cluster: args.key.cluster_options(), ..VolumeOptions::default() };
    let key = if options.key.source.is_some() { options.load_key(None)? } else { None };
    let namespace_keys = if key.is_none() { options.load_namespace_keys()? } else { None };
    let keys = Keys { key, namespace_keys };
    let target = args.target.open()?;
    let mut verdicts = Vec::new();
    let mut progress = OperationProgress::default();
    for archive in archives_of(&target, args.disk.as_deref())? {
        let mut verifier = Verifier::default();
        for id in archive.backups()?.finished {
            let verdict = judge(archive, id, &keys, &mut verifier, &mut progress)?;
            progress.end_phase();
            // A prune may have deleted the backup meanwhile.
            if verdict.problem.is_some() && !archive.backups()?.finished.contains(&id) {
                continue;
            }
            if !args.json {
                output::show(&verdict.line())?;
            }
            verdicts.push(verdict);
        }
    }
    if args.json {
        output::print(&output::json(&verdicts))?;
    }
    let bad = verdicts.iter().filter(|verdict| verdict.problem.is_some()).count();
    let with_other_key = verdicts.iter().filter(|verdict| verdict.needs_other_key).count();
    match verdicts.len() {
        0 => Err(CliError::Backups(format!("{} has no backups", target.place()))),
        all if bad > 0 && bad == with_other_key => Err(CliError::Backups(format!(
            "{bad} of {all} backups were not checked, because they were made with another key: that of another disk, or of \
             the time before a key rotation"
        ))),
        all if bad > 0 => Err(CliError::Backups(format!(
            "{bad} of {all} backups cannot be restored. After damage, make a new backup with `sealblk backup create --full`"
        ))),
        _ => Ok(()),
    }
}

/// The keys that the user has given.
struct Keys {
    key: Option<XtsKey>,
    namespace_keys: Option<NamespaceKeys>,
}

impl Keys {
    /// Fails if a given key does not open a backup.
    fn check(&self, manifest: &Manifest) -> Result<(), BackupError> {
        if let Some(key) = &self.key {
            manifest.check_key(key)?;
        }
        if let Some(namespace_keys) = &self.namespace_keys {
            let key = unwrap_key(manifest, namespace_keys).ok_or(BackupError::WrongNamespaceKey)?;
            manifest.check_key(&key)?;
        }
        Ok(())
    }
}

/// Checks one backup. An error says nothing about the backup.
fn judge(
    archive: Archive<'_>,
    id: BackupId,
    keys: &Keys,
    verifier: &mut Verifier,
    progress: &mut OperationProgress,
) -> Result<Verdict, BackupError> {
    let mut disk = None;
    let checked = archive.open(id).and_then(|backup| {
        disk = Some(backup.manifest.disk.name.clone());
        keys.check(&backup.manifest)?;
        verifier.verify(&backup, &mut Watching(progress))
    });
    let needs_other_key = matches!(checked, Err(BackupError::WrongKey { .. } | BackupError::WrongNamespaceKey));
    let problem = match checked {
        Ok(()) => None,
        Err(error @ (BackupError::Target { .. } | BackupError::Stopped)) => return Err(error),
        Err(error) => Some(error.to_string()),
    };
    Ok(Verdict { volume: archive.volume, backup: id, disk, problem, needs_other_key })
}

impl Verdict {
    fn line(&self) -> String {
        let disk = self.disk.clone().unwrap_or_else(|| self.volume.to_string());
        format!("{disk}@{}: {}\n", self.backup, self.problem.as_deref().unwrap_or("ok"))
    }
}

#[cfg(test)]
pub(super) fn example() -> impl Serialize {
    Verdict {
        volume: Uuid::nil(),
        backup: super::tests::id(),
        disk: Some("a".to_owned()),
        problem: Some("a".to_owned()),
        needs_other_key: false,
    }
}

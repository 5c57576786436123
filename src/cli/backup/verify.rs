//! `sealblk backup verify`: reads backups back, and checks them.

use std::collections::HashMap;
use std::path::PathBuf;

use clap::Args;
use serde::Serialize;
use uuid::Uuid;

use super::{Failures, TargetArg, note_archive};
use crate::cli::disk::host::this_host;
use crate::cli::key::saved_file;
use crate::cli::volume::operation_progress::OperationProgress;
use crate::cli::{CliError, KeyArgs, disk_args, output, size, usage};
use admin::snapshots::now_s;
use backup::key_objects::{note_namespace_key, note_proven_namespace_key, saved_namespace_keys};
use backup::review::{Check, GivenUp, Review, review};
use backup::{Archive, BackupError, BackupId, Manifest, Target};
use crypto::xts::XtsKey;
use host_disks::wrapping::{ArchiveEvent, UnopenedArchive, is_key_lost};
use keys::ring::KeyRing;
use keys::{Namespace, NamespaceKeys};
use manager::operations::backup::{archives_of, unwrap_any_key, unwrap_key};
use manager::wrapped_keys::archive::{StoredKey, examine};
use manager::{ManagerError, VolumeOptions, wrapped_keys};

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
    /// Also prove that this saved wrapping key opens the backups
    #[arg(long, value_name = "FILE", conflicts_with_all = ["key", "namespace_key"])]
    wrapping_key: Option<PathBuf>,
    #[command(flatten)]
    key: KeyArgs,
}

const EXAMPLES: &str = "  \
  sealblk backup verify /mnt/backups
  sealblk backup verify /mnt/backups --wrapping-key sealblk.key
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
    /// The size of the blocks that the disk had lost, and that the backup lacks.
    lost_bytes: u64,
    /// The kind of the problem.
    #[serde(skip)]
    cause: Option<Cause>,
}

/// The kinds of problems, each of which has its own remedy.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Cause {
    /// The given key is not the backup's.
    OtherKey,
    DamagedData,
    /// The data is whole, and the wrapped key is not.
    DamagedKey,
}

pub fn run(args: &VerifyArgs) -> Result<(), CliError> {
    let options =
        VolumeOptions { key: args.key.options(), cluster: args.key.cluster_options(), ..VolumeOptions::default() };
    let key = if options.key.source.is_some() { options.load_key(None)? } else { None };
    let namespace_keys = if key.is_none() { options.load_namespace_keys()? } else { None };
    let ring = args.wrapping_key.as_deref().map(saved_file::read_ring).transpose()?;
    let is_key_required = ring.is_some();
    let is_saved_file = options.key.namespace_key.as_ref().is_some_and(|source| source.starts_with("file:"));
    let mut keys = Keys { key, namespace_keys, unwrapped: None, ring: ring.or_else(ring_of_host), is_key_required };
    let target = args.target.open()?;
    if is_key_required || super::has_keys_of_host(&target) {
        super::hear_of(&target);
    }
    super::note_missing_archives(&target);
    let mut damage = HashMap::new();
    super::note_in_cluster(&target, &damage);
    let mut verdicts = Vec::new();
    let mut progress = OperationProgress::default();
    let mut failures = Failures::default();
    for archive in archives_of(&target, args.disk.as_deref())? {
        if is_key_required && args.disk.is_none() && archive.are_keys_withdrawn().unwrap_or(false) {
            log::warn!(
                "left out the backups of volume {}: it was erased, or opens only with its own key",
                archive.volume
            );
            continue;
        }
        if is_key_required && let Some(ring) = &keys.ring {
            keys.key = match wrapped_keys::archive::get(ring, archive) {
                Ok(Some(key)) => Some(key),
                Ok(None) => {
                    name_needed_file(&target, archive, ring);
                    None
                }
                Err(error @ ManagerError::WrappedKey { .. }) => {
                    failures.note(error);
                    None
                }
                Err(error) => return Err(error.into()),
            };
        }
        if let Some(namespace_keys) = &keys.namespace_keys {
            keys.unwrapped = unwrap_any_key(archive, namespace_keys).ok().flatten();
            if is_saved_file && let Err(error) = note_saved_namespace_key(&target, archive, namespace_keys) {
                log::warn!("the backups of PVCs do not learn that this key is saved: {error}");
            }
        }
        let judged = judge(&target, archive, &keys, &mut damage, &mut progress);
        progress.end_phase();
        match judged {
            Ok(judged) => {
                if !args.json {
                    output::show(&judged.iter().map(Verdict::line).collect::<String>())?;
                }
                verdicts.extend(judged);
            }
            Err(error) => {
                let noted = failures.note_of_archive(archive, &target, error.into());
                noted.inspect_err(|_| super::note_in_cluster(&target, &damage))?;
                damage.insert(archive.volume, 1);
                note_archive(&target, archive, ArchiveEvent::Verified { damaged: 1 });
            }
        }
    }
    super::note_in_cluster(&target, &damage);
    if args.json {
        output::print(&output::json(&verdicts))?;
    }
    failures.into_result("disks could not be checked")?;
    let bad = verdicts.iter().filter(|verdict| verdict.problem.is_some()).count();
    let count = |cause| verdicts.iter().filter(|verdict| verdict.cause == Some(cause)).count();
    let with_loss = verdicts.iter().filter(|verdict| verdict.lost_bytes > 0).count();
    match verdicts.len() {
        0 => Err(CliError::Backups(format!("{} has no backups", target.place()))),
        all if bad > 0 && bad == count(Cause::OtherKey) => Err(CliError::Backups(format!(
            "{bad} of {all} backups were not checked, because they were made with another key: that of another disk, or of \
             the time before a key rotation"
        ))),
        all if bad > 0 && count(Cause::DamagedData) == 0 => Err(CliError::Backups(format!(
            "{} of {all} backups have a damaged wrapped key, or have lost it, so only the disk's own key restores them. \
             Run `sealblk key wrap` on a host that has the disk, or its key file in /etc/sealblk/keys",
            count(Cause::DamagedKey)
        ))),
        all if bad > 0 => Err(CliError::Backups(format!(
            "{bad} of {all} backups cannot be restored. The next backup is whole and may mend them, and `sealblk backup \
             restore --partial` restores all that is whole"
        ))),
        all if with_loss > 0 => Err(CliError::LostBlocks(format!(
            "{with_loss} of {all} backups lack blocks that their disks had lost. An earlier backup may have those blocks"
        ))),
        _ => Ok(()),
    }
}

/// Notes in the target that a person has saved a namespace's key, if the newest backup of a PVC has its key under that one.
fn note_saved_namespace_key(target: &Target, archive: Archive<'_>, keys: &NamespaceKeys) -> Result<(), BackupError> {
    let backups = archive.backups()?;
    // `backup create` records no PVC.
    let is_of_pvc = |manifest: &Result<Manifest, _>| !matches!(manifest, Ok(manifest) if manifest.disk.pvc.is_none());
    let Some(newest) = archive.usable_manifests(&backups).find(is_of_pvc).transpose()? else { return Ok(()) };
    let Some((namespace, _)) = newest.disk.name.split_once('/') else { return Ok(()) };
    let id = keys.current.id().to_string();
    if namespace.parse::<Namespace>().is_err() {
        return Ok(());
    }
    if unwrap_key(&newest, keys).is_none() {
        if unwrap_any_key(archive, keys)?.is_some() {
            log::warn!(
                "this key is NOT proven: it opens the backups of {}, but the namespace has another key by now, which later PVCs \
                 need. Save that key, and prove it",
                newest.disk.name
            );
        }
        return Ok(());
    }
    if !saved_namespace_keys(target, namespace)?.contains(&id) {
        note_namespace_key(target, namespace, &id, newest.snapshot.taken_s)?;
    }
    note_proven_namespace_key(target, namespace, &id)
}

/// Says which file opens an archive that the given one does not.
fn name_needed_file(target: &Target, archive: Archive<'_>, ring: &KeyRing) {
    if let Ok(unopened) = UnopenedArchive::of(target, archive, "")
        && unopened.needed.keys().any(|&id| !ring.has(id))
    {
        log::info!("the backups of volume {} need {}", archive.volume, saved_file::describe_needed(&unopened));
    }
}

/// The wrapping keys of this host, if it has any that this user may read.
fn ring_of_host() -> Option<KeyRing> {
    wrapped_keys::ring_of(&disk_args::options()).unwrap_or_else(|error| {
        log::info!("only the form of the wrapped keys is checked: {error}");
        None
    })
}

/// The keys with which backups are checked.
struct Keys {
    key: Option<XtsKey>,
    namespace_keys: Option<NamespaceKeys>,
    /// What those have opened in any backup of the present archive.
    unwrapped: Option<XtsKey>,
    /// The wrapping key that the user has given, or else those of this host.
    ring: Option<KeyRing>,
    /// True if `key` is what a given wrapping key has opened in the present archive.
    is_key_required: bool,
}

impl Keys {
    /// Fails if a given key does not open a backup.
    fn check(&self, manifest: &Manifest) -> Result<(), BackupError> {
        match &self.key {
            Some(key) => manifest.check_key(key)?,
            None if self.is_key_required => return Err(BackupError::WrongWrappingKey),
            None => {}
        }
        if self.namespace_keys.is_some() {
            manifest.check_key(self.unwrapped.as_ref().ok_or(BackupError::WrongNamespaceKey)?)?;
        }
        Ok(())
    }
}

/// Checks the backups of one archive. An error says nothing about them.
fn judge(
    target: &Target,
    archive: Archive<'_>,
    keys: &Keys,
    damage: &mut HashMap<Uuid, usize>,
    progress: &mut OperationProgress,
) -> Result<Vec<Verdict>, BackupError> {
    let stored_key = examine_wrapped_key(archive, keys)?;
    let is_key_missing = matches!(stored_key, Some(StoredKey::Missing));
    let mut key_damage = stored_key.and_then(StoredKey::into_damage);
    let is_read = key_damage.is_some() || !has_only_other_keys(archive, keys)?;
    let check = if is_read { Check::Everything } else { Check::Unrecorded };
    let request = Review {
        check,
        retention: None,
        is_dry_run: false,
        now_s: now_s(),
        known_list: None,
        given_up: GivenUp::default(),
    };
    let reviewed = review(archive, request, progress)?;
    if let Some(error) = reviewed.unrecorded {
        log::warn!("the list and the next backup do not learn of this check: {error}");
    }
    if reviewed.has_unnoted_damage {
        log::warn!(
            "a prune would take the damaged backups for whole ones: `sealblk backup delete` them before you prune"
        );
    }
    if is_read {
        let damaged = reviewed.kept.iter().filter(|found| found.problem.is_some()).count() as u64;
        note_archive(target, archive, ArchiveEvent::Verified { damaged });
        damage.insert(archive.volume, damaged as usize);
    }
    // Only the host that has stored a key can tell its loss from a target that was never to have one.
    if is_key_missing && is_key_lost(&this_host(), target, archive.volume) {
        key_damage =
            keys.ring.as_ref().map(|ring| BackupError::Missing { object: archive.key_name(&ring.id().to_string()) });
    }
    let mut verdicts = Vec::new();
    for found in reviewed.kept {
        let mut wrong_key = found.manifest.as_ref().and_then(|manifest| keys.check(manifest).err());
        if keys.is_key_required && keys.key.is_none() && key_damage.is_some() {
            wrong_key = None;
        }
        let mut verdict = Verdict {
            volume: archive.volume,
            backup: found.id,
            lost_bytes: found.manifest.as_ref().map_or(0, |manifest| manifest.contents.lost.bytes()),
            disk: found.manifest.map(|manifest| manifest.disk.name),
            problem: None,
            cause: None,
        };
        if let Some(error) = &wrong_key {
            verdict.fail(Cause::OtherKey, error);
        } else if let Some(error) = &found.problem {
            verdict.fail(Cause::DamagedData, error);
        } else if let Some(error) = &key_damage {
            verdict.fail(Cause::DamagedKey, error);
        }
        verdicts.push(verdict);
    }
    Ok(verdicts)
}

/// Tries the wrapped key of an archive. `None` if there is no backup to try it on.
fn examine_wrapped_key(archive: Archive<'_>, keys: &Keys) -> Result<Option<StoredKey>, BackupError> {
    let Some(newest) = archive.newest_usable_manifest()? else { return Ok(None) };
    Ok(Some(examine(keys.ring.as_ref(), archive, &newest)?))
}

/// Whether the given keys open no backup of an archive, so that its pieces need not be read.
fn has_only_other_keys(archive: Archive<'_>, keys: &Keys) -> Result<bool, BackupError> {
    for &id in archive.backups()?.finished.iter().rev() {
        match archive.manifest(id) {
            Ok(manifest) if keys.check(&manifest).is_ok() => return Ok(false),
            Err(error) if !error.is_of_one_object() => return Err(error),
            Ok(_) | Err(_) => {}
        }
    }
    Ok(keys.is_key_required || keys.key.is_some() || keys.namespace_keys.is_some())
}

impl Verdict {
    fn fail(&mut self, cause: Cause, error: &BackupError) {
        self.cause = Some(cause);
        self.problem = Some(error.to_string());
    }

    fn line(&self) -> String {
        let disk = self.disk.clone().unwrap_or_else(|| self.volume.to_string());
        let finding = match &self.problem {
            Some(problem) => problem.clone(),
            None if self.lost_bytes > 0 => format!("lacks {} that the disk had lost", size::rounded(self.lost_bytes)),
            None => "ok".to_owned(),
        };
        format!("{disk}@{}: {finding}\n", self.backup)
    }
}

#[cfg(test)]
pub(super) fn example() -> impl Serialize {
    Verdict {
        volume: Uuid::nil(),
        backup: super::tests::id(),
        disk: Some("a".to_owned()),
        problem: Some("a".to_owned()),
        lost_bytes: 1,
        cause: None,
    }
}

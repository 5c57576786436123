//! `sealblk backup restore --all`: makes a disk for each name in a target, after the loss of all hosts.

use std::collections::BTreeMap;
use std::time::Duration;

use super::Failures;
use super::queue::QueuedBackups;
use super::restore::{Destination, RestoreArgs, restore};
use super::restore_group::{has_disk, warn_of_other_targets, with_common_instant};
use crate::cli::{CliError, one_line, output, shell_word, signals};
use backup::{Archive, BackupId, Groups, Manifest, Target};
use host_disks::lost::Loss;
use manager::operations::backup::{BackupRef, Found, find};

/// The backups of one volume.
struct Candidate {
    newest: Manifest,
    oldest: BackupId,
    is_withdrawn: bool,
}

/// The newest backups of the volumes that the command does not restore.
struct OtherDisks {
    /// The host had these disks before. Their instants are not known.
    on_host: Vec<Manifest>,
    /// A later volume has the name of each, as after a rekey.
    replaced: Vec<Manifest>,
}

impl OtherDisks {
    fn of(by_name: &BTreeMap<String, Vec<Candidate>>) -> OtherDisks {
        let on_host = by_name.iter().filter(|(name, _)| has_disk(name)).flat_map(|(_, volumes)| volumes);
        let replaced = by_name.values().flat_map(|volumes| volumes.iter().rev().skip(1));
        let newest = |volume: &Candidate| volume.newest.clone();
        OtherDisks { on_host: on_host.map(newest).collect(), replaced: replaced.map(newest).collect() }
    }
}

pub fn run(args: &RestoreArgs) -> Result<(), CliError> {
    let target = args.target.open(args.all.as_ref())?;
    let given = args.given_ring()?;
    let mut failures = Failures::default();
    let by_name = candidates(&target, &mut failures)?;
    if by_name.is_empty() && failures.0 == 0 {
        return Err(CliError::Backups(format!("{} has no backups of disks of hosts", target.place())));
    }
    if super::has_keys_of_host(&target) {
        super::note_target(&target);
        super::hear_of(&target);
    }
    let stop = signals::stop().map_err(CliError::Signals)?;
    let mut groups = Groups::of(&target);
    let others = OtherDisks::of(&by_name);
    let mut queued = QueuedBackups::on_host(None);
    let mut due = BTreeMap::new();
    for (name, mut volumes) in by_name {
        let Some(chosen) = volumes.pop() else { continue };
        for other in volumes.iter().filter(|other| !other.is_withdrawn) {
            report_other(&target, other, &chosen, &mut failures)?;
        }
        if chosen.is_withdrawn {
            output::show(&format!(
                "left out {}: it was erased, or opens only with its own key file\n",
                one_line(&name)
            ))?;
            continue;
        }
        if has_disk(&name) {
            output::show(&format!("left out {name}: this host has that disk\n"))?;
            continue;
        }
        match backup_to_restore(&target, &chosen.newest, &others, &mut groups) {
            Ok(found) => {
                queued.add(found.archive, found.id);
                due.insert(name, found);
            }
            Err(error) => failures.note(format!("disk {name}: {error}")),
        }
    }
    let mut is_all_restored = true;
    for (name, found) in &due {
        if matches!(signals::is_asked(&stop, Duration::ZERO), Ok(true)) {
            return Err(CliError::Backups("stopped: the same command restores the remaining disks".to_owned()));
        }
        // The disk may have had another name at the instant of its group.
        let disk = Destination::Disk { name: Some(name) };
        if let Err(error) = restore(args, disk, &target, found, given.as_ref(), Loss::Proven) {
            failures.note(format!("disk {name}: {error}"));
            is_all_restored = false;
        }
    }
    if is_all_restored {
        queued.release();
    }
    failures.into_result("disks were not restored")
}

/// The `newest` backup of a volume. If that has a group, the newest backup whose group is complete.
fn backup_to_restore<'a>(
    target: &'a Target,
    newest: &Manifest,
    others: &OtherDisks,
    groups: &mut Groups<'_>,
) -> Result<Found<'a>, CliError> {
    let volume = newest.disk.volume;
    let found = find(target, &BackupRef { disk: volume.to_string(), id: None })?;
    let id = with_common_instant(newest, groups)?;
    let Some(group) = found.archive.manifest(id)?.provenance.group else { return Ok(Found { id, ..found }) };
    warn_of_other_targets(&group);
    let is_member = |other: &&Manifest| group.volumes.contains(&other.disk.volume);
    for other in others.replaced.iter().filter(is_member) {
        log::warn!(
            "{}@{id} is from another instant than the disk {}: it was backed up together with the earlier volume {} of that name",
            one_line(&newest.disk.name),
            one_line(&other.disk.name),
            other.disk.volume
        );
    }
    for other in others.on_host.iter().filter(is_member) {
        let Some(fitting) = groups.backup_of(other.disk.volume, &group)? else { continue };
        let name = one_line(&other.disk.name);
        if fitting != other.id {
            return Err(CliError::Backups(format!(
                "this host has the disk {name} of its VM, perhaps from a later backup than {name}@{fitting}. Remove that disk and repeat the \
                 command, or restore {volume}@{id} by itself"
            )));
        }
        log::warn!("{} fits the disk {name} only if that has come from {name}@{fitting}", one_line(&newest.disk.name));
    }
    Ok(Found { id, ..found })
}

/// The volumes of a target, by the names in their newest backups. The latest volume of a name comes last.
fn candidates(target: &Target, failures: &mut Failures) -> Result<BTreeMap<String, Vec<Candidate>>, CliError> {
    let mut by_name: BTreeMap<String, Vec<Candidate>> = BTreeMap::new();
    for archive in Archive::all(target)? {
        match Candidate::of(archive) {
            Ok(Some(found)) => by_name.entry(found.newest.disk.name.clone()).or_default().push(found),
            Ok(None) => {}
            Err(error) => failures.note_of_archive(archive, target, error)?,
        }
    }
    by_name.values_mut().for_each(|volumes| volumes.sort_by_key(|volume| volume.newest.snapshot.taken_s));
    Ok(by_name)
}

impl Candidate {
    /// `None` for an archive that is not to become a disk.
    fn of(archive: Archive<'_>) -> Result<Option<Candidate>, CliError> {
        let Some(&oldest) = archive.backups()?.finished.first() else { return Ok(None) };
        let Some(newest) = archive.newest_usable_manifest()? else {
            return Err(CliError::Backups("none of its backups can be read: see `sealblk backup verify`".to_owned()));
        };
        if newest.disk.pvc.is_some() {
            output::show(&format!(
                "left out {}: it is a PVC, for `sealblk backup restore-pvcs`\n",
                one_line(&newest.disk.name)
            ))?;
            return Ok(None);
        }
        Ok(Some(Candidate { newest, oldest, is_withdrawn: archive.are_keys_withdrawn()? }))
    }

    fn host(&self) -> Option<&str> {
        self.newest.provenance.home.as_ref()?.host.as_deref()
    }
}

/// Names a volume whose name a later one has. It was the same disk before a rekey or a restore, unless both have lived at once.
fn report_other(
    target: &Target,
    other: &Candidate,
    chosen: &Candidate,
    failures: &mut Failures,
) -> Result<(), CliError> {
    let Manifest { id, disk, .. } = &other.newest;
    let name = one_line(&disk.name);
    let command =
        format!("sealblk backup restore {} {} --name NAME", disk.volume, shell_word(&target.place().to_string()));
    if chosen.is_withdrawn || *id > chosen.oldest || other.host() != chosen.host() {
        failures.note(format!("{name}@{id} may be of another disk with the same name. To restore it: {command}"));
        return Ok(());
    }
    output::show(&format!("left out {name}@{id}: a later volume has that name, as after a rekey\n"))
}

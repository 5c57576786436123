//! `sealblk backup restore --group`: restores the disks that were backed up at one instant.

use std::fs;
use std::time::Duration;

use super::Failures;
use super::queue::QueuedBackups;
use super::restore::{Destination, RestoreArgs, restore};
use crate::cli::disk::host::this_host;
use crate::cli::{CliError, one_line, output, signals};
use backup::{Archive, BackupId, Group, Groups, Manifest, Target};
use host_disks::lost::Loss;
use host_disks::restore::is_whole_disk;
use manager::operations::backup::{BackupRef, Found, find};
use model::DiskName;

pub fn run(args: &RestoreArgs, wanted: &BackupRef) -> Result<(), CliError> {
    let target = args.target.open(None)?;
    let given = args.given_ring()?;
    let members = members_of(&target, wanted)?;
    if let Some(taken) = members.iter().find(|member| args.dir.is_none() && has_disk(&member.disk.name)) {
        let name = one_line(&taken.disk.name);
        return Err(CliError::Backups(format!(
            "this host has a disk {name}, and a restore overwrites nothing: rename or remove that disk, or add --dir"
        )));
    }
    if let Some(dir) = &args.dir {
        fs::create_dir_all(dir).map_err(|source| CliError::Open { path: dir.clone(), source })?;
    }
    let mut failures = Failures::default();
    let stop = signals::stop().map_err(CliError::Signals)?;
    let mut queued = QueuedBackups::on_host(args.dir.as_deref());
    for Manifest { id, disk, .. } in &members {
        queued.add(Archive::new(&target, disk.volume), *id);
    }
    for manifest in &members {
        let Manifest { id, disk, .. } = manifest;
        if matches!(signals::is_asked(&stop, Duration::ZERO), Ok(true)) {
            failures.note(format!("{}@{id}: stopped", disk.name));
            continue;
        }
        let found = Found { archive: Archive::new(&target, disk.volume), id: *id };
        let dir = args.dir.as_ref().map(|parent| parent.join(directory_name(manifest, &members)));
        let destination = dir.as_deref().map_or(Destination::Disk { name: None }, Destination::Directory);
        if let Err(error) = restore(args, destination, &target, &found, given.as_ref(), Loss::Proven) {
            failures.note(format!("{}@{id}: {error}", disk.name));
        }
    }
    if failures.0 == 0 {
        queued.release();
    }
    failures.into_result("disks were not restored whole: restore each of them as DISK@BACKUP before you start the VM")
}

/// Whether this host has a whole disk with the name in a backup.
pub(super) fn has_disk(name: &str) -> bool {
    name.parse::<DiskName>().is_ok_and(|name| is_whole_disk(&this_host(), &name))
}

/// The backups of the wanted group. Fails if one is missing.
fn members_of(target: &Target, wanted: &BackupRef) -> Result<Vec<Manifest>, CliError> {
    let found = find(target, wanted)?;
    let mut groups = Groups::of(target);
    let mut named = found.archive.manifest(found.id)?;
    if wanted.id.is_none()
        && let Some(complete) = groups.best_of(found.archive.volume)?
    {
        report_passed_over(&named, &complete)?;
        named = complete;
    }
    let label = one_line(&format!("{}@{}", named.disk.name, named.id));
    let Some(group) = &named.provenance.group else {
        return Err(CliError::Backups(format!("{label} was not made together with other disks: leave out --group")));
    };
    warn_of_other_targets(group);
    let mut members = Vec::new();
    for &volume in &group.volumes {
        let Some(id) = groups.backup_of(volume, group)? else {
            return Err(CliError::Backups(format!(
                "volume {volume} has no backup from the instant of {label}: see `sealblk backup list`"
            )));
        };
        members.push(Archive::new(target, volume).manifest(id)?);
    }
    Ok(members)
}

pub(super) fn warn_of_other_targets(group: &Group) {
    for volume in &group.in_other_targets {
        log::warn!(
            "volume {volume} of this VM has another target: it fits only with a backup of the group {}. If `sealblk backup list` shows none there, \
             take an earlier group that both targets have",
            group.id
        );
    }
}

/// The backup that a disk gets beside the other disks of its VM: the `newest` one, or if that has a group, the newest whose group is complete.
pub fn with_common_instant(newest: &Manifest, groups: &mut Groups<'_>) -> Result<BackupId, CliError> {
    let name = one_line(&newest.disk.name);
    let is_grouped = newest.provenance.group.is_some();
    let complete = groups.best_of(newest.disk.volume).unwrap_or_else(|error| {
        log::warn!("{name}: the backups of the other disks of its VM cannot be read: {error}");
        None
    });
    // A volume may have had another PVC, with another key.
    match complete.filter(|complete| newest.disk.pvc.is_none() || complete.disk.name == newest.disk.name) {
        Some(complete) if is_grouped => {
            report_passed_over(newest, &complete)?;
            warn_of_later_groups(&complete, groups);
            return Ok(complete.id);
        }
        Some(complete) => log::warn!(
            "{name} gets a backup that may not fit the other disks of its VM. Their last common instant is {name}@{}",
            complete.id
        ),
        None if is_grouped => log::warn!("{name}: not all disks of its VM have a backup of the same instant"),
        None => {}
    }
    Ok(newest.id)
}

/// Warns if other disks in the group of a backup have since been in a complete group without its disk.
fn warn_of_later_groups(chosen: &Manifest, groups: &mut Groups<'_>) {
    let Some(group) = &chosen.provenance.group else { return };
    let of_members = group.volumes.iter().filter_map(|&volume| groups.best_of(volume).ok().flatten());
    for other in of_members.filter(|other| other.provenance.group.as_ref().is_some_and(|later| later.id != group.id)) {
        log::warn!(
            "{}@{} is from another instant than {}@{}, although the two disks were once backed up together",
            one_line(&chosen.disk.name),
            chosen.id,
            one_line(&other.disk.name),
            other.id
        );
    }
}

/// Says that a disk gets the backup of a `complete` group in place of its `newest` one.
fn report_passed_over(newest: &Manifest, complete: &Manifest) -> Result<(), CliError> {
    if newest.id == complete.id {
        return Ok(());
    }
    let name = one_line(&newest.disk.name);
    output::show(&format!(
        "left out the backups of {name} after {}, up to {}: not all disks of its VM have whole ones of those instants\n",
        complete.id, newest.id
    ))
}

/// The name of a disk, unless that is no name for a directory, or another member has it, too.
fn directory_name(manifest: &Manifest, members: &[Manifest]) -> String {
    let name = &manifest.disk.name;
    let is_unique = members.iter().filter(|member| member.disk.name == *name).count() == 1;
    if is_unique && name.parse::<DiskName>().is_ok() { name.clone() } else { manifest.disk.volume.to_string() }
}

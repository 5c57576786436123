//! Finds the backups of a disk in a target, with nothing but the target.

use std::fmt;
use std::str::FromStr;

use crate::{ManagerError, installed};
use backup::{Archive, BackupError, BackupId, Lines, Manifest, Target, TargetPlace};

/// A backup as a user has written it: `DISK` for the disk's newest backup, or `DISK@BACKUP`.
#[derive(Clone, Debug)]
pub struct BackupRef {
    /// A name that the disk has had in one of its backups, or the id of its volume.
    pub disk: String,
    pub id: Option<BackupId>,
}

impl FromStr for BackupRef {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<BackupRef, &'static str> {
        match text.rsplit_once('@') {
            Some((disk, id)) => Ok(BackupRef { disk: disk.to_owned(), id: Some(id.parse()?) }),
            None => Ok(BackupRef { disk: text.to_owned(), id: None }),
        }
    }
}

impl fmt::Display for BackupRef {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.id {
            Some(id) => write!(f, "{}@{id}", self.disk),
            None => f.write_str(&self.disk),
        }
    }
}

/// A backup that [`find`] has chosen.
pub struct Found<'a> {
    pub archive: Archive<'a>,
    pub id: BackupId,
}

/// The archives of all volumes with this name or id, or all archives. Fails if a disk is named and has none.
pub fn archives_of<'a>(target: &'a Target, disk: Option<&str>) -> Result<Vec<Archive<'a>>, ManagerError> {
    let all = Archive::all(target)?;
    let Some(disk) = disk else { return Ok(all) };
    if let Some(archive) = all.iter().find(|archive| archive.volume.to_string() == disk) {
        return Ok(vec![*archive]);
    }
    let mut named = Vec::new();
    let mut failure = None;
    for archive in all {
        match has_had_name(archive, disk) {
            Ok(true) => named.push(archive),
            Ok(false) => {}
            // A bucket that fails at one list fails at all, after minutes of attempts each.
            Err(error) if target.is_directory() => {
                log::warn!("the backups of volume {} are left out: {error}", archive.volume);
                failure = Some(error);
            }
            Err(error) => return Err(error.into()),
        }
    }
    if named.is_empty() {
        return Err(failure.map_or_else(|| no_backup(target, disk), ManagerError::from));
    }
    Ok(named)
}

/// Finds one backup. A name that stands for several volumes or lines is refused, because only the user knows which one
/// is meant.
pub fn find<'a>(target: &'a Target, wanted: &BackupRef) -> Result<Found<'a>, ManagerError> {
    let mut found = Vec::new();
    for archive in archives_of(target, Some(&wanted.disk))? {
        let finished = archive.backups()?.finished;
        let id = match wanted.id {
            Some(id) => finished.get(&id),
            None => finished.last(),
        };
        found.extend(id.map(|&id| Found { archive, id }));
    }
    if found.len() > 1 {
        let choices: Vec<String> = found.iter().map(|one| format!("{}@{}", wanted.disk, one.id)).collect();
        let reason = format!("several volumes have had this name: choose one of {}", choices.join(", "));
        return Err(ManagerError::NotRestored { place: wanted.to_string(), reason });
    }
    let found = found.pop().ok_or_else(|| no_backup(target, &wanted.to_string()))?;
    if wanted.id.is_none() {
        check_one_line(found.archive, wanted)?;
    }
    Ok(found)
}

fn check_one_line(archive: Archive<'_>, wanted: &BackupRef) -> Result<(), ManagerError> {
    let newest = newest_of_lines(archive)?;
    if newest.len() < 2 {
        return Ok(());
    }
    let describe = |manifest: &Manifest| match &manifest.provenance.home {
        Some(home) => format!("{}@{} (from {home})", wanted.disk, manifest.id),
        None => format!("{}@{}", wanted.disk, manifest.id),
    };
    let choices: Vec<String> = newest.iter().map(describe).collect();
    // As after a move without the snapshot of the last backup.
    if newest.iter().all(|manifest| !manifest.provenance.has_rival) {
        log::warn!("the volume has also had backups from another place: {}", choices[1..].join(", "));
        return Ok(());
    }
    let reason = format!("the volume was backed up from several places: choose one of {}", choices.join(", "));
    Err(ManagerError::NotRestored { place: wanted.to_string(), reason })
}

/// The manifest of the newest backup in each line of an archive, newest first.
fn newest_of_lines(archive: Archive<'_>) -> Result<Vec<Manifest>, BackupError> {
    let mut lines = Lines::default();
    let mut newest = Vec::new();
    for manifest in archive.usable_manifests(&archive.backups()?) {
        let manifest = manifest?;
        lines.of(&manifest);
        if lines.count() > newest.len() {
            newest.push(manifest);
        }
    }
    Ok(newest)
}

/// Finds one backup as [`find`] does, or a backup that is running, was interrupted, or has lost its manifest.
pub fn find_even_unfinished<'a>(target: &'a Target, wanted: &BackupRef) -> Result<Found<'a>, ManagerError> {
    for archive in archives_of(target, Some(&wanted.disk))? {
        if let Some(id) = wanted.id
            && (archive.backups()?.unfinished.contains(&id) || archive.has_list(id)?)
        {
            return Ok(Found { archive, id });
        }
    }
    find(target, wanted)
}

/// Whether a text names a target, in any spelling.
pub fn is_place_of(place: &str, target: &Target) -> bool {
    match (place.parse(), target.place()) {
        (Ok(TargetPlace::Directory(named)), TargetPlace::Directory(dir)) => installed::is_same(&named, dir),
        (named, place) => named.as_ref() == Ok(place),
    }
}

fn has_had_name(archive: Archive<'_>, name: &str) -> Result<bool, BackupError> {
    for &id in archive.backups()?.finished.iter().rev() {
        match archive.manifest(id) {
            Ok(manifest) if manifest.disk.name == name => return Ok(true),
            Ok(_) => {}
            Err(error) if error.is_of_one_object() => log::warn!("{error}"),
            Err(error) => return Err(error),
        }
    }
    Ok(false)
}

fn no_backup(target: &Target, wanted: &str) -> ManagerError {
    ManagerError::NoBackup { target: target.place().to_string(), wanted: wanted.to_owned() }
}

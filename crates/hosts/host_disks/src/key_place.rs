//! Judges the place in which a user wants to save a key.

use std::path::{Path, PathBuf, absolute};

use crate::wrapping::ledger::Ledger;
use crate::{Root, lock};
use backup::key_objects;
use block_device::fstab;
use manager::installed::{DiskFile, disk_files};
use manager::{defaults, settings};
use process::mount_table::is_mount_point;

/// Why a file must not get a key.
#[derive(Debug, thiserror::Error)]
pub enum BadPlace {
    #[error("{} is on a drive of this host, where a thief would find the key: name a file elsewhere, or in /run", .0.display())]
    OwnDrive(PathBuf),
    #[error("nothing is mounted at {}, so the key would stay on this host: mount that drive", .0.display())]
    Unmounted(PathBuf),
    #[error("{} is a backup target, whose thief could read everything with the key: name a file elsewhere", .0.display())]
    Target(PathBuf),
}

/// Fails for a place that defeats the purpose of a saved key. A host that is not locked may have the file on its own drive, from
/// which a user takes it away.
pub fn check(root: &Root, file: &Path) -> Result<(), BadPlace> {
    if lock::is_locked(root) { check_for_locked(root, file) } else { check_mount_and_targets(root, file) }
}

/// As [`check`], for a host that is locked, or is about to be.
pub fn check_for_locked(root: &Root, file: &Path) -> Result<(), BadPlace> {
    check_mount_and_targets(root, file)?;
    match regular(file) {
        Some(file) if lock::is_exposed(folder_of(&file)) && is_on_own_drive(root, &file) => {
            Err(BadPlace::OwnDrive(file))
        }
        _ => Ok(()),
    }
}

/// Whether a file would be lost with a drive that has the host's system, keys or volumes.
pub fn is_on_own_drive(root: &Root, file: &Path) -> bool {
    let Some(file) = regular(file) else { return false };
    let own = [root.below("/"), root.settings(), root.volumes(), root.replica_root()];
    own.iter().any(|dir| lock::share_a_drive(dir, folder_of(&file)))
}

fn check_mount_and_targets(root: &Root, file: &Path) -> Result<(), BadPlace> {
    let Some(file) = regular(file) else { return Ok(()) };
    if let Some(dir) = missing_mount(root, &file) {
        return Err(BadPlace::Unmounted(dir));
    }
    // Another host may write to a folder that this one only has mounted.
    let labelled = file.ancestors().skip(1).filter(|dir| key_objects::is_labelled(dir)).map(Path::to_owned);
    match target_folders(root).into_iter().chain(labelled).find(|dir| file.starts_with(dir)) {
        Some(dir) => Err(BadPlace::Target(dir)),
        None => Ok(()),
    }
}

/// The path without links of a file that exists or will. `None` for a pipe or a terminal.
fn regular(file: &Path) -> Option<PathBuf> {
    match file.metadata() {
        Ok(status) if !status.is_file() => None,
        Ok(_) => file.canonicalize().ok(),
        Err(_) => {
            let file = absolute(file).ok()?;
            Some(folder_of(&file).canonicalize().ok()?.join(file.file_name()?))
        }
    }
}

fn folder_of(file: &Path) -> &Path {
    file.parent().unwrap_or(file)
}

/// The folder above a file at which a drive is meant to be mounted, and is not.
fn missing_mount(root: &Root, file: &Path) -> Option<PathBuf> {
    let table = fstab::parse(&std::fs::read(root.fstab()).unwrap_or_default());
    let mut wanted = table.into_iter().map(|entry| entry.dir).filter(|dir| dir.is_absolute());
    if let Some(dir) = wanted.find(|dir| file.starts_with(dir) && !is_mount_point(dir)) {
        return Some(dir);
    }
    let media = root.below("/media");
    let mut above = file.ancestors().skip(1).take_while(|dir| dir.starts_with(&media));
    (file.starts_with(&media) && !above.any(is_mount_point)).then(|| folder_of(file).to_owned())
}

/// The directories to which this host has made backups, or is to make them.
fn target_folders(root: &Root) -> Vec<PathBuf> {
    let known = Ledger::of(root).targets().unwrap_or_default();
    let mut places: Vec<String> = known.into_iter().map(|target| target.place).collect();
    let disks = disk_files(&root.disks()).unwrap_or_default();
    let mut all: Vec<_> = disks.iter().filter_map(|file| DiskFile::read(file).ok()).map(|disk| disk.settings).collect();
    all.extend(defaults::read(&root.defaults()));
    places.extend(all.iter().filter_map(|one| settings::value(one, "backup")).map(str::to_owned));
    places.iter().map(Path::new).filter(|dir| dir.is_absolute()).filter_map(|dir| dir.canonicalize().ok()).collect()
}

//! The *loose* folders: volumes with a wrapped key that no disk's settings name, as after a restore. A rotation has to reach them.

use std::path::{Path, PathBuf, absolute};

use super::ledger::Ledger;
use crate::{DiskError, Root};
use keys::ring::KeyId;

/// Enters a folder, if it has a wrapped key.
pub fn note(root: &Root, dir: &Path) -> Result<(), DiskError> {
    if !dir.join(disk_format::WRAPPED_KEY_FILE).exists() {
        return Ok(());
    }
    Ledger::of(root).change(|entries| _ = entries.loose_folders.insert(whole_path(dir), None))
}

/// Takes a folder out, as it is deleted, has become a disk, or is given up. Returns whether the ledger has had it.
pub fn forget(root: &Root, dir: &Path) -> Result<bool, DiskError> {
    let dir = whole_path(dir);
    let is_known = all(root).contains(&dir);
    if is_known {
        Ledger::of(root).change(|entries| _ = entries.loose_folders.remove(&dir))?;
    }
    Ok(is_known)
}

/// Follows a folder to its new path.
pub fn rename(root: &Root, old: &Path, new: &Path) -> Result<(), DiskError> {
    if all(root).contains(&whole_path(old)) {
        note(root, new)?;
    }
    forget(root, old).map(drop)
}

/// The folders in the ledger. The status names a ledger that cannot be read.
pub fn all(root: &Root) -> Vec<PathBuf> {
    Ledger::of(root).read().unwrap_or_default().loose_folders.into_keys().collect()
}

/// Notes that a key opens a folder, if that is a loose one.
pub(super) fn note_opened(root: &Root, dir: &Path, key: KeyId) -> Result<(), DiskError> {
    Ledger::of(root).change(|entries| entries.loose_folders.get_mut(dir).into_iter().for_each(|seen| *seen = Some(key)))
}

/// The folders that are not there, and that this key has not been seen to open.
pub(super) fn away(root: &Root, key: KeyId) -> Result<Vec<PathBuf>, DiskError> {
    let mut folders = Ledger::of(root).read()?.loose_folders;
    folders.retain(|dir, seen| *seen != Some(key) && !disk_format::is_volume(dir));
    Ok(folders.into_keys().collect())
}

/// The path without links of a folder, which may be gone.
fn whole_path(dir: &Path) -> PathBuf {
    let dir = absolute(dir).unwrap_or_else(|_| dir.to_owned());
    let in_parent = || Some(dir.parent()?.canonicalize().ok()?.join(dir.file_name()?));
    dir.canonicalize().ok().or_else(in_parent).unwrap_or(dir)
}

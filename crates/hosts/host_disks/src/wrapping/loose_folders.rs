//! The *loose* folders: volumes with a wrapped key that no disk's settings name, as after a restore. A rotation has to reach them.

use std::fs;
use std::path::{Path, PathBuf, absolute};

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::ledger::{Entries, Ledger};
use super::{on_drive, with_own_defaults};
use crate::{DiskError, Host, Root};
use admin::discovery::drive_dirs;
use crypto::derive::key_check;
use crypto::xts::XtsKey;
use keys::ring::KeyId;
use manager::catalog::FolderCatalog;
use manager::installed;
use manager::wrapped_keys::{self, folder};

/// The entry of a folder in the ledger. Several drives may have had a folder at one path.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LooseFolder {
    pub dir: PathBuf,
    /// `None` if the folder's drive has not been mounted since the entry was made.
    volume: Option<SeenVolume>,
    /// The wrapping key that was last seen to open the folder.
    opened_by: Option<KeyId>,
}

/// What a folder's superblock has said.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct SeenVolume {
    id: Uuid,
    key_check: Option<[u8; 32]>,
}

impl LooseFolder {
    /// Whether a key is that of the volume, also while the folder is away.
    pub(crate) fn has_key(&self, key: &XtsKey) -> bool {
        let volume = self.volume.or_else(|| SeenVolume::in_folder(&self.dir));
        volume.is_some_and(|volume| volume.key_check == Some(key_check(key, volume.id)))
    }

    pub(crate) fn id(&self) -> Option<Uuid> {
        self.volume.map(|volume| volume.id)
    }

    /// Enters the folder of an earlier host, unless this host has it, or has taken it out.
    pub(super) fn inherit(self, entries: &mut Entries) {
        let is_same = |one: &LooseFolder| one.dir == self.dir && self.id().is_none_or(|id| one.id() == Some(id));
        if !entries.loose_folders.iter().any(is_same) && !entries.former_folders.contains(&self.dir) {
            entries.loose_folders.push(self);
        }
    }

    fn is(&self, dir: &Path, volume: SeenVolume) -> bool {
        self.dir == dir && self.volume.is_none_or(|own| own.id == volume.id)
    }

    fn is_there(&self) -> bool {
        SeenVolume::in_folder(&self.dir).is_some_and(|volume| self.is(&self.dir, volume))
    }
}

impl SeenVolume {
    fn in_folder(dir: &Path) -> Option<SeenVolume> {
        let superblock = disk_format::read_superblock(dir).ok()?;
        Some(SeenVolume { id: superblock.id, key_check: superblock.key_check })
    }
}

/// Enters a folder that has a wrapped key, or whose drive is not mounted.
pub fn note(host: &Host, dir: &Path) -> Result<(), DiskError> {
    let volume = SeenVolume::in_folder(dir);
    if volume.is_some() && !dir.join(disk_format::WRAPPED_KEY_FILE).exists() {
        return Ok(());
    }
    let new = LooseFolder { dir: whole_path(dir), volume, opened_by: None };
    Ledger::of(&host.root).change(|entries| {
        entries.loose_folders.retain(|one| one.dir != new.dir || one.id() != new.id());
        entries.loose_folders.push(new);
    })?;
    on_drive::update(host);
    Ok(())
}

/// Enters the folders in these directories that this host's wrapping keys open, and that are no disks, and the copies of a
/// site. The drive of a lost host has such folders beside the one that a user has attached.
pub(super) fn note_neighbours<'a>(host: &Host, dirs: impl Iterator<Item = &'a PathBuf>) -> Result<(), DiskError> {
    let Some(ring) = wrapped_keys::opening_ring_of(&with_own_defaults(host).options)? else { return Ok(()) };
    let disks: Vec<PathBuf> = host.disks()?.iter().filter_map(|disk| disk.dir.as_deref()).map(whole_path).collect();
    let mut drives = drive_dirs(&host.root.replica_root());
    drives.push(host.root.replica_root());
    // Each rotation searches this host's own drives, and `disk add` makes its folders there before their settings.
    let foreign =
        dirs.filter(|dir| !drives.contains(dir)).flat_map(|dir| drive_dirs(dir).into_iter().chain([dir.clone()]));
    let mut found = Vec::new();
    for dir in foreign.flat_map(fs::read_dir).flatten().flatten().map(|entry| whole_path(&entry.path())) {
        let is_whole = !disk_format::is_interrupted(&dir) && !FolderCatalog::is_kept(&dir);
        let has_key = installed::is_copy(&dir) || matches!(folder::get(&ring, &dir), Ok(Some(_)));
        if is_whole && has_key && !disks.contains(&dir) {
            found.push(LooseFolder { volume: SeenVolume::in_folder(&dir), dir, opened_by: None });
        }
    }
    Ledger::of(&host.root).change(|entries| {
        found.retain(|new| !entries.loose_folders.iter().any(|one| one.dir == new.dir && one.id() == new.id()));
        entries.loose_folders.extend(found);
    })
}

/// Takes the folder of a volume out, as it is deleted, or has become a disk.
pub fn forget(root: &Root, dir: &Path, volume: Uuid) -> Result<(), DiskError> {
    let dir = whole_path(dir);
    remove(root, |one| one.dir == dir && one.id().is_none_or(|id| id == volume)).map(drop)
}

/// Takes out the folders at a path that are away. Returns whether there were any.
pub fn give_up(root: &Root, dir: &Path) -> Result<bool, DiskError> {
    let dir = whole_path(dir);
    remove(root, |one| one.dir == dir && !one.is_there())
}

/// Follows a folder to its new path.
pub fn rename(host: &Host, old: &Path, new: &Path) -> Result<(), DiskError> {
    let Some(volume) = SeenVolume::in_folder(new) else { return Ok(()) };
    let old = whole_path(old);
    if all(&host.root).iter().any(|one| one.is(&old, volume)) {
        note(host, new)?;
    }
    forget(&host.root, &old, volume.id)
}

/// The folders in the ledger. The status names a ledger that cannot be read.
pub fn all(root: &Root) -> Vec<LooseFolder> {
    Ledger::of(root).read().unwrap_or_default().loose_folders
}

/// Notes that a key opens a folder, if that is a loose one.
pub(super) fn note_opened(root: &Root, dir: &Path, key: KeyId) -> Result<(), DiskError> {
    let Some(volume) = SeenVolume::in_folder(dir) else { return Ok(()) };
    Ledger::of(root).change(|entries| {
        for one in entries.loose_folders.iter_mut().filter(|one| one.is(dir, volume)) {
            one.volume = Some(volume);
            one.opened_by = Some(key);
        }
    })
}

/// The folders that are not there, and that this key has not been seen to open.
pub(super) fn away(root: &Root, key: KeyId) -> Result<Vec<PathBuf>, DiskError> {
    let folders = Ledger::of(root).read()?.loose_folders.into_iter();
    Ok(folders.filter(|one| one.opened_by != Some(key) && !one.is_there()).map(|one| one.dir).collect())
}

/// Removes some entries, and returns whether there were any. Without any, this needs no right to write.
fn remove(root: &Root, is_meant: impl Fn(&LooseFolder) -> bool) -> Result<bool, DiskError> {
    let is_known = all(root).iter().any(&is_meant);
    if is_known {
        Ledger::of(root).change(|entries| {
            let removed = entries.loose_folders.extract_if(.., |one| is_meant(one));
            entries.former_folders.extend(removed.map(|one| one.dir));
        })?;
    }
    Ok(is_known)
}

/// The path without links of a folder, which may be gone.
fn whole_path(dir: &Path) -> PathBuf {
    let dir = absolute(dir).unwrap_or_else(|_| dir.to_owned());
    let in_parent = || Some(dir.parent()?.canonicalize().ok()?.join(dir.file_name()?));
    dir.canonicalize().ok().or_else(in_parent).unwrap_or(dir)
}

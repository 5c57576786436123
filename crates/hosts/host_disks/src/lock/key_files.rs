//! Finds the key files of a host, and changes them between their plain and their locked form.
//!
//! sealblk locks only files in `/etc/sealblk`. A file elsewhere may be a saved copy, or belong to other hosts, too.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf, absolute};

use super::drive::is_exposed;
use crate::error::{not_changed, not_opened};
use crate::files::{is_taken, link, move_file, shred_file};
use crate::wrapping::WrappingError;
use crate::{DiskError, Root, crash};
use keys::KeyError;
use keys::locked::{self, LockedFile};
use keys::ring::{KeyId, earlier_files, loaded_files, without_links};
use manager::defaults;
use manager::installed::{DiskFile, all_files};
use process::durable::{Access, Ownership, create_for_move};
use process::small_file::{self, Content};

/// A file with a key, in either form.
pub(super) struct KeyFile {
    /// The path without links.
    pub path: PathBuf,
    pub ownership: Ownership,
    /// `None` for a plain file.
    pub locked: Option<LockedFile>,
    content: Content,
}

/// The plain key files of a host.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct PlainKeys {
    /// The files that `key lock` locks, or destroys after an interruption.
    pub lockable: Vec<PathBuf>,
    /// The files that it leaves alone, and that a thief could read.
    pub others: Vec<PathBuf>,
}

/// Finds the plain key files of a host, as far as this process can see them.
pub fn plain_keys(root: &Root) -> PlainKeys {
    let mut plain = PlainKeys::default();
    plain.lockable.extend(leftovers(root));
    // People put the file of `key save` there at first.
    let in_home = regular_files(&root.below("/root")).into_iter().filter(|path| is_manifest_with_key(path));
    let mut paths = candidates(root);
    paths.extend(in_home);
    for file in paths.iter().filter_map(|path| KeyFile::read(path).ok()?) {
        match file.locked {
            Some(_) => {}
            None if file.is_lockable(root) => plain.lockable.push(file.path),
            None if is_exposed(&file.path) => plain.others.push(file.path),
            None => {}
        }
    }
    plain
}

/// Whether the settings of a host name a locked file.
pub(super) fn has_locked(root: &Root) -> bool {
    let is_locked = |path: &PathBuf| read_small(path).is_some_and(|content| LockedFile::is_locked(&content));
    named(root).iter().any(is_locked)
}

/// Reads the locked files of a host, and the plain ones that can be locked.
pub(super) fn read_all(root: &Root) -> Result<Vec<KeyFile>, DiskError> {
    let mut files = Vec::new();
    for path in candidates(root) {
        files.extend(KeyFile::read(&path)?.filter(|file| file.locked.is_some() || file.is_lockable(root)));
    }
    Ok(files)
}

/// Reads the key files that the settings of a host name, and skips those that cannot be read.
pub(super) fn read_named(root: &Root) -> Vec<KeyFile> {
    named(root).iter().filter_map(|path| KeyFile::read(path).ok()?).collect()
}

/// Whether a file, which need not exist, is in `/etc/sealblk`.
pub(super) fn is_own(root: &Root, file: &Path) -> bool {
    let Ok(file) = absolute(file) else { return false };
    let nearest = file.ancestors().find_map(|path| path.canonicalize().ok());
    nearest.is_some_and(|path| path.starts_with(without_links(&root.settings())))
}

/// Destroys what an interrupted [`KeyFile::rewrite`] has left. The caller has seen that all key files open.
pub(super) fn remove_leftovers(root: &Root) -> Result<(), DiskError> {
    leftovers(root).iter().try_for_each(|file| shred_file(file))
}

fn leftovers(root: &Root) -> BTreeSet<PathBuf> {
    let named = named(root);
    let beside_named = named.iter().flat_map(|file| [hidden(file, NEXT), hidden(file, FORMER)]);
    let files = files_below(&without_links(&root.settings())).into_iter().chain(beside_named);
    files.filter(|file| is_leftover(file) && is_taken(file)).collect()
}

impl KeyFile {
    /// Reads a file. `None` if it is missing, is no regular file, or has no key.
    fn read(path: &Path) -> Result<Option<KeyFile>, DiskError> {
        let status = match path.metadata() {
            Ok(status) if status.is_file() && status.len() > 0 => status,
            _ => return Ok(None),
        };
        let content = small_file::read(path, MEBIBYTES_MAX).map_err(not_opened(path))?;
        let locked = LockedFile::is_locked(&content).then(|| LockedFile::parse(&content)).transpose();
        let locked = locked.map_err(|reason| KeyError::Locked { path: path.to_owned(), reason })?;
        let has_key = keys::has_length_of_key(&content) || is_of_authority(path) || keys::has_plain_key(&content);
        if locked.is_none() && !has_key {
            return Ok(None);
        }
        let ownership = Ownership { mode: status.mode() & 0o777, ..Ownership::of(&status) };
        Ok(Some(KeyFile { path: path.to_owned(), ownership, locked, content }))
    }

    /// Whether sealblk may lock this plain file. Other programs read the key of an authority that was made by hand.
    fn is_lockable(&self, root: &Root) -> bool {
        let is_foreign_authority = is_of_authority(&self.path) && self.path != without_links(&root.authority_key());
        is_own(root, &self.path) && !is_foreign_authority && self.content.len() <= PLAIN_BYTES_MAX
    }

    /// The host key under which the file is locked.
    pub fn host_key(&self) -> Option<KeyId> {
        self.locked.as_ref()?.host_key_id().ok()
    }

    /// The plain content.
    pub fn open(&self) -> Result<Content, DiskError> {
        Ok(locked::opened(&self.path, self.content.clone())?)
    }

    /// Replaces the file by one with another form of the same key, once that is seen to open. The earlier blocks are overwritten.
    pub fn rewrite(&self, content: &[u8]) -> Result<(), DiskError> {
        let next = hidden(&self.path, NEXT);
        crash::point();
        create_for_move(&next, Access::Owned(self.ownership), content).map_err(not_changed(&next))?;
        let written = small_file::read(&next, MEBIBYTES_MAX).map_err(not_opened(&next))?;
        if locked::opened(&next, written)? != self.open()? {
            return Err(WrappingError::NotReadBack(next).into());
        }
        // By this name the next command finds the earlier blocks, if this one is killed.
        let former = hidden(&self.path, FORMER);
        link(&self.path, &former)?;
        move_file(&next, &self.path).map_err(not_changed(&self.path))?;
        shred_file(&former)
    }
}

/// The paths of all files that have a key: those that settings name, and those that are recognized by their content.
fn candidates(root: &Root) -> BTreeSet<PathBuf> {
    let unnamed = files_below(&without_links(&root.settings()));
    let key_dir = without_links(&root.keys());
    let has_key = |path: &PathBuf| {
        let Some(content) = read_small(path) else { return false };
        let is_raw = path.starts_with(&key_dir) && keys::has_length_of_key(&content);
        is_raw || is_of_authority(path) || LockedFile::is_locked(&content) || keys::has_plain_key(&content)
    };
    unnamed.into_iter().filter(|path| !is_leftover(path)).filter(has_key).chain(named(root)).collect()
}

/// The key files that the settings of a host name, without links.
fn named(root: &Root) -> Vec<PathBuf> {
    let mut paths = vec![root.authority_key()];
    let defaults = defaults::read(&root.defaults()).unwrap_or_default();
    let wrapping_key = defaults::wrapping_key_file(&defaults).unwrap_or_else(|| root.wrapping_key());
    paths.extend(earlier_files(&wrapping_key));
    paths.extend(loaded_files(&wrapping_key));
    paths.push(wrapping_key);
    for disk in all_files(&root.disks()).unwrap_or_default().iter().filter_map(|file| DiskFile::read(file).ok()) {
        paths.extend(disk.key_file());
        paths.extend(disk.namespace_key_file());
    }
    paths.iter().filter_map(|path| path.canonicalize().ok()).collect()
}

fn is_manifest_with_key(path: &Path) -> bool {
    read_small(path).is_some_and(|content| keys::has_plain_key(&content))
}

fn is_of_authority(path: &Path) -> bool {
    path.ends_with("ca-key.pem")
}

fn read_small(path: &Path) -> Option<Content> {
    let is_small = path.metadata().is_ok_and(|status| status.is_file() && status.len() <= MEBIBYTES_MAX << 20);
    if is_small { small_file::read(path, MEBIBYTES_MAX).ok() } else { None }
}

/// The regular files in a directory and its subdirectories. Links are not followed.
fn files_below(dir: &Path) -> Vec<PathBuf> {
    let mut files = regular_files(dir);
    for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
        if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            files.extend(files_below(&entry.path()));
        }
    }
    files
}

fn regular_files(dir: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_file())).map(|entry| entry.path()).collect()
}

fn hidden(file: &Path, suffix: &str) -> PathBuf {
    file.with_file_name(format!(".{}.{suffix}", file.file_name().unwrap_or_default().display()))
}

fn is_leftover(path: &Path) -> bool {
    path.extension().is_some_and(|suffix| suffix == NEXT || suffix == FORMER)
}

/// The suffixes of a file's next and former content during a change of its form.
const NEXT: &str = "next-form";
const FORMER: &str = "former-form";
const MEBIBYTES_MAX: u64 = 2;
/// The locked form of a larger file would be too large for a key file.
const PLAIN_BYTES_MAX: usize = 1 << 20;

//! The journal of the commands that have begun and not ended, and the lock of a disk's name.
//!
//! A command stores what it is going to do before it changes anything, and removes its record last. After a crash the
//! same command reads the record and goes on. The records are files in `/etc/sealblk/unfinished`:
//!
//! | file | command | other commands for that disk |
//! | --- | --- | --- |
//! | `NAME.json` | `disk rename`, `disk rekey` | are refused |
//! | `NAME.creation` | `disk add`, `backup restore` | work with what there is, and remove the record |
//! | `NAME.remains` | `disk rekey`, while only old data is left to go | work, and may remove the record |
//!
//! Release 0.7.0 reads every `.json` file there, and fails for all disks if it does not know one. So the other records
//! have other suffixes.

use std::fmt;
use std::fs::{self, DirBuilder, File, TryLockError};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::creation::Creation;
use crate::error::{not_changed, not_opened};
use crate::files::{is_taken, remove_file};
use crate::lock::KeysInUse;
use crate::rekey::Rekey;
use crate::relocate::Relocation;
use crate::rename::Rename;
use crate::{DiskError, Root, crash};
use manager::installed::all_files;
use manager::operations::rename::FolderMove;
use model::{DiskName, DriveClass};
use process::durable::{ReplaceError, replace, sync_folder_of};

/// The journal of a host. Only the holder of a name's lock may change the records for that name.
pub(crate) struct Journal<'a> {
    root: &'a Root,
}

/// The record of an unfinished change to an existing disk.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Unfinished {
    Rename(Rename),
    Rekey(Box<Rekey>),
    Relocation(Relocation),
}

impl Journal<'_> {
    pub fn of(root: &Root) -> Journal<'_> {
        Journal { root }
    }

    /// Finds the change that involves a disk's name, as its old name or as its new one.
    pub fn change_of(&self, name: &DiskName) -> Result<Option<Unfinished>, DiskError> {
        Ok(self.changes()?.into_iter().find(|change| change.names().contains(&name)))
    }

    fn changes(&self) -> Result<Vec<Unfinished>, DiskError> {
        let mut changes = Vec::new();
        for file in all_files(&self.root.journal())? {
            if file.extension() == Some(CHANGE.as_ref()) {
                // The file is missing if another command has just ended.
                changes.extend(read::<Unfinished>(&file).map_err(not_opened(&file))?);
            }
        }
        Ok(changes)
    }

    /// Fails if a change of any disk is unfinished.
    pub fn check_no_changes(&self) -> Result<(), DiskError> {
        self.changes()?.first().map_or(Ok(()), |change| Err(change.in_the_way()))
    }

    /// Fails while the parent or a clone of a folder moves to another drive. Only one of its two folders would learn a new path.
    pub fn check_no_moving_relative(&self, folder: &FolderMove) -> Result<(), DiskError> {
        let is_of_relative = |change: &&Unfinished| matches!(change, Unfinished::Relocation(other) if other.folder.is_related_to(folder));
        self.changes()?.iter().find(is_of_relative).map_or(Ok(()), |change| Err(change.in_the_way()))
    }

    /// Finds the change of a disk's key. Reads no record of another disk.
    pub fn rekey_of(&self, name: &DiskName) -> Result<Option<Rekey>, DiskError> {
        let file = self.file(name, CHANGE);
        match read(&file).map_err(not_opened(&file))? {
            Some(Unfinished::Rekey(rekey)) => Ok(Some(*rekey)),
            Some(_) | None => Ok(None),
        }
    }

    /// Finds a change of key that has only to see the old data go.
    pub fn remains_of(&self, name: &DiskName) -> Result<Option<Rekey>, DiskError> {
        let file = self.file(name, REMAINS);
        read(&file).map_err(not_opened(&file))
    }

    /// Fails if an unfinished change involves a disk's name.
    pub fn check_no_change(&self, name: &DiskName) -> Result<(), DiskError> {
        match self.change_of(name)? {
            Some(change) => Err(change.in_the_way()),
            None => Ok(()),
        }
    }

    /// Finds the creation of a disk. A record that cannot be read is ignored: without it, commands only refuse more and
    /// delete less.
    pub fn creation_of(&self, name: &DiskName) -> Option<Creation> {
        let file = self.file(name, CREATION);
        read(&file).unwrap_or_else(|error| {
            log::warn!("ignoring {}: {error}", file.display());
            None
        })
    }

    /// Stores a change durably, in place of the earlier record of the same command.
    pub fn store_change(&self, change: &Unfinished) -> Result<(), DiskError> {
        let names = change.names();
        for name in &names {
            self.remove(name, CREATION)?;
            self.remove(name, REMAINS)?;
        }
        self.store(names[0], CHANGE, change)
    }

    /// Stores a change of key that has only to see the old data go. Such a record is in the way of no other command.
    pub fn store_remains(&self, rekey: &Rekey) -> Result<(), DiskError> {
        self.store(&rekey.name, REMAINS, rekey)
    }

    /// Stores a creation durably, in place of any earlier creation of that name.
    ///
    /// A host may let the command write only to the folders of settings and keys. So a failure is only a warning,
    /// unless an outdated record stays.
    pub fn store_creation(&self, creation: &Creation) -> Result<(), DiskError> {
        let Err(error) = self.store(&creation.name, CREATION, creation) else { return Ok(()) };
        if is_taken(&self.file(&creation.name, CREATION)) {
            return Err(error);
        }
        log::warn!("{error}: if this command is interrupted, it cannot go on");
        Ok(())
    }

    /// Removes the record of the change that has begun for a disk of this name.
    pub fn end_change(&self, name: &DiskName) -> Result<(), DiskError> {
        self.remove(name, CHANGE)
    }

    /// Removes the record of a disk's creation, if there is one.
    pub fn end_creation(&self, name: &DiskName) -> Result<(), DiskError> {
        self.remove(name, CREATION)
    }

    /// Removes the record of a disk's old data, if there is one.
    pub fn end_remains(&self, name: &DiskName) -> Result<(), DiskError> {
        self.remove(name, REMAINS)
    }

    fn store(&self, name: &DiskName, suffix: &str, record: &impl Serialize) -> Result<(), DiskError> {
        crash::point();
        let dir = self.root.journal();
        let store = || {
            let content = serde_json::to_vec_pretty(record)?;
            let _folder = self.lock_folder()?;
            DirBuilder::new().recursive(true).mode(0o700).create(&dir)?;
            sync_folder_of(&dir)?;
            replace(&dir, &format!("{name}.{suffix}"), &content).map_err(ReplaceError::into_source)
        };
        store().map_err(not_changed(&dir))
    }

    fn remove(&self, name: &DiskName, suffix: &str) -> Result<(), DiskError> {
        let dir = self.root.journal();
        if matches!(dir.try_exists(), Ok(false)) {
            return Ok(());
        }
        let _folder = self.lock_folder().map_err(not_changed(&dir))?;
        let file = self.file(name, suffix);
        // A command that was killed while it stored the record has left this draft.
        let draft = file.with_added_extension("new");
        for path in [draft, file] {
            if is_taken(&path) {
                remove_file(&path)?;
            }
        }
        // This fails while the folder contains other records.
        let _ = fs::remove_dir(&dir);
        Ok(())
    }

    /// Keeps the commands for other disks from removing the journal's folder, until the result is dropped.
    fn lock_folder(&self) -> io::Result<File> {
        let locks = File::open(self.root.locks())?;
        locks.lock()?;
        Ok(locks)
    }

    fn file(&self, name: &DiskName, suffix: &str) -> PathBuf {
        self.root.journal().join(format!("{name}.{suffix}"))
    }
}

impl Unfinished {
    /// The error for another command that meets this one.
    pub fn in_the_way(&self) -> DiskError {
        let command = match self {
            Unfinished::Rename(rename) => rename.command(),
            Unfinished::Rekey(rekey) => rekey.command(),
            Unfinished::Relocation(relocation) => relocation.command(),
        };
        DiskError::Unfinished { command }
    }

    /// The names that the change involves. The record's file has the first.
    fn names(&self) -> Vec<&DiskName> {
        match self {
            Unfinished::Rename(rename) => vec![&rename.old, &rename.new],
            Unfinished::Rekey(rekey) => vec![&rekey.name],
            Unfinished::Relocation(relocation) => vec![&relocation.name],
        }
    }
}

/// The command line that goes on with an unfinished change.
#[derive(Debug, PartialEq, Eq)]
pub enum CommandLine {
    Rename { old: DiskName, new: DiskName },
    Rekey { name: DiskName },
    Relocate { name: DiskName, class: DriveClass },
}

impl fmt::Display for CommandLine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            CommandLine::Rename { old, new } => write!(f, "sealblk disk rename {old} {new}"),
            CommandLine::Rekey { name } => write!(f, "sealblk disk rekey {name}"),
            CommandLine::Relocate { name, class } => write!(f, "sealblk disk set {name} --class {class}"),
        }
    }
}

/// A lock that keeps other commands from changing a disk of this name, until it is dropped or this process ends.
pub struct NameLock {
    _file: File,
    _keys: KeysInUse,
}

impl NameLock {
    /// Takes the lock, and fails if another command has it.
    pub fn take(root: &Root, name: &DiskName) -> Result<NameLock, DiskError> {
        let path = root.locks().join(name.as_str());
        let file = open_lock(root, &path)?;
        let keys = KeysInUse::share(root).map_err(not_changed(&root.locks()))?;
        match file.try_lock() {
            Ok(()) => Ok(NameLock { _file: file, _keys: keys }),
            Err(TryLockError::WouldBlock) => Err(DiskError::Busy { name: name.clone() }),
            Err(TryLockError::Error(source)) => Err(not_opened(&path)(source)),
        }
    }
}

/// A lock that keeps a command and the start of a disk's service from changing the record of a new key at the same time.
pub(crate) struct SwitchLock {
    _file: File,
}

impl SwitchLock {
    /// Waits for the lock.
    pub fn take(root: &Root, name: &DiskName) -> Result<SwitchLock, DiskError> {
        let path = root.locks().join(format!("{name}@switch"));
        let file = open_lock(root, &path)?;
        file.lock().map_err(not_opened(&path))?;
        Ok(SwitchLock { _file: file })
    }
}

fn open_lock(root: &Root, path: &Path) -> Result<File, DiskError> {
    let made = DirBuilder::new().recursive(true).mode(0o700).create(root.locks());
    made.and_then(|()| File::create(path)).map_err(not_changed(path))
}

/// Reads a record. `None` if its file does not exist.
fn read<T: DeserializeOwned>(file: &Path) -> io::Result<Option<T>> {
    match fs::read(file) {
        Ok(content) => Ok(Some(serde_json::from_slice(&content)?)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

const CHANGE: &str = "json";
const CREATION: &str = "creation";
const REMAINS: &str = "remains";

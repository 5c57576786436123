//! The record of a `disk rename` or `disk rekey` that has begun and not ended, and the lock of a disk's name.
//!
//! Such a command stores what it is going to do in `/etc/sealblk/unfinished/NAME.json` before it changes anything, and
//! removes the record last. After a crash the same command reads the record and goes on. Other commands leave the disk
//! alone meanwhile.

use std::fs::{self, DirBuilder, File, TryLockError};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::host::{not_changed, remove_file};
use super::rekey::Rekey;
use super::rename::Rename;
use crate::cli::CliError;
use block_io::replace::replace;
use manager::durable::sync_folder_of;
use manager::installed::all_files;
use model::DiskName;

/// A command that has begun and not ended.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Unfinished {
    Rename(Rename),
    Rekey(Rekey),
}

impl Unfinished {
    /// Finds the command that involves a disk's name, as its old name or as its new one.
    pub fn find(name: &DiskName) -> Result<Option<Unfinished>, CliError> {
        for file in all_files(Path::new(RECORDS))? {
            if file.extension() != Some("json".as_ref()) {
                continue;
            }
            let record = match read(&file) {
                Ok(record) => record,
                // Another command has just ended.
                Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                Err(source) => return Err(CliError::Open { path: file, source }),
            };
            if record.involves(name) {
                return Ok(Some(record));
            }
        }
        Ok(None)
    }

    /// Fails if any unfinished command involves a disk's name.
    pub fn check_none(name: &DiskName) -> Result<(), CliError> {
        match Unfinished::find(name)? {
            Some(other) => Err(other.in_the_way()),
            None => Ok(()),
        }
    }

    /// The error for another command that meets this one.
    pub fn in_the_way(&self) -> CliError {
        CliError::Unfinished { command: self.command() }
    }

    /// The command line that goes on.
    pub fn command(&self) -> String {
        match self {
            Unfinished::Rename(rename) => format!("sealblk disk rename {} {}", rename.old, rename.new),
            Unfinished::Rekey(rekey) => format!("sealblk disk rekey {}", rekey.name),
        }
    }

    /// Stores the record durably, in place of the earlier record of the same command.
    pub fn store(&self) -> Result<(), CliError> {
        let dir = Path::new(RECORDS);
        let store = || {
            let content = serde_json::to_vec_pretty(self)?;
            DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
            sync_folder_of(dir)?;
            replace(dir, &file_name(self.name()), &content).map_err(|error| error.into_parts().1)
        };
        store().map_err(not_changed(dir))
    }

    /// Removes the record of the command that has begun for a disk of this name.
    pub fn remove(name: &DiskName) -> Result<(), CliError> {
        let file = Path::new(RECORDS).join(file_name(name));
        // A command that was killed while it stored the record has left this draft.
        remove_file(&file.with_extension("json.new"))?;
        remove_file(&file)?;
        // This fails while the folder contains other records.
        let _ = fs::remove_dir(RECORDS);
        Ok(())
    }

    fn name(&self) -> &DiskName {
        match self {
            Unfinished::Rename(rename) => &rename.old,
            Unfinished::Rekey(rekey) => &rekey.name,
        }
    }

    fn involves(&self, name: &DiskName) -> bool {
        self.name() == name || matches!(self, Unfinished::Rename(rename) if rename.new == *name)
    }
}

/// Keeps other commands from changing a disk of this name, until it is dropped or this process ends.
pub struct NameLock {
    _file: File,
}

impl NameLock {
    /// Takes the lock, and fails if another command has it.
    pub fn take(name: &DiskName) -> Result<NameLock, CliError> {
        let path: PathBuf = Path::new(LOCKS).join(name.as_str());
        let open = || {
            DirBuilder::new().recursive(true).mode(0o700).create(LOCKS)?;
            File::create(&path)
        };
        let file = open().map_err(not_changed(&path))?;
        match file.try_lock() {
            Ok(()) => Ok(NameLock { _file: file }),
            Err(TryLockError::WouldBlock) => Err(CliError::DiskBusy { name: name.clone() }),
            Err(TryLockError::Error(source)) => Err(CliError::Open { path, source }),
        }
    }
}

fn read(file: &Path) -> io::Result<Unfinished> {
    Ok(serde_json::from_slice(&fs::read(file)?)?)
}

fn file_name(name: &DiskName) -> String {
    format!("{name}.json")
}

const RECORDS: &str = "/etc/sealblk/unfinished";
const LOCKS: &str = "/run/sealblk-locks";

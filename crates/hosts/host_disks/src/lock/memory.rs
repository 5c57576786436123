//! The directory in which an unlocked host has its host key. It is a ramfs, whose pages are never swapped.

use std::fs::{self, DirBuilder, File};
use std::io::Write;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use super::key_files::KeyFile;
use crate::error::not_changed;
use crate::files::{is_taken, remove_file, shred_file};
use crate::{DiskError, Host, Root, Service};
use crypto::xts::XtsKey;
use keys::locked::{LENT_SUFFIX, host_key_file};
use keys::ring::{KeyId, load_key};
use manager::installed::all_files;
use process::durable::{Access, replace_unsynced};

/// The open keys of a host.
pub(super) struct Memory {
    dir: PathBuf,
}

impl Memory {
    pub fn of(root: &Root) -> Memory {
        Memory { dir: root.below("/run/sealblk.unlocked") }
    }

    /// Has systemd mount the directory, so that all services see it.
    pub fn mount(host: &Host) -> Result<Memory, DiskError> {
        host.systemd.check_running()?;
        Service::of_unit(host.systemd.clone(), MOUNT_UNIT.to_owned()).start()?;
        let memory = Memory::of(&host.root);
        let scratch = memory.scratch();
        DirBuilder::new().recursive(true).mode(0o700).create(&scratch).map_err(not_changed(&scratch))?;
        Ok(memory)
    }

    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// The directory for the temporary files of a sealer.
    pub fn scratch(&self) -> PathBuf {
        self.dir.join("tmp")
    }

    pub fn has(&self, id: KeyId) -> bool {
        is_taken(&host_key_file(&self.dir, id))
    }

    pub fn get(&self, id: KeyId) -> Option<XtsKey> {
        load_key(&host_key_file(&self.dir, id)).ok().filter(|key| KeyId::of(key) == id)
    }

    pub fn put(&self, host_key: &XtsKey) -> Result<(), DiskError> {
        self.write(&host_key_file(&self.dir, KeyId::of(host_key)), host_key.bytes(), Access::PRIVATE)
    }

    /// Destroys all host keys but this one.
    pub fn keep_only(&self, kept: Option<KeyId>) -> Result<(), DiskError> {
        for file in all_files(&self.dir)? {
            let id = file.file_name().and_then(|name| name.to_str()?.parse::<KeyId>().ok());
            if id.is_some() && id != kept {
                shred_file(&file)?;
            }
        }
        Ok(())
    }

    /// Gives other users the plain content of those locked files that they may read, and takes all other content back.
    pub fn lend(&self, files: &[KeyFile]) -> Result<(), DiskError> {
        let mut lent = Vec::new();
        for file in files.iter().filter(|file| file.ownership.lets_others_read()) {
            // The service of the disk names a file that does not open.
            if let Some(locked) = &file.locked
                && let Ok(plain) = locked.open()
            {
                self.write(&locked.lent_file(), &plain, Access::Owned(file.ownership))?;
                lent.push(locked.lent_file());
            }
        }
        let mut outdated = all_files(&self.dir)?;
        outdated.retain(|file| file.extension() == Some(LENT_SUFFIX.as_ref()) && !lent.contains(file));
        outdated.iter().try_for_each(|file| shred_file(file))
    }

    /// Why the seal has not opened at the last attempt. `None` if it has.
    pub fn failure(&self) -> Option<String> {
        fs::read_to_string(self.dir.join(FAILURE)).ok()
    }

    pub fn note_failure(&self, failure: &str) -> Result<(), DiskError> {
        self.write(&self.dir.join(FAILURE), failure.as_bytes(), Access::PRIVATE)
    }

    pub fn forget_failure(&self) {
        let _ = fs::remove_file(self.dir.join(FAILURE));
    }

    /// Why the seal was not renewed at the last attempt. `None` if it was, or had no need.
    pub fn renewal_failure(&self) -> Option<String> {
        fs::read_to_string(self.dir.join(RENEWAL_FAILURE)).ok()
    }

    pub fn note_renewal(&self, failure: Option<&DiskError>) -> Result<(), DiskError> {
        let file = self.dir.join(RENEWAL_FAILURE);
        match failure {
            Some(failure) => self.write(&file, failure.to_string().as_bytes(), Access::PRIVATE),
            None => remove_file(&file),
        }
    }

    /// Replaces a file at one instant.
    fn write(&self, file: &Path, content: &[u8], access: Access) -> Result<(), DiskError> {
        let name = file.file_name().unwrap_or_default().to_string_lossy();
        // Commands and services write here at the same time.
        let dir = File::open(&self.dir).map_err(not_changed(&self.dir))?;
        dir.lock().map_err(not_changed(&self.dir))?;
        let installed = replace_unsynced(&self.dir, &name, access, |draft| draft.write_all(content));
        installed.map_err(|error| not_changed(file)(error.into_source()))
    }
}

const MOUNT_UNIT: &str = "run-sealblk.unlocked.mount";
const FAILURE: &str = "failure";
const RENEWAL_FAILURE: &str = "renewal-failure";

//! The key files of a disk that gets a new key.
//!
//! The new key is written under a name of its own before any data depends on it. At the end it takes the disk's usual
//! name, `NAME.yaml`. The old key is never deleted, because backups need it.

use std::fs;
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::error::not_changed;
use crate::files::{is_empty_file, is_key_in_file, is_taken, key_in, link, move_file, remove_file, write_key};
use crate::host::{has_key_file, may_need_key_file};
use crate::wrapping::ledger::{Ledger, Predecessor};
use crate::{DiskError, Root, crash};
use crypto::xts::XtsKey;
use keys::generate::new_volume_key;
use keys::ring::KeyId;
use manager::installed::DiskFile;
use manager::operations::rekey::short;
use model::DiskName;

/// The paths of the old key and the new key.
#[derive(Clone, Serialize, Deserialize)]
pub struct KeyFiles {
    /// Where the new key is written at first.
    pub draft: PathBuf,
    /// Where the new key is at the end. Equal to `draft` if the usual name is needed for another key.
    pub new: PathBuf,
    /// Where the old key goes, if it has the usual name and has to give way.
    pub retired: Option<PathBuf>,
    /// The volume that has the old key. `None` in a record of release 0.9.0.
    #[serde(default)]
    old_volume: Option<Uuid>,
}

impl KeyFiles {
    /// `usual` is the disk's usual key file, and `others` are the other disks of this host. `attempt` and `old_volume`
    /// make the names unique.
    pub fn plan(
        name: &DiskName,
        usual: PathBuf,
        disk: &DiskFile,
        others: &[DiskFile],
        attempt: Uuid,
        old_volume: Uuid,
    ) -> KeyFiles {
        let draft = usual.with_file_name(format!("{name}.key-{}.yaml", short(attempt)));
        let is_shared = others.iter().any(|other| may_need_key_file(other, &usual));
        if !is_shared && !is_taken(&usual) {
            return KeyFiles { draft, new: usual, retired: None, old_volume: Some(old_volume) };
        }
        if is_shared || !has_key_file(disk, &usual) {
            return KeyFiles { new: draft.clone(), draft, retired: None, old_volume: Some(old_volume) };
        }
        let retired = usual.with_file_name(format!("{name}.old-{}.yaml", short(old_volume)));
        KeyFiles { draft, new: usual, retired: Some(retired), old_volume: Some(old_volume) }
    }

    /// Makes the new key, and [writes](Self::write) it.
    pub fn generate(&self, root: &Root, disk: &DiskFile) -> Result<(), DiskError> {
        let key = new_volume_key()?;
        self.note_predecessor(root, disk, &key, false)?;
        self.write(root, disk, &key)
    }

    /// [Writes](Self::write) a new key that another host has made.
    pub fn take(&self, root: &Root, disk: &DiskFile, key: &XtsKey) -> Result<(), DiskError> {
        self.note_predecessor(root, disk, key, true)?;
        self.write(root, disk, key)
    }

    fn note_predecessor(
        &self,
        root: &Root,
        disk: &DiskFile,
        key: &XtsKey,
        may_have_gap: bool,
    ) -> Result<(), DiskError> {
        let Some(volume) = self.old_volume else { return Ok(()) };
        let old_key = disk.key_file().filter(|file| file.is_file()).and_then(|file| key_in(&file));
        let predecessor = Predecessor { volume, key: old_key.as_ref().map(KeyId::of), may_have_gap };
        Ledger::of(root).change(|entries| _ = entries.predecessors.insert(KeyId::of(key), predecessor))
    }

    /// Writes the new key durably. It gets the owner and the permissions of the old key, as the disk's service may run
    /// as a user of its own.
    fn write(&self, root: &Root, disk: &DiskFile, key: &XtsKey) -> Result<(), DiskError> {
        // An earlier attempt may have been killed here.
        if is_empty_file(&self.draft) || is_key_in_file(key, &self.draft) {
            remove_file(&self.draft)?;
        }
        write_key(root, &self.draft, key)?;
        let Some(old_key) = disk.key_file().filter(|file| is_taken(file)) else { return Ok(()) };
        crash::point();
        copy_owner_and_permissions(&old_key, &self.draft).map_err(not_changed(&self.draft))
    }

    /// Gives both keys their final names. At every instant each key has at least one name on stable storage.
    pub fn swap(&self) -> Result<(), DiskError> {
        if self.draft == self.new || !is_taken(&self.draft) {
            return Ok(());
        }
        if let Some(retired) = &self.retired
            && is_taken(&self.new)
        {
            link(&self.new, retired)?;
        } else if is_taken(&self.new) {
            // Another key has got the name since the plan was made.
            return Err(not_changed(&self.new)(io::ErrorKind::AlreadyExists.into()));
        }
        move_file(&self.draft, &self.new).map_err(not_changed(&self.new))
    }

    /// Removes the new key of an attempt that is discarded.
    pub fn discard(&self) -> Result<(), DiskError> {
        remove_file(&self.draft)
    }
}

fn copy_owner_and_permissions(from: &Path, to: &Path) -> io::Result<()> {
    let metadata = from.metadata()?;
    // The old key may come through a pipe.
    if !metadata.is_file() {
        return Ok(());
    }
    chown(to, Some(metadata.uid()), Some(metadata.gid()))?;
    // A key that all users could read may have leaked just so.
    fs::set_permissions(to, fs::Permissions::from_mode(metadata.mode() & 0o660))
}

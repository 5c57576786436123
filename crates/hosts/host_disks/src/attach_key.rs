//! The key of a disk that is being attached, and the file in which its service will find that key.

use std::path::PathBuf;

use uuid::Uuid;

use crate::attach::{AttachRefusal, NoWrappedKey};
use crate::error::not_changed;
use crate::files::{is_key_in_file, is_taken, remove_file, source_of};
use crate::{DiskError, Host, Root, crash, lock};
use crypto::xts::XtsKey;
use keys::KeySource;
use keys::generate::disk_key_manifest;
use manager::ManagerError;
use manager::installed::DiskFile;
use manager::operations::rekey::short;
use manager::wrapped_keys::WrappedKeys;
use model::DiskName;
use process::durable::replace;

/// A key that has not been checked against its volume yet.
pub struct DiskKey {
    pub key: XtsKey,
    /// The source of the key, for the disk's settings.
    pub source: String,
    /// The file that `source` names, if it has yet to be written.
    new_file: Option<PathBuf>,
}

impl DiskKey {
    /// Loads the key from a source that the service will use, too.
    pub fn load(host: &Host, source: String) -> Result<DiskKey, DiskError> {
        let key = source.parse::<KeySource>()?.load(None, &host.options.cluster())?;
        Ok(DiskKey { key, source, new_file: None })
    }

    /// Finds the key without the user's help: wrapped beside the view, or else in the disk's usual key file.
    pub fn find(
        host: &Host,
        name: &DiskName,
        volume: Uuid,
        wrapped_keys: Option<&mut WrappedKeys>,
    ) -> Result<DiskKey, DiskError> {
        let usual = host.root.key_file(name);
        let missing = match wrapped_keys.map(|keys| keys.get_with_loaded(volume)) {
            Some(Ok(Some(found))) => return DiskKey::with_file(host, found.key, name, volume),
            Some(Ok(None)) => NoWrappedKey::NoRecord,
            Some(Err(error @ ManagerError::WrappedKey { .. })) if is_taken(&usual) => {
                NoWrappedKey::Unopened(Box::new(error))
            }
            Some(Err(error)) => return Err(error.into()),
            None => NoWrappedKey::NoWrappingKey,
        };
        if is_taken(&usual) {
            return DiskKey::load(host, source_of(&usual));
        }
        let reason = AttachRefusal::NoKey { missing, file: usual };
        Err(DiskError::NotAttached { name: name.clone(), reason })
    }

    /// Chooses the file for an unwrapped key. A file with another key is never replaced, as backups may need that key.
    pub fn with_file(host: &Host, key: XtsKey, name: &DiskName, volume: Uuid) -> Result<DiskKey, DiskError> {
        let usual = host.root.key_file(name);
        let second = usual.with_file_name(format!("{name}.key-{}.yaml", short(volume)));
        for file in [&usual, &second] {
            if !is_taken(file) {
                return Ok(DiskKey { key, source: source_of(file), new_file: Some(file.clone()) });
            }
            if is_key_in_file(&key, file) {
                return Ok(DiskKey { key, source: source_of(file), new_file: None });
            }
        }
        let reason = AttachRefusal::KeyFilesTaken { usual, second };
        Err(DiskError::NotAttached { name: name.clone(), reason })
    }

    /// Writes the key file of a disk anew from its unwrapped key, if that file is one of sealblk's own, and is missing.
    pub fn restore_file(root: &Root, disk: &DiskFile, key: XtsKey) -> Result<(), DiskError> {
        let Some(file) = disk.key_file().filter(|file| file.parent() == Some(&root.keys()) && !is_taken(file)) else {
            return Ok(());
        };
        DiskKey { key, source: source_of(&file), new_file: Some(file) }.write_file(root)
    }

    /// Writes the key file, if the key has none yet. The file appears whole or not at all.
    pub fn write_file(&self, root: &Root) -> Result<(), DiskError> {
        let Some(file) = &self.new_file else { return Ok(()) };
        let manifest = disk_key_manifest(&self.key)?;
        let stored = lock::stored_form(root, file, manifest.as_bytes())?;
        let dir = file.parent().unwrap_or(file);
        let name = file.file_name().unwrap_or_default().to_string_lossy();
        crash::point();
        replace(dir, &name, &stored).map_err(|error| not_changed(file)(error.into_source()))
    }

    /// Removes the file that [`write_file`](Self::write_file) has made.
    pub fn remove_new_file(&self) {
        if let Some(file) = &self.new_file {
            let _ = remove_file(file);
        }
    }
}

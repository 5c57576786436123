//! A host, and what the commands need to know of its disks.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use uuid::Uuid;

use crate::error::UsageError;
use crate::journal::{Journal, NameLock};
use crate::{DiskError, Root, Service, Systemd};
use manager::installed::{self, DiskFile};
use manager::{Handle, VolumeOptions, defaults};
use model::DiskName;

/// The host whose disks a command changes.
#[derive(Clone)]
pub struct Host {
    pub root: Root,
    pub systemd: Arc<dyn Systemd>,
    /// The options of a command line that gives none.
    pub options: VolumeOptions,
}

impl Host {
    /// Reads the settings of a disk.
    pub fn read_disk(&self, name: &DiskName) -> Result<DiskFile, DiskError> {
        let file = self.root.disk_file(name);
        if matches!(file.try_exists(), Ok(false)) {
            return Err(DiskError::NoDisk { name: name.clone(), file });
        }
        Ok(DiskFile::read_absolute(&file)?)
    }

    /// Takes the lock of a disk's name. Fails unless this process can start and stop services.
    pub fn lock(&self, name: &DiskName) -> Result<NameLock, DiskError> {
        self.systemd.check_running()?;
        NameLock::take(&self.root, name)
    }

    /// As [`lock`](Self::lock), and fails while a rename or a change of key is unfinished for that name.
    pub fn lock_settled(&self, name: &DiskName) -> Result<NameLock, DiskError> {
        let lock = self.lock(name)?;
        self.journal().check_no_change(name)?;
        Ok(lock)
    }

    pub(crate) fn journal(&self) -> Journal<'_> {
        Journal::of(&self.root)
    }

    /// The service that serves a disk.
    pub(crate) fn service(&self, name: &DiskName) -> Service {
        Service::new(self.systemd.clone(), format!("sealblk@{name}"))
    }

    /// The folder with the changes to a disk's service, if it exists.
    pub(crate) fn service_changes(&self, name: &DiskName) -> Option<PathBuf> {
        let dir = self.root.service_changes(name);
        if dir.is_dir() { Some(dir) } else { None }
    }

    /// The handle of a disk's volume. A replicated volume is reached by its id, so this node's copy may be gone.
    pub(crate) fn volume_of(&self, disk: &DiskFile) -> Result<Handle, DiskError> {
        Ok(Handle::of_disk_by_id(disk.clone(), self.options.clone())?)
    }

    /// The handle of a replicated volume that need not be a disk of this host.
    pub(crate) fn volume_by_id(&self, id: Uuid) -> Handle {
        Handle::of_id(id, VolumeOptions { root: Some(self.root.replica_root()), ..self.options.clone() })
    }

    /// The disks that have a service. Settings that cannot be read are skipped, as no service runs with them.
    pub fn disks(&self) -> Result<Vec<DiskFile>, DiskError> {
        let files = installed::disk_files(&self.root.disks())?;
        Ok(files.iter().filter_map(|file| DiskFile::read(file).ok()).collect())
    }

    /// The other disks of this host, including parked ones such as `NAME.yaml.off`.
    pub(crate) fn other_disks(&self, own: &DiskFile) -> Result<Vec<DiskFile>, DiskError> {
        let mut others = Vec::new();
        for file in installed::all_files(&self.root.disks())? {
            if file == own.file {
                continue;
            }
            let must_be_readable = matches!(file.extension().and_then(|end| end.to_str()), Some("yaml" | "off"));
            match DiskFile::read(&file) {
                // An editor's backup of the disk's own file.
                Ok(other) if other.name.starts_with(&format!("{}.yaml", own.name)) && other.has_volume_of(own) => {}
                Ok(other) => others.push(other),
                Err(error) if must_be_readable => return Err(error.into()),
                Err(_) => {}
            }
        }
        Ok(others)
    }

    /// Fails unless the service of a replicated disk finds its view and its certificate in the host's defaults.
    pub(crate) fn check_defaults(&self) -> Result<(), DiskError> {
        let file = self.root.defaults();
        // A service does not get this process's environment, which may name another file.
        let is_same_file = self.options.defaults.as_ref() == Some(&file);
        if is_same_file && defaults::view_with_certificate(&file)?.is_some() {
            return Ok(());
        }
        if std::env::var_os(defaults::VARIABLE).is_some() {
            return Err(UsageError::OtherDefaults { file }.into());
        }
        Err(UsageError::NoDefaults { file }.into())
    }
}

/// Whether a disk needs this key file, now or once a misspelt name in its settings is mended.
pub(crate) fn may_need_key_file(disk: &DiskFile, path: &Path) -> bool {
    has_key_file(disk, path) || disk.mentions(path)
}

/// Whether `other` serves the volume of `disk`, now or once a misspelt name in its settings is mended.
pub(crate) fn may_have_volume_of(other: &DiskFile, disk: &DiskFile) -> bool {
    if other.dir.is_some() || other.id.is_some() || other.object.is_some() {
        return other.has_volume_of(disk);
    }
    let names_id = |id: Uuid| other.settings.values().any(|setting| setting.value.parse() == Ok(id));
    disk.folder().is_some_and(|dir| other.mentions(&dir)) || disk.replicated_id().is_some_and(names_id)
}

/// Whether the settings of a disk name this key file.
pub(crate) fn has_key_file(disk: &DiskFile, path: &Path) -> bool {
    matches!(disk.key_file(), Some(key) if installed::is_same(&key, path))
}

//! Finds out what an argument names, by looking at this host alone.
//!
//! The first of these that fits is meant:
//!
//! 1. `kubernetes:NAMESPACE/NAME`;
//! 2. the path of a volume's folder, or of a socket;
//! 3. the name of a disk's settings file;
//! 4. an id;
//! 5. the name of a replicated volume that is served here, or has a copy here;
//! 6. any other path. If it does not exist, it may be the name of a PVC.

use std::fs;
use std::os::unix::fs::FileTypeExt;
use std::path::Path;

use uuid::Uuid;

use super::{DiskRef, Handle, Kind, Target, names};
use crate::installed::{self, DiskFile, find_disk, is_same};
use crate::options::volume_name;
use crate::{ManagerError, VolumeOptions};
use disk_format::node_root::in_root;
use model::DiskName;
use volume::Location;

impl Handle {
    /// Makes the handle of the volume that an argument names.
    ///
    /// This asks no store of views, unless two volumes of this host have the same name.
    pub fn resolve(argument: &DiskRef, options: VolumeOptions) -> Result<Handle, ManagerError> {
        let path = argument.as_path();
        let Some(text) = path.to_str() else { return Ok(Handle::of_path(path, options)) };
        if text.starts_with("kubernetes:") {
            let name = volume_name(text).map_err(|why| ManagerError::Usage(format!("{text}: {why}")))?;
            return Ok(Handle::new(Target::Object(name), options));
        }
        if is_volume_or_socket(path) {
            return Ok(Handle::of_path(path, options));
        }
        let name = text.parse::<DiskName>().ok();
        if let Some(name) = &name
            && let Some(disk) = names::disk(name, &options)?
        {
            if let Some(location) = disk.location() {
                (options.hooks.found_by_name)(name, location);
            }
            return Handle::of_disk(disk, options);
        }
        if let Ok(id) = Uuid::try_parse(text) {
            let disk = find_disk(|disk| disk.id == Some(id));
            return Ok(Handle::of_id(id, options).with_settings(disk));
        }
        if let Some(name) = name
            && let Some(volume) = names::replicated(&name, &options)?
        {
            let mut handle = Handle::of_name(name, volume.id, options);
            handle.socket = volume.socket;
            return Ok(handle);
        }
        Ok(Handle::of_path(path, options))
    }

    /// Does what [`resolve`](Self::resolve) does, for a command that works on any host of a site. A name that this
    /// host does not know is looked up in the site's views.
    pub fn resolve_in_site(argument: &DiskRef, options: VolumeOptions) -> Result<Handle, ManagerError> {
        Ok(Handle::resolve_content(argument, options)?.trusting_copy_for_cipher())
    }

    /// As [`resolve_in_site`](Self::resolve_in_site), for a command that reads or writes the volume's data.
    pub fn resolve_content(argument: &DiskRef, options: VolumeOptions) -> Result<Handle, ManagerError> {
        let mut handle = Handle::resolve(argument, options)?;
        if let Target::Path(path) = &handle.target
            && handle.disk.is_none()
            && !is_volume_or_socket(path)
            && let Ok(name) = argument.to_string().parse::<DiskName>()
            && let Some(id) = names::in_site(&name, &handle.options)?
        {
            handle = Handle::of_name(name, id, handle.options);
        }
        // No disk's settings say where this node keeps its copy.
        if handle.disk.is_none() && matches!(handle.target, Target::Id(_) | Target::Name(..)) {
            handle.options.root.get_or_insert_with(installed::replica_root);
        }
        Ok(handle)
    }

    /// Makes the handle of a volume that is about to get copies: the argument is a disk's name, or a folder.
    ///
    /// Unlike [`resolve`](Self::resolve) this ignores the names of copies. An interrupted attempt leaves one with the
    /// disk's name, of which the disk's settings know nothing yet.
    pub fn resolve_unreplicated(argument: &DiskRef, options: VolumeOptions) -> Result<Handle, ManagerError> {
        let path = argument.as_path();
        let Ok(name) = argument.to_string().parse::<DiskName>() else { return Ok(Handle::of_path(path, options)) };
        let file = installed::disk_file(&name);
        let is_disk = if is_volume_or_socket(path) { is_folder_in(&file, path) } else { file.exists() };
        if !is_disk {
            return Ok(Handle::of_path(path, options));
        }
        Handle::of_disk(DiskFile::read_absolute(&file)?, options)
    }

    /// Makes the handle of the volume that a disk's settings file names.
    pub fn of_disk(disk: DiskFile, options: VolumeOptions) -> Result<Handle, ManagerError> {
        if matches!(&disk.dir, Some(dir) if !dir.exists()) && disk.names_own_copy() {
            return Handle::of_disk_by_id(disk, options);
        }
        Handle::of_settings(disk, options)
    }

    /// As [`of_disk`](Self::of_disk), but a replicated volume is reached by its id, as this node's copy may go.
    pub fn of_disk_by_id(mut disk: DiskFile, mut options: VolumeOptions) -> Result<Handle, ManagerError> {
        if let Some(id) = disk.replicated_id() {
            disk.id = Some(id);
            if let Some(copy) = disk.dir.take() {
                let copy = in_root(&copy.canonicalize().unwrap_or(copy));
                options.root = copy.parent().map(Path::to_owned);
            }
        }
        Handle::of_settings(disk, options)
    }

    /// The settings of the disk through which this host's VMs write to the volume, however the user has named that volume.
    pub fn served_as(&self) -> Result<Option<DiskFile>, ManagerError> {
        let kind = self.kind()?;
        let has_volume = |disk: &DiskFile| match kind {
            Kind::Folder(dir) | Kind::OneCopy(dir) => disk.folder().is_some_and(|own| is_same(&own, dir)),
            Kind::Copies(replicated) => disk.replicated_id() == Some(replicated.id),
        };
        Ok(self.disk.clone().or_else(|| find_disk(|disk| !disk.is_read_only && has_volume(disk))))
    }

    fn of_name(name: DiskName, id: Uuid, options: VolumeOptions) -> Handle {
        (options.hooks.found_by_name)(&name, Location::Remote(id));
        Handle::new(Target::Name(name, id), options)
    }

    fn of_settings(disk: DiskFile, options: VolumeOptions) -> Result<Handle, ManagerError> {
        let mut handle = Handle::new(target_of(&disk)?, options);
        handle.label = disk.name.clone();
        handle.is_disk_named = true;
        Ok(handle.with_settings(Some(disk)))
    }

    /// The handle for a folder or a socket. If that belongs to a disk of this host, the disk's settings supply the key.
    fn of_path(path: &Path, options: VolumeOptions) -> Handle {
        let mut handle = Handle::new(Target::Path(path.to_owned()), options);
        let is_path = |other: &Path| is_same(other, path);
        if !path.is_dir() {
            let disk = find_disk(|disk| disk.socket.as_deref().is_some_and(is_path));
            return handle.with_settings(disk);
        }
        // The view in those settings is not used: a user who names the folder of a copy may mean that copy alone.
        if handle.options.key.is_missing()
            && let Some(disk) = find_disk(|disk| disk.folder().as_deref().is_some_and(is_path))
        {
            handle.options.fill_key(&disk.settings);
        }
        handle
    }

    fn with_settings(mut self, disk: Option<DiskFile>) -> Handle {
        if let Some(disk) = &disk {
            self.options.fill_key(&disk.settings);
            self.socket = disk.socket.clone();
        }
        self.disk = disk;
        self
    }
}

/// The volume that a disk's settings name.
pub(super) fn target_of(disk: &DiskFile) -> Result<Target, ManagerError> {
    if let Some(dir) = &disk.dir {
        return Ok(Target::Path(dir.clone()));
    }
    if let Some(id) = disk.id {
        return Ok(Target::Id(id));
    }
    let wrong = |what: String| ManagerError::Usage(format!("the settings of disk {} {what}", disk.name));
    match &disk.object {
        Some(object) => volume_name(object).map(Target::Object).map_err(|why| wrong(format!("are wrong: {why}"))),
        None => Err(wrong("name no volume".to_owned())),
    }
}

/// Whether a path comes before a disk of the same name. An unrelated file or folder does not.
fn is_volume_or_socket(path: &Path) -> bool {
    let Ok(metadata) = fs::metadata(path) else {
        // A link to a socket or a folder that is gone for now.
        return path.is_symlink();
    };
    if !metadata.is_dir() {
        return metadata.file_type().is_socket();
    }
    // A folder that this user cannot read may be a volume.
    disk_format::is_volume(path) || disk_format::is_interrupted(path) || fs::read_dir(path).is_err()
}

/// Whether a settings file names this folder.
fn is_folder_in(file: &Path, folder: &Path) -> bool {
    match DiskFile::read_absolute(file) {
        Ok(DiskFile { dir: Some(dir), .. }) => is_same(&dir, folder),
        _ => false,
    }
}

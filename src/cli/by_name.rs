//! Finds a disk of this host by its name, such as `vm-7`. A file or folder of that name comes first.
//!
//! The name is that of a settings file in `/etc/sealblk/disks`, or else the one in the view of a replicated volume that is served
//! here or has a copy here.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use uuid::Uuid;

use super::installed::{self, VOLUMES};
use admin::discovery::{SERVED, search};
use replication::view::DiskName;
use runtime::copy::recorded_view;
use runtime::replica::leftover::copies_in;

/// A replicated volume that has a name.
pub struct NamedVolume {
    pub id: Uuid,
    /// The socket of the process that serves it here, or else the folder of its copy.
    pub place: PathBuf,
}

/// The name that an argument is, unless there is such a file.
pub fn name(text: &str) -> Option<DiskName> {
    text.parse().ok().filter(|_| Path::new(text).symlink_metadata().is_err())
}

/// The settings file of the disk that an argument names.
pub fn settings_file(text: &str) -> Option<PathBuf> {
    Some(installed::disk_file(&name(text)?)).filter(|file| file.exists())
}

/// The replicated volume of this name.
///
/// # Errors
///
/// A sentence, if several have the name.
pub fn replicated(name: &DiskName) -> Result<Option<NamedVolume>, String> {
    let mut found = BTreeMap::new();
    for (id, dir) in copies_in(Path::new(VOLUMES)).unwrap_or_default() {
        if recorded_view(&dir, id).ok().flatten().is_some_and(|view| view.name.as_ref() == Some(name)) {
            found.insert(id, dir);
        }
    }
    for (socket, status) in search(&[SERVED.into()]).served {
        let Some((id, copies)) = status.device.volume.parse().ok().zip(status.copies) else { continue };
        // The process knows the present name, and a copy perhaps an earlier one.
        match copies.name.as_ref() == Some(name) {
            true => found.insert(id, socket),
            false => found.remove(&id),
        };
    }
    if found.len() > 1 {
        let ids: Vec<String> = found.keys().map(Uuid::to_string).collect();
        return Err(format!(
            "several volumes of this host have that name ({}): see `sealblk volume list`",
            ids.join(", ")
        ));
    }
    Ok(found.pop_first().map(|(id, place)| NamedVolume { id, place }))
}

/// Where to ask for the disk that an argument names: the socket of its process, or without one its folder.
///
/// # Errors
///
/// A sentence, if several disks have the name or its settings cannot be read.
pub fn place(text: &str) -> Result<Option<PathBuf>, String> {
    let Some(name) = name(text) else { return Ok(None) };
    let Some(file) = settings_file(text) else { return Ok(replicated(&name)?.map(|volume| volume.place)) };
    let disk = installed::DiskFile::read(&file).map_err(|error| error.to_string())?;
    let folder = disk.folder().filter(|folder| folder.is_dir());
    let is_served = |socket: &PathBuf| !matches!(admin::client::volume_status(socket), Ok(None));
    Ok(disk.socket.clone().filter(is_served).or(folder).or(disk.socket))
}

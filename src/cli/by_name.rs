//! Finds a disk of this host by its name, such as `vm-7`. A file or folder of that name comes first.
//!
//! The name is that of a settings file in `/etc/sealblk/disks`, or else the one in the view of a replicated volume that is served
//! here or has a copy here. A name that two volumes have is refused, but a deleted one gives way: its copies, which may stay for
//! clones, still have the name in their records.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Mutex;

use uuid::Uuid;

use super::config::Settings;
use super::defaults;
use super::installed::{self, DiskFile, VOLUMES, is_same};
use admin::discovery::{SERVED, search};
use model::DiskName;
use process::locks::lock;
use replication_io::copy::recorded_view;
use replication_io::replica::leftover::copies_in;
use view_store::ViewStoreError;

/// A replicated volume that has a name.
pub struct NamedVolume {
    pub id: Uuid,
    /// The socket of the process that serves it here, or else the folder of its copy.
    pub place: PathBuf,
}

impl NamedVolume {
    /// # Errors
    ///
    /// A sentence, if the disk of the same name has another volume.
    pub fn check_is_of(&self, disk: &DiskFile) -> Result<(), String> {
        if self.is_of(disk) {
            Ok(())
        } else {
            Err(several(&[format!("that of disk {}", disk.name), self.id.to_string()]))
        }
    }

    fn is_of(&self, disk: &DiskFile) -> bool {
        disk.replicated_id() == Some(self.id) || disk.dir.as_ref().is_some_and(|dir| is_same(dir, &self.place))
    }
}

/// The name that an argument is, unless there is such a file.
pub fn name(text: &str) -> Option<DiskName> {
    text.parse().ok().filter(|_| Path::new(text).symlink_metadata().is_err())
}

/// The settings file of the disk that an argument names.
pub fn settings_file(text: &str) -> Option<PathBuf> {
    Some(installed::disk_file(&name(text)?)).filter(|file| file.exists())
}

/// The settings file of a disk, if the argument is both its name and the path of its folder.
pub fn settings_file_of_folder(text: &str) -> Option<PathBuf> {
    let file = installed::disk_file(&text.parse().ok()?);
    let dir = DiskFile::read_absolute(&file).ok()?.dir?;
    is_same(&dir, Path::new(text)).then_some(file)
}

/// The disk whose settings file an argument names.
///
/// # Errors
///
/// A sentence, if another volume has the name, too, or the settings cannot be used.
pub fn disk(text: &str) -> Result<Option<DiskFile>, String> {
    let Some((name, file)) = name(text).zip(settings_file(text)) else { return Ok(None) };
    let disk = DiskFile::read_absolute(&file).map_err(|error| error.to_string())?;
    // Only then are the processes asked: one that hangs must not delay the commands for all other disks.
    if copies_named(&name).into_iter().any(|(id, place)| !NamedVolume { id, place }.is_of(&disk))
        && let Some(volume) = replicated(&name)?
    {
        volume.check_is_of(&disk)?;
    }
    Ok(Some(disk))
}

/// The replicated volume of this name.
///
/// # Errors
///
/// A sentence, if several have the name.
pub fn replicated(name: &DiskName) -> Result<Option<NamedVolume>, String> {
    let mut found = copies_named(name);
    for (socket, status) in search(&[SERVED.into()]).served {
        let Some((id, copies)) = status.device.volume.parse().ok().zip(status.copies) else { continue };
        // The process knows the present name, and a copy perhaps an earlier one.
        match copies.name.as_ref() == Some(name) {
            true => found.insert(id, socket),
            false => found.remove(&id),
        };
    }
    let disk = DiskFile::read_absolute(&installed::disk_file(name)).ok();
    let is_foreign = |(&id, place): (&Uuid, &PathBuf)| {
        disk.as_ref().is_some_and(|disk| !NamedVolume { id, place: place.clone() }.is_of(disk))
    };
    if found.len() > 1 || found.iter().any(is_foreign) {
        let mut alive = found.clone();
        alive.retain(|id, place| !place.is_dir() || !is_deleted(*id));
        if disk.is_some() || !alive.is_empty() {
            found = alive;
        }
    }
    if found.len() > 1 {
        return Err(several(&found.keys().map(Uuid::to_string).collect::<Vec<_>>()));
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
    let Some(disk) = disk(text)? else { return Ok(replicated(&name)?.map(|volume| volume.place)) };
    let folder = disk.folder().filter(|folder| folder.is_dir());
    let is_served = |socket: &PathBuf| !matches!(admin::client::volume_status(socket), Ok(None));
    Ok(disk.socket.clone().filter(is_served).or(folder).or(disk.socket))
}

/// Parses the folder of a volume, or the name of a disk that has one on this host.
pub fn folder(text: &str) -> Result<PathBuf, String> {
    let found = match (disk(text)?, name(text)) {
        (Some(disk), _) => disk.folder(),
        (None, Some(name)) => replicated(&name)?.map(|volume| Path::new(VOLUMES).join(volume.id.to_string())),
        (None, None) => None,
    };
    Ok(found.unwrap_or_else(|| text.into()))
}

/// The copies on this node whose records have this name.
fn copies_named(name: &DiskName) -> BTreeMap<Uuid, PathBuf> {
    let has_name = |(id, dir): &(Uuid, PathBuf)| {
        recorded_view(dir, *id).ok().flatten().is_some_and(|view| view.name.as_ref() == Some(name))
    };
    copies_in(Path::new(VOLUMES)).unwrap_or_default().into_iter().filter(has_name).collect()
}

/// Whether the disk of this name has another volume.
pub fn is_of_other_volume(name: &str, id: Uuid) -> bool {
    let disk = name.parse().ok().and_then(|name| DiskFile::read_absolute(&installed::disk_file(&name)).ok());
    disk.is_some_and(|disk| disk.replicated_id() != Some(id))
}

/// Whether the store of views that the defaults name says so. A command line is parsed several times, so the answers are kept, and
/// a store that has failed is not asked again.
pub fn is_deleted(id: Uuid) -> bool {
    let mut asked = lock(&ASKED);
    if asked.failure.is_none() && !asked.deleted.contains_key(&id) {
        match defaults::views(id, &Settings::default()).map(|mut views| views.read()) {
            Some(Ok(view)) => _ = asked.deleted.insert(id, view.is_kept || view.is_deleted()),
            Some(Err(error @ ViewStoreError::Unavailable { .. })) => asked.failure = Some(error.to_string()),
            _ => _ = asked.deleted.insert(id, false),
        }
    }
    asked.deleted.get(&id) == Some(&true)
}

struct Asked {
    deleted: BTreeMap<Uuid, bool>,
    failure: Option<String>,
}

static ASKED: Mutex<Asked> = Mutex::new(Asked { deleted: BTreeMap::new(), failure: None });

fn several(volumes: &[String]) -> String {
    let advice = match &lock(&ASKED).failure {
        Some(failure) => format!("name the socket or folder. It is not known which are deleted: {failure}"),
        None => "see `sealblk volume list`".to_owned(),
    };
    format!("several volumes of this host have that name ({}): {advice}", volumes.join(", "))
}

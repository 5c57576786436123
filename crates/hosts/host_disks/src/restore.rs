//! Makes a restored volume a disk of this host, with its key, settings and service.
//!
//! The caller restores the volume between [`Restoration::prepare`] and [`Restoration::serve`]. The settings come after
//! the volume, so that no service ever serves half a restore. Once the volume is whole, the journal's record lets the
//! same restore go on from there.

use std::fs;
use std::path::{Path, PathBuf, absolute};
use std::thread;

use serde_json::json;
use uuid::Uuid;

use crate::choose_nodes::choose_nodes;
use crate::creation::{Creation, Found};
use crate::error::{Remedy, UsageError, not_opened};
use crate::files::{
    check_socket_name, is_empty_file, is_key_in_file, is_taken, move_file, opens_folder, remove_file, source_of,
    write_key, write_key_file,
};
use crate::journal::NameLock;
use crate::new_settings::{NewSettings, absolute_source};
use crate::{DiskError, Host, hidden, lost, wrapping};
use admin::discovery::drive_dirs;
use crypto::xts::XtsKey;
use keys::KeySource;
use keys::ring::without_links;
use manager::operations::backup::unfinished_restores;
use manager::{VolumeOptions, local_drives};
use model::{DiskName, DriveClass, DriveName, NewMember};

/// A request for a disk from a backup.
pub struct RestoreRequest<'a> {
    pub name: &'a DiskName,
    /// Tells the backup from all others. With `None` the volume of an interrupted restore keeps the name taken.
    pub backup: Option<&'a str>,
    pub is_replicated: bool,
    /// How many nodes are to be chosen for copies. `None` if the caller names them.
    pub node_count: Option<usize>,
    /// The class of the drives. `None` for the usual place.
    pub class: Option<&'a DriveClass>,
    /// The options of the command line, with the source of `key` unless that came from the backup.
    pub options: &'a VolumeOptions,
    pub key: &'a XtsKey,
    /// The source of the key at the time of the backup, if the backup has no wrapped key.
    pub unwrapped_source: Option<&'a str>,
}

/// A disk whose name is reserved, and whose key is in its place.
pub struct Restoration {
    host: Host,
    creation: Creation,
    /// The source of the key, as the service finds it.
    key_source: String,
    nodes: Vec<NewMember>,
    _lock: NameLock,
}

impl Restoration {
    /// Checks all that would keep the service from starting after a long restore, and installs the key.
    pub fn prepare(host: &Host, request: &RestoreRequest<'_>) -> Result<Restoration, DiskError> {
        let RestoreRequest { name, options, .. } = *request;
        let lock = host.lock_settled(name)?;
        let creation = match request.interrupted_with_volume(host)? {
            Some(earlier) => Creation { has_volume: true, ..earlier },
            None => {
                check_names(host, name)?;
                Creation { drive: request.choose_drive(host)?, ..Creation::new(name, request.for_journal()) }
            }
        };
        if options.view.is_some() || options.root.is_some() {
            return Err(UsageError::PlaceOfRestore.into());
        }
        if request.is_replicated {
            host.check_defaults()?;
        }
        // A refusal must not leave the key under the name of another disk of the site.
        let nodes = match request.node_count {
            Some(count) if !creation.has_volume => {
                choose_nodes(host, name, Uuid::new_v4(), count, request.class.unwrap_or(DriveClass::DEFAULT))?
            }
            _ => Vec::new(),
        };
        let key_source = match options.key_source()? {
            Some(KeySource::File(file)) if request.keeps_key_elsewhere(host, &file) => {
                source_of(&absolute(&file).unwrap_or(file))
            }
            Some(KeySource::File(file)) => source_of(&install_key(host, name, Some(&file), request.key)?),
            None => source_of(&install_key(host, name, None, request.key)?),
            Some(_) => absolute_source(options.key.source.as_deref().unwrap_or_default())?,
        };
        host.journal().store_creation(&creation)?;
        Ok(Restoration { host: host.clone(), creation, key_source, nodes, _lock: lock })
    }

    /// Whether an interrupted restore of the same backup has made the volume. The caller then only calls
    /// [`serve`](Self::serve).
    pub fn has_volume(&self) -> bool {
        self.creation.has_volume
    }

    /// The source of the key, as the service finds it.
    pub fn key_source(&self) -> &str {
        &self.key_source
    }

    /// The nodes that were chosen for the copies.
    pub fn nodes(&self) -> &[NewMember] {
        &self.nodes
    }

    /// The directory of the volume, unless it is replicated.
    pub fn folder(&self) -> PathBuf {
        self.creation.folder(&self.host)
    }

    /// Writes the settings and starts the service. `id` is that of a replicated volume that the caller has just made.
    pub fn serve(mut self, id: Option<Uuid>, socket_group: Option<&str>) -> Result<(), DiskError> {
        let host = &self.host;
        let was_interrupted = self.creation.has_volume;
        if !was_interrupted {
            self.creation.id = id;
            self.creation.note_volume(host)?;
        }
        let name = &self.creation.name;
        let file = host.root.disk_file(name);
        if was_interrupted && is_empty_file(&file) {
            remove_file(&file)?;
        }
        if !(was_interrupted && is_taken(&file)) {
            let key = Some(self.key_source.as_str());
            let inherited = lost::parked_settings(host, name, socket_group.is_some());
            NewSettings { name, place: self.creation.place(host), socket_group, key, serial: None }
                .write_with(host, &inherited)?;
        }
        lost::remove_parked_settings(host, name)?;
        self.creation.serve(host)?;
        host.journal().end_creation(name)
    }
}

impl Drop for Restoration {
    /// Removes the record of a restore that has failed before it had a volume.
    fn drop(&mut self) {
        if !self.creation.has_volume && !is_taken(&self.folder()) && !thread::panicking() {
            let _ = self.host.journal().end_creation(&self.creation.name);
        }
    }
}

impl RestoreRequest<'_> {
    /// Whether the key is still where the original has kept it off its host. This host would wrap a copy of that key.
    fn keeps_key_elsewhere(&self, host: &Host, file: &Path) -> bool {
        let Ok(file) = absolute(file) else { return false };
        let is_elsewhere = !without_links(&file).starts_with(without_links(&host.root.settings()));
        let is_usable = file.is_file() && hidden::obstacle(&file, false, &host.service(self.name)).is_none();
        let is_as_before = self.unwrapped_source == Some(&source_of(&file));
        is_as_before && is_elsewhere && is_usable && !matches!(wrapping::ring(host), Ok(None))
    }

    /// The record of an interrupted restore of the same backup, if its volume is whole.
    fn interrupted_with_volume(&self, host: &Host) -> Result<Option<Creation>, DiskError> {
        let Some(earlier) = host.journal().creation_of(self.name) else { return Ok(None) };
        let is_same_restore = self.backup.is_some() && earlier.request == self.for_journal();
        if !is_same_restore || !earlier.fits_settings(host) {
            return Ok(None);
        }
        let is_whole = match earlier.id {
            Some(_) => earlier.find_volume(host)? == Found::Volume,
            // A restored folder gets its name last.
            None => !self.is_replicated && opens_folder(self.key, &earlier.folder(host)),
        };
        Ok(if is_whole { Some(earlier) } else { None })
    }

    /// Chooses the drive for a volume in one folder. An interrupted restore goes on where it has begun.
    fn choose_drive(&self, host: &Host) -> Result<DriveName, DiskError> {
        if self.is_replicated {
            return Ok(DriveName::Root);
        }
        let Some(class) = self.class else { return Ok(DriveName::Root) };
        let root = host.root.replica_root();
        for dir in drive_dirs(&root) {
            let has_begun = unfinished_restores(&dir).iter().any(|restore| restore.name == self.name.as_str());
            if has_begun
                && let Some(drive) = local_drives::drive_under(&dir)
                && drive.class() == class
            {
                return Ok(drive);
            }
        }
        Ok(local_drives::choose(&root, class)?)
    }

    fn for_journal(&self) -> serde_json::Value {
        json!({ "command": "restore", "backup": self.backup, "is_replicated": self.is_replicated })
    }
}

/// Whether a disk has this name, and no restore of it has yet to end.
pub fn is_whole_disk(host: &Host, name: &DiskName) -> bool {
    is_taken(&host.root.disk_file(name)) && host.journal().creation_of(name).is_none()
}

fn check_names(host: &Host, name: &DiskName) -> Result<(), DiskError> {
    check_socket_name(name)?;
    for path in [host.root.disk_file(name), host.root.find_folder(name), host.root.socket(name)] {
        if is_taken(&path) {
            return Err(name_taken(name, path));
        }
    }
    Ok(())
}

/// Copies the user's key file to where the disk's service can read it, or writes a key without a file there. Returns that path.
fn install_key(host: &Host, name: &DiskName, source: Option<&Path>, key: &XtsKey) -> Result<PathBuf, DiskError> {
    let file = host.root.key_file(name);
    if is_taken(&file) {
        if is_key_in_file(key, &file) {
            return Ok(file);
        }
        return Err(name_taken(name, file));
    }
    let draft = file.with_extension("restoring");
    remove_file(&draft)?;
    match source {
        Some(source) if source.is_file() => write_key_file(&host.root, &draft, &keys::read_plain(source)?)?,
        Some(_) => return Err(UsageError::KeyOfRestore.into()),
        None => write_key(&host.root, &draft, key)?,
    }
    if !is_key_in_file(key, &draft) {
        let _ = fs::remove_file(&draft);
        return Err(UsageError::KeyOfRestore.into());
    }
    move_file(&draft, &file).map_err(not_opened(&file))?;
    Ok(file)
}

fn name_taken(name: &DiskName, path: PathBuf) -> DiskError {
    DiskError::NameTaken { name: name.clone(), path, remedy: Remedy::OtherNameForRestore }
}

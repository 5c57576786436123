//! The journal's record of a disk that is being added or restored, and the steps that both commands share.
//!
//! The record says that the disk's paths were free when the command began. It does not reserve them: an operator may
//! finish the disk by hand, and use it for years. So the record alone never justifies a deletion.

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::files::{fingerprint, is_empty_file, is_taken, key_in};
use crate::new_settings::Place;
use crate::systemd::State;
use crate::{DiskError, Host, crash};
use disk_format::node_root::{copy_dir, drive_dir};
use manager::installed::DiskFile;
use manager::operations::create::discard_empty_copies;
use manager::wrapped_keys::{self, WrappedKeys};
use manager::{Handle, Kind, ManagerError, gc};
use model::{DiskName, DriveName, Member, NewMember};
use process::durable::sync_folder_of;
use replication_io::copy::recorded_view;
use view_store::ViewStoreError;

/// The record of a `disk add` or a `backup restore`.
#[derive(Clone, Serialize, Deserialize)]
pub struct Creation {
    pub name: DiskName,
    /// The arguments of the command. Only a command with equal arguments goes on.
    pub request: serde_json::Value,
    /// The id of the volume, if it is replicated. A restore learns it only at the end.
    pub id: Option<Uuid>,
    /// The nodes for the copies. Empty for a volume in one folder, and for a clone on the nodes of its parent.
    pub members: Vec<NewMember>,
    /// The parent of a replicated clone.
    pub parent: Option<Uuid>,
    /// The drive for a volume in one folder.
    #[serde(default)]
    pub drive: DriveName,
    /// The [fingerprint] of the key, if the command has generated one.
    pub new_key: Option<[u8; 32]>,
    /// True once the volume is whole. The service starts only afterwards.
    pub has_volume: bool,
    /// True once the command has failed, and has begun to delete its volume.
    #[serde(default)]
    pub is_taken_back: bool,
}

/// What there is at the place of a creation's volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Found {
    Volume,
    /// Nothing, or the remains of a volume that has never had data.
    Nothing,
    /// A deleted volume, or files of unknown origin.
    Other,
}

impl Creation {
    /// The record of a command that has made nothing yet.
    pub fn new(name: &DiskName, request: serde_json::Value) -> Creation {
        Creation {
            name: name.clone(),
            request,
            id: None,
            members: Vec::new(),
            parent: None,
            drive: DriveName::Root,
            new_key: None,
            has_volume: false,
            is_taken_back: false,
        }
    }

    /// The folder of the volume, unless it is replicated.
    pub fn folder(&self, host: &Host) -> PathBuf {
        match &self.drive {
            DriveName::Root => host.root.folder(&self.name),
            drive => drive_dir(&host.root.replica_root(), drive).join(self.name.as_str()),
        }
    }

    /// Whether the disk's settings file is missing, is empty, or names the volume of this creation.
    pub fn fits_settings(&self, host: &Host) -> bool {
        let file = host.root.disk_file(&self.name);
        if !is_taken(&file) || is_empty_file(&file) {
            return true;
        }
        let Ok(disk) = DiskFile::read_absolute(&file) else { return false };
        match self.id {
            Some(id) => disk.dir.is_none() && disk.id == Some(id),
            None => disk.dir == Some(self.folder(host)),
        }
    }

    /// Whether the disk's key file is the one that this creation has written, or has begun to write.
    pub fn has_made_key_file(&self, host: &Host) -> bool {
        let Some(expected) = self.new_key else { return false };
        let file = host.root.key_file(&self.name);
        is_empty_file(&file) || matches!(key_in(&file), Some(key) if fingerprint(&key) == expected)
    }

    /// Looks at the place of the volume.
    pub fn find_volume(&self, host: &Host) -> Result<Found, DiskError> {
        let Some(id) = self.id else { return Ok(find_in_folder(&self.folder(host))) };
        let volume = Handle::of_id(id, host.options.clone());
        let Kind::Copies(replicated) = volume.kind()? else { return Ok(Found::Other) };
        match replicated.view() {
            Ok(_) => Ok(Found::Volume),
            Err(ManagerError::Views(ViewStoreError::NotFound { .. })) => {
                let copy = copy_dir(&host.root.replica_root(), id);
                Ok(if has_data(&copy, id) { Found::Other } else { Found::Nothing })
            }
            Err(ManagerError::Views(ViewStoreError::Deleted { .. } | ViewStoreError::Kept { .. })) => Ok(Found::Other),
            Err(error) => Err(error.into()),
        }
    }

    /// Whether the command has ended before it had a volume, and no operator has gone on by hand. `service` is the
    /// state of the disk's service.
    pub fn has_made_no_volume(&self, host: &Host, service: State) -> bool {
        !self.has_volume
            && service == State::default()
            && self.fits_settings(host)
            && matches!(self.find_volume(host), Ok(Found::Nothing))
    }

    /// Whether the command has failed, has destroyed its replicated volume, and has left the disk's files.
    pub fn has_destroyed_volume(&self, host: &Host) -> bool {
        let (Some(id), true) = (self.id, self.is_taken_back) else { return false };
        let volume = Handle::of_id(id, host.options.clone());
        let Ok(Kind::Copies(replicated)) = volume.kind() else { return false };
        matches!(replicated.view(), Err(ManagerError::Views(ViewStoreError::Deleted { .. })))
    }

    /// Removes the folder or the empty copies of a volume whose creation was interrupted. Any other folder stays.
    pub fn remove_half_made_volume(&self, host: &Host) -> Result<(), DiskError> {
        if let Some(id) = self.id {
            let parent = self.parent.map(|parent| Handle::of_id(parent, host.options.clone()));
            let members = match &parent {
                Some(parent) if self.members.is_empty() => members_of(parent),
                _ => self.members.clone(),
            };
            // The settings and the key are written before any copy is made.
            if let Ok(disk) = host.read_disk(&self.name)
                && let Ok(volume) = host.volume_of(&disk)
                && let Err(error) = discard_empty_copies(&volume, &members)
            {
                log::warn!("volume {volume} may have left empty copies: {error}");
            }
            // The command may have ended before it had stored its hold.
            if let Some(parent) = parent
                && let Err(error) = parent.catalog().and_then(|mut catalog| gc::drop_hold(&mut *catalog, id))
            {
                log::debug!("no hold of volume {id} is dropped: {error}");
            }
            return Ok(());
        }
        let dir = self.folder(host);
        if !is_half_made(&dir) {
            return Ok(());
        }
        crash::point();
        remove_half_made(&dir).map_err(|source| DiskError::Remove { path: dir, source })
    }

    /// Records that the volume is whole.
    pub fn note_volume(&mut self, host: &Host) -> Result<(), DiskError> {
        self.has_volume = true;
        host.journal().store_creation(self)
    }

    /// Where the volume is.
    pub(crate) fn place(&self, host: &Host) -> Place {
        self.id.map_or_else(|| Place::Folder(self.folder(host)), Place::Copies)
    }

    /// Whether the disk's key is also kept in wrapped form. Fails for a replicated disk if the wrapping key cannot be read.
    pub fn wraps_key(&self, host: &Host) -> Result<bool, DiskError> {
        if self.id.is_some() {
            return Ok(WrappedKeys::open(&host.options)?.is_some());
        }
        Ok(matches!(wrapped_keys::ring_of(&host.options), Ok(Some(_))))
    }

    /// Stores the wrapped key of a disk that has its volume and its settings, and starts the service.
    pub fn serve(&self, host: &Host) -> Result<(), DiskError> {
        if self.wraps_key(host)? {
            let disk = host.read_disk(&self.name)?;
            crash::point();
            wrapped_keys::store_if_missing(&host.volume_of(&disk)?)?;
        }
        Ok(host.service(&self.name).enable_and_start()?)
    }
}

/// Whether a folder is the copy of a volume whose creation has ended. Until then no copy is in sync.
pub fn has_data(copy: &Path, id: Uuid) -> bool {
    matches!(recorded_view(copy, id), Ok(Some(view)) if view.in_sync().next().is_some())
}

/// The nodes of a replicated volume. Empty if its view cannot be read.
fn members_of(volume: &Handle) -> Vec<NewMember> {
    let Ok(Kind::Copies(replicated)) = volume.kind() else { return Vec::new() };
    replicated.view().map(|view| view.present().map(Member::as_new).collect()).unwrap_or_default()
}

fn find_in_folder(dir: &Path) -> Found {
    if disk_format::is_volume(dir) {
        return Found::Volume;
    }
    if !is_taken(dir) || is_half_made(dir) { Found::Nothing } else { Found::Other }
}

/// Whether a folder is empty, or has the draft of a first superblock and no data.
fn is_half_made(dir: &Path) -> bool {
    let Ok(mut entries) = fs::read_dir(dir) else { return false };
    if dir.is_symlink() || disk_format::is_volume(dir) || disk_format::is_interrupted(dir) {
        return false;
    }
    if entries.next().is_none() {
        return true;
    }
    let has_no_data = match dir.join("data").symlink_metadata() {
        Ok(data) => data.is_symlink() || data.blocks() == 0,
        Err(error) => error.kind() == io::ErrorKind::NotFound,
    };
    has_no_data && dir.join(SUPERBLOCK_DRAFT).exists()
}

/// The draft of the superblock goes last, so that the next try still recognizes the folder.
fn remove_half_made(dir: &Path) -> io::Result<()> {
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            fs::remove_dir_all(entry.path())?;
        } else if entry.file_name() != SUPERBLOCK_DRAFT {
            fs::remove_file(entry.path())?;
        }
    }
    fs::remove_dir_all(dir)?;
    sync_folder_of(dir)
}

/// The first file that the creation of a volume writes. Its last step renames that file.
const SUPERBLOCK_DRAFT: &str = "volume.json.new";

//! Makes a new volume of a backup. It has the key of the original, and an id of its own.
//!
//! The volume gets its name last, so an interrupted restore never looks like a disk. The same call goes on with it.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::Watching;
use crate::durable::{move_durably, remove_durably};
use crate::operations::Progress;
use crate::operations::create::{NewCopies, NewDisk, NewPlace, create};
use crate::operations::rename::rename;
use crate::{Handle, Kind, ManagerError, VolumeOptions};
use backup::{Backup, BackupError, BackupId, Piece};
use block_io::holes;
use crypto::xts::{Xts, XtsKey};
use disk_format::{LockMode, SectorSize, Store};
use model::{DiskName, FailureMode, NewMember};
use view_store::ViewStoreError;
use volume::image::Target;
use volume::{Creation, Volume};

/// The copies of a restored volume.
pub struct RestoredCopies<'a> {
    pub name: &'a DiskName,
    pub members: &'a [NewMember],
    /// `None` for the default.
    pub failure_mode: Option<FailureMode>,
}

/// Restores a backup into the new folder `dir`.
pub fn restore_folder(
    backup: &Backup<'_>,
    dir: &Path,
    key: XtsKey,
    progress: &mut dyn Progress,
) -> Result<(), ManagerError> {
    let refusal = |reason: String| ManagerError::NotRestored { place: dir.display().to_string(), reason };
    backup.manifest.check_key(&key)?;
    if dir.symlink_metadata().is_ok() {
        return Err(refusal("it exists already, and a restore overwrites nothing".to_owned()));
    }
    let Some(name) = dir.file_name() else { return Err(refusal("name a new directory".to_owned())) };
    let draft = dir.with_file_name(format!(".{}.restoring", name.display()));
    remove_draft(&draft)?;
    let size_bytes = backup.manifest.snapshot.size_bytes;
    Volume::create(&draft, Creation { size_bytes, sector_size: sector_size(backup)?, device: None }, Some(&key))?;
    let volume = Handle::of_folder(draft.clone(), VolumeOptions::default()).with_key(Some(key));
    if let Err(error) = write_with_same_key(backup, &volume, progress) {
        remove_draft(&draft)?;
        return Err(refusal(error.to_string()));
    }
    move_durably(&draft, dir).map_err(|error| refusal(error.to_string()))
}

/// Removes the folder of an interrupted restore. Fails while another restore writes there.
fn remove_draft(draft: &Path) -> Result<(), ManagerError> {
    let _lock = if disk_format::is_volume(draft) && draft.join("data").exists() {
        Some(Store::open(draft, LockMode::Exclusive)?)
    } else {
        None
    };
    match fs::remove_dir_all(draft) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed.map_err(|source| ManagerError::Open { path: draft.to_owned(), source }),
    }
}

/// Restores a backup into a new replicated volume, and returns the volume's id.
pub fn restore_copies(
    backup: &Backup<'_>,
    copies: &RestoredCopies<'_>,
    options: &VolumeOptions,
    progress: &mut dyn Progress,
) -> Result<Uuid, ManagerError> {
    let Some(key) = options.load_key(None)? else { return Err(ManagerError::usage("give the disk's key with --key")) };
    backup.manifest.check_key(&key)?;
    let path = options.root().join(format!(".{}.restoring", copies.name));
    let id = match Journal::interrupted(&path, backup, options)? {
        Some(id) => id,
        None => create_unnamed(backup, copies, &path, options)?,
    };
    let volume = Handle::of_id(id, options.clone()).with_key(Some(key));
    let finished =
        write_with_same_key(backup, &volume, progress).and_then(|()| rename(&volume, Path::new(copies.name.as_str())));
    finished.map_err(|error| ManagerError::NotRestored {
        place: copies.name.to_string(),
        reason: format!("{error}. Give the same command again, or give up with `sealblk volume delete {id}`"),
    })?;
    remove_durably(&path).map_err(|source| ManagerError::Open { path, source })?;
    Ok(id)
}

fn create_unnamed(
    backup: &Backup<'_>,
    copies: &RestoredCopies<'_>,
    journal: &Path,
    options: &VolumeOptions,
) -> Result<Uuid, ManagerError> {
    let id = Uuid::new_v4();
    let record = serde_json::to_vec(&Journal { volume: id, backup: backup.manifest.id }).expect("two strings");
    fs::write(journal, record).map_err(|source| ManagerError::Open { path: PathBuf::from(journal), source })?;
    let RestoredCopies { members, failure_mode, .. } = *copies;
    let new = NewDisk {
        size_bytes: Some(backup.manifest.snapshot.size_bytes),
        sector_size: Some(sector_size(backup)?),
        image: None,
        place: NewPlace::Copies(NewCopies { id, name: None, members, failure_mode, lease: None, writers: &[] }),
    };
    create(&new, options.clone())?;
    Ok(id)
}

/// The record of a restore into copies that has not ended. If it is lost, a volume without a name is left over.
#[derive(Serialize, Deserialize)]
struct Journal {
    volume: Uuid,
    backup: BackupId,
}

impl Journal {
    /// The volume of an interrupted restore of this backup. It has nothing but pieces of the backup.
    fn interrupted(path: &Path, backup: &Backup<'_>, options: &VolumeOptions) -> Result<Option<Uuid>, ManagerError> {
        let Ok(record) = fs::read(path) else { return Ok(None) };
        let Ok(journal) = serde_json::from_slice::<Journal>(&record) else { return Ok(None) };
        let volume = Handle::of_id(journal.volume, options.clone());
        let Kind::Copies(replicated) = volume.kind()? else { return Ok(None) };
        match replicated.view() {
            Err(ManagerError::Views(ViewStoreError::NotFound { .. } | ViewStoreError::Deleted { .. })) => Ok(None),
            Err(error) => Err(error),
            // That restore has ended, and a machine may have used the volume since.
            Ok(view) if view.name.is_some() => Ok(None),
            // The creation has not ended.
            Ok(view) if view.in_sync().next().is_none() => Ok(None),
            Ok(_) if journal.backup == backup.manifest.id => Ok(Some(journal.volume)),
            Ok(_) => Err(ManagerError::usage(format!(
                "a restore of backup {} has begun under this name: name that backup, or run `sealblk volume delete {}`",
                journal.backup, journal.volume
            ))),
        }
    }
}

fn sector_size(backup: &Backup<'_>) -> Result<SectorSize, ManagerError> {
    let size = SectorSize::try_from(backup.manifest.disk.sector_size_bytes);
    size.map_err(|error| ManagerError::Volume(error.into()))
}

/// Writes all pieces of a backup into a new volume that has the backup's key, durably.
fn write_with_same_key(backup: &Backup<'_>, volume: &Handle, progress: &mut dyn Progress) -> Result<(), ManagerError> {
    let key = volume.key()?.expect("the handle was made with the backup's key");
    let finished = volume.write_content(|claimed| write_pieces(backup, key, claimed.content(), progress))?;
    finished.outcome?;
    Ok(finished.released.map_err(BackupError::Disk)?)
}

/// Decrypts all pieces of a backup with its `key`, and writes them to a new volume, which may have another key.
pub fn write_pieces(
    backup: &Backup<'_>,
    key: &XtsKey,
    content: &mut dyn Target,
    progress: &mut dyn Progress,
) -> Result<(), ManagerError> {
    backup.manifest.check_key(key)?;
    let cipher = Xts::new(key).map_err(|error| BackupError::Disk(io::Error::other(error)))?;
    let sector_bytes = sector_size(backup)?.bytes() as usize;
    backup.read(&mut Watching(progress), |piece| {
        let Piece { offset, ciphertext: mut sectors } = piece;
        decrypt(&cipher, sector_bytes, offset, &mut sectors);
        content.write(offset, &mut sectors)?;
        content.start_write_back(offset..offset + sectors.len() as u64)
    })?;
    Ok(content.sync().map_err(BackupError::Disk)?)
}

/// Decrypts sectors in place. A sector of zeros is a hole, and stays as it is.
fn decrypt(cipher: &Xts, sector_bytes: usize, offset: u64, sectors: &mut [u8]) {
    let runs: Vec<holes::Run> = holes::runs(sectors, sector_bytes).filter(|run| !run.hole).collect();
    for run in runs {
        let first_sector = (offset + run.range.start as u64) / sector_bytes as u64;
        cipher.decrypt(&mut sectors[run.range], sector_bytes, first_sector);
    }
}

//! Makes a new volume of a backup. It has the key of the original, and an id of its own.
//!
//! The volume gets its name last, so an interrupted restore never looks like a disk. The same call goes on with it.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::{Bookmark, Filling};
use crate::operations::Watcher;
use crate::operations::create::{NewCopies, NewDisk, NewPlace, create, discard_empty_copies};
use crate::operations::rename::rename;
use crate::{Handle, Kind, ManagerError, VolumeOptions};
use backup::{Backup, BackupError, BackupId, LostRanges, OnDamage};
use crypto::xts::XtsKey;
use disk_format::{LockMode, SectorSize, StateFile, StateKind, Store};
use model::{DiskName, DriveClass, FailureMode, NewMember};
use process::durable::move_durably;
use view_store::ViewStoreError;
use volume::{Creation, Volume};

/// The copies of a restored volume.
pub struct RestoredCopies<'a> {
    pub name: &'a DiskName,
    pub members: &'a [NewMember],
    pub class: &'a DriveClass,
    /// `None` for the default.
    pub failure_mode: Option<FailureMode>,
}

/// The outcome of a restore into copies.
pub struct RestoredVolume {
    pub id: Uuid,
    pub lost: LostRanges,
}

/// Restores a backup into the new folder `dir`.
pub fn restore_folder(
    backup: &Backup<'_>,
    dir: &Path,
    key: XtsKey,
    on_damage: OnDamage,
    progress: &mut dyn Watcher,
) -> Result<LostRanges, ManagerError> {
    let refusal = |reason: String| ManagerError::NotRestored { place: dir.display().to_string(), reason };
    backup.manifest.check_key(&key)?;
    if dir.symlink_metadata().is_ok() {
        return Err(refusal("it exists already, and a restore overwrites nothing".to_owned()));
    }
    let Some(name) = dir.file_name() else { return Err(refusal("name a new directory".to_owned())) };
    let draft = dir.with_file_name(format!(".{}{UNFINISHED}", name.display()));
    let mut journal = Journal::of_draft(backup, &draft, &key)?;
    let volume = Handle::of_folder(draft.clone(), VolumeOptions::default()).with_key(Some(key));
    let mut filling = filling_of(backup, &volume, on_damage, dir)?;
    let lost = match filling.run(&mut journal, progress) {
        Ok(lost) => lost,
        // The other disks on this drive need the room.
        Err(ManagerError::Backup(BackupError::Disk(error))) if is_full(&error) => {
            remove_draft(&draft)?;
            filling.end();
            return Err(refusal(error.to_string()));
        }
        Err(error) => return Err(refusal(with_remedies(&error, &format!("rm -r {}", draft.display())))),
    };
    journal.remove()?;
    move_durably(&draft, dir).map_err(|error| refusal(error.to_string()))?;
    filling.end();
    Ok(lost)
}

/// A restore that runs, or was interrupted.
pub struct UnfinishedRestore {
    /// The name that the volume is to get.
    pub name: String,
    /// The command that deletes what is restored so far.
    pub removal: String,
}

/// Finds the unfinished restores whose volumes or journals are in a directory.
pub fn unfinished_restores(dir: &Path) -> Vec<UnfinishedRestore> {
    let restore_at = |path: PathBuf| {
        let name: DiskName = final_name(&path)?.parse().ok()?;
        if path.is_dir() {
            return Some(UnfinishedRestore { name: name.to_string(), removal: format!("rm -r {}", path.display()) });
        }
        let record = Journal::file(&path).read()?;
        let removal = format!("sealblk volume delete {}; rm {}", record.volume, path.display());
        Some(UnfinishedRestore { name: name.to_string(), removal })
    };
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    entries.filter_map(|entry| restore_at(entry.path())).collect()
}

/// Whether a folder is the draft of a restore, which has only some of the data.
pub fn is_restore_draft(dir: &Path) -> bool {
    final_name(dir).is_some()
}

/// The name that the volume of a draft or journal is to get.
fn final_name(path: &Path) -> Option<&str> {
    path.file_name()?.to_str()?.strip_prefix('.')?.strip_suffix(UNFINISHED)
}

fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

/// The text of a failure, and the ways on. `removal` is the command that deletes what is restored so far.
fn with_remedies(error: &ManagerError, removal: &str) -> String {
    let way_on = match error {
        ManagerError::Backup(BackupError::Stopped) => return format!("{error}, or give up with `{removal}`"),
        ManagerError::Backup(error) if error.is_damage() => "Add --partial to restore all that is whole",
        ManagerError::Backup(BackupError::Unreadable { .. }) => {
            "Give the same command again, with --partial if this lasts"
        }
        _ => "Give the same command again",
    };
    format!("{error}. {way_on}, or give up with `{removal}`")
}

/// Prepares the writing of a backup into a volume that has the backup's key. `place` is where the restore is made.
fn filling_of<'a>(
    backup: &'a Backup<'a>,
    volume: &'a Handle,
    on_damage: OnDamage,
    place: &Path,
) -> Result<Filling<'a>, ManagerError> {
    let key = volume.key()?.expect("the handle was made with the backup's key");
    let place = std::path::absolute(place).unwrap_or_else(|_| place.to_owned());
    let destination = format!("{} {}", super::home::host_name(), place.display());
    Ok(Filling::new(backup, key, volume, on_damage, &destination))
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

/// Restores a backup into a new replicated volume.
pub fn restore_copies(
    backup: &Backup<'_>,
    copies: &RestoredCopies<'_>,
    options: &VolumeOptions,
    on_damage: OnDamage,
    progress: &mut dyn Watcher,
) -> Result<RestoredVolume, ManagerError> {
    let Some(key) = options.load_key(None)? else { return Err(ManagerError::usage("give the disk's key with --key")) };
    backup.manifest.check_key(&key)?;
    let path = options.root().join(format!(".{}{UNFINISHED}", copies.name));
    let mut journal = match Journal::of_interrupted_copies(&path, backup, options)? {
        Some(journal) => journal,
        None => create_unnamed(backup, copies, &path, options)?,
    };
    let id = journal.record.volume;
    let volume = Handle::of_id(id, options.clone()).with_key(Some(key));
    let failed = |error| ManagerError::NotRestored {
        place: copies.name.to_string(),
        reason: with_remedies(&error, &format!("sealblk volume delete {id}")),
    };
    let mut filling = filling_of(backup, &volume, on_damage, &path)?;
    let lost = filling.run(&mut journal, progress).map_err(failed)?;
    rename(&volume, Path::new(copies.name.as_str())).map_err(failed)?;
    journal.remove()?;
    filling.end();
    Ok(RestoredVolume { id, lost })
}

fn create_unnamed(
    backup: &Backup<'_>,
    copies: &RestoredCopies<'_>,
    path: &Path,
    options: &VolumeOptions,
) -> Result<Journal, ManagerError> {
    let id = Uuid::new_v4();
    let journal = Journal::begin(path, id, backup, copies.members)?;
    let _creating = journal.lock();
    let RestoredCopies { members, failure_mode, .. } = *copies;
    let new = NewDisk {
        size_bytes: Some(backup.manifest.snapshot.size_bytes),
        sector_size: Some(sector_size(backup)?),
        image: None,
        place: NewPlace::Copies(NewCopies {
            id,
            name: None,
            members,
            class: copies.class.clone(),
            failure_mode,
            lease: None,
            writers: &[],
        }),
    };
    create(&new, options.clone())?;
    Ok(journal)
}

/// The file that describes a restore that has not ended. If it is lost, a volume without a name is left over.
struct Journal {
    path: PathBuf,
    record: Record,
}

#[derive(Serialize, Deserialize)]
struct Record {
    /// The new volume. It has nothing but pieces of the backup.
    volume: Uuid,
    backup: BackupId,
    /// The volume durably has all pieces before this offset.
    #[serde(default)]
    done_offset: u64,
    /// The nodes that were asked for copies.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    members: Vec<NewMember>,
}

impl Journal {
    fn begin(path: &Path, volume: Uuid, backup: &Backup<'_>, members: &[NewMember]) -> Result<Journal, ManagerError> {
        let record = Record { volume, backup: backup.manifest.id, done_offset: 0, members: members.to_vec() };
        let journal = Journal { path: path.to_owned(), record };
        journal.write().map_err(|source| ManagerError::Open { path: path.to_owned(), source })?;
        Ok(journal)
    }

    fn load(path: &Path) -> Option<Journal> {
        let record = Journal::file(path).read()?;
        Some(Journal { path: path.to_owned(), record })
    }

    /// The journal of the volume in the folder `draft`. Makes a new volume there, unless an interrupted restore of this
    /// backup has left one.
    fn of_draft(backup: &Backup<'_>, draft: &Path, key: &XtsKey) -> Result<Journal, ManagerError> {
        let path = draft.join("restore.json");
        if let Some(journal) = Journal::load(&path)
            && journal.record.backup == backup.manifest.id
            && disk_format::read_superblock(draft).is_ok_and(|superblock| superblock.id == journal.record.volume)
        {
            return Ok(journal);
        }
        if let Some(other) = Journal::load(&path).filter(|journal| journal.record.backup != backup.manifest.id) {
            log::warn!("the interrupted restore was of backup {}, so this one begins anew", other.record.backup);
        }
        remove_draft(draft)?;
        let size_bytes = backup.manifest.snapshot.size_bytes;
        Volume::create(draft, Creation { size_bytes, sector_size: sector_size(backup)?, device: None }, Some(key))?;
        Journal::begin(&path, disk_format::read_superblock(draft)?.id, backup, &[])
    }

    /// The journal of an interrupted restore of this backup into copies.
    fn of_interrupted_copies(
        path: &Path,
        backup: &Backup<'_>,
        options: &VolumeOptions,
    ) -> Result<Option<Journal>, ManagerError> {
        let Some(journal) = Journal::load(path) else { return Ok(None) };
        let record = &journal.record;
        let volume = Handle::of_id(record.volume, options.clone());
        let Kind::Copies(replicated) = volume.kind()? else { return Ok(None) };
        match replicated.view() {
            Err(ManagerError::Views(ViewStoreError::NotFound { .. })) => {
                if journal.lock().is_some()
                    && let Err(error) = discard_empty_copies(&volume, &record.members)
                {
                    log::warn!("volume {volume} may have left empty copies: {error}");
                }
                Ok(None)
            }
            Err(ManagerError::Views(ViewStoreError::Deleted { .. })) => Ok(None),
            Err(error) => Err(error),
            // That restore has ended, and a machine may have used the volume since.
            Ok(view) if view.name.is_some() => Ok(None),
            // The creation has not ended.
            Ok(view) if view.in_sync().next().is_none() => Ok(None),
            Ok(_) if record.backup == backup.manifest.id => Ok(Some(journal)),
            Ok(_) => Err(ManagerError::usage(format!(
                "a restore of backup {} has begun under this name: name that backup, or run `sealblk volume delete {}`",
                record.backup, record.volume
            ))),
        }
    }

    /// Takes the lock that a restore holds while it creates its volume. `None` if another restore has that lock.
    fn lock(&self) -> Option<fs::File> {
        let file = fs::File::open(&self.path).ok()?;
        file.try_lock().ok()?;
        Some(file)
    }

    fn file(path: &Path) -> StateFile<Record> {
        StateFile::new(path.to_owned(), StateKind::DurableReport)
    }

    fn write(&self) -> io::Result<()> {
        Journal::file(&self.path).write(&self.record)
    }

    fn remove(self) -> Result<(), ManagerError> {
        let removed = Journal::file(&self.path).remove();
        removed.map_err(|source| ManagerError::Open { path: self.path, source })
    }
}

impl Bookmark for Journal {
    type Error = ManagerError;

    fn read(&mut self) -> Result<u64, ManagerError> {
        Ok(self.record.done_offset)
    }

    fn store(&mut self, offset: u64) -> Result<(), ManagerError> {
        self.record.done_offset = offset;
        self.write().map_err(|source| ManagerError::Open { path: self.path.clone(), source })
    }
}

pub(super) fn sector_size(backup: &Backup<'_>) -> Result<SectorSize, ManagerError> {
    let size = SectorSize::try_from(backup.manifest.disk.sector_size_bytes);
    size.map_err(|error| ManagerError::Volume(error.into()))
}

/// The suffix of the hidden draft or journal of a restore.
const UNFINISHED: &str = ".restoring";

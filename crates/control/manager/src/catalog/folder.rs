//! The catalog of a volume in one folder: the file `volume.json`, and a file for each hold.
//!
//! A volume that is deleted while it has holds moves to a [hidden folder](disk_format::kept_folder) beside its own, so
//! that its name is free. A volume without holds is marked as deleted where it is.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use uuid::Uuid;

use super::{Catalog, Destroyed, Life, Need, Obstacle, ParentLink, ParentRecord, Record, Role, SnapshotRecord};
use crate::ManagerError;
use crate::folder_snapshots::delete_anywhere;
use admin::snapshots::SnapshotEdit;
use disk_format::holds::{Hold, HoldFolder};
use disk_format::{FolderRecord, StoreError, kept_folder};
use model::Origin;
use process::durable::sync_folder;
use process::wait;

/// The [`Catalog`] of a volume in one folder.
pub struct FolderCatalog {
    /// The folder that the volume had. Another process may move the volume to its hidden folder at any time.
    place: PathBuf,
    /// The volume's id, once it is known. From then on another volume in the same folder is left alone.
    id: Option<Uuid>,
}

/// A volume's record, and the folder in which it was found.
pub(super) struct Found {
    pub dir: PathBuf,
    pub record: FolderRecord,
}

impl FolderCatalog {
    /// The catalog of the volume that is in `dir`.
    pub fn new(dir: &Path) -> FolderCatalog {
        FolderCatalog { place: dir.to_owned(), id: None }
    }

    /// The catalog of the volume with this id, which is in the folder `place` or was deleted from there.
    pub fn of_volume(place: &Path, id: Uuid) -> FolderCatalog {
        FolderCatalog { place: place.to_owned(), id: Some(id) }
    }

    /// Whether the volume in `dir` is deleted, and stays for its clones.
    pub fn is_kept(dir: &Path) -> bool {
        match disk_format::read_superblock(dir) {
            Ok(superblock) => is_kept_folder(dir, superblock.id),
            Err(_) => false,
        }
    }

    /// Finds the folder in which the volume is now.
    fn find(&mut self) -> Result<Option<Found>, StoreError> {
        if let Some(id) = self.id {
            return find(&self.place, id);
        }
        let found = read(&self.place)?;
        self.id = found.as_ref().map(|found| found.record.id);
        Ok(found)
    }

    fn dir(&mut self) -> Result<Option<PathBuf>, StoreError> {
        Ok(self.find()?.map(|found| found.dir))
    }

    /// The volume's folder, for a change that needs the volume.
    fn existing_dir(&mut self) -> Result<PathBuf, StoreError> {
        self.dir()?.ok_or_else(|| StoreError::not_a_volume(&self.place))
    }

    /// Does `work` in the volume's folder, and again if a deletion has moved the folder meanwhile.
    fn in_folder<T>(&mut self, work: impl Fn(&Path) -> Result<T, StoreError>) -> Result<Option<T>, StoreError> {
        while let Some(dir) = self.dir()? {
            let result = work(&dir);
            if self.dir()?.as_ref() == Some(&dir) {
                return result.map(Some);
            }
        }
        Ok(None)
    }

    /// Removes the holds that must not keep the volume in `dir` from being deleted. They would make the deletion move the
    /// folder, which a mount point cannot.
    fn remove_void_holds(&mut self, dir: &Path) -> Result<(), ManagerError> {
        for hold in self.holds()? {
            if self.need(&hold) == Need::Over || has_come_with_backup(&hold, dir) {
                self.remove_hold(hold.clone)?;
            }
        }
        Ok(())
    }
}

impl Catalog for FolderCatalog {
    fn label(&self) -> String {
        self.kept_folder().unwrap_or_else(|| self.place.clone()).display().to_string()
    }

    fn record(&mut self) -> Result<Option<Record>, ManagerError> {
        let Some(Found { dir, record }) = self.find()? else { return Ok(None) };
        let mut snapshots: Vec<_> = record.layers.snapshots().iter().map(SnapshotRecord::taken).collect();
        let mut life = Life::Live;
        if record.is_marked_deleted {
            life = Life::Deleted;
            snapshots.clear();
        } else if is_kept_folder(&dir, record.id) {
            life = Life::Deleted;
            for snapshot in &mut snapshots {
                snapshot.role = Role::Hidden;
            }
        }
        let mut parent = None;
        if let Some(origin) = record.layers.origin()
            && origin.parent().is_some()
        {
            parent = Some(ParentRecord { is_filled: is_durably_filled(origin, &dir) });
        }
        Ok(Some(Record { id: record.id, life, snapshots, may_get_snapshots_back: false, parent }))
    }

    fn holds(&mut self) -> Result<Vec<Hold>, ManagerError> {
        let holds = self.in_folder(|dir| HoldFolder::of(dir).list())?;
        Ok(holds.unwrap_or_default())
    }

    fn need(&self, hold: &Hold) -> Need {
        let Some(place) = &hold.place else { return Need::NotFound };
        let clone = match find(Path::new(place), hold.clone) {
            Ok(Some(clone)) => clone,
            Ok(None) => return Need::NotFound,
            Err(_) => return Need::Unknown,
        };
        let Some(origin) = clone.record.layers.origin() else { return Need::Over };
        if clone.record.is_marked_deleted || is_durably_filled(origin, &clone.dir) {
            return Need::Over;
        }
        Need::Unfilled { name: None, filled_bytes: origin.filled_bytes }
    }

    fn add_hold(&mut self, hold: &Hold) -> Result<(), ManagerError> {
        let dir = self.existing_dir()?;
        Ok(HoldFolder::of(&dir).add(hold)?)
    }

    fn remove_hold(&mut self, clone: Uuid) -> Result<(), ManagerError> {
        self.in_folder(|dir| HoldFolder::of(dir).remove(clone))?;
        Ok(())
    }

    fn delete_snapshot(&mut self, edit: &SnapshotEdit) -> Result<(), ManagerError> {
        let dir = self.existing_dir()?;
        delete_anywhere(&dir, edit)
    }

    fn mark_deleted(&mut self) -> Result<(), ManagerError> {
        let dir = self.existing_dir()?;
        self.remove_void_holds(&dir)?;
        match disk_format::mark_deleted(&dir) {
            Err(StoreError::Held { .. }) if !FolderCatalog::is_kept(&dir) => {
                self.place = disk_format::keep_for_clones(&dir)?;
                Ok(())
            }
            marked => Ok(marked?),
        }
    }

    fn destroy(&mut self) -> Result<Destroyed, ManagerError> {
        let deadline = Instant::now() + PATIENCE;
        while let Some(Found { dir, record }) = self.find()? {
            let marked = if record.is_marked_deleted { Ok(()) } else { disk_format::mark_deleted(&dir) };
            match marked.and_then(|()| disk_format::finish_deletion(&dir)) {
                Ok(is_folder_gone) => return Ok(Destroyed { nodes: Vec::new(), folder_stays: !is_folder_gone }),
                // The hold is that of a clone that is about to be refused. Its process then destroys the volume.
                Err(StoreError::Held { .. }) => return Err(Obstacle::Busy.into()),
                // The processes of two clones that end together keep each other out, so each waits for a random time.
                Err(StoreError::Open { .. } | StoreError::InUse { .. }) if Instant::now() < deadline => {
                    let milliseconds = Uuid::new_v4().as_bytes()[0];
                    wait::pause(Duration::from_millis(milliseconds.into()));
                }
                // Another process was faster.
                Err(_) if self.find()?.is_none() => break,
                Err(error) => return Err(error.into()),
            }
        }
        Ok(Destroyed::default())
    }

    fn parent(&mut self) -> Result<Option<Box<dyn Catalog + '_>>, ManagerError> {
        let Some(dir) = self.dir()? else { return Ok(None) };
        let Some(link) = ParentLink::of(&dir) else { return Ok(None) };
        let Some(parent) = link.catalog() else { return Ok(None) };
        Ok(Some(Box::new(parent)))
    }

    fn kept_folder(&self) -> Option<PathBuf> {
        let found = find(&self.place, self.id?).ok()??;
        if is_kept_folder(&found.dir, found.record.id) { Some(found.dir) } else { None }
    }
}

/// Finds the volume with this id in the folder `place`, or in the hidden folder to which a deletion moves it.
pub(super) fn find(place: &Path, id: Uuid) -> Result<Option<Found>, StoreError> {
    let mut result = Ok(None);
    for dir in [place.to_owned(), kept_folder(place, id)] {
        match read(&dir) {
            Ok(Some(found)) if found.record.id == id => return Ok(Some(found)),
            Ok(_) => {}
            // The unreadable folder may belong to a later volume of the same name.
            Err(error) => result = Err(error),
        }
    }
    result
}

/// Reads the record in `dir`, if the folder has one.
fn read(dir: &Path) -> Result<Option<Found>, StoreError> {
    match FolderRecord::read(dir) {
        Ok(record) => Ok(Some(Found { dir: dir.to_owned(), record })),
        Err(StoreError::NotAVolume { .. }) => Ok(None),
        Err(error) => Err(error),
    }
}

/// Whether the clone of a hold reads another folder than `dir`, so that `dir` is a backup of the clone's parent. Such a
/// hold counts until the backup is deleted, as the backup may be restored.
fn has_come_with_backup(hold: &Hold, dir: &Path) -> bool {
    let Some(place) = &hold.place else { return false };
    let Ok(Some(clone)) = find(Path::new(place), hold.clone) else { return false };
    ParentLink::of(&clone.dir).is_some_and(|link| link.leads_elsewhere_than(dir))
}

/// Whether `dir` is the hidden folder of the deleted volume with this id. A link of that name is not.
fn is_kept_folder(dir: &Path, id: Uuid) -> bool {
    let dir = dir.canonicalize().unwrap_or_else(|_| dir.to_owned());
    kept_folder(&dir, id) == dir
}

/// Whether a clone is filled, and stays so after a power loss. Its process may have died before it synced the record.
fn is_durably_filled(origin: &Origin, dir: &Path) -> bool {
    origin.is_filled() && sync_folder(dir).is_ok()
}

/// How long a destruction waits for other processes to close the volume.
const PATIENCE: Duration = Duration::from_secs(10);

//! The world of volumes in one folder.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use uuid::Uuid;

use super::turns::Process;
use super::world::{
    Content, FILL_RATE, Outcome, SIZE_BYTES, SnapshotId, Stored, World, key, read_content, write_content,
};
use crate::catalog::{Catalog, Destroyed, FolderCatalog, Need, ParentLink, Record};
use crate::collect::collect_or_warn;
use crate::folder_clone::NewClone;
use crate::folder_snapshots::Locked;
use crate::{ManagerError, delete};
use admin::snapshots::{SnapshotEdit, Snapshots};
use disk_format::holds::Hold;
use disk_format::layers::{merge_at_rest, read_list};
use disk_format::{LockMode, SectorSize, Store, kept_folder};
use volume::attachment::Attachment;
use volume::image::content::Served;
use volume::origin::{NewOrigin, fill};
use volume::snapshot::SnapshotContent;
use volume::{Creation, Volume};

/// Volumes in folders that are named by their ids.
pub struct Folders {
    root: tempfile::TempDir,
}

impl Folders {
    pub fn new() -> Folders {
        Folders { root: tempfile::tempdir().unwrap() }
    }

    fn dir(&self, id: Uuid) -> PathBuf {
        self.root.path().canonicalize().unwrap().join(id.to_string())
    }

    /// Opens a volume as for a guest.
    fn attach(&self, process: &Process, id: Uuid) -> Outcome<Arc<Attachment>> {
        process.await_turn();
        let volume = Arc::new(Volume::open(&self.dir(id), Some(&key(id)), LockMode::Exclusive)?);
        let (engine, _) = volume.suitable_engine();
        Ok(Arc::new(Attachment::new(volume, engine, false)?))
    }

    fn open_snapshot(&self, process: &Process, snapshot: &SnapshotId) -> Outcome<SnapshotContent> {
        process.await_turn();
        Ok(SnapshotContent::in_folder(&self.dir(snapshot.volume), &snapshot.name, Some(&key(snapshot.volume)))?)
    }
}

impl World for Folders {
    fn create(&self, process: &Process, id: Uuid, parent: Option<&SnapshotId>) -> Outcome<()> {
        let creation = Creation { size_bytes: SIZE_BYTES, sector_size: SectorSize::Bytes512, device: None };
        let Some(parent) = parent else {
            Store::create(&self.dir(id), &Volume::plan_as(id, creation, Some(&key(id)))?, None)?;
            return Ok(());
        };
        let content = self.open_snapshot(process, parent)?;
        let origin = NewOrigin::of_snapshot(&content, key(parent.volume), "parent", None);
        let clone = NewClone { dir: &self.dir(id), id, creation, key: Some(&key(id)), origin: &origin };
        Ok(clone.create_held(&mut *self.catalog(process, parent.volume))?)
    }

    fn discard(&self, _: Uuid) {}

    fn change(&self, process: &Process, snapshot: &SnapshotId, old: &Content, new: &Content) -> Outcome<()> {
        let attachment = self.attach(process, snapshot.volume)?;
        let volume = attachment.volume().clone();
        write_content(&mut Served::new(attachment.clone()).unwrap(), old, new);
        attachment.flush().unwrap();
        drop(attachment);
        Locked(volume.store().unwrap()).edit(&SnapshotEdit::Take(snapshot.name.clone())).unwrap();
        Ok(())
    }

    fn read(&self, process: &Process, id: Uuid) -> Outcome<Content> {
        let mut content = Served::impatient(self.attach(process, id)?).unwrap();
        Ok(read_content(&mut content).unwrap())
    }

    fn read_snapshot(&self, process: &Process, snapshot: &SnapshotId) -> Outcome<Content> {
        read_content(&mut self.open_snapshot(process, snapshot)?)
    }

    fn fill(&self, process: &Process, id: Uuid) -> Outcome<()> {
        let attachment = self.attach(process, id)?;
        let link = ParentLink::of(&self.dir(id));
        if let (Some(origin), Some(link)) = (attachment.volume().origin(), link.clone()) {
            let process = process.clone();
            origin.set_release(Box::new(move |_, _| process.change(|| link.release()).map_err(io::Error::other)));
        }
        fill(&attachment, FILL_RATE, &mut |_| ())?;
        drop(attachment);
        if let Some(parent) = link.and_then(|link| link.catalog()) {
            collect_or_warn(&mut InTurn { process: process.clone(), catalog: Box::new(parent) });
        }
        // The process that serves a volume merges the filled layer in the background.
        merge_at_rest(&Store::open_unused(&self.dir(id))?, &|| false)?;
        Ok(())
    }

    fn delete_snapshot(&self, process: &Process, snapshot: &SnapshotId) -> Outcome<()> {
        Ok(delete::delete_snapshot(&mut *self.catalog(process, snapshot.volume), &snapshot.name)?)
    }

    fn catalog(&self, process: &Process, id: Uuid) -> Box<dyn Catalog> {
        let catalog = Box::new(FolderCatalog::of_volume(&self.dir(id), id));
        Box::new(InTurn { process: process.clone(), catalog })
    }

    fn stored(&self, id: Uuid) -> Option<Stored> {
        let dir = self.dir(id);
        let (list, is_usable) = match read_list(&dir) {
            Ok(list) => (list, true),
            Err(_) => (read_list(&kept_folder(&dir, id)).ok()?, false),
        };
        Some(Stored { is_usable, snapshots: list.snapshots(), origin: list.origin().cloned() })
    }

    fn folders(&self, id: Uuid) -> Vec<PathBuf> {
        let dir = self.dir(id);
        [kept_folder(&dir, id), dir].into_iter().filter(|dir| dir.exists()).collect()
    }

    fn copies(&self, _: Uuid) -> usize {
        1
    }
}

/// A catalog whose calls wait for the command's turn.
struct InTurn<'a> {
    process: Process,
    catalog: Box<dyn Catalog + 'a>,
}

impl Catalog for InTurn<'_> {
    fn label(&self) -> String {
        self.catalog.label()
    }

    fn record(&mut self) -> Result<Option<Record>, ManagerError> {
        self.process.await_turn();
        self.catalog.record()
    }

    fn holds(&mut self) -> Result<Vec<Hold>, ManagerError> {
        self.process.await_turn();
        self.catalog.holds()
    }

    fn need(&self, hold: &Hold) -> Need {
        self.process.await_turn();
        self.catalog.need(hold)
    }

    fn add_hold(&mut self, hold: &Hold) -> Result<(), ManagerError> {
        self.process.change(|| self.catalog.add_hold(hold))
    }

    fn remove_hold(&mut self, clone: Uuid) -> Result<(), ManagerError> {
        self.process.change(|| self.catalog.remove_hold(clone))
    }

    fn delete_snapshot(&mut self, edit: &SnapshotEdit) -> Result<(), ManagerError> {
        self.process.change(|| self.catalog.delete_snapshot(edit))
    }

    fn mark_deleted(&mut self) -> Result<(), ManagerError> {
        self.process.change(|| self.catalog.mark_deleted())
    }

    fn destroy(&mut self) -> Result<Destroyed, ManagerError> {
        self.process.change(|| self.catalog.destroy())
    }

    fn parent(&mut self) -> Result<Option<Box<dyn Catalog + '_>>, ManagerError> {
        let Some(catalog) = self.catalog.parent()? else { return Ok(None) };
        Ok(Some(Box::new(InTurn { process: self.process.clone(), catalog })))
    }
}

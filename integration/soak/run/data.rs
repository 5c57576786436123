//! Keeps track of the data that commands move between disks, snapshots, backups and images.

use std::collections::BTreeMap;
use std::fs;
use std::sync::{Arc, Mutex, MutexGuard};

use super::Run;
use crate::guest::{Guest, Order, SavedVm};
use crate::model::GROWTH_BYTES;
use crate::outcome::Failure;
use crate::step::{BackupAction, DiskAction, Name};
use support::content::{Content, Ledger, Version, Write};

/// The data of a disk, and the guest that changes it.
#[derive(Default)]
pub struct DiskData {
    pub ledger: Arc<Mutex<Ledger>>,
    pub guest: Option<Guest>,
    pub saved_vm: Option<SavedVm>,
    /// True from an I/O error that the manual allows until the disk is served anew.
    pub has_failed: bool,
    /// True while another host takes the disk from its guest.
    pub is_taken_over: bool,
    snapshots: BTreeMap<Name, SnapshotData>,
}

#[derive(Clone)]
struct SnapshotData {
    content: Content,
    saved_vm: Option<SavedVm>,
}

impl DiskData {
    pub fn end_failed_guest(&mut self) {
        self.guest = None;
        self.has_failed = true;
        self.ledger().doubt_unflushed();
    }

    fn new(content: Content) -> DiskData {
        DiskData { ledger: Arc::new(Mutex::new(Ledger::new(content))), ..DiskData::default() }
    }

    pub fn ledger(&self) -> MutexGuard<'_, Ledger> {
        self.ledger.lock().unwrap()
    }
}

impl Run<'_> {
    /// Does what has to come before the commands of an action.
    pub(super) fn prepare_data(&mut self, disk: &str, action: &DiskAction) {
        match action {
            DiskAction::Snapshot(_) | DiskAction::BackUp { .. } => self.data(disk).ledger().begin_capture(),
            DiskAction::TakeOver(_) => self.data(disk).is_taken_over = true,
            DiskAction::Import => {
                let write = self.write_image();
                *self.data(disk).ledger() = Ledger::new(Content::of(&write));
            }
            DiskAction::WriteMapped => {
                let writes = [self.write_image()];
                let mut ledger = self.data(disk).ledger();
                ledger.begin(&writes);
                ledger.acknowledge(&writes);
                ledger.flush();
            }
            _ => {}
        }
    }

    /// Notes what the commands of an action have done.
    pub(super) fn follow_disk_action(&mut self, disk: &str, action: &DiskAction) -> Result<(), Failure> {
        match action {
            DiskAction::Add { .. } => _ = self.disks.insert(disk.to_owned(), DiskData::default()),
            DiskAction::Clone { snapshot, name, .. } => {
                let content = self.data(disk).snapshots[snapshot].content.clone();
                self.disks.insert(name.clone(), DiskData::new(content));
            }
            DiskAction::Remove | DiskAction::Erase => _ = self.disks.remove(disk),
            DiskAction::Rename(name) => {
                let data = self.disks.remove(disk).expect("the disk");
                self.disks.insert(name.clone(), data);
            }
            DiskAction::TakeOver(_) => {
                let data = self.data(disk);
                data.guest = None;
                data.is_taken_over = false;
            }
            DiskAction::Grow => {
                let mut shape = self.model.disks[disk].shape;
                shape.size_bytes += GROWTH_BYTES;
                self.order(disk, Order::Grow(shape));
            }
            DiskAction::Snapshot(name) => {
                let data = self.data(disk);
                let content = data.ledger().end_capture();
                data.snapshots.insert(name.clone(), SnapshotData { content, saved_vm: data.saved_vm.clone() });
            }
            DiskAction::Revert { snapshot: name, .. } => {
                let data = self.data(disk);
                let snapshot = data.snapshots[name].clone();
                *data.ledger() = Ledger::new(snapshot.content);
                data.saved_vm = snapshot.saved_vm;
            }
            DiskAction::BackUp { name, .. } => {
                let content = self.data(disk).ledger().end_capture();
                self.backups.insert(name.clone(), content);
            }
            DiskAction::Export { snapshot } => self.check_export(disk, snapshot.as_deref())?,
            _ => {}
        }
        Ok(())
    }

    pub(super) fn follow_backup_action(&mut self, backup: &str, action: &BackupAction) {
        if let BackupAction::Restore { name, .. } = action {
            self.disks.insert(name.clone(), DiskData::new(self.backups[backup].clone()));
        }
    }

    pub(super) fn data(&mut self, disk: &str) -> &mut DiskData {
        self.disks.get_mut(disk).expect("the disk")
    }

    fn write_image(&self) -> Write {
        let write = Write { sectors: 0..IMAGE_SECTORS, version: Version::unique() };
        fs::write(self.site.image(), write.bytes()).expect("writing an image");
        write
    }

    fn check_export(&mut self, name: &str, snapshot: Option<&str>) -> Result<(), Failure> {
        let image = fs::read(self.site.image()).expect("the exported image");
        fs::remove_file(self.site.image()).expect("deleting the image");
        let place = snapshot.map_or_else(|| name.to_owned(), |snapshot| format!("{name}@{snapshot}"));
        let disk = &self.model.disks[name];
        let shape = snapshot.map_or(disk.shape, |snapshot| disk.snapshots[snapshot].shape);
        if image.len() as u64 != shape.size_bytes {
            return Err(Failure::Differs(format!("{place} has {} bytes, not {}", image.len(), shape.size_bytes)));
        }
        let data = self.data(name);
        let observed = match snapshot {
            Some(name) => data.snapshots.get_mut(name).expect("the snapshot").content.observe(0, &image).map(drop),
            None => data.ledger().observe(0, &image),
        };
        observed.map_err(|sector| Failure::WrongData { place: format!("the export of {place}"), sector })
    }
}

const IMAGE_SECTORS: u64 = 2560;

//! What the replica of a simulated host does with its drives, in the steps of `replication_io::replica`.

use std::num::NonZeroU32;

use uuid::Uuid;

use super::host::{Drive, Host, ROOT, StoredCopy};
use model::{DriveClass, DriveId, DriveName, DriveReport, View};
use replication_io::drive_choice;

/// An order to make the copy anew, on its way to the replica. It may outlive its writer.
pub struct RenewalOrder {
    pub view: View,
    pub from: usize,
    pub to: Option<usize>,
    /// The tick at which the replica carries the order out.
    pub due: u64,
}

/// The step of a renewal before which the replica is killed.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Crash {
    Unlinking,
    Linking,
    SettingAside,
}

impl Host {
    pub fn has_mounted_drives(&self) -> bool {
        self.drives.len() > 1
    }

    pub fn reports(&self) -> Vec<DriveReport> {
        self.drives.iter().enumerate().map(|(index, drive)| drive.report(index)).collect()
    }

    /// Makes the copy of a host that has none. Returns false if no drive takes it.
    pub fn create(&mut self, view: &View) -> bool {
        let Some(target) = self.choose(view) else { return false };
        self.install(StoredCopy::empty(view.clone()), target, None);
        true
    }

    /// Carries out an order to renew. Returns false if the replica refuses it.
    pub fn renew(&mut self, order: RenewalOrder, crash: Option<Crash>) -> bool {
        let is_seen = self.drive().is_sound() || self.replica.is_some();
        let is_late = self.drive().copy.as_ref().is_some_and(|copy| copy.view.number > order.view.number);
        if order.view.is_in_sync(&self.name) || self.place() != Some(order.from) || (is_seen && is_late) {
            return false;
        }
        let Some(target) = order.to.or_else(|| self.choose(&order.view)) else { return false };
        if !self.drives[target].is_sound() {
            return false;
        }
        if target == order.from {
            self.drives[target].set_aside();
        }
        self.install(StoredCopy::empty(order.view), target, crash);
        true
    }

    /// Puts an equal copy on the drive `to` in the place of that on `from`. Returns false if the replica refuses that.
    pub fn switch_to_mirror(&mut self, from: usize, to: usize, crash: Option<Crash>) -> bool {
        let is_free = self.drives[to].is_sound() && !self.drives[to].is_full && self.drives[to].copy.is_none();
        let can_switch = is_free && self.is_usable() && self.place() == Some(from);
        if !can_switch {
            return false;
        }
        let Some(copy) = self.copy().cloned() else { return false };
        self.install(copy, to, crash);
        true
    }

    /// Closes the copy, and removes the link to it.
    pub fn unlink(&mut self) {
        self.replica = None;
        self.link = None;
    }

    /// Runs `drive recall`.
    pub fn recall(&mut self, drive: usize, tag: NonZeroU32) {
        let copy = self.drives[drive].former.remove(&tag).unwrap();
        self.drives[drive].set_aside();
        self.install(copy, drive, None);
    }

    /// Makes the link agree with the folder on a mounted drive.
    pub fn tidy(&mut self, index: usize) {
        if !self.is_usable() || !self.drives[index].is_sound() {
            return;
        }
        match &self.drives[index].copy {
            None if self.link == Some(index) => self.link = None,
            Some(_) if self.place().is_none() => self.link = Some(index),
            Some(_) if self.place() != Some(index) => self.drives[index].set_aside(),
            _ => {}
        }
    }

    /// Chooses another drive than that of the present copy. A folder that is not tidied yet is in the way.
    fn choose(&self, view: &View) -> Option<usize> {
        let mut reports = self.reports();
        reports.retain(|report| Some(drive_index(report.id)) != self.place());
        let target = drive_index(drive_choice::choose(&reports, view)?.id);
        self.drives[target].copy.is_none().then_some(target)
    }

    /// Puts a folder in the place of the present copy.
    fn install(&mut self, copy: StoredCopy, target: usize, crash: Option<Crash>) {
        let from = self.place().filter(|from| *from != target);
        self.replica = None;
        if target != ROOT {
            self.drives[target].copy = Some(copy.clone());
        }
        if crash == Some(Crash::Unlinking) {
            return;
        }
        // One link replaces another at once, but a folder in the root and a link need two steps.
        self.drives[ROOT].set_aside();
        if target == ROOT {
            self.link = None;
        }
        if crash == Some(Crash::Linking) {
            return;
        }
        if target == ROOT {
            self.drives[ROOT].copy = Some(copy);
        } else {
            self.link = Some(target);
        }
        if let Some(from) = from
            && crash != Some(Crash::SettingAside)
            && self.drives[from].is_sound()
        {
            self.drives[from].set_aside();
        }
    }
}

impl Drive {
    fn report(&self, index: usize) -> DriveReport {
        let total_bytes = 1 << 30;
        let name = match index {
            ROOT => DriveName::Root,
            _ => DriveName::Mounted { class: DriveClass::default(), name: index.to_string() },
        };
        DriveReport {
            id: drive_id(index),
            name,
            state: self.state,
            fault: (!self.is_sound()).then(|| "fails".to_owned()),
            free_bytes: if self.is_full { 0 } else { total_bytes },
            total_bytes,
            ..DriveReport::default()
        }
    }

    pub fn set_aside(&mut self) {
        if let Some(copy) = self.copy.take() {
            let tag = self.former.last_key_value().map_or(NonZeroU32::MIN, |(last, _)| last.saturating_add(1));
            self.former.insert(tag, copy);
        }
    }
}

pub fn drive_id(index: usize) -> DriveId {
    DriveId(Uuid::from_u128(index as u128))
}

pub fn drive_index(id: DriveId) -> usize {
    id.0.as_u128() as usize
}

//! How each step changes the model.

use std::collections::{BTreeMap, BTreeSet};
use std::iter::zip;

use super::{Backup, DISK_BYTES, Disk, GROWTH_BYTES, Model, Origin, Shape, Snapshot, Vm, VolumeNumber};
use crate::step::{
    BackupAction, Class, DiskAction, DriveFault, Fault, GroupAction, HostAction, HostId, Mode, Release, Step, VmEvent,
};

impl Model {
    /// Takes a step that the model [allows](Model::allows).
    pub fn apply(&mut self, step: &Step) {
        self.begin(step);
        match step {
            Step::During { step, fault, .. } => {
                self.apply(step);
                self.apply_fault(fault);
            }
            Step::Wait { .. } | Step::Probe | Step::Audit => {}
            Step::Mend => self.faults.retain(|fault| matches!(fault, Fault::Drive { is: DriveFault::Dead, .. })),
            Step::Settle => {
                self.faults.clear();
                self.recent_faults.clear();
                self.is_syncing = false;
            }
            Step::Vm { disk, does } => self.disk_mut(disk).apply(*does),
            Step::Disk { disk, does } => self.apply_to_disk(disk, does),
            Step::Group { disks, does } => {
                self.has_groups |= matches!(does, GroupAction::BackUp(_));
                zip(disks, does.on_members()).for_each(|(disk, does)| self.apply_to_disk(disk, &does));
            }
            Step::Backup { backup, does } => self.apply_to_backup(backup, does),
            Step::Host { host, does } => self.apply_to_host(*host, *does),
            Step::Fault(fault) => self.apply_fault(fault),
        }
    }

    /// Notes what holds from the beginning of a step.
    pub fn begin(&mut self, step: &Step) {
        use DiskAction::*;
        use HostAction::*;
        self.is_syncing |= match step {
            Step::Disk { does, .. } => {
                let changes_copies = matches!(does, Replicate { .. } | SetCopies(_) | AddCopy | RemoveCopy | MoveCopy);
                changes_copies || matches!(does, SetClass(_) | RenewChecksums | RestoreView | Rekey | TakeOver(_))
            }
            Step::Host { does, .. } => {
                let moves_copies = matches!(does, Drain | Rejoin | DrainDrive | Rebalance);
                moves_copies || matches!(does, Install(_) | Reinstall | ChangeAddress | ReplaceAuthority)
            }
            _ => false,
        };
    }

    pub fn apply_fault(&mut self, fault: &Fault) {
        for disk in self.disks.values_mut() {
            if disk.has_connected_vm() && fault.switches_off(disk.host) {
                disk.vm = Vm::Off;
            }
        }
        // A command may have been a disk's writer.
        self.is_syncing |= *fault == Fault::KillCommand;
        self.faults.push(fault.clone());
        self.recent_faults.push(fault.clone());
    }

    fn apply_to_disk(&mut self, name: &str, action: &DiskAction) {
        match action {
            DiskAction::Add { host, members, sector_bytes } => {
                let shape = Shape { size_bytes: DISK_BYTES, sector_bytes: *sector_bytes };
                self.add_disk(name, *host, members.len(), shape);
            }
            DiskAction::Clone { snapshot, name: clone, class } => {
                let parent = self.disks[name].clone();
                self.add_disk(clone, parent.host, parent.copies, parent.snapshots[snapshot].shape);
                self.disk_mut(clone).class = *class;
                self.disk_mut(clone).origin = Some(Origin { copies_min: parent.copies_min() });
            }
            DiskAction::Remove => _ = self.disks.remove(name),
            DiskAction::Erase => {
                let disk = self.disks.remove(name).expect("the disk");
                self.backups.iter_mut().for_each(|backup| backup.is_erased |= backup.volume == disk.volume);
            }
            DiskAction::Attach(host) => _ = self.disk_mut(name).standby.insert(*host),
            DiskAction::Detach(host) => _ = self.disk_mut(name).standby.remove(host),
            DiskAction::TakeOver(host) => {
                let disk = self.disk_mut(name);
                disk.move_to(*host);
                disk.vm = Vm::Off;
            }
            DiskAction::Rename(new) => {
                let disk = self.disks.remove(name).expect("the disk");
                self.disks.insert(new.clone(), Disk { has_past: true, ..disk });
            }
            DiskAction::Rekey => {
                let volume = self.new_volume();
                let disk = self.disk_mut(name);
                disk.volume = volume;
                disk.key = volume;
                disk.has_past = true;
                disk.snapshots.clear();
            }
            DiskAction::Replicate { copies } | DiskAction::SetCopies(copies) => self.set_copies(name, *copies),
            DiskAction::AddCopy => self.set_copies(name, self.disks[name].copies + 1),
            DiskAction::RemoveCopy => self.set_copies(name, self.disks[name].copies - 1),
            DiskAction::SetMode(mode) => self.disk_mut(name).mode = *mode,
            DiskAction::SetClass(class) => self.disk_mut(name).class = *class,
            DiskAction::Grow => self.disk_mut(name).shape.size_bytes += GROWTH_BYTES,
            DiskAction::Fill => self.disk_mut(name).origin = None,
            DiskAction::Snapshot(snapshot) => {
                let disk = self.disk_mut(name);
                let taken = Snapshot { shape: disk.shape, has_saved_vm: disk.vm == Vm::Saved };
                disk.snapshots.insert(snapshot.clone(), taken);
            }
            DiskAction::DeleteSnapshot(snapshot) => _ = self.disk_mut(name).snapshots.remove(snapshot),
            DiskAction::Revert { snapshot, .. } => {
                let disk = self.disk_mut(name);
                let snapshot = disk.snapshots[snapshot];
                disk.vm = if snapshot.has_saved_vm && snapshot.shape == disk.shape { Vm::Saved } else { Vm::Off };
            }
            DiskAction::BackUp { name: backup, .. } => {
                let Disk { shape, class, volume, key, .. } = self.disks[name];
                let is_present = |host| !self.old_hosts.contains(&host);
                let is_packed =
                    self.setup.host_ids().any(|host| self.disks[name].is_attached_on(host) && is_present(host));
                self.has_packs |= is_packed;
                let name = backup.clone();
                self.backups.push(Backup {
                    name,
                    is_protected: false,
                    is_erased: false,
                    is_packed,
                    key,
                    shape,
                    class,
                    volume,
                });
            }
            DiskAction::Reload
            | DiskAction::UnwrapKey
            | DiskAction::MoveCopy
            | DiskAction::SetIops(_)
            | DiskAction::RenewChecksums
            | DiskAction::RestoreView
            | DiskAction::Recover(_)
            | DiskAction::Forge(_)
            | DiskAction::Scrub { .. }
            | DiskAction::Import
            | DiskAction::WriteMapped
            | DiskAction::Export { .. } => {}
        }
    }

    fn apply_to_backup(&mut self, name: &str, action: &BackupAction) {
        let index = self.backups.iter().position(|backup| backup.name == name).expect("the backup");
        match action {
            BackupAction::Restore { name, host, copies } => {
                self.add_disk(name, *host, *copies, self.backups[index].shape);
                self.disk_mut(name).class = self.backups[index].class;
                self.disk_mut(name).key = self.backups[index].key;
            }
            BackupAction::FailToRestore => {}
            BackupAction::Protect => self.backups[index].is_protected = true,
            BackupAction::Unprotect => self.backups[index].is_protected = false,
            BackupAction::Delete => _ = self.backups.remove(index),
        }
    }

    fn apply_to_host(&mut self, host: HostId, action: HostAction) {
        match action {
            HostAction::Install(Release::Last) => _ = self.old_hosts.insert(host),
            HostAction::Install(Release::Present) => _ = self.old_hosts.remove(&host),
            HostAction::Lock => _ = self.locked_hosts.insert(host),
            HostAction::Unlock | HostAction::Reinstall => _ = self.locked_hosts.remove(&host),
            HostAction::RecoverFromDrives => self.lose_all_but(host),
            HostAction::PruneBackups => {
                let before = self.backups.clone();
                self.backups.retain(|backup| {
                    let newest = before.iter().rfind(|other| other.volume == backup.volume).expect("the backup itself");
                    backup.is_protected || backup.name == newest.name
                });
                self.has_pruned_groups |= self.has_groups && self.backups.len() < before.len();
            }
            _ => {}
        }
    }

    /// Keeps the disks whose data a host surely has on its drives for copies. The others may or may not come back.
    fn lose_all_but(&mut self, host: HostId) {
        let hosts = self.setup.hosts;
        self.disks.retain(|_, disk| disk.copies_min() == hosts);
        for disk in self.disks.values_mut() {
            disk.host = host;
            disk.standby.clear();
            disk.copies = 1;
        }
        self.old_hosts.remove(&host);
        self.faults.push(Fault::PowerCut(self.setup.host_ids().filter(|other| *other != host).collect()));
    }

    fn add_disk(&mut self, name: &str, host: HostId, copies: usize, shape: Shape) {
        let volume = self.new_volume();
        let disk = Disk {
            host,
            standby: BTreeSet::new(),
            copies,
            mode: Mode::Soft,
            class: Class::Default,
            shape,
            vm: Vm::Off,
            snapshots: BTreeMap::new(),
            origin: None,
            volume,
            key: volume,
            has_past: false,
        };
        self.disks.insert(name.to_owned(), disk);
    }

    fn set_copies(&mut self, name: &str, copies: usize) {
        self.disk_mut(name).copies = copies;
        // Any clone may descend from this disk.
        for origin in self.disks.values_mut().filter_map(|disk| disk.origin.as_mut()) {
            origin.copies_min = origin.copies_min.min(copies);
        }
    }

    fn new_volume(&mut self) -> VolumeNumber {
        self.volumes_made += 1;
        VolumeNumber(self.volumes_made)
    }

    fn disk_mut(&mut self, name: &str) -> &mut Disk {
        self.disks.get_mut(name).expect("the disk")
    }
}

impl Disk {
    fn apply(&mut self, event: VmEvent) {
        if let VmEvent::Boot(host) | VmEvent::Restore(host) | VmEvent::Migrate(host) = event {
            self.move_to(host);
        }
        self.vm = match event {
            VmEvent::ShutDown | VmEvent::Crash => Vm::Off,
            VmEvent::Pause => Vm::Paused,
            VmEvent::Save => Vm::Saved,
            _ => Vm::Running,
        };
    }

    fn move_to(&mut self, host: HostId) {
        self.standby.insert(self.host);
        self.standby.remove(&host);
        self.host = host;
    }
}

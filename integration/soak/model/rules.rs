//! Which steps can be taken: those that the manual allows, and faults that leave each flushed write on some drive.

use std::iter::zip;

use super::{Disk, Model, Vm};
use crate::step::{
    BackupAction, Class, DiskAction, Fault, Files, GroupAction, HostAction, HostId, Mode, Name, Release, Service, Step,
    VmEvent,
};

impl Model {
    pub fn allows(&self, step: &Step) -> bool {
        match step {
            Step::During { step, fault, .. } => self.allows(step) && self.allows_during(step, fault),
            Step::Wait { .. } | Step::Probe | Step::Mend | Step::Settle => true,
            Step::Audit => self.is_settled(),
            Step::Vm { disk, does } => self.disks.get(disk).is_some_and(|disk| self.allows_vm(disk, *does)),
            Step::Disk { disk, does: DiskAction::Add { host, .. } } => self.is_free(disk) && self.is_on(*host),
            Step::Disk { disk, does } => self.disks.get(disk).is_some_and(|disk| self.allows_on_disk(disk, does)),
            Step::Group { disks, does } => self.allows_on_group(disks, does),
            Step::Backup { backup, does } => self.allows_on_backup(backup, does),
            Step::Host { host, does } => self.allows_on_host(*host, *does),
            Step::Fault(fault) => *fault != Fault::KillCommand && self.allows_fault(fault),
        }
    }

    fn allows_during(&self, step: &Step, fault: &Fault) -> bool {
        let mut after = self.clone();
        after.apply(step);
        let fits = match step {
            Step::Vm { .. } => !matches!(fault, Fault::PowerCut(_) | Fault::ShutDown(_) | Fault::KillCommand),
            // An installation is the package manager's work, and a block device belongs to the kernel that all hosts share.
            Step::Host { does: HostAction::Install(_), .. } | Step::Disk { does: DiskAction::WriteMapped, .. } => false,
            // The step reads the log of the one process that it replaces.
            Step::Disk { does: DiskAction::TakeOver(_), .. } => false,
            // A further fault could destroy the one copy that is left.
            Step::Disk { does: DiskAction::Recover(_) | DiskAction::Forge(_), .. } => false,
            Step::Host { does: HostAction::Reinstall, .. } => false,
            // The step edits the disk's settings as no person would beside a fault.
            Step::Disk { does: DiskAction::UnwrapKey, .. } => false,
            Step::Disk { .. } | Step::Group { .. } | Step::Backup { .. } | Step::Host { .. } => true,
            _ => false,
        };
        fits && self.allows_fault(fault) && after.allows_fault(fault)
    }

    fn allows_vm(&self, disk: &Disk, event: VmEvent) -> bool {
        let can_run_on = |host| disk.is_attached_on(host) && self.is_on(host);
        match event {
            VmEvent::Boot(host) => disk.vm == Vm::Off && can_run_on(host),
            VmEvent::Restore(host) => disk.vm == Vm::Saved && can_run_on(host),
            VmEvent::Migrate(host) => disk.vm == Vm::Running && host != disk.host && can_run_on(host),
            VmEvent::Resume => disk.vm == Vm::Paused,
            VmEvent::Crash => disk.has_connected_vm(),
            VmEvent::ShutDown | VmEvent::Rest | VmEvent::Work | VmEvent::Pause | VmEvent::Save => {
                disk.vm == Vm::Running
            }
        }
    }

    fn allows_on_disk(&self, disk: &Disk, action: &DiskAction) -> bool {
        if !self.is_on(disk.host) && !matches!(action, DiskAction::Attach(_)) {
            return false;
        }
        let has_copies = disk.copies > 0;
        let is_off = disk.vm == Vm::Off;
        let copies_needed = if disk.mode == Mode::Two { 2 } else { 1 };
        // A command that counts the copies is given only when no repair changes their number.
        let can_change_copies = has_copies && self.is_settled();
        match action {
            DiskAction::Add { .. } => false,
            DiskAction::Clone { snapshot, name, .. } => disk.snapshots.contains_key(snapshot) && self.is_free(name),
            DiskAction::Attach(host) => has_copies && !disk.is_attached_on(*host) && self.is_on(*host),
            DiskAction::Detach(host) => disk.standby.contains(host),
            DiskAction::TakeOver(host) => {
                let is_cable = |fault: &Fault| *fault == Fault::CutCable(disk.host);
                disk.vm == Vm::Running && disk.standby.contains(host) && self.recent_faults.iter().all(is_cable)
            }
            DiskAction::Remove => is_off && !self.has_damage(),
            DiskAction::Erase => {
                let has_own_key = self.disks.values().filter(|other| other.key == disk.key).count() == 1;
                let is_plain = has_own_key && !disk.has_past && !self.may_be_in_family(disk);
                is_off && is_plain && self.is_settled() && !self.setup.has_two_releases()
            }
            DiskAction::UnwrapKey => self.is_settled() && !self.setup.has_two_releases(),
            DiskAction::Rename(name) => is_off && self.is_free(name) && self.is_settled(),
            DiskAction::Import => is_off,
            DiskAction::WriteMapped => is_off && self.is_settled(),
            DiskAction::RestoreView => is_off && can_change_copies && disk.standby.is_empty(),
            DiskAction::Recover(_) | DiskAction::Forge(_) => {
                let is_alone = disk.standby.is_empty() && !self.may_be_in_family(disk);
                is_off && is_alone && can_change_copies && disk.copies > 2 && !self.setup.has_two_releases()
            }
            DiskAction::Rekey => disk.vm != Vm::Paused && !self.may_be_in_family(disk),
            DiskAction::Replicate { .. } => !has_copies && !self.may_be_in_family(disk),
            DiskAction::SetCopies(copies) => can_change_copies && *copies >= copies_needed,
            DiskAction::AddCopy | DiskAction::MoveCopy => can_change_copies && disk.copies < self.setup.hosts,
            DiskAction::RemoveCopy => can_change_copies && disk.copies > 2,
            DiskAction::SetMode(_) => disk.copies > 1,
            // The model knows that a disk without copies is on a drive only by its class.
            DiskAction::SetClass(Class::Default) if !has_copies => false,
            DiskAction::SetClass(_) => self.can_change_drives(disk),
            DiskAction::RenewChecksums => !self.has_damage(),
            DiskAction::Scrub { repairs } => *repairs || self.is_settled(),
            DiskAction::Fill => disk.origin.is_some(),
            DiskAction::Export { snapshot: None } => !disk.has_connected_vm(),
            DiskAction::Export { snapshot: Some(name) } | DiskAction::DeleteSnapshot(name) => {
                disk.snapshots.contains_key(name)
            }
            DiskAction::Snapshot(name) => !disk.snapshots.contains_key(name),
            DiskAction::Revert { snapshot, .. } => !disk.has_connected_vm() && disk.snapshots.contains_key(snapshot),
            DiskAction::BackUp { name, is_nightly } => {
                self.backup(name).is_none() && (!is_nightly || self.knows_all_formats(disk.host))
            }
            DiskAction::Reload | DiskAction::SetIops(_) | DiskAction::Grow => true,
        }
    }

    fn allows_on_group(&self, disks: &[Name; 2], action: &GroupAction) -> bool {
        let mut after = self.clone();
        for (disk, does) in zip(disks, action.on_members()) {
            let step = Step::disk(disk, does);
            if !after.allows(&step) {
                return false;
            }
            after.apply(&step);
        }
        let [host, other_host] = disks.each_ref().map(|disk| self.disks[disk].host);
        disks[0] != disks[1] && host == other_host && !self.old_hosts.contains(&host)
    }

    fn allows_on_backup(&self, name: &str, action: &BackupAction) -> bool {
        let Some(backup) = self.backup(name) else { return false };
        match action {
            BackupAction::Restore { name, host, .. } => {
                !backup.is_erased && self.is_free(name) && self.is_on(*host) && self.can_restore(*host, backup)
            }
            BackupAction::FailToRestore => backup.is_erased,
            BackupAction::Protect | BackupAction::Delete => !backup.is_protected,
            BackupAction::Unprotect => backup.is_protected,
        }
    }

    fn allows_on_host(&self, host: HostId, action: HostAction) -> bool {
        if !self.is_on(host) || self.setup.has_linux_guest {
            return false;
        }
        // The model does not know the copies of a deleted parent.
        let has_no_clones = self.disks.values().all(|disk| disk.origin.is_none());
        let can_drain = self.is_settled() && has_no_clones;
        let has_spare_node = self.setup.hosts > 3 && self.disks.values().all(|disk| disk.copies < self.setup.hosts);
        match action {
            HostAction::Install(release) => {
                let is_other = self.old_hosts.contains(&host) == (release == Release::Present);
                let is_only_reader = self.has_packs && self.old_hosts.len() + 1 == self.setup.hosts;
                let strands_backups = release == Release::Last && is_only_reader;
                self.setup.has_two_releases() && is_other && self.is_settled() && !strands_backups
            }
            HostAction::Drain => can_drain && has_spare_node,
            HostAction::Rejoin => {
                can_drain && has_spare_node && !self.disks.values().any(|disk| disk.is_attached_on(host))
            }
            HostAction::DrainDrive => {
                can_drain && self.disks.values().all(|disk| disk.copies == 0 || self.can_change_drives(disk))
            }
            HostAction::ChangeAddress | HostAction::Rebalance => self.is_settled(),
            HostAction::Lock => !self.locked_hosts.contains(&host),
            HostAction::Unlock => self.locked_hosts.contains(&host),
            HostAction::PruneBackups | HostAction::VerifyBackups if !self.knows_all_formats(host) => false,
            HostAction::PruneBackups => !self.backups.is_empty(),
            HostAction::VerifyBackups => {
                !self.backups.is_empty() && !self.backups.iter().any(|backup| backup.is_erased)
            }
            HostAction::SaveKey => !self.setup.has_two_releases(),
            HostAction::Reinstall => {
                let is_rebuilt = |disk: &Disk| disk.host != host || disk.copies > 0 && disk.vm == Vm::Off;
                self.is_settled() && !self.setup.has_two_releases() && self.disks.values().all(is_rebuilt)
            }
            // Only the end of a run takes this step.
            HostAction::RecoverFromDrives => false,
            HostAction::Clean
            | HostAction::CollectGarbage
            | HostAction::RenewCertificate
            | HostAction::ReplaceAuthority
            | HostAction::RotateKey
            | HostAction::LoadKey => true,
        }
    }

    fn allows_fault(&self, fault: &Fault) -> bool {
        if !fault.hosts().into_iter().all(|host| self.is_on(host)) {
            return false;
        }
        // What the fault destroys has to exist elsewhere. Further faults may follow.
        if fault.destroys() && !self.is_settled() {
            return false;
        }
        if self.setup.has_linux_guest && (fault.harms_copies() || fault.switches_off(HostId::FIRST)) {
            return false;
        }
        match fault {
            Fault::Service { host, service: Service::Serve(disk), .. } => {
                self.disks.get(disk).is_some_and(|disk| disk.is_attached_on(*host))
            }
            Fault::CutBetween { host, other } | Fault::Deafen { host, other } => host != other,
            // A restore keeps the class of its backup, and so puts a disk without copies on a drive that can fail.
            Fault::Drive { .. } if self.disks.values().any(|disk| disk.copies == 0 && disk.class == Class::Fast) => {
                false
            }
            Fault::Drive { .. } if fault.destroys() => self.disks.values().all(|disk| disk.copies_min() != 1),
            Fault::FlipBit { among: Files::Copy { disk, .. }, .. } => {
                self.disks.get(disk).is_some_and(|disk| disk.copies > 1)
            }
            Fault::FlipBit { among: Files::Backups, .. } => !self.backups.is_empty(),
            // A host would wait for minutes for a service or drive that hangs.
            Fault::ShutDown(_) => self.faults.iter().all(Fault::destroys),
            _ => true,
        }
    }

    /// Whether a disk can move to other drives. The last release moves only a copy that the disk can spare.
    fn can_change_drives(&self, disk: &Disk) -> bool {
        let can_spare_copy = disk.copies > 2 && disk.mode != Mode::Hard;
        (can_spare_copy || !self.setup.has_two_releases()) && self.is_settled()
    }

    /// Whether a disk may be an unfilled clone, or the parent of one.
    fn may_be_in_family(&self, disk: &Disk) -> bool {
        self.disks.values().any(|other| other.origin.is_some() && (other.copies > 0) == (disk.copies > 0))
    }

    fn is_free(&self, name: &str) -> bool {
        !self.disks.contains_key(name)
    }
}

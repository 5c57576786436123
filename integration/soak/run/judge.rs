//! The four judgements: guests keep their disks, the site gets well, all data is the model's, and nothing is left over.

use std::collections::BTreeMap;

use super::vms::LINUX_DISK;
use super::{Faults, Run};
use crate::guest::Order;
use crate::model::Vm;
use crate::outcome::Failure;
use crate::site::ListedDisk;
use crate::step::{BackupAction, DiskAction, Fault, Files, HostAction, HostId, Name, Step};

impl Run<'_> {
    /// Each guest goes on that the manual says may keep running.
    pub(super) fn probe(&mut self) -> Result<(), Failure> {
        for (name, disk) in self.model.disks.clone() {
            if disk.vm == Vm::Running && self.model.promises_progress(&name) {
                self.order(&name, Order::Prove);
                self.await_guest(&name, Faults::Last)?;
            }
        }
        Ok(())
    }

    /// When the faults have ended, the guests go on without a person, and the site gets well.
    pub(super) fn settle(&mut self) -> Result<(), Failure> {
        self.end_faults();
        self.model.faults.clear();
        self.probe()?;
        self.restart_failed_disks();
        self.scrub_rotten_disks()?;
        self.await_well()?;
        self.model.apply(&Step::Settle);
        self.reboot_failed_guests()?;
        self.check_disks_are_proven()
    }

    /// Each disk, snapshot, clone and backup has the model's data.
    pub(super) fn audit(&mut self) -> Result<(), Failure> {
        for (name, disk) in self.model.disks.clone() {
            match disk.vm {
                _ if name == LINUX_DISK => continue,
                Vm::Running => {
                    self.order(&name, Order::ReadAll);
                    self.await_guest(&name, Faults::Last)?;
                }
                Vm::Off | Vm::Saved => self.take(&Step::disk(&name, DiskAction::Export { snapshot: None }))?,
                // The guest reads its disk when it resumes.
                Vm::Paused => {}
            }
            self.compare_copies(&name)?;
            let snapshots: Vec<Name> = disk.snapshots.into_keys().collect();
            self.wait(Faults::Last, |run| match run.site.snapshots(disk.host, &name) {
                Some(listed) if listed == snapshots => Ok(()),
                listed => Err(Failure::Differs(format!("{name} has the snapshots {listed:?}, not {snapshots:?}"))),
            })?;
            for snapshot in snapshots {
                self.take(&Step::disk(&name, DiskAction::Export { snapshot: Some(snapshot) }))?;
            }
        }
        self.audit_backups(HostId::FIRST)
    }

    /// The saved file restores each backup, but for those that were erased.
    fn audit_backups(&mut self, host: HostId) -> Result<(), Failure> {
        for backup in self.model.backups.clone() {
            if backup.is_erased {
                self.take(&Step::backup(&backup.name, BackupAction::FailToRestore))?;
                continue;
            }
            // A removal keeps a key file that opens another volume, and a later backup of this name may have another key.
            let name = format!("restored-{}-{}", backup.name, self.steps_begun);
            let host = if self.model.can_restore(host, &backup) { host } else { self.model.backup_host() };
            let restore = BackupAction::Restore { name: name.clone(), host, copies: 0 };
            self.take(&Step::backup(&backup.name, restore))?;
            self.take(&Step::disk(&name, DiskAction::Export { snapshot: None }))?;
            self.take(&Step::disk(&name, DiskAction::Remove))?;
        }
        Ok(())
    }

    /// After the loss of all hosts, the saved file brings back what the drives of one host have, and what the target has.
    pub(super) fn recover_from_drives(&mut self, host: HostId) -> Result<(), Failure> {
        self.tell("all hosts are lost");
        self.take(&Step::Host { host, does: HostAction::RecoverFromDrives })?;
        for (name, disk) in self.model.disks.clone() {
            for snapshot in disk.snapshots.into_keys().map(Some).chain([None]) {
                self.take(&Step::disk(&name, DiskAction::Export { snapshot }))?;
            }
        }
        self.audit_backups(host)
    }

    /// Without its disks and backups, the site has nothing left.
    pub(super) fn empty_site(&mut self) -> Result<(), Failure> {
        for name in self.model.disks.clone().keys() {
            self.take(&Step::disk(name, DiskAction::Remove))?;
        }
        for backup in self.model.backups.clone() {
            if backup.is_protected {
                self.take(&Step::backup(&backup.name, BackupAction::Unprotect))?;
            }
            self.take(&Step::backup(&backup.name, BackupAction::Delete))?;
        }
        if self.model.has_pruned_groups {
            self.site.delete_all_backups(self.model.backup_host());
        }
        self.await_well()?;
        self.wait(Faults::Last, |run| {
            let leftovers = run.site.leftovers();
            if leftovers.is_empty() { Ok(()) } else { Err(Failure::LeftOver(leftovers.join("\n"))) }
        })
    }

    /// All copies of a disk are equal: by their bytes if no guest writes, and by a scrub that repairs nothing.
    pub(super) fn compare_copies(&mut self, disk: &str) -> Result<(), Failure> {
        if self.model.disks[disk].copies < 2 {
            return Ok(());
        }
        if self.model.disks[disk].vm != Vm::Running {
            self.wait(Faults::Last, |run| match run.site.difference_of_copies(disk) {
                Some(difference) => Err(Failure::Differs(difference)),
                None => Ok(()),
            })?;
        }
        self.take(&Step::disk(disk, DiskAction::Scrub { repairs: false }))
    }

    /// Stands in for the monthly scrub, so that the next fault does not destroy the last good block.
    fn scrub_rotten_disks(&mut self) -> Result<(), Failure> {
        for fault in self.model.recent_faults.clone() {
            if let Fault::FlipBit { among: Files::Copy { disk, .. }, .. } = fault {
                self.wait(Faults::Last, Run::check_copy_counts)?;
                self.take(&Step::disk(&disk, DiskAction::Scrub { repairs: true }))?;
            }
        }
        Ok(())
    }

    /// Waits for the site to get well by itself, and else pastes the remedies of the status.
    fn await_well(&mut self) -> Result<(), Failure> {
        for _ in 0..REMEDY_ROUNDS_MAX {
            match self.await_good_status() {
                Err(Failure::Unwell(_)) if self.paste_remedies() => {}
                verdict => return verdict,
            }
        }
        self.await_good_status()
    }

    pub(super) fn check_copy_counts(&mut self) -> Result<(), Failure> {
        let replicated = self.model.disks.iter().filter(|(_, disk)| disk.copies > 0);
        let wanted: BTreeMap<&Name, usize> = replicated.map(|(name, disk)| (name, disk.copies)).collect();
        let is_wanted =
            |listed: &[ListedDisk]| listed.iter().map(|disk| (&disk.name, disk.copies_in_sync)).eq(wanted.clone());
        match self.site.disks() {
            Some(listed) if is_wanted(&listed) => Ok(()),
            listed => Err(Failure::Differs(format!("it lists {listed:?}, not {wanted:?}"))),
        }
    }

    /// Returns whether there was a remedy to paste.
    fn paste_remedies(&mut self) -> bool {
        let mut problems = self.site.problems();
        problems.dedup_by_key(|problem| problem.remedy.clone());
        problems.retain(|problem| self.site.paste(problem));
        for problem in &problems {
            let remedy = format!("{}: {}: {}", problem.subject, problem.description, problem.remedy);
            self.tell(&format!("pasted: {remedy}"));
            self.counts.pasted_remedies.push(remedy);
        }
        !problems.is_empty()
    }
}

const REMEDY_ROUNDS_MAX: usize = 2;

//! Starts, moves and ends the guests of a run, and watches them.

use super::{Faults, Run};
use crate::guest::linux::LinuxGuest;
use crate::guest::{Guest, Halt, Order, SavedVm};
use crate::model::Vm;
use crate::outcome::Failure;
use crate::step::{DiskAction, Fault, HostId, Service, ServiceFault, Step, VmEvent};

impl Run<'_> {
    pub(super) fn drive_vm(&mut self, disk: &str, event: VmEvent) -> Result<(), Failure> {
        match event {
            VmEvent::Boot(host) => self.start_guest(disk, host, None),
            VmEvent::Restore(host) => {
                let saved = self.data(disk).saved_vm.take();
                self.start_guest(disk, host, saved.as_ref());
            }
            VmEvent::Crash => self.data(disk).guest = None,
            VmEvent::ShutDown => self.order(disk, Order::ShutDown),
            VmEvent::Rest => self.order(disk, Order::Rest),
            VmEvent::Work => self.order(disk, Order::Work),
            VmEvent::Pause => self.order(disk, Order::Pause),
            VmEvent::Save => self.order(disk, Order::Save),
            VmEvent::Resume => {
                self.order(disk, Order::Resume);
                self.order(disk, Order::Prove);
            }
            VmEvent::Migrate(host) => self.order(disk, Order::Migrate(self.site.socket(host, disk))),
        }
        // A VM that starts on its own host needs no more than one that runs there.
        let stays = event == VmEvent::Boot(self.model.disks[disk].host);
        let is_promised = stays && self.armed.is_none() && self.model.promises_progress(disk);
        self.await_guest(disk, if is_promised { Faults::Last } else { Faults::MayEnd })?;
        if matches!(event, VmEvent::ShutDown | VmEvent::Save) {
            let data = self.data(disk);
            data.saved_vm = data.guest.take().and_then(|mut guest| guest.saved.take());
        }
        self.doubt_unflushed_writes();
        Ok(())
    }

    pub(super) fn order(&mut self, disk: &str, order: Order) {
        if let Some(guest) = &mut self.data(disk).guest {
            guest.order(order);
        }
    }

    /// Waits until the guest of a disk has carried out its orders.
    pub(super) fn await_guest(&mut self, disk: &str, faults: Faults) -> Result<(), Failure> {
        self.wait(faults, |run| match run.disks[disk].guest.as_ref().and_then(Guest::obstacle) {
            Some(_) if run.ends_guest_for_lost_writes(disk) => Ok(()),
            Some(obstacle) => Err(Failure::Stranded(format!("{disk}: {obstacle}"))),
            None => Ok(()),
        })
    }

    /// Ends a guest that is refused for its unflushed writes, if those may indeed be lost. Returns whether it has.
    fn ends_guest_for_lost_writes(&mut self, disk: &str) -> bool {
        let host = self.model.disks[disk].host;
        let is_refused = self.disks[disk].guest.as_ref().is_some_and(Guest::is_refused);
        let has_unflushed = self.disks[disk].ledger().has_unflushed();
        let may_lose = has_unflushed && self.model.may_lose_unflushed(disk);
        if !is_refused || !may_lose || !self.site.reports_lost_writes(host, disk) {
            return false;
        }
        println!("        the guest of {disk} ends, as the manual allows: it may have lost unflushed writes");
        self.counts.allowed_errors += 1;
        self.data(disk).end_failed_guest();
        true
    }

    /// Fails if a guest has read wrong data, or has got an error that the manual does not allow.
    pub(super) fn check_guests(&mut self) -> Result<(), Failure> {
        for (disk, data) in &mut self.disks {
            let Some(Err(halt)) = data.guest.as_mut().map(Guest::check) else { continue };
            match halt {
                Halt::WrongData(sector) => return Err(Failure::WrongData { place: disk.clone(), sector }),
                Halt::IoError { .. } if data.is_taken_over => {}
                Halt::IoError { .. } if self.model.may_fail_requests(disk) => {
                    println!("        the guest of {disk} ends, as the manual allows: {halt}");
                    self.counts.allowed_errors += 1;
                    data.end_failed_guest();
                }
                halt => return Err(Failure::GuestFailed { disk: disk.clone(), halt }),
            }
        }
        Ok(())
    }

    /// Takes the guests whose hosts a fault switches off. They keep their connections until they are dropped.
    pub(super) fn freeze_guests_for(&mut self, fault: &Fault) -> Vec<Guest> {
        let mut doomed = Vec::new();
        for (disk, data) in &mut self.disks {
            if fault.switches_off(self.model.disks[disk].host) {
                doomed.extend(data.guest.take().inspect(Guest::freeze));
            }
        }
        doomed
    }

    /// Allows the loss of unflushed writes where all copies may have lost them, and no guest is left to be told.
    pub(super) fn doubt_unflushed_writes(&mut self) {
        for (name, data) in &self.disks {
            if data.guest.is_none() && self.model.may_lose_unflushed(name) {
                data.ledger().doubt_unflushed();
            }
        }
    }

    /// Serves the disks anew whose guests have got errors, as the manual says.
    pub(super) fn restart_failed_disks(&mut self) {
        for (disk, data) in &self.disks {
            if data.has_failed {
                let host = self.model.disks[disk].host;
                let service = Service::Serve(disk.clone());
                self.site.inject(&Fault::Service { host, service, is: ServiceFault::Restarted });
            }
        }
    }

    /// Boots the guests again that have got errors.
    pub(super) fn reboot_failed_guests(&mut self) -> Result<(), Failure> {
        for (name, disk) in self.model.disks.clone() {
            self.data(&name).has_failed = false;
            if disk.has_connected_vm() && self.data(&name).guest.is_none() {
                self.start_guest(&name, disk.host, None);
                if disk.vm == Vm::Paused {
                    self.order(&name, Order::Pause);
                }
                self.await_guest(&name, Faults::Last)?;
            }
        }
        Ok(())
    }

    /// Lets each paused or saved VM go on, and shuts all down.
    pub(super) fn shut_down_vms(&mut self) -> Result<(), Failure> {
        for (name, disk) in self.model.disks.clone() {
            match disk.vm {
                Vm::Off => continue,
                Vm::Running => {}
                Vm::Paused => self.take(&Step::vm(&name, VmEvent::Resume))?,
                Vm::Saved => self.take(&Step::vm(&name, VmEvent::Restore(disk.host)))?,
            }
            self.take(&Step::vm(&name, VmEvent::ShutDown))?;
        }
        Ok(())
    }

    pub(super) fn boot_linux(&mut self) -> Result<Option<LinuxGuest>, Failure> {
        if !self.model.setup.has_linux_guest {
            return Ok(None);
        }
        let members = self.model.setup.host_ids().collect();
        self.take(&Step::disk(LINUX_DISK, DiskAction::Add { host: HostId::FIRST, members, sector_bytes: 512 }))?;
        Ok(Some(LinuxGuest::boot(&self.site.socket(HostId::FIRST, LINUX_DISK))))
    }

    pub(super) fn shut_down_linux(&mut self, linux: LinuxGuest) -> Result<(), Failure> {
        linux.shut_down().map_err(|_| Failure::LinuxFailed)?;
        self.compare_copies(LINUX_DISK)?;
        self.take(&Step::disk(LINUX_DISK, DiskAction::Remove))
    }

    fn start_guest(&mut self, disk: &str, host: HostId, saved: Option<&SavedVm>) {
        let socket = self.site.socket(host, disk);
        let shape = self.model.disks[disk].shape;
        let seed = self.model.setup.seed.rotate_left(16) ^ self.steps_begun as u64;
        let data = self.data(disk);
        data.guest = Some(Guest::start(socket, shape, data.ledger.clone(), saved, seed));
    }
}

/// The disk of the Linux guest, whose content the model does not know.
pub const LINUX_DISK: &str = "linux";

//! The faults of mounted drives, and what a person does with such drives.

use super::Event;
use super::host::{Drive, Outage, ROOT};
use super::world::World;
use model::{DriveState, NodeName};

impl World {
    /// Strikes a drive of a host: mostly the one with the copy. The root is only filled and drained.
    pub fn strike_drive(&mut self, host: usize) {
        let any = self.random.usize(1..self.hosts[host].drives.len());
        let index = self.hosts[host].place().filter(|_| self.random.u8(..4) > 0).unwrap_or(any);
        let dead = self.hosts.iter().flat_map(|host| &host.drives).filter(|drive| drive.is_dead).count();
        let drive = &mut self.hosts[host].drives[index];
        match self.random.u8(..12) {
            0 if index != ROOT && dead < 2 => drive.is_dead = true,
            1 | 2 if index != ROOT => self.set_outage(host, index, Some(Outage::Hanging)),
            3 | 4 if index != ROOT => self.set_outage(host, index, Some(Outage::Absent)),
            5 => drive.is_full = true,
            6..9 if !drive.is_sound() => drive.state = DriveState::Removed,
            6 | 7 => drive.state = DriveState::Draining,
            8 => drive.state = DriveState::ForceDraining,
            9 => self.hosts[host].drives.push(Drive::default()),
            _ => _ = self.return_drives(),
        }
        let Drive { state, is_dead, is_full, .. } = self.hosts[host].drives[index];
        self.note(|| format!("drive {index} of n{host} is {state:?}, dead: {is_dead}, full: {is_full}"));
    }

    /// Lets a host that is down boot without a drive, without its links, or in an earlier state.
    pub fn spoil_boot(&mut self, host: usize) {
        if let Some(index) = self.hosts[host].link
            && self.random.u8(..3) == 0
        {
            self.set_outage(host, index, Some(Outage::Absent));
        }
        if self.random.u8(..4) == 0 {
            self.note(|| format!("n{host} has lost its links"));
            self.hosts[host].unlink();
        } else {
            self.roll_back(host);
        }
    }

    /// Ends all outages. Returns false if there were none.
    pub fn return_drives(&mut self) -> bool {
        let mut has_returned = false;
        for host in 0..self.hosts.len() {
            for index in 0..self.hosts[host].drives.len() {
                if self.hosts[host].drives[index].outage.is_some() {
                    self.set_outage(host, index, None);
                    has_returned = true;
                }
            }
        }
        has_returned
    }

    fn set_outage(&mut self, host: usize, index: usize, outage: Option<Outage>) {
        self.note(|| format!("drive {index} of n{host} has the outage {outage:?}"));
        let host = &mut self.hosts[host];
        let is_linked = host.place() == Some(index);
        if is_linked && outage != Some(Outage::Hanging) {
            host.replica = None;
        }
        host.drives[index].outage = outage;
        match (&mut host.drives[index].copy, outage) {
            (Some(copy), Some(Outage::Absent)) => copy.lose_cache(&mut self.random),
            (Some(_), None) if !is_linked => self.events.push(Event::ReturnedLate),
            _ => {}
        }
    }

    /// Calls all drains off, makes room, and deletes the former copies that upkeep keeps.
    pub fn clear_drives(&mut self) {
        for drive in self.hosts.iter_mut().flat_map(|host| &mut host.drives) {
            drive.state = DriveState::Active;
            drive.is_full = false;
            drive.former.clear();
        }
    }

    /// Stops the disk, and runs `drive recall` for the former copy that is ahead.
    pub fn recall_former_copy(&mut self, node: &NodeName) {
        self.check(self.events.contains(&Event::RolledBack), "a former copy is ahead without a rollback");
        self.note(|| format!("{node} recalls a former copy"));
        self.events.push(Event::Recalled);
        self.processes.clear();
        let mut halted = self.view.clone();
        halted.number = halted.number.next();
        halted.history.evidence.note_diverged(node.clone());
        self.store(halted);
        let host = self.host_of(node);
        for (index, drive) in self.hosts[host].drives.iter().enumerate().filter(|(_, drive)| drive.is_sound()) {
            let ahead = drive.former.iter().find(|(_, copy)| {
                self.view.classify_former(Some(copy.examination().position())) == model::CopyState::Diverged
            });
            if let Some((&tag, _)) = ahead {
                return self.hosts[host].recall(index, tag);
            }
        }
    }
}

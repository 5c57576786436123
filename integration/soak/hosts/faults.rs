//! The faults of hosts, and what ends them.

use std::mem;

use super::drive::Health;
use super::node::Bay;
use super::rot::Original;
use super::shell::Shell;
use super::{Hosts, script};
use crate::step::{DriveFault, Fault, HostId, Service, ServiceFault};

/// Something that has to be done to end a fault.
pub enum Repair {
    Command { host: HostId, line: String },
    Plug(HostId),
    HealNetwork,
    Restore(Original),
}

impl Hosts {
    pub(super) fn strike(&mut self, fault: &Fault) -> bool {
        match fault {
            Fault::Service { host, service, is } => return self.strike_service(*host, service, *is),
            Fault::KillCommand => return self.job.shell.as_mut().is_some_and(Shell::kill),
            Fault::Drive { host, disk, is } => return self.strike_drive(*host, disk, *is),
            Fault::FlipBit { host, among, choice } => return self.flip_bit(*host, among, *choice),
            Fault::PowerCut(hosts) => self.cut_power(hosts),
            Fault::ShutDown(host) => {
                self.nodes[host.index()].shut_down();
                self.network.unplug(host.index());
            }
            Fault::CutCable(host) => {
                self.network.unplug(host.index());
                self.repairs.push(Repair::Plug(*host));
            }
            Fault::CutBetween { host, other } => {
                self.network.cut(host.index(), other.index());
                self.repairs.push(Repair::HealNetwork);
            }
            Fault::Deafen { host, other } => {
                self.network.deafen(host.index(), other.index());
                self.repairs.push(Repair::HealNetwork);
            }
        }
        true
    }

    pub(super) fn end_faults(&mut self) {
        let mut order: Vec<usize> = (0..self.nodes.len()).collect();
        self.random.shuffle(&mut order);
        for index in order {
            let node = &mut self.nodes[index];
            if node.is_on() {
                node.set_health_of_all(Health::Sound);
                node.bring_drives_back();
            } else {
                self.network.plug(index);
                node.boot_again();
            }
        }
        for repair in mem::take(&mut self.repairs) {
            match repair {
                Repair::Command { host, line } => _ = self.run(host, &line),
                Repair::Plug(host) => self.network.plug(host.index()),
                Repair::HealNetwork => self.network.heal(),
                Repair::Restore(original) => self.restore(&original),
            }
        }
    }

    pub(super) fn replace_dead_drives_of(&mut self, host: HostId) {
        while let Some(index) = self.node(host).bays.iter().position(Bay::is_dead) {
            let node = self.node(host);
            node.bays[index].unmount(&node.host);
            self.insist(&script::remove_dead_drive(host, node.bays[index].slot.name));
            let node = &mut self.nodes[host.index()];
            node.bays[index].replace(&node.host, &mut self.random);
        }
    }

    /// No host writes or sends anything after another one has seen its drives fail.
    fn cut_power(&mut self, hosts: &[HostId]) {
        for host in hosts {
            self.node(*host).set_health_of_all(Health::Hung);
        }
        for host in hosts {
            self.network.unplug(host.index());
        }
        if self.job.lines.front().is_some_and(|line| hosts.contains(&line.host)) {
            self.strike(&Fault::KillCommand);
        }
        for host in hosts {
            self.nodes[host.index()].cut_power();
        }
    }

    fn strike_service(&mut self, host: HostId, service: &Service, fault: ServiceFault) -> bool {
        let unit = match service {
            Service::Serve(disk) => &format!("sealblk@{disk}"),
            Service::Replica => "sealblk-replica",
            Service::Upkeep => "sealblk-upkeep",
            Service::Store => "etcd",
            Service::Site => "sealblk-site",
        };
        let verb = match fault {
            ServiceFault::Killed => "kill --kill-who main --signal KILL",
            ServiceFault::Restarted => "restart --no-block",
            ServiceFault::Stopped => "stop --no-block",
            ServiceFault::Frozen => "kill --kill-who main --signal STOP",
        };
        // A host may have no member of etcd, and a command may have stopped a disk on purpose.
        let is_running = format!("[ $(systemctl show --property MainPID --value {unit}) != 0 ]");
        if !self.run(host, &format!("{is_running} && systemctl {verb} {unit}")).is_success {
            return false;
        }
        let line = match (fault, service) {
            (ServiceFault::Killed | ServiceFault::Restarted, _) => return true,
            (ServiceFault::Frozen, _) => format!("systemctl kill --kill-who main --signal CONT {unit}"),
            // The disk may be gone by then.
            (ServiceFault::Stopped, Service::Serve(_)) => {
                format!("systemctl is-enabled {unit} && systemctl start --no-block {unit}")
            }
            (ServiceFault::Stopped, _) => format!("systemctl start --no-block {unit}"),
        };
        self.repairs.push(Repair::Command { host, line });
        true
    }

    fn strike_drive(&mut self, host: HostId, disk: &str, fault: DriveFault) -> bool {
        let index = self.bay_with_copy(host, disk).unwrap_or(0);
        let bay = &mut self.nodes[host.index()].bays[index];
        let Some(drive) = bay.drive().filter(|drive| drive.is_sound()) else { return false };
        match fault {
            DriveFault::Dead => bay.destroy(),
            DriveFault::Away => bay.cut_power(),
            DriveFault::Hung => drive.set_health(Health::Hung),
            DriveFault::Unreadable => drive.set_health(Health::Unreadable),
            DriveFault::Full => {
                let filler = format!("{}/filler", bay.mount_point());
                self.run(host, &format!("filler={filler}; {FILL}"));
                self.repairs.push(Repair::Command { host, line: format!("rm {filler} && sync $(dirname {filler})") });
            }
        }
        true
    }
}

/// Lets the file `$filler` take all free space.
const FILL: &str = "touch $filler; for length in 512M 64M 8M 1M 64K 4K; do \
    while fallocate --offset $(stat --format %s $filler) --length $length $filler 2>/dev/null; do :; done; done";

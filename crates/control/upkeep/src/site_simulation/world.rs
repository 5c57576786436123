//! The simulated site with its one volume, the passing of time, and the checks.

use fastrand::Rng;

use super::host::{BLOCKS, Drive, Host, ROOT, Value, regions};
use super::process::Process;
use super::rounds::POLICY;
use super::{Event, Layout};
use crate::tests::{IN_SYNC, name};
use crate::{Plan, Planner, Task};
use model::{ClaimKind, DriveState, FailureMode, Member, NodeName, View};
use replication::writer::Time;

pub struct World {
    seed: u64,
    is_traced: bool,
    pub random: Rng,
    pub tick: u64,
    /// The stored view.
    pub view: View,
    pub hosts: Vec<Host>,
    pub processes: Vec<Process>,
    /// The host on which systemd keeps a `sealblk serve` running. `None` while the volume is idle.
    pub service_host: Option<usize>,
    pub is_guest_busy: bool,
    /// True once the faults have ended.
    pub is_healing: bool,
    pub last_value: Value,
    /// For each block, the last write that a flush has covered.
    pub flushed: [Value; BLOCKS],
    pub planner: Planner,
    pub plan: Plan,
    /// The tasks that are on their way to a host.
    pub mail: Vec<Task>,
    pub events: Vec<Event>,
}

pub const TICKS_A_SECOND: u64 = 4;

impl World {
    pub fn new(seed: u64, layout: Layout, is_traced: bool) -> World {
        let mut random = Rng::with_seed(seed);
        let mut hosts: Vec<Host> =
            (0..random.usize(3..=6)).map(|index| Host::new(name(&format!("n{index}")))).collect();
        if layout == Layout::SeveralDrives {
            // A spare node would take most copies that leave their drives.
            hosts.truncate(random.usize(2..=4).max(3));
            for host in &mut hosts {
                host.drives.resize_with(random.usize(3..=4), Drive::default);
                if random.u8(..4) > 0 {
                    host.drives[ROOT].state = DriveState::Closed;
                }
            }
        }
        let members = &mut hosts[..random.usize(2..=4).min(3)];
        let view = View {
            size_bytes: regions().size_bytes(),
            lease_ms: 1000,
            failure_mode: random.choice([FailureMode::Soft, FailureMode::AlwaysOn, FailureMode::Hard]).unwrap(),
            ..View::example(members.iter().map(|host| Member::example(host.name.as_str(), IN_SYNC)))
        };
        for host in members {
            host.create(&view);
        }
        World {
            seed,
            is_traced,
            random,
            tick: 0,
            view,
            hosts,
            processes: Vec::new(),
            service_host: Some(0),
            is_guest_busy: true,
            is_healing: false,
            last_value: 0,
            flushed: [0; BLOCKS],
            planner: Planner::new(POLICY),
            plan: Plan::default(),
            mail: Vec::new(),
            events: Vec::new(),
        }
    }

    pub fn now(&self) -> Time {
        Time(self.tick * 1_000_000 / TICKS_A_SECOND)
    }

    /// Lets time pass. The processes get only a few steps in the last tick, so that the next fault strikes them anywhere.
    pub fn run(&mut self, ticks: u64) {
        for left in (0..ticks).rev() {
            self.tick += 1;
            for host in &mut self.hosts {
                host.boots_at.take_if(|tick| *tick <= self.tick);
            }
            for host in 0..self.hosts.len() {
                if self.hosts[host].has_mounted_drives() {
                    self.tend_drives(host);
                }
            }
            if self.tick.is_multiple_of(TICKS_A_SECOND) {
                self.restart_service();
                self.run_round();
            }
            for mut process in std::mem::take(&mut self.processes) {
                let budget = self.random.usize(if left == 0 { 0..12 } else { 20..60 });
                if process.run(self, budget) && self.do_upkeep(&mut process) {
                    self.processes.push(process);
                }
            }
        }
    }

    fn restart_service(&mut self) {
        if let Some(host) = self.service_host
            && self.hosts[host].boots_at.is_none()
            && self.processes.iter().all(Process::is_repair)
        {
            let service = Process::start(self, host, ClaimKind::Service);
            self.processes.extend(service);
        }
    }

    pub fn store(&mut self, view: View) {
        self.note(|| {
            let members: Vec<String> =
                view.present().map(|member| format!("{} {:.6}", member.node, format!("{:?}", member.state))).collect();
            format!("view {}: {members:?} {:?} {:?}", view.number, view.history.checkpoint, view.history.evidence)
        });
        self.view = view;
    }

    pub fn host_of(&self, node: &NodeName) -> usize {
        self.hosts.iter().position(|host| host.name == *node).unwrap()
    }

    /// Whether a drive that works has the last flushed write of a block, or a later one. It need not be mounted.
    pub fn has_flushed(&self, block: usize) -> bool {
        let drives = self
            .hosts
            .iter()
            .flat_map(|host| host.drives.iter().chain([&host.other_drive]))
            .filter(|drive| !drive.is_dead);
        drives.flat_map(Drive::all_copies).any(|copy| copy.blocks[block] >= self.flushed[block])
    }

    /// Checks the copies in sync on these hosts. Only a rollback can make a writer serve old data.
    pub fn check_served(&self, hosts: impl Iterator<Item = usize>) {
        for host in hosts.map(|host| &self.hosts[host]).filter(|host| self.view.is_in_sync(&host.name)) {
            let is_old = host
                .copy()
                .is_some_and(|copy| copy.blocks.iter().zip(&self.flushed).any(|(has, flushed)| has < flushed));
            self.check(!is_old || self.events.contains(&Event::RolledBack), "a writer serves old data");
        }
    }

    pub fn check(&self, is_so: bool, otherwise: &str) {
        assert!(is_so, "seed {}, tick {}: {otherwise}\n{}", self.seed, self.tick, self.describe());
    }

    pub fn note(&self, text: impl FnOnce() -> String) {
        if self.is_traced {
            println!("{:>6} {}", self.tick, text());
        }
    }

    fn describe(&self) -> String {
        let mut text = format!(
            "flushed {:?}\n{:?}\n",
            self.flushed,
            self.plan.health.values().map(|health| health.remarks()).collect::<String>()
        );
        for host in &self.hosts {
            for (index, drive) in host.drives.iter().enumerate() {
                for copy in drive.all_copies() {
                    let position = copy.examination().position();
                    text += &format!("{}/{index} has {:?} at {position:?}\n", host.name, copy.blocks);
                }
            }
        }
        text
    }
}

//! Makes a random story from a seed.
//!
//! A story has rounds. In a round, the administrator and the VMs do some things, faults strike, and the site has to get well.

use fastrand::Rng;

use crate::known_faults;
use crate::model::{Model, Vm};
use crate::step::{
    BackupAction, Class, CopyPart, DiskAction, DriveFault, Fault, Files, Forgery, GroupAction, HostAction, HostId,
    Mode, Name, Release, Service, ServiceFault, Step, VmEvent,
};
use crate::story::{Setup, Story};

/// The site of a seed. Most sites have three hosts, every third one has two releases, and every second one loses all hosts in the end.
pub fn setup(seed: u64) -> Setup {
    let mut random = Rng::with_seed(seed);
    let hosts = [3, 3, 3, 4, 4, 5][random.usize(..6)];
    let mut last_release = Vec::new();
    if seed.is_multiple_of(3) {
        let count = random.usize(1..hosts);
        last_release = random.choose_multiple((0..hosts).map(HostId::at), count);
    }
    let replace_after_s = [5, 10, 600][random.usize(..3)];
    let last_drives = (seed % 2 == 1).then(|| HostId::at(random.usize(..hosts)));
    Setup { seed, hosts, replace_after_s, last_release, has_linux_guest: false, last_drives }
}

/// The story of a site's seed. A story with more rounds has the same beginning.
pub fn story(setup: Setup, rounds: usize) -> Story {
    let random = Rng::with_seed(setup.seed).fork();
    let mut author = Author { random, model: Model::new(&setup), steps: Vec::new() };
    for _ in 0..rounds {
        author.add_round();
    }
    Story { setup, steps: author.steps }
}

struct Author {
    random: Rng,
    model: Model,
    steps: Vec<Step>,
}

impl Author {
    fn add_round(&mut self) {
        while self.model.disks.len() < 2 {
            self.add_any(Author::new_disk);
        }
        self.start_vms();
        for _ in 0..self.random.usize(1..=3) {
            self.add_any(Author::activity);
        }
        for _ in 0..self.pick([1, 1, 2, 2, 2, 3, 5]) {
            self.add_any(Author::trouble);
            let ms = self.pick([0, 0, 0, 300, 1500, 2500, 4000, 12_000]);
            if ms > 0 {
                self.add(Step::Wait { ms });
            }
        }
        if !matches!(self.steps.last(), Some(Step::Wait { .. })) {
            self.add(Step::Wait { ms: 1000 });
        }
        self.add(Step::Probe);
        match self.random.usize(..4) {
            0 => self.add_any(Author::activity),
            1 => self.start_vms(),
            _ => {}
        }
        if self.model.has_damage() {
            self.add(Step::Mend);
            self.add(Step::Probe);
        }
        self.add(Step::Settle);
        if self.one_in(6) {
            self.add(Step::Audit);
        }
    }

    /// Starts most VMs that do not run, on another host if their own is off.
    fn start_vms(&mut self) {
        for (name, disk) in self.model.disks.clone() {
            let stays = self.model.is_on(disk.host) && !self.one_in(5);
            let host = if stays || disk.copies == 0 { disk.host } else { self.host() };
            let event = match disk.vm {
                Vm::Running => continue,
                Vm::Off => VmEvent::Boot(host),
                Vm::Paused => VmEvent::Resume,
                Vm::Saved => VmEvent::Restore(host),
            };
            if !self.one_in(5) {
                self.add_prepared(Step::vm(&name, event));
            }
        }
    }

    /// Draws steps until one can be taken. While all hosts are off, none can.
    fn add_any(&mut self, draw: fn(&mut Author) -> Option<Step>) {
        for _ in 0..DRAWS_MAX {
            if draw(self).is_some_and(|step| self.add_prepared(step)) {
                return;
            }
        }
    }

    /// Adds a step with those that it needs before it, or nothing.
    fn add_prepared(&mut self, step: Step) -> bool {
        let model = self.model.clone();
        let length = self.steps.len();
        self.prepare(&step);
        let is_added = self.add(step);
        if !is_added {
            self.model = model;
            self.steps.truncate(length);
        }
        is_added
    }

    fn prepare(&mut self, step: &Step) {
        use DiskAction::*;
        match step {
            Step::During { step, .. } => self.prepare(step),
            Step::Vm { disk, does: VmEvent::Boot(host) | VmEvent::Restore(host) | VmEvent::Migrate(host) } => {
                self.add(Step::disk(disk, Attach(*host)));
            }
            Step::Disk { disk, does: TakeOver(host) } => {
                self.add(Step::disk(disk, Attach(*host)));
                if self.one_in(2) {
                    self.add(Step::Fault(Fault::CutCable(self.model.disks[disk].host)));
                }
            }
            Step::Disk { disk, does: Clone { snapshot, .. } } => {
                self.add(Step::disk(disk, Snapshot(snapshot.clone())));
            }
            Step::Disk { disk, does: Recover(_) | Forge(_) } => {
                self.add(Step::vm(disk, VmEvent::ShutDown));
                for host in self.model.disks[disk].standby.clone() {
                    self.add(Step::disk(disk, Detach(host)));
                }
            }
            Step::Group { disks, does } => {
                self.bring_together(disks);
                if let GroupAction::Revert(snapshot) = does {
                    self.add(Step::Group { disks: disks.clone(), does: GroupAction::Snapshot(snapshot.clone()) });
                    disks.iter().for_each(|disk| _ = self.add(Step::vm(disk, VmEvent::ShutDown)));
                }
            }
            Step::Host { host, does: HostAction::Reinstall } => {
                for (name, _) in self.model.disks.clone().iter().filter(|(_, disk)| disk.host == *host) {
                    self.add(Step::vm(name, VmEvent::ShutDown));
                }
            }
            Step::Disk { disk, does: Snapshot(_) } if self.one_in(3) => {
                self.add(Step::vm(disk, VmEvent::Save));
            }
            Step::Disk {
                disk,
                does: Remove | Erase | Rename(_) | Import | WriteMapped | RestoreView | Revert { .. },
            } => {
                self.add(Step::vm(disk, VmEvent::ShutDown));
            }
            _ => {}
        }
    }

    /// Moves the VM of the second disk to the host of the first.
    fn bring_together(&mut self, [first, second]: &[Name; 2]) {
        let host = self.model.disks[first].host;
        self.add(Step::disk(second, DiskAction::Attach(host)));
        self.add(Step::vm(second, VmEvent::Migrate(host)));
        self.add(Step::vm(second, VmEvent::Boot(host)));
    }

    fn add(&mut self, step: Step) -> bool {
        let is_possible = self.model.allows(&step) && known_faults::met_by(&self.model, &step).is_none();
        if is_possible {
            self.model.apply(&step);
            self.steps.push(step);
        }
        is_possible
    }

    fn activity(&mut self) -> Option<Step> {
        match self.random.usize(..23) {
            0 => self.new_disk(),
            1..=3 => self.vm_event(),
            4..=5 => self.backup_action(),
            6..=8 => self.host_action(),
            9..=11 => self.group_action(),
            _ => self.disk_action(),
        }
    }

    fn new_disk(&mut self) -> Option<Step> {
        let copies = self.copies();
        let members = self.random.choose_multiple(self.model.setup.host_ids(), copies);
        let action = DiskAction::Add { host: self.host(), members, sector_bytes: self.pick([512, 512, 4096]) };
        Some(Step::disk(&self.disk_name(), action))
    }

    fn vm_event(&mut self) -> Option<Step> {
        use VmEvent::*;
        let migrate = Migrate(self.host());
        let event = self.pick([ShutDown, Crash, Rest, Work, Pause, Pause, Save, Save, migrate, migrate, migrate]);
        Some(Step::vm(&self.disk()?, event))
    }

    fn disk_action(&mut self) -> Option<Step> {
        use DiskAction::*;
        let snapshot = format!("s{}", self.random.usize(..2));
        let class = self.pick([Class::Default, Class::Fast]);
        let action = match self.random.usize(..48) {
            0..=2 => Snapshot(snapshot),
            3..=5 => DeleteSnapshot(snapshot),
            6..=10 => Revert { snapshot, discards: self.one_in(2) },
            11..=13 => Clone { snapshot, name: self.disk_name(), class },
            14..=16 => Fill,
            17..=19 => BackUp { name: self.backup_name(), is_nightly: self.one_in(3) },
            20..=22 => Replicate { copies: self.random.usize(2..=3) },
            23..=24 => Rekey,
            25 => Remove,
            26 => self.pick([Remove, Erase, Erase, UnwrapKey]),
            27 => Detach(self.host()),
            28 => TakeOver(self.host()),
            29 if self.one_in(2) => Forge(self.pick(Forgery::ALL)),
            29 => Reload,
            30 => Rename(self.disk_name()),
            31 => SetCopies(self.copies()),
            32 => AddCopy,
            33 => RemoveCopy,
            34 => MoveCopy,
            35..=36 => SetMode(self.pick([Mode::Hard, Mode::Soft, Mode::Two, Mode::AlwaysOn])),
            37 => SetClass(class),
            38 => self.pick([SetIops(0), SetIops(500), RenewChecksums]),
            39 => RestoreView,
            44.. => {
                use crate::step::Disaster::*;
                Recover(self.pick([RemovedCopy, FormerCopy, FormerCopyInScript, FormerBlock]))
            }
            40 => self.pick([Scrub { repairs: true }, Export { snapshot: Some(snapshot) }]),
            41 => Grow,
            42 => Import,
            _ => WriteMapped,
        };
        Some(Step::disk(&self.disk()?, action))
    }

    fn group_action(&mut self) -> Option<Step> {
        use GroupAction::*;
        let snapshot = format!("s{}", self.random.usize(..2));
        let back_up = BackUp([self.backup_name(), self.backup_name()]);
        let does = self.pick([Snapshot(snapshot.clone()), Revert(snapshot), back_up.clone(), back_up]);
        Some(Step::Group { disks: [self.disk()?, self.disk()?], does })
    }

    fn backup_action(&mut self) -> Option<Step> {
        use BackupAction::*;
        let restore = Restore { name: self.disk_name(), host: self.host(), copies: self.copies() };
        let action = self.pick([restore.clone(), restore, Protect, Unprotect, Delete]);
        Some(Step::backup(&self.backup_name(), action))
    }

    fn host_action(&mut self) -> Option<Step> {
        use HostAction::*;
        let does = match self.random.usize(..5) {
            0 => Install(self.pick([Release::Last, Release::Present])),
            1..=2 => self.pick([Drain, Rejoin, Rejoin, DrainDrive, DrainDrive, Rebalance, ChangeAddress]),
            3 => self.pick([Clean, CollectGarbage, PruneBackups, VerifyBackups]),
            _ => self.pick([RenewCertificate, ReplaceAuthority, RotateKey, LoadKey, SaveKey, Reinstall, Lock, Unlock]),
        };
        Some(Step::Host { host: self.host(), does })
    }

    /// A fault, alone or inside another step.
    fn trouble(&mut self) -> Option<Step> {
        if self.one_in(2) {
            return Some(Step::Fault(self.fault()?));
        }
        let fault = if self.one_in(4) { Fault::KillCommand } else { self.fault()? };
        let after_ms_max = self.pick([150, 400, 1500]);
        Some(Step::During { step: Box::new(self.activity()?), after_ms: self.random.u64(20..after_ms_max), fault })
    }

    fn fault(&mut self) -> Option<Fault> {
        use DriveFault::*;
        use ServiceFault::*;
        let disk = self.disk()?;
        let home = self.model.disks[&disk].host;
        let host = self.host();
        let other = self.host();
        let is = self.pick([Killed, Killed, Killed, Restarted, Stopped, Frozen]);
        Some(match self.random.usize(..30) {
            0..=3 => Fault::Service { host: home, service: Service::Serve(disk), is },
            4..=6 => Fault::Service { host, service: Service::Replica, is },
            7..=8 => Fault::Service { host, service: self.pick([Service::Upkeep, Service::Store, Service::Site]), is },
            9..=11 => {
                let count = self.pick([1, 1, 1, 2, self.model.setup.hosts]);
                Fault::PowerCut(self.random.choose_multiple(self.model.setup.host_ids(), count))
            }
            12 => Fault::ShutDown(host),
            13..=14 => Fault::CutCable(host),
            15 => Fault::CutBetween { host, other },
            16 => Fault::Deafen { host, other },
            17..=22 => Fault::Drive { host, disk, is: self.pick([Dead, Dead, Away, Hung, Full, Unreadable]) },
            _ => Fault::FlipBit { host, among: self.files(disk), choice: self.random.u32(..) },
        })
    }

    fn files(&mut self, disk: Name) -> Files {
        use CopyPart::*;
        if self.one_in(3) {
            return self.pick([Files::Node, Files::Store, Files::Settings, Files::Backups]);
        }
        Files::Copy { disk, part: self.pick([Sectors, Sectors, View, Superblock, BothSuperblocks, Other, Other]) }
    }

    fn disk(&mut self) -> Option<Name> {
        self.random.choice(self.model.disks.keys()).cloned()
    }

    /// One of few names, so that a site stays small, and names are used again.
    fn disk_name(&mut self) -> Name {
        format!("d{}", self.random.usize(..4))
    }

    fn backup_name(&mut self) -> Name {
        format!("b{}", self.random.usize(..5))
    }

    fn copies(&mut self) -> usize {
        self.pick([0, 0, 1, 2, 2, 3, 3, 3, 3, self.model.setup.hosts])
    }

    fn host(&mut self) -> HostId {
        HostId::at(self.random.usize(..self.model.setup.hosts))
    }

    fn pick<T, const N: usize>(&mut self, choices: [T; N]) -> T {
        self.random.choice(choices).expect("a choice")
    }

    fn one_in(&mut self, count: usize) -> bool {
        self.random.usize(..count) == 0
    }
}

const DRAWS_MAX: usize = 100;

#[test]
fn printed_story_can_be_replayed() {
    for seed in 0..20 {
        let mut read = Story::parse(&story(setup(seed), 20).to_string());
        read.drop_impossible_steps();
        assert_eq!(read, story(setup(seed), 20));
    }
}

//! Virtual machines that move, and those that fail to. They decide which process claims the volume, by the rules of `serve`:
//!
//! - A process is on standby until the first queue of a guest starts. Then it asks the copies, and claims the volume unless the
//!   guest of another writer is running.
//! - When the guest has stopped, the writer keeps the volume at rest, until another process claims it.
//! - A process that was replaced is on standby again. Its machine connects again and again, and goes on only if no other machine has
//!   written.
//!
//! Each seed has a few rounds, with one machine that runs at the end of each. The world checks that nothing is lost, and that no
//! machine finds what another one has written.

use std::collections::BTreeMap;

use model::{FailureMode, Ticket};
use replication::presence::Availability;
use replication::writer::{BelowMin, StopReason, WriterSettings};
use uuid::Uuid;

use crate::disk::Value;
use crate::guest::Guest;
use crate::lineage::Lineage;
use crate::random::Random;
use crate::run;
use crate::world::{Checksums, Scenario, Served, World};

#[test]
fn one_of_two_machines_has_the_disk() {
    let first = crate::setting("FIRST_SEED", 1);
    let seeds = seeds::count("MIGRATION_SEEDS", SEEDS);
    let mut counts = Counts::default();
    for seed in first..first + seeds {
        let mut fleet = Fleet::new(seed);
        let lived = fleet.live();
        fleet.world.trace.iter().flatten().for_each(|line| println!("{line}"));
        if let Err(error) = lived {
            panic!("seed {seed} failed: {error}");
        }
        counts.add(&fleet.counts);
    }
    println!("{seeds} seeds: {counts:?}");
    assert!(seeds < SEEDS || counts.is_eventful(), "some kinds of events never happened: {counts:?}");
}

fn scenario(seed: u64) -> Scenario {
    let scenario = run::scenario(seed);
    Scenario {
        others: 4 - scenario.members.min(3),
        members: scenario.members.min(3),
        away: false,
        restless: false,
        changing: false,
        uneven: false,
        rotten: false,
        checksums: Checksums::None,
        troubled: 0,
        failure_mode: FailureMode::AlwaysOn,
        link_us: scenario.link_us.min(300),
        disk_us: scenario.disk_us.min(1_000),
        stale: None,
        narrowing: None,
        backups: None,
        full_disks: None,
        settings: WriterSettings { below_min: BelowMin::Suspend, ..scenario.settings },
        ..scenario
    }
}

/// The machines, and who moves them.
struct Fleet {
    world: World,
    random: Random,
    machines: BTreeMap<usize, Machine>,
    counts: Counts,
}

#[derive(Debug, Default)]
struct Counts {
    moved: u64,
    returned: u64,
    /// Machines that were refused because another was running, or had written.
    busy: u64,
    changed: u64,
    taken_over: u64,
}

impl Counts {
    fn add(&mut self, other: &Counts) {
        self.moved += other.moved;
        self.returned += other.returned;
        self.busy += other.busy;
        self.changed += other.changed;
        self.taken_over += other.taken_over;
    }

    fn is_eventful(&self) -> bool {
        [self.moved, self.returned, self.busy, self.changed, self.taken_over].iter().all(|&count| count > 0)
    }
}

/// A process of QEMU.
struct Machine {
    node: usize,
    state: State,
    /// The process that serves it, or is about to.
    process: Option<u64>,
    /// While no process has it.
    guest: Option<Guest>,
    /// The attachment by which it used the volume last.
    last: Option<Uuid>,
    /// The ticket that it has brought from its source.
    brought: Option<Ticket>,
    takes_over: bool,
    try_at: u64,
    claim_at: Option<u64>,
    left: Left,
}

impl Machine {
    /// `None` for a machine that boots.
    fn ticket(&self) -> Option<Ticket> {
        self.last.map(Ticket::of_claim).or(self.brought)
    }
}

/// How a machine has last left the volume.
#[derive(Clone, Copy, Debug, Default)]
struct Left {
    next_value: Value,
    /// The ticket in its memory, once it has stopped.
    ticket: Option<Ticket>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Off,
    /// Its queues start as soon as a process serves them.
    Starting,
    Running,
    /// Its requests in flight end.
    Stopping,
    /// Another machine has written.
    Refused,
}

impl Fleet {
    fn new(seed: u64) -> Fleet {
        let mut world = World::new(seed, scenario(seed));
        world.trace = (crate::setting("TRACE", 0) > 0).then(Vec::new);
        world.lineage = Some(Lineage::default());
        // The only faults are those of the rounds.
        world.peace = true;
        let random = Random::new(seed ^ 0x6d_6f76_6500);
        Fleet { world, random, machines: BTreeMap::new(), counts: Counts::default() }
    }

    fn live(&mut self) -> Result<(), String> {
        let first = self.begin(None, 0);
        self.start(first);
        self.wait_for(first, State::Running)?;
        self.world.begin_snapshots();
        for _ in 0..ROUNDS {
            let pause = self.random.delay(300_000);
            self.pass(pause)?;
            self.round()?;
        }
        self.world.end_snapshots();
        run::end_fill(&mut self.world)?;
        run::settle(&mut self.world)?;
        run::check_copies(&self.world)
    }

    fn round(&mut self) -> Result<(), String> {
        let running = self.running().ok_or("no machine is running")?;
        match self.random.below(10) {
            0 => self.pause(running),
            1 => self.restart_serve(running),
            2 => self.begin_another(running),
            3 => self.take_over(running),
            _ => self.migrate(running),
        }
    }

    fn pause(&mut self, machine: usize) -> Result<(), String> {
        self.stop(machine)?;
        let (process, long) = (self.machines[&machine].process, self.random.delay(100_000));
        self.pass(long)?;
        self.start(machine);
        self.wait_for(machine, State::Running)?;
        if self.machines[&machine].process == process { Ok(()) } else { Err("a pause has cost a claim".to_owned()) }
    }

    fn restart_serve(&mut self, machine: usize) -> Result<(), String> {
        self.kill_serve(machine);
        self.pass(1)?;
        // The next processes die at some moment of their claims.
        for _ in 0..self.random.below(3) {
            let end = self.world.now + PATIENCE_US;
            while self.machines[&machine].process.is_none() && self.world.now < end {
                self.pass(500)?;
            }
            let soon = self.random.delay(20_000);
            self.pass(soon)?;
            self.kill_serve(machine);
            self.pass(1)?;
        }
        self.wait_for(machine, State::Running)
    }

    /// Somebody begins a second machine with the same disk by mistake.
    fn begin_another(&mut self, running: usize) -> Result<(), String> {
        let process = self.machines[&running].process;
        let node = self.other_node(running);
        let second = self.begin(None, node);
        self.start(second);
        self.pass(4_000_000)?;
        if self.machines[&second].process.is_some() || self.machines[&running].process != process {
            return Err(format!("machine {second} has taken the disk of machine {running}, which runs"));
        }
        self.end(second, true);
        Ok(())
    }

    /// A machine is begun elsewhere, by force.
    fn take_over(&mut self, running: usize) -> Result<(), String> {
        let node = self.other_node(running);
        let heir = self.begin(None, node);
        self.machine(heir).takes_over = true;
        self.start(heir);
        self.wait_for(heir, State::Running)?;
        self.machine(heir).takes_over = false;
        self.counts.taken_over += 1;
        self.keep_one(Some(heir))
    }

    fn migrate(&mut self, source: usize) -> Result<(), String> {
        self.stop(source)?;
        let node = self.other_node(source);
        let target = self.begin(Some(source), node);
        let soon = self.random.delay(5_000);
        self.start(target);
        match self.random.below(8) {
            0 => {
                // It dies before, during or after its claim.
                self.pass(soon)?;
                let with_serve = self.random.chance(50);
                self.end(target, with_serve);
                self.start(source);
            }
            1 => {
                // Nobody knows any more whether the target runs.
                self.pass(soon)?;
                let (cut, long) = (self.random.delay(500_000), self.random.between(10_000, 9_000_000));
                self.cut_off(node);
                self.pass(cut)?;
                self.start(source);
                self.pass(long)?;
                let now = self.world.now;
                self.world.heal_at(now);
            }
            2 => {
                self.pass(soon)?;
                self.start(source);
            }
            3 => {
                self.pass(soon)?;
                self.kill_serve(target);
                if self.random.chance(50) {
                    self.start(source);
                }
            }
            _ => {
                self.wait_for(target, State::Running)?;
                if self.random.chance(80) {
                    self.end(source, true);
                }
                self.counts.moved += 1;
                return self.keep_one(Some(target));
            }
        }
        self.keep_one(None)?;
        self.counts.returned += u64::from(self.machines.contains_key(&source));
        Ok(())
    }

    /// Waits until one machine has the disk to itself, although others try to get it. Then the others end.
    fn keep_one(&mut self, expected: Option<usize>) -> Result<(), String> {
        let end = self.world.now + PATIENCE_US;
        self.pass(1)?;
        let mut steady_since = self.world.now;
        let mut last = None;
        while last.is_none() || self.world.now - steady_since < STEADY_US {
            let one = self.running().map(|one| (one, self.machines[&one].process));
            if last != one {
                (last, steady_since) = (one, self.world.now);
            }
            if self.machines.values().all(|machine| machine.state == State::Refused) {
                // The only one that could go on is gone.
                let machine = self.begin(None, 0);
                self.start(machine);
            }
            if self.world.now > end {
                return Err(format!("no machine gets the disk: {}", self.describe()));
            }
            self.pass(10_000)?;
        }
        let one = last.map(|(one, _)| one).filter(|&one| expected.is_none_or(|expected| expected == one));
        let one = one.ok_or_else(|| format!("another machine than {expected:?} runs: {}", self.describe()))?;
        let others: Vec<usize> = self.machines.keys().copied().filter(|&other| other != one).collect();
        others.into_iter().for_each(|other| self.end(other, true));
        Ok(())
    }

    /// The machine that runs, if no other believes that it does.
    fn running(&self) -> Option<usize> {
        let served = |machine: &Machine| matches!(machine.state, State::Running | State::Stopping);
        let mut running = self.machines.iter().filter(|(_, machine)| served(machine)).map(|(&number, _)| number);
        running.next().filter(|_| running.next().is_none())
    }
}

/// What happens to machines.
impl Fleet {
    /// A machine that has booted, or waits for the state of `source`.
    fn begin(&mut self, source: Option<usize>, node: usize) -> usize {
        let next = self.world.next_value;
        let lineage = self.world.lineage.get_or_insert_default();
        let number = lineage.begin(source, next);
        self.world.note(|| format!("machine {number} begins on node {node}, from {source:?}"));
        let machine = Machine {
            node,
            state: State::Off,
            process: None,
            guest: Some(Guest::new(self.random.next(), false)),
            last: None,
            brought: source.and_then(|source| self.machines[&source].left.ticket),
            takes_over: false,
            try_at: 0,
            claim_at: None,
            left: Left { next_value: next, ticket: None },
        };
        self.machines.insert(number, machine);
        number
    }

    fn start(&mut self, number: usize) {
        self.world.note(|| format!("machine {number} starts"));
        let now = self.world.now;
        let machine = self.machine(number);
        if machine.state == State::Off {
            (machine.state, machine.try_at) = (State::Starting, now);
        }
    }

    /// Stops a machine, and waits until its requests have ended and it has its mark.
    fn stop(&mut self, number: usize) -> Result<(), String> {
        self.world.note(|| format!("machine {number} stops"));
        self.machine(number).state = State::Stopping;
        self.wait_for(number, State::Off)?;
        let process = self.machines[&number].process.ok_or("a machine has stopped without a process")?;
        let end = self.world.now + PATIENCE_US;
        while self.world.now < end {
            let writer = &mut self.world.processes.get_mut(&process).ok_or("a process has ended at rest")?.writer;
            if writer.is_ready_for_mark()
                && let Some(stamp) = writer.issue_mark()
            {
                self.machine(number).left.ticket = Some(Ticket::of_stamp(writer.view().volume, stamp));
                return Ok(());
            }
            self.pass(500)?;
        }
        Err(format!("machine {number} gets no mark"))
    }

    fn end(&mut self, number: usize, with_serve: bool) {
        self.world.note(|| format!("machine {number} ends, with its process: {with_serve}"));
        let Some(machine) = self.machines.remove(&number) else { return };
        let Some(process) = machine.process else { return };
        if with_serve {
            self.world.kill_process(process);
        } else if let Some(process) = self.world.processes.get_mut(&process) {
            process.guest.quiet = true;
        }
    }

    fn kill_serve(&mut self, number: usize) {
        if let Some(process) = self.machines[&number].process {
            self.world.kill_process(process);
        }
    }

    fn cut_off(&mut self, node: usize) {
        self.world.note(|| format!("node {node} is cut off"));
        for other in (0..self.world.nodes.len()).filter(|&other| other != node) {
            self.world.cuts.extend([(node, other), (other, node)]);
        }
        self.world.store.cut_off.insert(node);
    }

    fn other_node(&mut self, machine: usize) -> usize {
        let (here, count) = (self.machines[&machine].node, self.world.nodes.len());
        (here + self.random.between(1, count as u64 - 1) as usize) % count
    }

    fn machine(&mut self, number: usize) -> &mut Machine {
        self.machines.get_mut(&number).expect("the machine has not ended")
    }

    fn wait_for(&mut self, number: usize, state: State) -> Result<(), String> {
        let end = self.world.now + PATIENCE_US;
        while self.machines[&number].state != state {
            if self.world.now > end || self.machines[&number].state == State::Refused {
                return Err(format!("machine {number} does not get to {state:?}: {}", self.describe()));
            }
            self.pass(500)?;
        }
        Ok(())
    }

    fn describe(&self) -> String {
        let machines = self.machines.iter().map(|(number, machine)| {
            format!("machine {number} on node {} is {:?} by process {:?}", machine.node, machine.state, machine.process)
        });
        machines.collect::<Vec<_>>().join(", ")
    }
}

/// What `serve` does for them.
impl Fleet {
    fn pass(&mut self, us: u64) -> Result<(), String> {
        let end = self.world.now + us;
        while self.world.now < end {
            let next = (self.world.now + self.random.delay(400).max(1)).min(end);
            if !self.world.run_until(next) {
                return Err(self.world.error.clone().unwrap_or_default());
            }
            let machines: Vec<usize> = self.machines.keys().copied().collect();
            machines.into_iter().try_for_each(|machine| self.tend(machine))?;
            self.rest();
        }
        Ok(())
    }

    fn tend(&mut self, number: usize) -> Result<(), String> {
        let now = self.world.now;
        let next_value = self.world.next_value;
        let Some(machine) = self.machines.get_mut(&number) else { return Ok(()) };
        let Some(process) = machine.process else {
            if machine.state == State::Starting && machine.try_at <= now {
                self.try_to_serve(number);
            }
            return Ok(());
        };
        if let Some(process) = self.world.processes.get_mut(&process) {
            if !process.served {
                return Ok(());
            }
            machine.last = Some(process.id.attachment);
            if machine.state != State::Off && process.writer.view().number == self.world.store.view.number {
                machine.left.next_value = next_value;
            }
            process.guest.quiet = matches!(machine.state, State::Off | State::Stopping);
            match machine.state {
                State::Starting => {
                    machine.state = State::Running;
                    process.stopped = None;
                    let process = machine.process.unwrap_or_default();
                    self.world.connect_queues(process, true);
                    self.world.with_writer(process, |writer, now| writer.guest_started(now));
                }
                State::Stopping if process.guest.in_flight() == 0 => machine.state = State::Off,
                _ => {}
            }
            return Ok(());
        }
        // The process has ended, or is on standby again. The machine connects again after a while.
        let (guest, reason) = self.world.orphans.remove(&process).ok_or("a guest is lost")?;
        (machine.process, machine.guest) = (None, Some(guest));
        machine.try_at = now + self.random.below(1_000_000);
        if matches!(machine.state, State::Running | State::Stopping) {
            machine.state = State::Starting;
        }
        if reason == Some(StopReason::Changed) {
            machine.state = State::Refused;
            self.counts.changed += 1;
            return self.check_refusal(number);
        }
        Ok(())
    }

    /// Checks that a machine was refused for a reason.
    fn check_refusal(&self, number: usize) -> Result<(), String> {
        let left = self.machines[&number].left;
        let have_others_written =
            self.world.lineage.as_ref().is_some_and(|lineage| lineage.have_others_written(number, left.next_value));
        // The stamps of a fill count for the guest that runs meanwhile. That guest keeps the disk.
        let has_gone_on = |machine: &Machine| machine.last.is_some() && machine.state == State::Starting;
        let has_other_filled = self.world.scenario.fills.is_some() && self.machines.values().any(has_gone_on);
        let was_never_served = self.machines[&number].last.is_none();
        if have_others_written || has_other_filled && was_never_served {
            return Ok(());
        }
        Err(format!("machine {number} is refused, and nothing has changed: {}", self.describe()))
    }

    /// The first queue of a machine starts.
    fn try_to_serve(&mut self, number: usize) {
        let now = self.world.now;
        let Some(machine) = self.machines.get_mut(&number) else { return };
        machine.try_at = now + self.random.below(300_000);
        let writer = self.world.store.view.writer.as_ref().map(|writer| writer.attachment);
        let here = self.world.processes.iter().find(|(_, process)| process.node == machine.node);
        if let Some((&process, entry)) = here {
            let attachment = entry.id.attachment;
            if entry.guest.in_flight() > 0 || !entry.guest.quiet {
                return;
            }
            // A machine that has not used this process yet needs to know whether that still owns the volume.
            let is_owner = machine.last == Some(attachment) || machine.last.is_none() && writer == Some(attachment);
            let is_admitted = machine.ticket().is_none_or(|ticket| entry.writer.tickets().contains(ticket));
            if !is_owner || !is_admitted || !entry.served {
                return self.world.kill_process(process);
            }
            return self.adopt(number, process);
        }
        if self.world.store.cut_off.contains(&machine.node) {
            return;
        }
        let Some(claim_at) = machine.claim_at else {
            let is_own = machine.last.is_some() && machine.last == writer;
            let is_free = machine.takes_over || is_own;
            let available = || self.world.availability(machine.node);
            if !is_free && matches!(available(), Availability::Running | Availability::Unknown) {
                self.counts.busy += 1;
                return;
            }
            // Things may change until the claim.
            machine.claim_at = Some(now + self.random.delay(300));
            machine.try_at = now;
            return;
        };
        if claim_at > now {
            machine.try_at = claim_at;
            return;
        }
        machine.claim_at = None;
        let Some(mut guest) = machine.guest.take() else { return };
        guest.quiet = false;
        let served = Served { guest, machine: number, ticket: machine.ticket() };
        machine.process = Some(self.world.begin_process(machine.node, Some(served)));
    }

    /// A process whose volume is at rest serves another machine.
    fn adopt(&mut self, number: usize, process: u64) {
        let Some(machine) = self.machines.get_mut(&number) else { return };
        let (Some(guest), Some(entry)) = (machine.guest.take(), self.world.processes.get_mut(&process)) else { return };
        (entry.guest, entry.machine, entry.stopped) = (guest, Some(number), None);
        (machine.process, machine.last) = (Some(process), Some(entry.id.attachment));
        self.world.connect_queues(process, true);
        self.world.greet(number);
        self.world.repeat_requests(process);
    }

    /// The volume comes to rest where no guest runs.
    fn rest(&mut self) {
        let now = self.world.now;
        let stopped = self.world.processes.iter().filter(|(_, process)| {
            process.served && process.guest.quiet && process.guest.in_flight() == 0 && !process.is_at_rest
        });
        let stopped: Vec<(u64, Option<u64>, bool)> =
            stopped.map(|(&number, process)| (number, process.stopped, process.writer.is_clean())).collect();
        for (number, since, is_clean) in stopped {
            match since {
                None => {
                    self.world.processes.get_mut(&number).into_iter().for_each(|process| process.stopped = Some(now));
                    self.world.with_writer(number, |writer, now| writer.guest_stopped(now));
                }
                Some(since) if is_clean || now - since > REST_US_MAX => self.world.connect_queues(number, false),
                Some(_) => {}
            }
        }
    }
}

const SEEDS: u64 = 60;
const ROUNDS: usize = 12;
/// How long a machine must have had the disk, until no other one will get it.
const STEADY_US: u64 = 1_500_000;
/// How long anything may take.
const PATIENCE_US: u64 = 40_000_000;
/// How long a copy that does not answer may delay a machine's move.
const REST_US_MAX: u64 = 500_000;

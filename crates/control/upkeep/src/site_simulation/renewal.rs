//! Comparisons and renewals in the simulated site, in the steps of `replication_io::writer`. Each step may be the last.

use super::Event;
use super::drives::{Crash, RenewalOrder};
use super::process::Process;
use super::world::{TICKS_A_SECOND, World};
use model::{MemberIndex, NodeName, RenewalCheck};
use replication::writer::{Comparison, Renewal, UpkeepRecords};

/// A member that a process has set aside.
pub struct Renewing {
    member: MemberIndex,
    host: usize,
    from: usize,
    to: Option<usize>,
    is_ordered: bool,
    /// The tick at which the process stops waiting.
    deadline: u64,
}

impl Process {
    pub fn begin_renewal_check(&mut self, world: &World, node: NodeName) {
        let view = self.writer.view_with_records();
        if view.awaited_renewal_check().is_none() && !view.has_passed_renewal_check(&node, 0) {
            let renewal = Some(RenewalCheck { node, uncompared: Some(0), time_s: 0 });
            self.writer.record(world.now(), UpkeepRecords { renewal, ..UpkeepRecords::default() });
        }
    }

    /// Lets the awaited comparisons pass after a while, as no block rots here. Returns false if there are none.
    pub fn compare(&mut self, world: &World) -> bool {
        let view = self.writer.view();
        let new: Vec<NodeName> = view.awaited_comparisons().map(|pair| pair.new.clone()).collect();
        let renewal = view.awaited_renewal_check().map(|check| RenewalCheck { uncompared: None, ..check.clone() });
        if new.is_empty() && renewal.is_none() {
            return false;
        }
        let can_pass = self.writer.has_stored_records() && view.in_sync().all(|member| self.writer.is_linked(member));
        if can_pass && world.tick.is_multiple_of(2 * TICKS_A_SECOND) {
            let comparison = Some(Comparison { new, uncompared: None });
            self.writer.record(world.now(), UpkeepRecords { comparison, renewal, ..UpkeepRecords::default() });
        }
        true
    }

    pub fn begin_renewal(
        &mut self,
        world: &mut World,
        node: &NodeName,
        from: usize,
        to: Option<usize>,
        others_min: usize,
    ) {
        let view = self.writer.view();
        let host = world.host_of(node);
        let Some(member) = view.member_on(node) else { return };
        if !world.hosts[host].is_usable() || world.hosts[host].place() != Some(from) {
            return;
        }
        let is_planned = world.hosts[host].copy().is_some() && view.is_in_sync(node);
        if is_planned && !world.hosts[host].drives[from].is_full && !view.has_passed_renewal_check(node, 0) {
            return;
        }
        let renewal = match is_planned {
            true if world.hosts[host].drives[from].is_full => Renewal::OfFullCopy { others_min },
            true => Renewal::Planned { others_min },
            false => Renewal::OfLostCopy,
        };
        if self.writer.set_aside(world.now(), member, renewal).is_ok() {
            world.events.push(if is_planned { Event::SoundCopySetAside } else { Event::LostCopySetAside });
            self.renewing =
                Some(Renewing { member, host, from, to, is_ordered: false, deadline: world.tick + PATIENCE_TICKS });
        }
    }

    /// Orders the new copy once the old one has left, and takes the member back after the answer.
    pub fn continue_renewal(&mut self, world: &mut World, mut renewing: Renewing) {
        let host = &mut world.hosts[renewing.host];
        let is_answered = renewing.is_ordered && host.order.is_none();
        if is_answered || !host.is_usable() || world.tick >= renewing.deadline {
            return self.writer.take_back(world.now(), renewing.member);
        }
        if !renewing.is_ordered && self.writer.has_left(renewing.member) {
            let delay = if world.random.u8(..5) == 0 { world.random.u64(..3 * PATIENCE_TICKS) } else { 0 };
            host.order = Some(RenewalOrder {
                view: self.writer.view().clone(),
                from: renewing.from,
                to: renewing.to,
                due: world.tick + delay,
            });
            renewing.is_ordered = true;
        }
        self.renewing = Some(renewing);
    }
}

impl World {
    /// Lets the replica of a host with mounted drives tidy one of them, and carry out an order that is due.
    pub fn tend_drives(&mut self, host: usize) {
        let drive = self.random.usize(1..self.hosts[host].drives.len());
        self.hosts[host].tidy(drive);
        let Some(order) = self.hosts[host].order.take_if(|order| order.due <= self.tick) else { return };
        let mut crash = None;
        if self.crashes(3) {
            crash = self.random.choice([Crash::Unlinking, Crash::Linking, Crash::SettingAside]);
        }
        if self.hosts[host].renew(order, crash) {
            self.note(|| format!("n{host} renews its copy: drive {:?}, crash {crash:?}", self.hosts[host].place()));
            self.events.push(if crash.is_some() { Event::RenewalCrashed } else { Event::Renewed });
        }
    }

    /// Whether a process is killed now. None is while the site heals.
    pub fn crashes(&mut self, one_in: u8) -> bool {
        !self.is_healing && self.random.u8(..one_in) == 0
    }
}

const PATIENCE_TICKS: u64 = 5 * TICKS_A_SECOND;

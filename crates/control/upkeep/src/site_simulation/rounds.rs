//! Upkeep in the simulated site: the planner's rounds, and what processes do with its tasks.

use std::sync::Arc;
use std::time::Duration;

use super::Event;
use super::drives::drive_index;
use super::host::BLOCKS;
use super::process::Process;
use super::world::{TICKS_A_SECOND, World};
use crate::{Leftover, LeftoverKind, Now, Policy, Runner, Step, Task};
use admin::messages::MemberRepair;
use manager::site::{Node, Site, SiteVolume, Standing};
use model::ClaimKind;
use replication::writer::MemberEdit;

pub const POLICY: Policy = Policy { replace_after: Duration::from_secs(8), rebuilds_max: 2, scrub_every: None };

impl World {
    pub fn run_round(&mut self) {
        self.plan = self.planner.plan(&self.site(), Now { elapsed: Duration::from_micros(self.now().0), unix_s: 0 });
        for leftover in self.plan.leftovers.clone() {
            self.delete_leftover(&leftover);
        }
        self.mail.extend(self.plan.tasks.clone());
        for task in std::mem::take(&mut self.mail) {
            if self.random.u8(..4) == 0 { self.mail.push(task) } else { self.deliver(task) }
        }
    }

    fn site(&self) -> Site {
        let mut site = Site::default();
        site.volumes.push(SiteVolume::new(Arc::new(self.view.clone())));
        for (index, host) in self.hosts.iter().enumerate() {
            let node = Node::new(format!("{}:1", host.name), None, Standing::Open);
            site.nodes.insert(
                host.name.clone(),
                Node { answer: host.answer(self.view.volume, self.is_in_use(index)), ..node },
            );
        }
        site
    }

    fn is_in_use(&self, host: usize) -> bool {
        self.processes.iter().flat_map(|process| process.sessions.values()).any(|session| session.host == host)
    }

    fn delete_leftover(&mut self, Leftover { node, kind, .. }: &Leftover) {
        let host = self.host_of(node);
        let kept: Vec<usize> = (0..BLOCKS).filter(|block| self.has_flushed(*block)).collect();
        match kind {
            LeftoverKind::Copy => {
                if self.is_in_use(host) {
                    return;
                }
                self.hosts[host].drive_mut().copy = None;
                self.hosts[host].unlink();
                self.events.push(Event::LeftoverDeleted);
            }
            LeftoverKind::Former(former) => {
                self.hosts[host].drives[drive_index(former.drive)].former.remove(&former.tag);
                self.events.push(Event::FormerDeleted);
            }
            LeftoverKind::InTheWay if self.is_in_use(host) => return,
            LeftoverKind::InTheWay => {
                self.hosts[host].drive_mut().set_aside();
                self.hosts[host].unlink();
            }
            LeftoverKind::Link => {
                self.hosts[host].unlink();
                self.events.push(Event::LinkDeleted);
            }
        }
        self.note(|| format!("{node} deletes its {kind:?}"));
        self.check(kept.into_iter().all(|block| self.has_flushed(block)), "upkeep has deleted a flushed write");
    }

    fn deliver(&mut self, task: Task) {
        let host = self.host_of(task.runner.node());
        if self.hosts[host].boots_at.is_some() || task.step.is_outdated(&self.view) {
            return;
        }
        // A repair can take the volume from a writer that no copy has heard of yet.
        if matches!(task.runner, Runner::Repair { .. })
            && self.processes.iter().all(|process| process.sessions.is_empty())
        {
            let repair = Process::start(self, host, ClaimKind::Repair);
            self.processes.extend(repair);
        }
        if let Some(process) = self.processes.iter_mut().rfind(|process| process.host == host) {
            process.step = Some(task.step);
        }
    }

    /// Lets a process go on with its order. Returns false when the process ends.
    pub fn do_upkeep(&mut self, process: &mut Process) -> bool {
        if let Some(renewing) = process.renewing.take() {
            process.continue_renewal(self, renewing);
            return !self.crashes(8);
        }
        if let Some(switching) = process.switching.take() {
            process.continue_switch(self, switching);
            return !self.crashes(32);
        }
        let is_comparing = process.compare(self);
        if process.is_served
            && let Some(Step::Members(repair)) = process.step.take()
        {
            self.note(|| format!("{} is to {}", process.id.node, Step::Members(repair.clone())));
            self.change_members(process, repair);
            return true;
        }
        let seconds = (self.tick - process.began) / TICKS_A_SECOND;
        let is_over = seconds > 30 || (seconds > 2 && process.writer.is_quiet() && !is_comparing);
        !(process.is_repair() && is_over)
    }

    fn change_members(&mut self, process: &mut Process, repair: MemberRepair) {
        match repair {
            MemberRepair::Replace(order) => {
                // The next step makes the copy. If the process ends before, a later round orders that.
                process.step = Some(Step::Members(MemberRepair::Recreate { node: order.new.node.clone() }));
                process.writer.change_members(self.now(), 0, MemberEdit::Replace(order));
                self.events.push(Event::Replaced);
            }
            MemberRepair::Compare { node } => process.begin_renewal_check(self, node),
            MemberRepair::Renew { node, from, to, others_min } => {
                process.begin_renewal(self, &node, drive_index(from), to.map(drive_index), others_min)
            }
            MemberRepair::Mirror { node, from, to } => {
                process.begin_switch(self, node, drive_index(from), drive_index(to))
            }
            MemberRepair::SwitchToMirror { .. } => unreachable!("no mirror is listed"),
            MemberRepair::Heal { .. } => unreachable!("no block rots"),
            MemberRepair::Abandon { node } => {
                process.writer.change_members(self.now(), 0, MemberEdit::EndReplacement { leaving: node });
                self.events.push(Event::TakenBack);
            }
            MemberRepair::Recreate { node } => {
                let host = self.host_of(&node);
                if self.hosts[host].is_usable()
                    && self.hosts[host].place().is_none()
                    && process.writer.view().is_in_sync(&node)
                    && let Some(member) = process.writer.view().member_on(&node)
                {
                    process.writer.give_up_deleted(self.now(), member);
                }
                let view = process.writer.view();
                let host = &mut self.hosts[host];
                if view.member_on(&node).is_some()
                    && !view.is_in_sync(&node)
                    && host.is_usable()
                    && host.place().is_none()
                    && host.create(view)
                {
                    self.events.push(Event::Recreated);
                }
            }
            MemberRepair::Readdress { .. } => unreachable!("no host moves"),
            MemberRepair::Add { .. } | MemberRepair::Remove { .. } => unreachable!("the number of copies stays"),
        }
    }
}

//! Upkeep in the simulated site: the planner's rounds, and what processes do with its tasks.

use std::sync::Arc;
use std::time::Duration;

use super::Event;
use super::host::{BLOCKS, StoredCopy};
use super::process::Process;
use super::world::{TICKS_A_SECOND, World};
use crate::upkeep::{Node, Now, Policy, Runner, Site, SiteVolume, Standing, Step, Task};
use admin::messages::MemberRepair;
use model::{ClaimKind, NodeName};
use replication::writer::MemberEdit;
use replication_io::replica::leftover::judge;

pub const POLICY: Policy = Policy { replace_after: Duration::from_secs(8), rebuilds_max: 2, scrub_every: None };

impl World {
    pub fn run_round(&mut self) {
        self.plan = self.planner.plan(&self.site(), Now { elapsed: Duration::from_micros(self.now().0), unix_s: 0 });
        for leftover in self.plan.leftovers.clone() {
            self.delete_leftover(&leftover.node);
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
            site.nodes.insert(host.name.clone(), Node { answer: host.answer(self.is_in_use(index)), ..node });
        }
        site
    }

    fn is_in_use(&self, host: usize) -> bool {
        self.processes.iter().flat_map(|process| process.sessions.values()).any(|session| session.host == host)
    }

    fn delete_leftover(&mut self, node: &NodeName) {
        let host = self.host_of(node);
        let position = self.hosts[host].copy().unwrap().examination().position();
        if self.is_in_use(host) || judge(position, &self.view, std::slice::from_ref(node)).is_none() {
            return;
        }
        self.note(|| format!("{node} deletes its copy"));
        let kept: Vec<usize> = (0..BLOCKS).filter(|block| self.has_flushed(*block)).collect();
        self.hosts[host].replica = None;
        self.hosts[host].drive.copy = None;
        self.events.push(Event::LeftoverDeleted);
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

    /// Lets a process go on with its order. Returns false when a repair ends.
    pub fn do_upkeep(&mut self, process: &mut Process) -> bool {
        if process.is_served
            && let Some(Step::Members(repair)) = process.step.take()
        {
            self.note(|| format!("{} is to {}", process.id.node, Step::Members(repair.clone())));
            self.change_members(process, repair);
            return true;
        }
        let seconds = (self.tick - process.began) / TICKS_A_SECOND;
        let is_over = seconds > 30 || (seconds > 2 && process.writer.is_quiet());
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
            MemberRepair::Compare { .. } | MemberRepair::Renew { .. } => unreachable!("each host has one drive"),
            MemberRepair::Abandon { node } => {
                process.writer.change_members(self.now(), 0, MemberEdit::EndReplacement { leaving: node });
                self.events.push(Event::TakenBack);
            }
            MemberRepair::Recreate { node } => {
                let host = self.host_of(&node);
                if self.hosts[host].is_usable()
                    && self.hosts[host].copy().is_none()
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
                    && host.copy().is_none()
                {
                    host.drive.copy = Some(StoredCopy::empty(view.clone()));
                    self.events.push(Event::Recreated);
                }
            }
            MemberRepair::Readdress { .. } => unreachable!("no host moves"),
            MemberRepair::Add { .. } | MemberRepair::Remove { .. } => unreachable!("the number of copies stays"),
        }
    }
}

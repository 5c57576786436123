//! Backups that restore the disk of a node, or the store of views, to an earlier state.
//!
//! A copy out of sync may be restored at any time. A copy in sync, or the store of views, is restored only while there are no
//! other faults, because the writer needs intact copies to notice it. After the store was restored, no writer may serve the
//! volume before the operator has recovered the newest view from the copies. The test `rollback` restores copies that lack
//! no more than one checkpoint.

use model::{NodeName, View};

use super::{Event, World, name_of, node_of};
use crate::disk::Disk;
use crate::faults;
use crate::random::Random;

pub(super) struct Backups {
    random: Random,
    disks: Vec<(usize, Disk)>,
    view: View,
    /// When faults end for good.
    end: u64,
    /// The next restoration, while other faults are suspended.
    plan: Option<Plan>,
    /// A copy that was restored while the view calls it in sync.
    pub(super) copy: Option<usize>,
    /// The store of views was restored.
    pub(super) store: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Plan {
    Copy,
    Store,
}

impl World {
    /// Makes and restores backups until `end`.
    pub fn begin_backups(&mut self, end: u64) {
        let Some(random) = self.scenario.backups.clone() else { return };
        let view = self.store.view.clone();
        self.backups = Some(Backups { random, disks: Vec::new(), view, end, plan: None, copy: None, store: false });
        self.at(self.now + 300_000, Event::Backup);
    }

    /// Makes or restores a backup, and plans the next one.
    pub(super) fn back_up(&mut self) {
        let Some(mut backups) = self.backups.take() else { return };
        let next = self.now + backups.random.delay(800_000);
        let node = backups.random.below(self.nodes.len() as u64) as usize;
        if backups.plan.is_none() && self.now < backups.end {
            match backups.random.below(10) {
                0..5 => {
                    if let Some(disk) = self.nodes[node].disk.clone() {
                        self.note(|| format!("the state of node {node} is kept"));
                        backups.disks.retain(|(other, _)| *other != node);
                        backups.disks.push((node, disk));
                    }
                }
                5 => backups.view = self.store.view.clone(),
                6 | 7 if backups.disks.iter().any(|(other, _)| *other == node) => {
                    self.power_off(node);
                    self.at(self.now + 200_000, Event::GoBack { node, tries: 0 });
                    self.attach_if_nobody();
                }
                kind @ (8 | 9) => {
                    backups.plan = Some(if kind == 8 { Plan::Copy } else { Plan::Store });
                    self.peace = true;
                    faults::end(self);
                }
                _ => {}
            }
        }
        self.backups = Some(backups);
        self.carry_plan_out();
        self.at(next, Event::Backup);
    }

    /// Restores a copy that is out of sync.
    pub(super) fn go_back(&mut self, node: usize, tries: u32) {
        let is_up = self.nodes[node].powered || self.nodes[node].holder.is_some();
        if !is_up && !self.can_be_spared(node) && tries < TRIES {
            return self.at(self.now + 500_000, Event::GoBack { node, tries: tries + 1 });
        }
        if !is_up && self.can_be_spared(node) {
            self.put_back(node);
        }
        self.power_on_at(node, self.now + 1);
    }

    fn put_back(&mut self, node: usize) {
        let Some(backups) = &mut self.backups else { return };
        let Some((_, kept)) = backups.disks.iter().find(|(other, _)| *other == node) else { return };
        let disk = kept.restored(&mut backups.random);
        let checkpoint = disk.checkpoint;
        self.nodes[node].disk = Some(disk);
        self.counts.copies_put_back += 1;
        self.note(|| format!("node {node} goes back to {checkpoint:?}"));
        self.read_snapshots(node, 0..self.scenario.sectors);
    }

    /// Restarts a node with an earlier state of its disk.
    pub fn roll_back(&mut self, node: usize, earlier: &Disk, random: &mut Random) {
        self.power_off(node);
        self.rolled_back = Some(node);
        self.nodes[node].disk = Some(earlier.restored(random));
        self.note(|| format!("node {node} goes back to {:?}", earlier.last_flush));
        self.power_on_at(node, self.now + 1);
    }

    /// Restores what is planned as soon as nothing else is under way.
    fn carry_plan_out(&mut self) {
        let Some(backups) = &self.backups else { return };
        let (Some(plan), false, None) = (backups.plan, backups.store, backups.copy) else { return };
        if self.now >= backups.end {
            return self.end_truce();
        }
        if !self.is_calm() {
            return;
        }
        let stored = self.store.view.number;
        let lags = |node: usize, kept: &Disk| {
            let disk = self.nodes[node].disk.as_ref();
            let lacks_snapshot =
                self.store.view.snapshots.iter().any(|snapshot| snapshot.committed > Some(kept.checkpoint));
            disk.is_some_and(|disk| disk.checkpoint.0 > kept.checkpoint.0 + 1 || lacks_snapshot)
                && !self.can_be_spared(node)
        };
        // Some member of the old view must know a later one, or no copy could show that the store is old.
        let knows = |node: &NodeName| {
            self.store.view.in_sync().any(|member| name_of(node_of(&self.store.view, member)) == *node)
        };
        let is_told = backups.view.present().any(|member| knows(&member.node));
        let copy = backups.disks.iter().find(|(node, kept)| lags(*node, kept)).map(|(node, _)| *node);
        match (plan, copy) {
            (Plan::Copy, Some(node)) if self.store.view.in_sync().count() > 1 => {
                self.power_off(node);
                self.put_back(node);
                self.power_on_at(node, self.now + 1);
                if let Some(backups) = &mut self.backups {
                    backups.copy = Some(node);
                }
                self.attach_if_nobody();
            }
            (Plan::Store, _) if backups.view.number < stored && is_told => {
                let old = backups.view.clone();
                self.note(|| format!("the store of views goes back from {stored} to {}", old.number));
                self.counts.stores_put_back += 1;
                self.store.put(old);
                if let Some(backups) = &mut self.backups {
                    backups.store = true;
                }
                let running: Vec<u64> = self.processes.keys().copied().collect();
                running.into_iter().for_each(|process| self.kill_process(process));
                self.attach_if_nobody();
            }
            _ => self.end_truce(),
        }
    }

    /// Whether a single writer serves, with the stored view, and all copies in sync are connected.
    fn is_calm(&self) -> bool {
        let is_asked = self.bodies.values().any(|event| matches!(event, Event::StoreAsked { .. }));
        let mut processes = self.processes.values();
        let (Some(process), None) = (processes.next(), processes.next()) else { return false };
        let writer = &process.writer;
        let is_here = |member| writer.is_linked(member) && !writer.is_given_up(member);
        process.served && !is_asked && *writer.view() == self.store.view && self.store.view.in_sync().all(is_here)
    }

    /// The writer has noticed the restored state, so other faults may happen again.
    fn end_truce(&mut self) {
        let Some(backups) = &mut self.backups else { return };
        (backups.plan, backups.copy, backups.store) = (None, None, false);
        if self.now < backups.end {
            self.peace = false;
            self.begin_faults();
        }
    }

    /// A view is stored. If it leaves the restored copy out, the writer has noticed it.
    pub(super) fn note_stored(&mut self, next: &View) {
        let copy = self.backups.as_ref().and_then(|backups| backups.copy);
        if copy.is_some_and(|node| !next.in_sync().any(|member| node_of(next, member) == node)) {
            self.end_truce();
        }
    }

    /// The operator recovers the newest view that a copy has accepted.
    pub(super) fn recover(&mut self) {
        if !self.backups.as_ref().is_some_and(|backups| backups.store) {
            return;
        }
        let known = self.nodes.iter().filter_map(|node| node.disk.as_ref()?.accepted.as_ref());
        let Some(newest) = known.max_by_key(|view| view.number).cloned() else { return };
        let recovered = newest.recovered(self.store.view.number);
        self.note(|| format!("view {} is stored to go on from {}", recovered.number, newest.number));
        self.store.put(recovered);
        self.end_truce();
    }

    /// Whether the view may wrongly call a copy in sync for now.
    pub(super) fn is_back(&self, node: usize) -> bool {
        let is_restored = self.backups.as_ref().is_some_and(|backups| backups.store || backups.copy == Some(node));
        is_restored || self.rolled_back == Some(node)
    }

    /// Whether the store of views was restored, and not yet recovered.
    pub(super) fn must_not_be_served(&self) -> bool {
        self.backups.as_ref().is_some_and(|backups| backups.store)
    }
}

const TRIES: u32 = 12;

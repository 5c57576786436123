//! The faults of the simulated site, and the person who helps when they have ended.

use super::Event;
use super::host::{BLOCKS, Drive, Mount, ROOT};
use super::rounds::POLICY;
use super::world::{TICKS_A_SECOND, World};
use crate::{Outlook, Planner};
use model::{MemberState, NodeName};
use replication_io::recovery::{self, NodeAnswer};

impl World {
    pub fn suffer_faults(&mut self) {
        // The worlds without rollbacks have the stricter checks.
        let has_rollbacks = self.random.bool();
        for _ in 0..FAULTS {
            let ticks = self.random.u64(1..15 * TICKS_A_SECOND);
            self.run(ticks);
            let host = self.random.usize(..self.hosts.len());
            if has_rollbacks && self.hosts[host].image.is_none() {
                self.hosts[host].image = self.hosts[host].copy().cloned();
            }
            if self.hosts[host].has_mounted_drives() && self.random.u8(..5) < 2 {
                self.strike_drive(host);
            } else {
                self.strike(host);
            }
        }
    }

    fn strike(&mut self, host: usize) {
        match self.random.u8(..20) {
            0..4 => self.reboot(host, 10),
            4..7 => {
                // One host comes up first, and starts the disk.
                (0..self.hosts.len()).for_each(|other| self.power_off(other, 40));
                self.reboot(host, 1);
                self.service_host = Some(host);
            }
            7 => self.power_off(host, 80),
            8 | 9 => self.processes.clear(),
            10 | 11 => {
                self.processes.retain(|process| process.is_repair());
                self.service_host = (self.random.u8(..3) > 0).then_some(host);
            }
            12 => self.is_guest_busy = self.random.u8(..3) > 0,
            13 => self.planner = Planner::new(POLICY),
            14 if self.hosts[host].has_mounted_drives() => self.strike_drive(host),
            14 if self.hosts.iter().all(|host| !host.drive().is_dead && !host.other_drive.is_dead) => {
                self.note(|| format!("the drive of n{host} dies"));
                self.hosts[host].drive_mut().is_dead = true;
            }
            15 => self.fill(host),
            16 | 17 => {
                // The target of the next rebuild fills up.
                for _ in 0..20 * TICKS_A_SECOND {
                    if let Some(new) = self.view.members.iter().find(|member| member.state == MemberState::Added) {
                        return self.fill(self.host_of(&new.node));
                    }
                    self.run(1);
                }
            }
            _ => self.hosts[host].drive_mut().is_full = false,
        }
    }

    fn fill(&mut self, host: usize) {
        self.note(|| format!("the drive of n{host} is full"));
        self.hosts[host].drive_mut().is_full = true;
    }

    fn power_off(&mut self, index: usize, seconds_max: u64) {
        let boots_at = self.tick + self.random.u64(1..=seconds_max * TICKS_A_SECOND);
        self.note(|| format!("n{index} is down until {boots_at}"));
        self.processes.retain(|process| process.host != index);
        let host = &mut self.hosts[index];
        host.boots_at = Some(boots_at);
        host.replica = None;
        host.order = None;
        for copy in host.drives.iter_mut().filter_map(|drive| drive.copy.as_mut()) {
            copy.lose_cache(&mut self.random);
        }
    }

    /// Boots a host anew: with its drive, without it, or in an earlier state.
    fn reboot(&mut self, host: usize, seconds_max: u64) {
        self.power_off(host, seconds_max);
        match self.random.u8(..6) {
            _ if self.hosts[host].has_mounted_drives() => self.spoil_boot(host),
            _ if self.hosts[host].mount != Mount::Mounted => self.mount(host, Mount::Mounted),
            0 => self.mount(host, Mount::Missing),
            1 | 2 => self.mount(host, Mount::Unnoticed),
            _ => self.roll_back(host),
        }
    }

    fn mount(&mut self, index: usize, mount: Mount) {
        self.note(|| format!("the drive of n{index} is {mount:?}"));
        let host = &mut self.hosts[index];
        std::mem::swap(&mut host.drives[ROOT], &mut host.other_drive);
        host.mount = mount;
    }

    /// Restores the image of a host, unless the rollback would be so short that it looks like a crash of the writer.
    pub fn roll_back(&mut self, index: usize) {
        let Some(image) = self.hosts[index].image.clone() else { return };
        let Some(copy) = &mut self.hosts[index].drive_mut().copy else { return };
        if image.checkpoint.next().is_far_behind(copy.checkpoint) {
            *copy = image;
            let checkpoint = copy.checkpoint;
            self.note(|| format!("n{index} is rolled back to {checkpoint:?}"));
            self.hosts[index].image = None;
            self.events.push(Event::RolledBack);
            for block in 0..BLOCKS {
                // The rollback itself has destroyed the write.
                if !self.has_flushed(block) {
                    self.flushed[block] = 0;
                }
            }
        }
    }

    /// Boots all hosts, and waits until the volume is whole. A dead or full drive stays so if other hosts can stand in.
    pub fn heal(&mut self) {
        self.is_guest_busy = false;
        self.is_healing = true;
        for host in 0..self.hosts.len() {
            self.power_off(host, 10);
            if self.hosts[host].mount == Mount::Missing {
                self.mount(host, Mount::Mounted);
            }
        }
        for _ in 0..100 {
            self.run(11 * TICKS_A_SECOND);
            let health = self.plan.health[&self.view.volume].clone();
            self.note(|| format!("upkeep says: {}", health.remarks()));
            // The drives that are away return only when upkeep has done all it can without them.
            let is_working =
                matches!(health.outlook, Some(Outlook::Repairing | Outlook::AwaitsReturn | Outlook::Stuck));
            if !is_working && self.return_drives() {
                continue;
            }
            match health.outlook {
                None if self.processes.iter().all(|process| process.writer.is_settled()) => return self.check_end(),
                Some(Outlook::Diverged(_)) if self.hosts.iter().all(|host| host.copy().is_none()) => return,
                // The person comes when a writer has stored the verdict.
                Some(Outlook::Diverged(_)) if self.view.diverged().is_none() && health.is_whole() => {}
                Some(Outlook::Diverged(node)) => self.choose_copy(&node),
                Some(Outlook::FormerAhead(node)) => self.recall_former_copy(&node),
                Some(Outlook::DriveWaits(..)) => self.clear_drives(),
                Some(Outlook::NoNode) => self.replace_drives(),
                Some(Outlook::NoSource) if !self.salvage() => return,
                _ => {}
            }
        }
        self.check(false, "the volume does not become whole");
    }

    fn check_end(&self) {
        let members = || self.view.present().map(|member| self.host_of(&member.node));
        self.check_served(members());
        self.check(members().all(|host| !self.hosts[host].drive().state.is_leaving()), "a drain has not ended");
        let copies: Vec<_> = members().map(|host| self.hosts[host].copy().unwrap()).collect();
        let is_settled = copies.iter().all(|copy| copy.examination().open_regions == 0);
        self.check(!is_settled || copies.iter().all(|copy| copy.blocks == copies[0].blocks), "the copies differ");
    }

    /// Makes room, and puts new drives in place of those that are dead or have a copy that a recovery has given up.
    fn replace_drives(&mut self) {
        self.clear_drives();
        for host in &mut self.hosts {
            let is_given_up =
                host.copy().is_some_and(|copy| copy.examination().view.number < self.view.history.recovered);
            if host.drive().is_dead || (is_given_up && !self.view.is_in_sync(&host.name)) {
                *host.drive_mut() = Drive::default();
                host.unlink();
            }
        }
    }

    /// Runs `volume restore-view --node`.
    fn choose_copy(&mut self, ahead: &NodeName) {
        self.check(self.events.contains(&Event::RolledBack), "the copies have diverged without a rollback");
        self.events.push(Event::Diverged);
        let answers = self.examine_all();
        let chosen =
            answers.iter().map(|answer| &answer.node).max_by_key(|node| (*node == ahead, self.view.is_in_sync(node)));
        if let Ok(Some(next)) = recovery::restore(Some(&self.view), &answers, chosen) {
            self.flushed = [0; BLOCKS];
            self.store(next);
        }
    }

    /// Runs `volume salvage`. Returns false if no member has a copy left.
    fn salvage(&mut self) -> bool {
        let answers = self.examine_all();
        let best = recovery::best(Some(&self.view), &answers, None);
        self.check(!matches!(best, Err(recovery::RecoveryError::NotNeeded { .. })), "upkeep and salvage disagree");
        let Ok((node, copy)) = best else { return false };
        self.events.push(Event::Salvaged);
        self.flushed = [0; BLOCKS];
        self.store(recovery::salvage(Some(&self.view), &answers, node, copy));
        true
    }

    fn examine_all(&mut self) -> Vec<NodeAnswer> {
        self.processes.clear();
        let answers = self
            .hosts
            .iter()
            .filter_map(|host| Some(NodeAnswer { node: host.name.clone(), result: Ok(host.copy()?.examination()) }));
        answers.collect()
    }
}

const FAULTS: usize = 20;

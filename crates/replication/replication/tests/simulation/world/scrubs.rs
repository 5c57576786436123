//! Scrubs, and decaying disks that give them something to find.
//!
//! A disk may change a sector silently, or lose one. Without checksums, no reader can notice a changed sector, and a resync or a reconciliation may
//! copy it to others. But these promises hold:
//!
//! - A scrub does not report equal copies as different.
//! - A changed sector heals others only if more than half of the copies have it.
//! - A read does not fail if some copy can be read.

use model::{Layer, MemberIndex};
use replication::message::Request;
use replication::writer::{Finding, Outcome, Payload, Repair, ScrubPass, ScrubPlan, Time};

use super::{Event, SECTOR_BYTES, World, node_of, number_of};
use crate::disk::{Disk, Value, is_rot, rot};
use crate::guest;
use crate::sectors::Sectors;

impl World {
    /// Begins a scrub pass on some writer, and perhaps cancels it later.
    pub fn begin_any_scrub(&mut self) {
        let served: Vec<u64> =
            self.processes.iter().filter(|(_, process)| process.served).map(|(&number, _)| number).collect();
        if served.is_empty() {
            return;
        }
        let number = *self.random.pick(&served);
        let members = self.processes[&number].writer.view().members.len() as u64;
        let repair = match self.random.below(10) {
            0..3 => Repair::None,
            3 if self.scenario.rotten => Repair::Trust(MemberIndex(self.random.below(members) as u8)),
            _ => Repair::Majority,
        };
        let chunk = u64::from(self.scenario.settings.copy_chunk_bytes);
        let pieces = (self.scenario.sectors as u64 * SECTOR_BYTES).div_ceil(chunk);
        let from = if self.random.chance(70) { 0 } else { self.random.below(pieces) * chunk };
        let rate = *self.random.pick(&[20_000, 200_000, u64::MAX]);
        if let Some(pass) = self.begin_scrub_pass(number, ScrubPlan { from, repair, rate, accepts_loss: false })
            && self.random.chance(40)
        {
            let most = *self.random.pick(&[5_000, 50_000, 1_000_000]);
            let end = self.now + self.random.below(most);
            self.at(end, Event::CancelScrub { process: number, pass });
        }
    }

    pub fn begin_scrub_pass(&mut self, number: u64, plan: ScrubPlan) -> Option<u64> {
        let now = Time(self.now);
        let process = self.processes.get_mut(&number)?;
        let pass = process.writer.begin_scrub(now, plan).ok();
        if let Some(pass) = pass {
            process.scrub = Some((pass, matches!(plan.repair, Repair::Trust(_))));
            self.counts.scrubs += 1;
            self.note(|| format!("process {number} begins scrub pass {pass}: {plan:?}"));
        }
        self.drive_writer(number);
        pass
    }

    pub(super) fn scrub_ended(&mut self, number: u64, pass: ScrubPass) {
        if let Some(process) = self.processes.get_mut(&number) {
            process.ended = Some(pass);
        }
    }

    pub(super) fn found(&mut self, number: u64, finding: &Finding) {
        if finding.outcome == Outcome::Repaired {
            self.counts.repaired += 1;
        }
        if finding.outcome == Outcome::Repaired || self.is_replaced(number) {
            return;
        }
        let (start, count) = ((finding.offset / SECTOR_BYTES) as usize, (finding.len / SECTOR_BYTES) as usize);
        let Some(process) = self.processes.get(&number) else { return };
        let node = |member: MemberIndex| node_of(process.writer.view(), member);
        let about = finding.right.or(finding.wrong());
        let is_wrong =
            |disk: &Disk| disk.read(finding.layer, start, count).is_none_or(|values| values.into_iter().any(is_rot));
        let disks = about.iter().filter_map(|member| self.nodes[node(member)].disk.as_ref());
        // A copy that has failed answers every request with an error. Its process may have ended since.
        let may_have_failed = |node: usize| self.has_failed(node) || self.nodes[node].holder.is_none();
        let has_failed = finding.unreadable.iter().any(|member| may_have_failed(node(member)));
        // Sectors may have become readable while the answer was on its way.
        let asked = self.now.saturating_sub(self.scenario.settings.peer_timeout_us);
        let was_lost = |disk: &Disk| {
            let sectors = disk.layers.get(&finding.layer.unwrap_or(Layer::LOWEST));
            self.peace && finding.is_lost() && sectors.is_some_and(|sectors| !sectors.was_readable(start, count, asked))
        };
        if !has_failed && !disks.into_iter().any(|disk| disk.fault.is_some() || is_wrong(disk) || was_lost(disk)) {
            self.fail(format!("process {number} says that equal copies differ: {finding:?}"));
        }
    }

    /// Whether another writer has the volume, so that copies refuse the requests of this one.
    pub(super) fn is_replaced(&self, number: u64) -> bool {
        self.processes.get(&number).map(|process| &process.id) != self.store.view.writer.as_ref()
    }

    /// Checks what a writer copies from one member to others.
    pub(super) fn check_copying(&mut self, number: u64, request: &Request, payload: Payload) {
        let (Payload::Copy(copy), &(Request::Write { offset, layer, .. } | Request::Zero { offset, layer, .. })) =
            (payload, request)
        else {
            return;
        };
        let Some(process) = self.processes.get(&number) else { return };
        let first = (offset / SECTOR_BYTES) as usize;
        let values = process.copies.get(&copy).cloned().unwrap_or_default();
        let made_up: Vec<(usize, Value)> =
            (first..).zip(values).filter(|&(_, value)| is_rot(value) && !self.spread.contains(&value)).collect();
        let is_trusted = process.scrub.is_some_and(|(_, trusts)| trusts) || self.is_replaced(number);
        if let Some((sector, _)) = made_up.iter().find(|(_, value)| !self.is_excused(*value)) {
            return self.fail(format!("process {number} copies what a disk has made up in sector {sector}"));
        }
        if !process.writer.is_repairing(copy) || is_trusted {
            self.spread.extend(made_up.into_iter().map(|(_, value)| value));
            return;
        }
        for (sector, value) in made_up {
            let view = process.writer.view();
            let in_sync = view.in_sync().filter_map(|member| self.nodes[node_of(view, member)].disk.as_ref());
            let readable: Vec<Vec<Value>> = in_sync.filter_map(|disk| disk.read(layer, sector, 1)).collect();
            let same = readable.iter().filter(|values| **values == [value]).count();
            if same * 2 <= readable.len() {
                return self.fail(format!("what {same} of {} copies made up heals sector {sector}", readable.len()));
            }
        }
    }

    /// Checks that no copy could have done a read that has failed.
    pub(super) fn check_failed_read(&mut self, number: u64, request: &guest::Request) {
        let (Some((start, count)), Some(process)) = (request.read, self.processes.get(&number)) else { return };
        let writer = &process.writer;
        let able = writer.view().in_sync().find(|&member| {
            let number = node_of(writer.view(), member);
            let node = &self.nodes[number];
            // A copy that has failed answers no read. If it was opened again since, it may have failed before.
            let is_well = node.holder.is_some() && node.opened < request.began && !self.has_failed(number);
            // The writer must not read from a copy whose removal may be stored.
            let is_asked = writer.is_linked(member) && !writer.is_retiring(member);
            let disk = node.disk.as_ref().filter(|_| is_well && is_asked);
            disk.is_some_and(|disk| disk.was_readable(start, count, request.began))
        });
        if let Some(member) = able {
            self.fail(format!("a read of {count} sectors from {start} on failed that {member:?} could do"));
        }
    }

    /// Changes or loses a sector.
    pub fn decay(&mut self, node: usize) {
        let sector = self.random.below(self.scenario.sectors as u64) as usize;
        let now = self.now;
        if self.random.chance(50) {
            self.at(now, Event::Rot { node, sector });
        } else if let Some(layer) = self.any_layer(node) {
            layer.lose_sector(sector, now);
            self.note(|| format!("node {node} loses sector {sector}"));
        }
    }

    /// Lets disks decay while the guest is quiet. Notes the value of each sector that more than half of the copies have, even if
    /// they have made it up.
    pub fn decay_at_rest(&mut self) {
        let (members, now) = (self.present_nodes(), self.now);
        for _ in 0..self.random.below(12) {
            let node = members[self.random.below(members.len() as u64) as usize];
            let sector = self.random.below(self.scenario.sectors as u64) as usize;
            if self.random.chance(70) {
                self.make_up(node, sector);
            } else if let Some(layer) = self.any_layer(node) {
                layer.lose_sector(sector, now);
            }
        }
        self.regain_lost();
        self.agreed = self.places().into_iter().filter_map(|place| Some((place, self.most(place)?))).collect();
    }

    /// Every sector of every layer of the stored view.
    fn places(&self) -> Vec<(Layer, usize)> {
        let sectors = |layer| (0..self.scenario.sectors).map(move |sector| (layer, sector));
        self.store.view.layers().flat_map(sectors).collect()
    }

    /// One of the layers of a node's disk.
    fn any_layer(&mut self, node: usize) -> Option<&mut Sectors> {
        let layers = &mut self.nodes[node].disk.as_mut()?.layers;
        let chosen = if layers.len() > 1 { self.random.below(layers.len() as u64) } else { 0 };
        layers.values_mut().nth(chosen as usize)
    }

    fn layer_on(&self, node: usize, layer: Layer) -> Option<&Sectors> {
        self.nodes[node].disk.as_ref()?.layers.get(&layer)
    }

    /// The nodes of the members that were not removed.
    fn present_nodes(&self) -> Vec<usize> {
        self.store.view.present().map(|member| number_of(&member.node)).collect()
    }

    /// The value that more than half of the readable copies have.
    fn most(&self, (layer, sector): (Layer, usize)) -> Option<Value> {
        let nodes = self.present_nodes();
        let layers = nodes.into_iter().filter_map(|node| self.layer_on(node, layer));
        let readable: Vec<Value> =
            layers.filter(|layer| layer.is_readable(sector, 1)).map(|layer| layer.value(sector)).collect();
        let most = |value: &Value| readable.iter().filter(|other| *other == value).count() * 2 > readable.len();
        readable.iter().copied().find(most)
    }

    /// Checks that every copy has the values that more than half of them had.
    pub fn check_agreed(&self) -> Result<(), String> {
        for (&(layer, sector), &value) in &self.agreed {
            for index in self.present_nodes() {
                let Some(found) = self.layer_on(index, layer).map(|layer| layer.value(sector)) else { continue };
                // A resync may have copied a value that another disk had made up.
                if found != value && !self.spread.contains(&found) {
                    return Err(format!("most copies had {value} in sector {sector}, and node {index} has {found}"));
                }
            }
        }
        Ok(())
    }

    /// Changes a sector silently, but not during a check: that could have compared it just before.
    pub(super) fn rot(&mut self, node: usize, sector: usize) {
        if self.peace {
            return;
        }
        if self.processes.values().any(|process| process.writer.is_checking()) {
            return self.at(self.now + 2_000, Event::Rot { node, sector });
        }
        self.make_up(node, sector);
    }

    fn make_up(&mut self, node: usize, sector: usize) {
        let value = rot(self.next_value);
        self.next_value += 1;
        let noticed_at = self.has_checksums().then_some(self.now);
        if let Some(layer) = self.any_layer(node) {
            if layer.rot(sector, value)
                && !layer.is_unproven(sector)
                && let Some(now) = noticed_at
            {
                layer.lose_sector(sector, now);
            }
            self.note(|| format!("node {node} makes sector {sector} up: {value}"));
        }
    }

    /// Makes sectors readable that no copy in sync can read. Without checksums, no resync could end otherwise.
    pub fn regain_lost(&mut self) {
        let view = &self.store.view;
        let in_sync: Vec<usize> = view.in_sync().map(|member| node_of(view, member)).collect();
        for place @ (layer, sector) in self.places() {
            let readable = |&node: &usize| self.layer_on(node, layer).is_some_and(|layer| !layer.is_damaged(sector, 1));
            if in_sync.iter().any(readable) {
                continue;
            }
            let has_checksums = self.has_checksums();
            for node in &mut self.nodes {
                if let Some(layer) = node.disk.as_mut().and_then(|disk| disk.layers.get_mut(&layer)) {
                    let is_damaged = layer.is_damaged(sector, 1);
                    let value = layer.declare_good(sector, self.now);
                    self.spread.extend((has_checksums && is_damaged).then_some(value));
                }
            }
            // Copies that can read the sector again change the majority.
            if self.agreed.get(&place).is_some_and(|&value| self.most(place) != Some(value)) {
                self.agreed.remove(&place);
            }
        }
    }
}

//! An operator who takes and deletes snapshots at any moment, and readers who ask single copies for them.
//!
//! - When a snapshot is committed, all copies in sync have it equally and durably. To the guest's history it is a read of every sector
//!   that began when the operator asked.
//! - A copy that may serve a snapshot has exactly these values, whatever has happened to it since.
//! - A write of the guest goes to one layer only, even if it is replayed.
//! - A committed snapshot stays until the operator deletes it.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use model::{Layer, Snapshot, SnapshotName, View};
use replication::writer::{EditRefusal, MemberEdit};

use super::{Event, World, name_of, node_of};
use crate::disk::{Value, is_rot};
use crate::faults::Sequel;
use crate::random::Random;

pub(super) struct Snapshots {
    random: Random,
    is_over: bool,
    /// How many snapshots the operator keeps.
    most: usize,
    pause_us: u64,
    /// What the operator has asked for, and when. The token of an edit is its index plus one.
    asked: Vec<(u64, MemberEdit)>,
    /// The names of snapshots that the operator has tried to delete.
    unwanted: BTreeSet<String>,
    /// The values of each snapshot that was committed; `None` where all copies had made one up.
    values: BTreeMap<Layer, Vec<Option<Value>>>,
}

impl World {
    pub fn begin_snapshots(&mut self) {
        let Some(mut random) = self.scenario.snapshots.clone() else { return };
        let (most, pause_us) = (*random.pick(&[1, 2, 4, 12]), *random.pick(&[30_000, 200_000, 1_500_000]));
        let (asked, unwanted, values) = Default::default();
        self.snapshots = Some(Snapshots { random, is_over: false, most, pause_us, asked, unwanted, values });
        self.at(self.now, Event::Snapshot);
    }

    /// The operator asks for nothing more. Readers go on.
    pub fn end_snapshots(&mut self) {
        self.snapshots.iter_mut().for_each(|snapshots| snapshots.is_over = true);
    }

    pub(super) fn edit_snapshots(&mut self) {
        let Some(snapshots) = self.snapshots.as_mut().filter(|snapshots| !snapshots.is_over) else { return };
        let next = self.now + snapshots.random.delay(snapshots.pause_us);
        // The process may not serve yet, or may have been replaced without knowing it.
        let running: Vec<u64> = self.processes.keys().copied().collect();
        if !running.is_empty() {
            let number = *snapshots.random.pick(&running);
            let edit = snapshots.some_edit(self.processes[&number].writer.view(), self.fills.is_some());
            snapshots.asked.push((self.now, edit.clone()));
            let token = snapshots.asked.len() as u64;
            self.note(|| format!("process {number} is asked: {edit:?}"));
            self.with_writer(number, |writer, now| writer.change_members(now, token, edit));
        }
        self.at(next, Event::Snapshot);
    }

    pub(super) fn snapshot_edited(&mut self, number: u64, token: u64, result: Result<(), EditRefusal>) {
        let (Some(snapshots), Some(process)) = (&self.snapshots, self.processes.get(&number)) else { return };
        let (_, edit) = &snapshots.asked[token as usize - 1];
        let MemberEdit::TakeSnapshot { name, .. } = edit else { return };
        let snapshot = process.writer.view().snapshot(name);
        match result {
            Ok(()) if snapshot.is_none_or(|snapshot| !snapshots.values.contains_key(&snapshot.layer)) => {
                self.fail(format!("process {number} has answered before the snapshot was committed: {edit:?}"));
            }
            Ok(()) | Err(EditRefusal::Busy) => {}
            Err(_) => self.counts.snapshots_refused += 1,
        }
    }

    /// Plans a fault for the moments in which a snapshot is taken, or one is deleted.
    pub(super) fn trouble_a_snapshot(&mut self, next: &View) {
        if next.snapshots != self.store.view.snapshots {
            self.fill_disks_up(3);
        }
        let Some(snapshots) = self.snapshots.as_mut().filter(|_| !self.peace) else { return };
        let random = &mut snapshots.random;
        if next.snapshots == self.store.view.snapshots || !random.chance(15) {
            return;
        }
        let soon = self.now + random.below(3_000 + 4 * (self.scenario.link_us + self.scenario.disk_us));
        let node = random.below(self.nodes.len() as u64) as usize;
        let sequel = match random.below(8) {
            0 => Sequel::WriterDies,
            1 => Sequel::PowerFails,
            2 => Sequel::PowerFailsEverywhere,
            3 | 4 => return self.nodes[node].disk.iter_mut().for_each(|disk| disk.fail_flush = true),
            _ => Sequel::CopiesRestart,
        };
        self.follow_at(soon, sequel);
    }

    /// Checks a view that a process has stored.
    pub(super) fn check_stored_snapshots(&mut self, number: u64, old: &View, next: &View) {
        let Some(snapshots) = &self.snapshots else { return };
        if let Err(error) = next.check() {
            return self.fail(error.to_string());
        }
        let is_gone = |snapshot: &&Snapshot| next.snapshots.iter().all(|other| other.layer != snapshot.layer);
        for snapshot in old.snapshots.iter().filter(is_gone) {
            match snapshot.committed {
                None => self.counts.snapshots_dropped += 1,
                Some(_) if snapshots.unwanted.contains(snapshot.name.as_str()) => self.counts.snapshots_deleted += 1,
                Some(_) => return self.fail(format!("{snapshot:?} is gone, and was not deleted")),
            }
        }
        let hidden = |view: &View| view.snapshots.iter().filter(|snapshot| snapshot.is_hidden()).count();
        self.counts.snapshots_hidden += u64::from(hidden(next) > hidden(old));
        if let Some(snapshot) =
            next.committed_snapshots().find(|snapshot| !old.committed_snapshots().any(|old| old.is(snapshot)))
            && let Err(error) = self.commit(number, next, snapshot)
        {
            self.fail(format!("{snapshot:?}: {error}"));
        }
    }

    fn commit(&mut self, number: u64, view: &View, snapshot: &Snapshot) -> Result<(), String> {
        let nodes = view.in_sync().map(|member| node_of(view, member)).filter(|&node| !self.is_back(node));
        let disks: Vec<_> = nodes.filter_map(|node| self.nodes[node].disk.as_ref()).collect();
        let sectors = self.scenario.sectors;
        let mut layers = disks.iter().flat_map(|disk| disk.layers.range(..snapshot.layer));
        // The fill goes on.
        if !layers.all(|(&layer, held)| held.is_durable(0, sectors) || layer == Layer::LOWEST && view.origin.is_some())
        {
            return Err("it is committed and not durable".to_owned());
        }
        let value = |sector| {
            disks
                .iter()
                .filter(|disk| !disk.is_unproven(snapshot.layer, sector))
                .map(|disk| self.known(sector, disk.shown(snapshot.layer, sector)))
                .find(|&value| !is_rot(value))
        };
        let values: Vec<Option<Value>> = (0..sectors).map(value).collect();
        let Some(snapshots) = &mut self.snapshots else { return Ok(()) };
        // The time of a snapshot is the index of its edit.
        let asked = snapshots.asked[snapshot.taken_s as usize].0.max(self.guest_began);
        if number == self.guest_process {
            for (sector, value) in values.iter().enumerate() {
                value.map_or(Ok(()), |value| self.history.read(sector, value, asked, self.now))?;
            }
        }
        snapshots.values.insert(snapshot.layer, values);
        self.counts.snapshots_taken += 1;
        Ok(())
    }

    /// Checks that a write which has gone to the top layer has not gone to a lower one before.
    pub(super) fn check_layer_of_write(&mut self, node: usize, start: usize, values: &[Value]) {
        // A machine that goes on repeats the requests that its last writer has not answered.
        let Some(disk) = self.nodes[node].disk.as_ref().filter(|_| self.lineage.is_none()) else { return };
        let is_below = |&(sector, &value): &(usize, &Value)| value != 0 && disk.value(..disk.top(), sector) == value;
        if let Some((sector, value)) = (start..).zip(values).find(is_below) {
            self.fail(format!("node {node} has {value} in sector {sector} below a snapshot, and gets it again above"));
        }
    }

    /// Reads these sectors of every snapshot that the copy on a node may serve. Follows everything that changes a disk.
    pub(super) fn read_snapshots(&mut self, node: usize, sectors: Range<usize>) {
        let (Some(snapshots), Some(disk)) = (&self.snapshots, &self.nodes[node].disk) else { return };
        let Some(view) = &disk.accepted else { return };
        let name = name_of(node);
        let served: Vec<Layer> =
            view.layers().filter(|&layer| view.may_serve(&name, disk.checkpoint, layer).is_ok()).collect();
        for layer in served {
            let Some(values) = snapshots.values.get(&layer) else {
                return self.fail(format!("node {node} serves snapshot {layer}, which is not committed"));
            };
            for sector in sectors.clone().filter(|&sector| !disk.is_unproven(layer, sector)) {
                let found = self.known(sector, disk.shown(layer, sector));
                if let Some(value) = values[sector].filter(|&value| value != found && !is_rot(found)) {
                    return self.fail(format!(
                        "snapshot {layer} had {value} in sector {sector}, and node {node} serves {found}"
                    ));
                }
            }
        }
    }
}

impl Snapshots {
    /// If the operator `hides`, some snapshots stay for a while after their deletion, as for clones.
    fn some_edit(&mut self, view: &View, hides: bool) -> MemberEdit {
        let is_full = view.snapshots.len() >= self.most;
        if !view.snapshots.is_empty() && (is_full || self.random.chance(25)) {
            let name = self.random.pick(&view.snapshots).name.clone();
            self.unwanted.insert(name.to_string());
            if hides && self.random.chance(50) {
                return MemberEdit::HideSnapshot { name };
            }
            return MemberEdit::DeleteSnapshot { name };
        }
        // Now and then the operator repeats a name, as after an answer that was lost.
        let number = self.asked.len() - usize::from(!self.asked.is_empty() && self.random.chance(10));
        let name: SnapshotName = format!("snapshot-{number}").parse().expect("a name");
        MemberEdit::TakeSnapshot { name, taken_s: self.asked.len() as u64 }
    }
}

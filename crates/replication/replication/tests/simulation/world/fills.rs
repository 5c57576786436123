//! A volume that begins as a clone, and is filled by each process whose guest runs, while the parent is away at times or lost.
//!
//! - Below the mark in the stored view, every copy in sync has the origin's data durably.
//! - Neither the guest nor a snapshot finds a hole where the origin has data, unless the operator has given the origin up.
//! - A process whose view has no origin finds no sector lacking.
//! - A copy drops its origin only when it has the origin's data, so that a salvage can go on from any copy.
//!
//! To the guest's history, the origin's data is the value that a new disk begins with.

use model::{Layer, Origin, View};
use replication::writer::Time;

use super::{SECTOR_BYTES, World, node_of};
use crate::disk::{LACKING, Value, is_rot, original};
use crate::random::Random;

pub(super) struct Fills {
    random: Random,
    /// The sectors of the origin, which may be smaller than the clone.
    values: Vec<Value>,
    pause_us: u64,
    /// When the next piece of the origin can be read.
    next: u64,
    /// When the parent is lost for good.
    lost_at: u64,
    /// The first sector that the operator has given up.
    given_up: usize,
}

/// How far one process is.
#[derive(Default)]
pub struct Filling {
    /// All its writes below this sector end well, or this is forgotten.
    reached: Option<usize>,
    /// When it adopted a view without an origin.
    pub(super) ended: Option<u64>,
}

impl Fills {
    /// Gives the first view its origin.
    pub(super) fn begin(mut random: Random, view: &mut View) -> Fills {
        let sectors = view.size_bytes / SECTOR_BYTES - *random.pick(&[0, 0, 7]);
        let holes = *random.pick(&[0, 30, 90]);
        let values = (0..sectors as usize).map(|at| if random.chance(holes) { 0 } else { original(at) }).collect();
        view.origin = Some(Origin::example(sectors * SECTOR_BYTES).into());
        let pause_us = *random.pick(&[20_000, 300_000, 1_000_000]);
        let lost_at = if random.chance(15) { random.below(20_000_000) } else { u64::MAX };
        Fills { random, values, pause_us, next: 0, lost_at, given_up: usize::MAX }
    }

    /// Whether the lowest layer may have this in a sector that is filled.
    fn fits(&self, sector: usize, value: Value) -> bool {
        value == self.values[sector] || is_rot(value) || value == 0 && sector >= self.given_up
    }
}

impl World {
    /// The parent is there from now on, unless it is lost.
    pub fn hurry_fill(&mut self) {
        self.fills.iter_mut().for_each(|fills| (fills.pause_us, fills.next) = (1_000, 0));
    }

    /// Takes the next step of a fill, as the real one does.
    pub(super) fn fill(&mut self, number: u64) {
        let (now, channels) = (self.now, self.scenario.channels);
        let (Some(fills), Some(process)) = (&mut self.fills, self.processes.get_mut(&number)) else { return };
        let Some(origin) = process.writer.view().origin.clone() else { return };
        if process.guest.quiet || process.guest.is_filling() || now < fills.next {
            return;
        }
        let is_away = fills.random.chance(3);
        fills.next = now + fills.random.delay(if is_away { 10 * fills.pause_us } else { fills.pause_us });
        let (filled, end) = ((origin.filled_bytes / SECTOR_BYTES) as usize, fills.values.len());
        let mut reached = process.filling.reached.unwrap_or(filled).max(filled);
        if now >= fills.lost_at && reached < end {
            self.counts.origins_given_up += u64::from(fills.given_up > end);
            (fills.given_up, reached) = (fills.given_up.min(filled), end);
        }
        // Holes are passed over.
        reached = (reached..end).find(|&sector| fills.values[sector] != 0).unwrap_or(end);
        if origin.is_filled() {
            process.writer.drop_origin(Time(now));
        } else if reached == end || fills.random.chance(30) {
            process.writer.note_filled(Time(now), reached as u64 * SECTOR_BYTES);
        } else {
            let values = fills.values[reached..end.min(reached + fills.random.between(1, 4) as usize)].to_vec();
            let (channel, token, operation) = process.guest.fill(reached, values.clone(), channels, now);
            reached += values.len();
            process.writer.submit(Time(now), channel, token, operation);
        }
        process.filling.reached = Some(reached);
        self.drive_writer(number);
    }

    /// The fill begins again at the mark.
    pub(super) fn fill_failed(&mut self, number: u64) {
        self.processes.get_mut(&number).into_iter().for_each(|process| process.filling.reached = None);
    }

    /// Checks a view that a process has stored.
    pub(super) fn check_stored_fill(&mut self, old: &View, next: &View) {
        let (Some(fills), Some(before)) = (&self.fills, &old.origin) else { return };
        let filled_bytes = next.origin.as_ref().map_or(before.size_bytes, |origin| origin.filled_bytes);
        self.counts.fills_noted += u64::from(filled_bytes > before.filled_bytes);
        self.counts.clones_filled += u64::from(next.origin.is_none());
        let filled = (filled_bytes / SECTOR_BYTES) as usize;
        let mut nodes = next.in_sync().map(|member| node_of(next, member)).filter(|&node| !self.is_back(node));
        let lacks = |node: &usize| {
            self.nodes[*node].disk.as_ref().map(|disk| &disk.layers[&Layer::LOWEST]).is_some_and(|lowest| {
                !lowest.is_durable(0, filled) || !(0..filled).all(|sector| fills.fits(sector, lowest.value(sector)))
            })
        };
        if let Some(node) = nodes.find(lacks) {
            self.fail(format!("view {} calls {filled} sectors filled, and node {node} may lack some", next.number));
        }
    }

    /// Checks a view that a copy is about to record.
    pub(super) fn check_dropped_origin(&mut self, node: usize, view: &View) {
        let (Some(fills), Some(disk)) = (&self.fills, &self.nodes[node].disk) else { return };
        let has_origin = disk.accepted.as_ref().is_some_and(|accepted| accepted.origin.is_some());
        if !has_origin || view.origin.is_some() || self.is_back(node) {
            return;
        }
        let is_lacking = |&sector: &usize| disk.value(.., sector) == 0 && !fills.fits(sector, 0);
        if let Some(sector) = (0..fills.values.len()).find(is_lacking) {
            self.fail(format!("node {node} drops its origin, and lacks the origin's sector {sector}"));
        }
    }

    /// The value of a sector as the guest's history knows it. No write has the value for a hole in place of the origin's data.
    pub(super) fn known(&self, sector: usize, value: Value) -> Value {
        match self.fills.as_ref().filter(|fills| sector < fills.values.len()) {
            Some(_) if value == LACKING || value == original(sector) => 0,
            Some(fills) if value == 0 && !fills.fits(sector, 0) => original(sector),
            _ => value,
        }
    }
}

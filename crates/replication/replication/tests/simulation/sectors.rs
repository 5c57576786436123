//! The sectors of one layer of a disk, with a volatile cache.
//!
//! Each sector holds one value. When the power fails, a sector goes back to any of the values that it had since the last flush,
//! independently of the others. The value 0 is a hole.
//!
//! The checksum of a sector is the value that it is meant to have. Only worlds with checksums look at it.

use std::collections::{BTreeMap, BTreeSet};

use crate::disk::{LOST, Value, rot};
use crate::random::Random;

#[derive(Clone, Debug)]
pub struct Sectors {
    sectors: Vec<Sector>,
    /// These cannot be read until they are written.
    unreadable: BTreeSet<usize>,
    /// These do not match their checksums since a power cut. True for those that may have a write from after it.
    unproven: BTreeMap<usize, bool>,
    /// When each sector last became unreadable or readable.
    readable_changed: Vec<u64>,
}

#[derive(Clone, Debug)]
struct Sector {
    /// The durable value and all written since. Reads find the last one.
    values: Vec<Value>,
    /// How many values were removed from the front so far.
    forgotten: u64,
    /// A flush of the values up to here has failed. No later flush makes them durable, although it may succeed.
    doomed: u64,
    /// The last checksums, of which a power cut leaves any. The present one is the last.
    sums: Vec<Value>,
}

impl Sectors {
    pub fn new(count: usize) -> Self {
        Self {
            sectors: vec![Sector { values: vec![0], forgotten: 0, doomed: 0, sums: vec![0] }; count],
            unproven: BTreeMap::new(),
            unreadable: BTreeSet::new(),
            readable_changed: vec![0; count],
        }
    }

    /// Changes a sector silently, unless the cache has a newer value. Returns whether it has changed.
    pub fn rot(&mut self, sector: usize, value: Value) -> bool {
        let is_durable = self.is_durable(sector, 1);
        if is_durable {
            let sector = &mut self.sectors[sector];
            // Flushes under way count values.
            sector.forgotten += sector.values.len() as u64 - 1;
            sector.values = vec![value];
        }
        is_durable
    }

    /// A power cut brings earlier checksums back. Damage and new writes look the same from then on.
    pub fn lose_sums(&mut self, random: &mut Random) {
        for (at, sector) in self.sectors.iter_mut().enumerate() {
            sector.sums = vec![*random.pick(&sector.sums)];
            self.unproven.remove(&at);
            if sector.value() != sector.sum() && sector.value() != LOST {
                self.unreadable.remove(&at);
                self.unproven.insert(at, false);
            }
        }
    }

    /// Gives each sector the checksum of its value.
    pub fn compute_sums(&mut self) {
        for (at, sector) in self.sectors.iter_mut().enumerate() {
            if sector.value() != sector.sum() {
                sector.set_sum(sector.value());
                self.unreadable.remove(&at);
                self.unproven.remove(&at);
            }
        }
    }

    /// Gives the unproven sectors of a range the checksums of their values.
    pub fn prove(&mut self, start: usize, count: usize) {
        for at in start..start + count {
            if self.is_unproven(at) {
                self.unproven.remove(&at);
                let sector = &mut self.sectors[at];
                sector.set_sum(sector.value());
            }
        }
    }

    pub fn is_unproven(&self, sector: usize) -> bool {
        self.unproven.contains_key(&sector) && !self.is_damaged(sector, 1)
    }

    /// Whether an unproven sector of a range may have a write from after the power cut.
    pub fn is_recent(&self, start: usize, count: usize) -> bool {
        self.unproven.range(start..start + count).any(|(_, &is_recent)| is_recent)
    }

    /// The value that a sector is meant to have, as far as its checksum is certain.
    pub fn kept(&self, sector: usize) -> Option<Value> {
        let is_certain = !self.unproven.contains_key(&sector) && self.value(sector) != LOST;
        is_certain.then(|| self.sectors[sector].sum())
    }

    /// Makes a damaged sector good as it is, which no product may do. Returns its value.
    pub fn declare_good(&mut self, at: usize, now: u64) -> Value {
        if self.is_damaged(at, 1) {
            self.unreadable.remove(&at);
            self.unproven.remove(&at);
            self.readable_changed[at] = now;
            let sector = &mut self.sectors[at];
            sector.values.iter_mut().filter(|value| **value == LOST).for_each(|value| *value = rot(0));
            sector.set_sum(sector.value());
        }
        self.value(at)
    }

    /// Makes a sector unreadable.
    pub fn lose_sector(&mut self, sector: usize, now: u64) {
        if self.unreadable.insert(sector) {
            self.readable_changed[sector] = now;
        }
    }

    pub fn is_readable(&self, start: usize, count: usize) -> bool {
        !self.is_damaged(start, count) && self.unproven.range(start..start + count).next().is_none()
    }

    pub fn is_damaged(&self, start: usize, count: usize) -> bool {
        let is_lost = self.sectors[start..start + count].iter().any(|sector| sector.value() == LOST);
        is_lost || self.unreadable.range(start..start + count).next().is_some()
    }

    /// Whether these sectors have been readable or unproven since before `began`.
    pub fn was_readable(&self, start: usize, count: usize, began: u64) -> bool {
        !self.is_damaged(start, count) && self.readable_changed[start..start + count].iter().all(|&at| at < began)
    }

    /// Makes sectors readable again.
    pub fn regain(&mut self, start: usize, count: usize, now: u64) {
        for sector in start..start + count {
            if self.unreadable.remove(&sector) {
                self.readable_changed[sector] = now;
            }
        }
    }

    pub fn read(&self, start: usize, count: usize) -> Vec<Value> {
        self.sectors[start..start + count].iter().map(Sector::value).collect()
    }

    pub fn value(&self, sector: usize) -> Value {
        self.sectors[sector].value()
    }

    /// Whether these sectors would survive a power loss as they are.
    pub fn is_durable(&self, start: usize, count: usize) -> bool {
        self.sectors[start..start + count]
            .iter()
            .all(|sector| sector.values.iter().all(|value| *value == sector.value()))
    }

    pub fn write(&mut self, sector: usize, value: Value) {
        if self.value(sector) == LOST {
            self.unreadable.insert(sector);
        }
        self.sectors[sector].values.push(value);
        self.sectors[sector].set_sum(value);
        self.unproven.remove(&sector);
    }

    /// How many values each sector has had: a flush that begins now covers these.
    pub fn written(&self) -> Vec<u64> {
        self.sectors.iter().map(|sector| sector.forgotten + sector.values.len() as u64).collect()
    }

    /// Makes everything durable that was [`written`](Self::written).
    pub fn flushed(&mut self, written: &[u64]) {
        for (sector, &written) in self.sectors.iter_mut().zip(written) {
            if written <= sector.doomed {
                continue;
            }
            let old = written.saturating_sub(sector.forgotten + 1) as usize;
            sector.values.drain(..old);
            sector.forgotten += old as u64;
        }
    }

    /// A flush has failed. Reads find the values in the cache until that is lost.
    pub fn doom(&mut self) {
        for sector in &mut self.sectors {
            if sector.values.len() > 1 {
                sector.doomed = sector.forgotten + sector.values.len() as u64;
            }
        }
    }

    pub fn make_durable(&mut self, start: usize, count: usize) {
        for sector in &mut self.sectors[start..start + count] {
            sector.settle(sector.values.len() - 1);
        }
    }

    pub fn lose_cache(&mut self, random: &mut Random) {
        for sector in &mut self.sectors {
            let kept = random.below(sector.values.len() as u64) as usize;
            sector.settle(kept);
        }
    }

    /// Takes the layer above in. What was not durable in either is not durable afterwards.
    pub fn merge(&mut self, upper: &Sectors) {
        for (at, (sector, above)) in self.sectors.iter_mut().zip(&upper.sectors).enumerate() {
            // The checksum of a hole says nothing about what shows through it.
            let hides_data = above.sum() == 0 && sector.value() != 0;
            let shown = |&value: &Value| if value == 0 { sector.values.clone() } else { vec![value] };
            sector.values = above.values.iter().flat_map(shown).collect();
            if above.value() != 0 {
                sector.sums = vec![if hides_data { LOST } else { above.sum() }];
                self.unproven.remove(&at);
            }
            if upper.unproven.contains_key(&at) {
                self.unproven.insert(at, true);
            }
            if upper.unreadable.contains(&at) {
                self.unreadable.insert(at);
            } else if above.value() != 0 {
                self.unreadable.remove(&at);
            }
            self.readable_changed[at] = self.readable_changed[at].max(upper.readable_changed[at]);
        }
    }
}

impl Sector {
    fn value(&self) -> Value {
        *self.values.last().expect("a sector always has a value")
    }

    fn sum(&self) -> Value {
        *self.sums.last().expect("a sector always has a checksum")
    }

    /// Only the last few checksums wait for the kernel to write them back.
    fn set_sum(&mut self, sum: Value) {
        self.sums.push(sum);
        self.sums.drain(..self.sums.len().saturating_sub(3));
    }

    fn settle(&mut self, kept: usize) {
        let value = self.values[kept];
        self.forgotten += self.values.len() as u64;
        self.values = vec![value];
    }
}

//! The sectors of one layer of a disk, with a volatile cache.
//!
//! Each sector holds one value. When the power fails, a sector goes back to any of the values that it had since the last flush,
//! independently of the others. The value 0 is a hole.

use std::collections::BTreeSet;

use crate::disk::Value;
use crate::random::Random;

#[derive(Clone, Debug)]
pub struct Sectors {
    sectors: Vec<Sector>,
    /// These cannot be read until they are written.
    unreadable: BTreeSet<usize>,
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
}

impl Sectors {
    pub fn new(count: usize) -> Self {
        Self {
            sectors: vec![Sector { values: vec![0], forgotten: 0, doomed: 0 }; count],
            unreadable: BTreeSet::new(),
            readable_changed: vec![0; count],
        }
    }

    /// Changes a sector silently, unless the cache has a newer value.
    pub fn rot(&mut self, sector: usize, value: Value) {
        if self.is_durable(sector, 1) {
            let sector = &mut self.sectors[sector];
            // Flushes under way count values.
            sector.forgotten += sector.values.len() as u64 - 1;
            sector.values = vec![value];
        }
    }

    /// Makes a sector unreadable.
    pub fn lose_sector(&mut self, sector: usize, now: u64) {
        if self.unreadable.insert(sector) {
            self.readable_changed[sector] = now;
        }
    }

    pub fn is_readable(&self, start: usize, count: usize) -> bool {
        self.unreadable.range(start..start + count).next().is_none()
    }

    /// Whether these sectors have been readable since before `began`.
    pub fn was_readable(&self, start: usize, count: usize, began: u64) -> bool {
        self.is_readable(start, count) && self.readable_changed[start..start + count].iter().all(|&at| at < began)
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
        self.sectors[sector].values.push(value);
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
            let shown = |&value: &Value| if value == 0 { sector.values.clone() } else { vec![value] };
            sector.values = above.values.iter().flat_map(shown).collect();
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

    fn settle(&mut self, kept: usize) {
        let value = self.values[kept];
        self.forgotten += self.values.len() as u64;
        self.values = vec![value];
    }
}

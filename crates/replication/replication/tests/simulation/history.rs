//! The results of the guests' requests, and whether a single disk could have given them.
//!
//! Every write has its own value, so a read shows which write it has found. The **zone** of a value goes from the first end to the
//! last beginning of its operations, that is, of its write and of the reads that found it. The history of a sector is
//! linearizable if and only if no two forward zones overlap, and no backward zone lies within a forward one (Gibbons and Korach,
//! *Testing shared memories*, 1997).
//!
//! Each guest has its own **era**. An era must begin with the last acknowledged value of the one before, or with one that was not
//! acknowledged. If copies have lost power since, it may also begin with the last flushed value or a newer one.

use std::collections::{BTreeMap, BTreeSet};

use crate::disk::Value;

#[derive(Clone, Debug)]
pub struct History {
    sectors: Vec<Sector>,
}

#[derive(Clone, Debug, Default)]
struct Sector {
    era_began: u64,
    /// The values that the era may have begun with. The first read that finds one of them decides.
    candidates: BTreeSet<Value>,
    /// The values that may come back if the caches are lost before a flush.
    fallback: BTreeSet<Value>,
    clusters: BTreeMap<Value, Cluster>,
}

/// The write of a value, and the reads that found it.
#[derive(Clone, Debug)]
struct Cluster {
    /// When the write began and ended; `None` if it has not ended.
    write: (u64, Option<u64>),
    first_end: u64,
    last_begin: u64,
    was_read: bool,
}

impl History {
    pub fn new(sectors: usize) -> Self {
        Self {
            sectors: (0..sectors)
                .map(|_| Sector { candidates: BTreeSet::from([0]), fallback: BTreeSet::from([0]), ..Sector::default() })
                .collect(),
        }
    }

    pub fn write_began(&mut self, sector: usize, value: Value, now: u64) {
        let cluster = Cluster { write: (now, None), first_end: u64::MAX, last_begin: now, was_read: false };
        self.sectors[sector].clusters.insert(value, cluster);
    }

    pub fn write_ended(&mut self, sector: usize, value: Value, now: u64) {
        // The write may belong to an earlier era.
        if let Some(cluster) = self.sectors[sector].clusters.get_mut(&value) {
            cluster.write.1 = Some(now);
            cluster.first_end = cluster.first_end.min(now);
        }
    }

    pub fn read(&mut self, sector: usize, value: Value, began: u64, ended: u64) -> Result<(), String> {
        let entry = &mut self.sectors[sector];
        if !entry.clusters.contains_key(&value) {
            if !entry.candidates.contains(&value) {
                return Err(format!(
                    "sector {sector}: a read from {began} to {ended} found {value}, which it cannot have; it began this era with one of {:?}",
                    entry.candidates
                ));
            }
            entry.candidates = BTreeSet::from([value]);
            let start = entry.era_began;
            let cluster = Cluster { write: (start, Some(start)), first_end: start, last_begin: start, was_read: true };
            entry.clusters.insert(value, cluster);
        }
        let Some(cluster) = entry.clusters.get_mut(&value) else { return Ok(()) };
        cluster.was_read = true;
        if cluster.write.0 > ended {
            return Err(format!("sector {sector}: a read that ended at {ended} found {value} before it was written"));
        }
        cluster.first_end = cluster.first_end.min(ended);
        cluster.last_begin = cluster.last_begin.max(began);
        let (first_end, last_begin) = (cluster.first_end, cluster.last_begin);
        entry.check(value, first_end, last_begin).map_err(|other| {
            format!(
                "sector {sector}: a read from {began} to {ended} found {value} (zone {first_end} to {last_begin}), which goes with no order: \
                 {other:?} {:?}",
                entry.clusters[&other]
            )
        })
    }

    /// Another guest begins. `flush_began` is the beginning of the last successful flush. If copies have lost their caches, `lost`
    /// is the time since which some copy has not restarted: writes may be gone that neither the flush covers nor this copy has.
    pub fn end_era(&mut self, flush_began: u64, lost: Option<u64>, now: u64) {
        for sector in &mut self.sectors {
            sector.end_era(flush_began, lost, now);
        }
    }
}

impl Sector {
    /// Checks the zone of a value against all others; fails with the value that contradicts it.
    fn check(&self, value: Value, first_end: u64, last_begin: u64) -> Result<(), Value> {
        let forward = first_end < last_begin;
        let (low, high) = (first_end.min(last_begin), first_end.max(last_begin));
        for (&other, cluster) in &self.clusters {
            // A write that has neither ended nor been read may never have happened.
            if other == value || cluster.write.1.is_none() && !cluster.was_read {
                continue;
            }
            let other_forward = cluster.first_end < cluster.last_begin;
            let (start, end) = (cluster.first_end.min(cluster.last_begin), cluster.first_end.max(cluster.last_begin));
            let wrong = match (forward, other_forward) {
                (true, true) => low < end && start < high,
                (true, false) => low < start && end < high,
                (false, true) => start < low && high < end,
                (false, false) => false,
            };
            if wrong {
                return Err(other);
            }
        }
        Ok(())
    }

    fn end_era(&mut self, flush_began: u64, lost: Option<u64>, now: u64) {
        let fallback = |since: u64| {
            let lasts = |begin: u64, end: u64| end < flush_began || begin >= since;
            let mut fallback = self.possible(&lasts);
            if flush_began <= self.era_began && !self.is_covered(self.era_began, &lasts) {
                fallback.extend(&self.fallback);
            }
            fallback
        };
        let candidates = lost.map_or_else(|| self.possible(&|_, _| true), fallback);
        let fallback = if lost.is_some() { candidates.clone() } else { fallback(u64::MAX) };
        *self = Sector { era_began: now, candidates, fallback, clusters: BTreeMap::new() };
    }

    /// The values that the sector may have: all that no lasting write has overwritten.
    fn possible(&self, lasts: &dyn Fn(u64, u64) -> bool) -> BTreeSet<Value> {
        let covered = |cluster: &Cluster| cluster.write.1.is_some_and(|ended| self.is_covered(ended, lasts));
        let written = self.clusters.iter().filter(|(_, cluster)| !covered(cluster)).map(|(&value, _)| value);
        let before = (!self.is_covered(self.era_began, lasts)).then_some(&self.candidates);
        written.chain(before.into_iter().flatten().copied()).collect()
    }

    /// Whether a lasting write began after `ended`.
    fn is_covered(&self, ended: u64, lasts: &dyn Fn(u64, u64) -> bool) -> bool {
        self.clusters
            .values()
            .map(|later| later.write)
            .any(|(begin, end)| ended < begin && end.is_some_and(|end| lasts(begin, end)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stale_read_is_found() {
        let mut history = History::new(1);
        history.write_began(0, 1, 10);
        history.write_ended(0, 1, 20);
        history.write_began(0, 2, 30);
        assert!(history.read(0, 1, 31, 32).is_ok());
        history.write_ended(0, 2, 40);
        assert!(history.read(0, 2, 41, 42).is_ok());
        assert!(history.read(0, 1, 43, 44).is_err());
    }

    #[test]
    fn value_that_was_read_stays() {
        let mut history = History::new(1);
        history.write_began(0, 1, 10);
        history.write_ended(0, 1, 20);
        history.write_began(0, 2, 30);
        assert!(history.read(0, 2, 31, 32).is_ok());
        assert!(history.read(0, 1, 33, 34).is_err());
    }

    #[test]
    fn flushed_values_survive_and_others_may_be_lost() {
        let mut history = History::new(1);
        for value in 1..=3 {
            history.write_began(0, value, value * 10);
            history.write_ended(0, value, value * 10 + 5);
        }
        history.end_era(28, Some(90), 100);
        assert!(history.read(0, 1, 110, 120).is_err());
        assert!(history.read(0, 2, 110, 120).is_ok());
        assert!(history.read(0, 3, 130, 140).is_err());
    }

    #[test]
    fn unflushed_values_may_be_lost_in_a_later_era() {
        let mut history = History::new(1);
        history.write_began(0, 1, 10);
        history.write_ended(0, 1, 20);
        history.end_era(0, None, 30);
        assert!(history.read(0, 1, 31, 32).is_ok());
        history.end_era(0, Some(35), 40);
        assert!(history.read(0, 0, 41, 42).is_ok());

        let mut history = History::new(1);
        history.write_began(0, 1, 10);
        history.write_ended(0, 1, 20);
        history.end_era(0, None, 30);
        assert!(history.read(0, 0, 31, 32).is_err());
        history.end_era(35, Some(38), 40);
        assert!(history.read(0, 0, 41, 42).is_err());
        assert!(history.read(0, 1, 43, 44).is_ok());
    }

    #[test]
    fn acknowledged_values_stay_on_a_copy_that_did_not_restart() {
        let mut history = History::new(1);
        for value in 1..=2 {
            history.write_began(0, value, value * 10);
            history.write_ended(0, value, value * 10 + 5);
        }
        history.end_era(0, Some(18), 100);
        assert!(history.read(0, 1, 110, 120).is_err());
        assert!(history.read(0, 2, 110, 120).is_ok());
    }

    #[test]
    fn unknown_value_is_found() {
        let mut history = History::new(1);
        assert!(history.read(0, 0, 1, 2).is_ok());
        assert!(history.read(0, 9, 3, 4).is_err());
    }
}

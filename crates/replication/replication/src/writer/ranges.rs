//! Which bytes of the volume are being written or copied.
//!
//! Invariant: held ranges never overlap. So all copies apply overlapping writes in the same order.

use std::collections::BTreeMap;
use std::ops::Range;

use super::extents::Extents;
use super::survey::Surveyor;

#[derive(Debug, Default)]
pub struct Ranges {
    /// The start of each held range, and its exclusive end.
    held: BTreeMap<u64, u64>,
    /// Ranges that a piece waits for. No new request of the guest may take them.
    wanted: Vec<(u64, u64)>,
    /// The same for resyncs. Their next pieces change with each answer, so they ask anew whenever they go on.
    wanted_by_resyncs: Vec<(u64, u64)>,
    watches: BTreeMap<Surveyor, Watch>,
}

/// The part of a survey's window that has neither data nor been held since the survey began, in whole units.
#[derive(Debug)]
struct Watch {
    untouched: Extents,
    unit_bytes: u64,
}

impl Watch {
    fn touch(&mut self, range: Range<u64>) {
        if !range.is_empty() {
            self.untouched
                .remove(range.start / self.unit_bytes * self.unit_bytes, range.end.next_multiple_of(self.unit_bytes));
        }
    }
}

impl Ranges {
    pub fn is_held(&self, offset: u64, len: u64) -> bool {
        overlaps(&self.held, offset, offset + len)
    }

    /// Whether the range is held or wanted, so that a request of the guest has to wait.
    pub fn is_taken(&self, offset: u64, len: u64) -> bool {
        let end = offset + len;
        let mut wanted = self.wanted.iter().chain(&self.wanted_by_resyncs);
        self.is_held(offset, len) || wanted.any(|&(start, stop)| start < end && offset < stop)
    }

    pub fn hold(&mut self, offset: u64, len: u64) {
        debug_assert!(!self.is_held(offset, len), "held ranges do not overlap");
        if len > 0 {
            self.held.insert(offset, offset + len);
        }
        if !self.watches.is_empty() {
            self.watches.values_mut().for_each(|watch| watch.touch(offset..offset + len));
            self.watches.retain(|_, watch| watch.untouched.count() <= WATCHED_RANGES_MAX);
        }
    }

    /// Begins to note for a job which parts of `window` are held, now or later.
    pub fn watch(&mut self, job: Surveyor, window: Range<u64>, unit_bytes: u64) {
        let mut watch = Watch { untouched: Extents::default(), unit_bytes };
        watch.untouched.add(window.start, window.end);
        for (&start, &end) in &self.held {
            watch.touch(start..end);
        }
        self.watches.insert(job, watch);
    }

    /// Takes a range out of the untouched part of a job's window.
    pub fn touch_for(&mut self, job: Surveyor, range: Range<u64>) {
        if let Some(watch) = self.watches.get_mut(&job) {
            watch.touch(range);
        }
    }

    /// The untouched part of a job's window. `None` after scattered writes have cut it into too many ranges.
    pub fn untouched(&self, job: Surveyor) -> Option<&Extents> {
        self.watches.get(&job).map(|watch| &watch.untouched)
    }

    pub fn unwatch(&mut self, job: Surveyor) {
        self.watches.remove(&job);
    }

    /// Releases the range that begins at `offset`.
    pub fn release(&mut self, offset: u64) {
        self.held.remove(&offset);
    }

    /// Reserves a range that will be held as soon as it is free.
    pub fn want(&mut self, offset: u64, len: u64) {
        if !self.wanted.contains(&(offset, offset + len)) {
            self.wanted.push((offset, offset + len));
        }
    }

    /// Reserves a range until the next [`unwant_for_resyncs`](Self::unwant_for_resyncs).
    pub fn want_for_resync(&mut self, offset: u64, len: u64) {
        self.wanted_by_resyncs.push((offset, offset + len));
    }

    pub fn unwant_for_resyncs(&mut self) {
        self.wanted_by_resyncs.clear();
    }

    /// Drops the reservations of all pieces in a range.
    pub fn unwant_within(&mut self, range: Range<u64>) {
        self.wanted.retain(|(start, _)| !range.contains(start));
    }

    pub fn unwant(&mut self, offset: u64, len: u64) {
        self.wanted.retain(|&wanted| wanted != (offset, offset + len));
    }
}

fn overlaps(held: &BTreeMap<u64, u64>, start: u64, end: u64) -> bool {
    // Held ranges do not overlap, so only the last one that begins before `end` can overlap this one.
    held.range(..end).next_back().is_some_and(|(_, &stop)| stop > start)
}

const WATCHED_RANGES_MAX: usize = 1 << 17;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_overlap_if_they_share_a_byte() {
        let mut ranges = Ranges::default();
        ranges.hold(10, 10);
        ranges.hold(30, 10);
        for (offset, len, held) in [
            (0, 10, false),
            (0, 11, true),
            (19, 1, true),
            (20, 10, false),
            (15, 20, true),
            (0, 100, true),
            (39, 5, true),
            (40, 5, false),
        ] {
            assert_eq!(ranges.is_held(offset, len), held, "{offset}+{len}");
        }
        ranges.release(10);
        assert!(!ranges.is_held(0, 30));
        ranges.want(0, 5);
        assert!(ranges.is_taken(4, 1) && !ranges.is_held(4, 1) && !ranges.is_taken(5, 5));
        ranges.unwant(0, 5);
        assert!(!ranges.is_taken(4, 1));
    }
}

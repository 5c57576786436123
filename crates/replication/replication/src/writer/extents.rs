//! A set of bytes of the volume, as ranges.

use std::collections::BTreeMap;
use std::ops::Range;

use super::unflushed::cover;

/// Ranges that neither overlap nor touch.
#[derive(Debug, Default)]
pub struct Extents {
    /// The start of each range, and its exclusive end.
    ranges: BTreeMap<u64, u64>,
    bytes: u64,
}

impl Extents {
    /// Adds the bytes from `start` to `end`.
    pub fn add(&mut self, start: u64, end: u64) {
        let added = cover(&mut self.ranges, start, end);
        self.bytes += added.into_iter().map(|(start, end)| end - start).sum::<u64>();
    }

    /// Removes the bytes from `start` to `end`.
    pub fn remove(&mut self, start: u64, end: u64) {
        while let Some((&first, &stop)) = self.ranges.range(..end).next_back()
            && stop > start
            && start < end
        {
            self.ranges.remove(&first);
            self.bytes -= stop.min(end) - first.max(start);
            if first < start {
                self.ranges.insert(first, start);
            }
            if end < stop {
                self.ranges.insert(end, stop);
            }
        }
    }

    /// The offset and length of the first range, cut to `bytes_max`.
    pub fn first(&self, bytes_max: u64) -> Option<(u64, u64)> {
        self.ranges.first_key_value().map(|(&start, &end)| (start, bytes_max.min(end - start)))
    }

    /// The first byte of the set from `start` to `end`.
    pub fn first_within(&self, start: u64, end: u64) -> Option<u64> {
        if start >= end {
            return None;
        }
        if self.overlaps(start, start + 1) {
            return Some(start);
        }
        self.ranges.range(start..end).next().map(|(&first, _)| first)
    }

    /// Removes what [`first`](Self::first) returns.
    pub fn take_first(&mut self, bytes_max: u64) {
        if let Some((start, end)) = self.ranges.pop_first() {
            let len = bytes_max.min(end - start);
            self.bytes -= len;
            if start + len < end {
                self.ranges.insert(start + len, end);
            }
        }
    }

    pub fn contains(&self, offset: u64) -> bool {
        self.overlaps(offset, offset + 1)
    }

    /// The first offset after the start of `range` at which a range of the set begins or ends, or else the end of `range`.
    pub fn next_border(&self, range: Range<u64>) -> u64 {
        match self.ranges.range(..=range.start).next_back() {
            Some((_, &stop)) if stop > range.start => stop.min(range.end),
            _ => self.first_within(range.start, range.end).unwrap_or(range.end),
        }
    }

    pub fn overlaps(&self, start: u64, end: u64) -> bool {
        self.ranges.range(..end).next_back().is_some_and(|(_, &stop)| stop > start)
    }

    /// Whether the set has all bytes from `start` to `end`.
    pub fn covers(&self, start: u64, end: u64) -> bool {
        self.ranges.range(..=start).next_back().is_some_and(|(_, &stop)| stop >= end)
    }

    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// The number of ranges.
    pub fn count(&self) -> usize {
        self.ranges.len()
    }

    pub fn is_empty(&self) -> bool {
        self.ranges.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn extents_merge_and_are_taken_from_the_front() {
        let mut extents = Extents::default();
        extents.add(100, 200);
        extents.add(0, 10);
        extents.add(150, 300);
        assert_eq!((extents.bytes(), extents.count()), (210, 2));
        assert!(extents.overlaps(299, 400) && extents.overlaps(0, 1) && !extents.overlaps(10, 100));
        let mut taken = Vec::new();
        while let Some(piece) = extents.first(150) {
            extents.take_first(150);
            taken.push(piece);
        }
        assert_eq!(taken, [(0, 10), (100, 150), (250, 50)]);
        assert_eq!(extents.bytes(), 0);
    }

    #[test]
    fn removal_cuts_and_splits_ranges() {
        let mut extents = Extents::default();
        extents.add(0, 100);
        extents.add(200, 300);
        extents.remove(10, 20);
        extents.remove(90, 250);
        assert_eq!((extents.bytes(), extents.count()), (130, 3));
        assert!(!extents.overlaps(10, 20) && !extents.overlaps(90, 250));
        extents.remove(0, 300);
        assert!(extents.is_empty());
    }
}

//! The regions that a copy keeps open although they are equal on all copies.
//!
//! The row of such a region has an intent on the disk, so that a write to it need not wait. Its **true row** is in
//! memory, and that is the one that a writer is told. So a region that is kept open in vain is compared only if the
//! process of this very copy ends without warning.
//!
//! Invariant: no region is kept open after a checkpoint that leaves no true intent. So the table on the disk tells as
//! well as the true rows whether the copy is at rest.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use super::forecast::Period;
use crate::region::{RegionIndex, Row};

/// The regions that are kept open, with their true rows.
#[derive(Debug, Default)]
pub(super) struct KeptOpen {
    open: BTreeMap<RegionIndex, Kept>,
    /// Regions whose true rows are on their way to the disk.
    closing: BTreeMap<RegionIndex, Row>,
}

#[derive(Clone, Copy, Debug)]
struct Kept {
    row: Row,
    /// The last period in which a write to the region is expected.
    wanted: Period,
}

/// How many regions may stay open.
#[derive(Clone, Copy, Debug)]
pub(super) struct Quota {
    /// The number for regions that were last wanted before `now`.
    pub(super) allowance: usize,
    /// The number for all regions.
    pub(super) room: usize,
    pub(super) now: Period,
}

impl KeptOpen {
    pub(super) fn count(&self) -> usize {
        self.open.len()
    }

    pub(super) fn regions(&self) -> impl Iterator<Item = RegionIndex> {
        self.open.keys().copied()
    }

    /// The true row of a region, if the disk may have another.
    pub(super) fn true_row(&self, region: RegionIndex) -> Option<Row> {
        let open = self.open.get(&region).map(|kept| kept.row);
        open.or_else(|| self.closing.get(&region).copied())
    }

    /// Keeps a region open whose true row is `row`.
    pub(super) fn keep(&mut self, region: RegionIndex, row: Row, wanted: Period) {
        self.closing.remove(&region);
        self.open.insert(region, Kept { row, wanted });
    }

    /// Forgets a region, because the table has its true row from now on.
    pub(super) fn forget(&mut self, region: RegionIndex) {
        self.open.remove(&region);
        self.closing.remove(&region);
    }

    /// Begins to close any one region, and returns the row to write.
    pub(super) fn close_one(&mut self) -> Option<(RegionIndex, Row)> {
        let (region, kept) = self.open.pop_first()?;
        self.closing.insert(region, kept.row);
        Some((region, kept.row))
    }

    /// Begins to close the regions beyond a quota, which are those that were wanted least recently. Returns the rows to
    /// write.
    pub(super) fn close_beyond(&mut self, quota: Quota) -> Vec<(RegionIndex, Row)> {
        let expected = self.open.values().filter(|kept| kept.wanted > quota.now).count();
        let staying = quota.room.min(expected + quota.allowance);
        if self.open.len() <= staying {
            return Vec::new();
        }
        let mut by_age: Vec<(RegionIndex, Kept)> = self.open.iter().map(|(&region, &kept)| (region, kept)).collect();
        by_age.sort_by_key(|(_, kept)| Reverse(kept.wanted));
        let closed: Vec<(RegionIndex, Row)> =
            by_age[staying..].iter().map(|&(region, kept)| (region, kept.row)).collect();
        for &(region, row) in &closed {
            self.open.remove(&region);
            self.closing.insert(region, row);
        }
        closed
    }

    /// Notes that the disk has this row of a region.
    pub(super) fn stored(&mut self, region: RegionIndex, row: Row) {
        if self.closing.get(&region) == Some(&row) {
            self.closing.remove(&region);
        }
    }

    /// Notes that the planned rows will not be written. The regions are closed at the next chance.
    pub(super) fn cancel_closing(&mut self) {
        for (region, row) in std::mem::take(&mut self.closing) {
            self.open.insert(region, Kept { row, wanted: Period::default() });
        }
    }
}

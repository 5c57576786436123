//! Where a copy stores something, so that a job can pass over the rest.

use std::ops::Range;

use crate::Layer;

/// What a copy stores in all its layers, from some offset up to `end`. The copy has nothing outside of the extents.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExtentList {
    /// The offset at which the copy has stopped looking.
    pub end: u64,
    /// At most [`ExtentList::EXTENTS_MAX`] extents, which may overlap.
    pub extents: Vec<StoredExtent>,
}

/// A range in which a copy stores something.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredExtent {
    pub range: Range<u64>,
    pub kind: ExtentKind,
}

/// The content of a [`StoredExtent`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ExtentKind {
    /// Anything that only a read can tell. That includes damage, and a hole that has the checksum of data.
    Data,
    /// The guest has discarded the whole range while this layer was the top one. It is never the lowest layer.
    Cleared(Layer),
}

impl ExtentList {
    pub const EXTENTS_MAX: usize = 8192;

    /// The list of a range about which nothing is known.
    pub fn all_data(range: Range<u64>) -> ExtentList {
        ExtentList { end: range.end, extents: vec![StoredExtent { range, kind: ExtentKind::Data }] }
    }

    /// Adds an extent, or lengthens the last one.
    pub fn push(&mut self, range: Range<u64>, kind: ExtentKind) {
        match self.extents.last_mut() {
            Some(last) if last.kind == kind && last.range.end == range.start => last.range.end = range.end,
            _ => self.extents.push(StoredExtent { range, kind }),
        }
    }

    /// Moves the end forward until few enough extents are left before it, and cuts off what follows the end.
    pub fn trim(&mut self) {
        self.extents.sort_by_key(|extent| extent.range.start);
        if let Some(surplus) = self.extents.get(Self::EXTENTS_MAX) {
            self.end = self.end.min(surplus.range.start);
        }
        for extent in &mut self.extents {
            extent.range.end = extent.range.end.min(self.end);
        }
        self.extents.retain(|extent| !extent.range.is_empty());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_list_ends_before_the_first_extent_that_it_drops() {
        let mut list = ExtentList::all_data(0..u64::MAX);
        for start in (1..10_000).rev().map(|index| index * 10) {
            list.push(start..start + 5, ExtentKind::Data);
        }
        list.trim();
        assert_eq!((list.end, list.extents.len()), (81_920, ExtentList::EXTENTS_MAX));
        assert_eq!(list.extents[0].range, 0..81_920);
    }
}

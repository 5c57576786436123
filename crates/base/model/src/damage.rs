//! What is recorded about damage: blocks that are lost, and copies that were healed.

use serde::{Deserialize, Serialize};

use crate::{Layer, NodeName, Snapshot, SnapshotName};

/// The unit in which damage is counted.
pub const DAMAGE_BLOCK_BYTES: u64 = 4096;
/// The most ranges in a list of [`LostRanges`].
pub const LOST_RANGES_MAX: usize = 64;

/// Blocks that no copy can read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct LostRange {
    pub layer: Layer,
    pub offset: u64,
    pub len: u64,
}

/// The lost blocks of a disk, in order. Further ones are not recorded once the list has [`LOST_RANGES_MAX`] ranges.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct LostRanges(Vec<LostRange>);

/// The damage of one copy.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CopyDamage {
    pub node: NodeName,
    /// How many blocks of the copy were healed.
    #[serde(rename = "healed", default)]
    pub healed_blocks: u64,
    /// At how many separate places blocks were healed lately.
    #[serde(default)]
    pub places: u32,
    /// When the first of those places was healed, in seconds since 1970.
    #[serde(rename = "since", default)]
    pub since_s: u64,
    /// How many of the copy's own notes of damage a writer has followed up.
    #[serde(default)]
    pub notes: u64,
}

impl LostRange {
    pub fn end(&self) -> u64 {
        self.offset.saturating_add(self.len)
    }

    /// The oldest of `snapshots` that contains the range. `None` if it was written after the last one.
    pub fn snapshot<'a>(&self, snapshots: &'a [Snapshot]) -> Option<&'a SnapshotName> {
        snapshots.iter().find(|snapshot| snapshot.layer > self.layer).map(|snapshot| &snapshot.name)
    }
}

impl LostRanges {
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether further ranges may be lost that the list has no room for.
    pub fn is_full(&self) -> bool {
        self.0.len() >= LOST_RANGES_MAX
    }

    pub fn iter(&self) -> impl Iterator<Item = LostRange> {
        self.0.iter().copied()
    }

    pub fn bytes(&self) -> u64 {
        self.iter().fold(0, |bytes, range| bytes.saturating_add(range.len))
    }

    pub fn contains(&self, part: LostRange) -> bool {
        self.iter().any(|range| range.layer == part.layer && range.offset <= part.offset && part.end() <= range.end())
    }

    /// Adds a range, and joins it with its neighbours.
    pub fn add(&mut self, mut added: LostRange) {
        self.0.retain(|range| {
            let touches = range.layer == added.layer && range.offset <= added.end() && added.offset <= range.end();
            if touches {
                let end = range.end().max(added.end());
                added.offset = added.offset.min(range.offset);
                added.len = end - added.offset;
            }
            !touches
        });
        if self.0.len() < LOST_RANGES_MAX {
            self.0.push(added);
            self.0.sort_unstable();
        }
    }

    /// Takes out a range that can be read again.
    pub fn remove(&mut self, read: LostRange) {
        for range in std::mem::take(&mut self.0) {
            if range.layer != read.layer || range.end() <= read.offset || read.end() <= range.offset {
                self.0.push(range);
                continue;
            }
            if range.offset < read.offset {
                self.0.push(LostRange { len: read.offset - range.offset, ..range });
            }
            if read.end() < range.end() {
                self.0.push(LostRange { offset: read.end(), len: range.end() - read.end(), ..range });
            }
        }
        self.0.truncate(LOST_RANGES_MAX);
    }

    /// Moves each range whose layer was merged to the one of `layers` that it is part of now.
    pub fn follow(&mut self, layers: &[Layer]) {
        for range in std::mem::take(&mut self.0) {
            let layer = layers.iter().copied().rfind(|&layer| layer <= range.layer).unwrap_or(Layer::LOWEST);
            self.add(LostRange { layer, ..range });
        }
    }
}

impl CopyDamage {
    pub fn new(node: NodeName) -> CopyDamage {
        CopyDamage { node, healed_blocks: 0, places: 0, since_s: 0, notes: 0 }
    }

    /// Counts blocks that were healed at `places` separate places.
    pub fn count_healed(&mut self, blocks: u64, places: u32, now_s: u64) {
        if self.since_s.abs_diff(now_s) > ROTTING_TIME_S {
            self.places = 0;
            self.since_s = now_s;
        }
        self.healed_blocks = self.healed_blocks.saturating_add(blocks);
        self.places = self.places.saturating_add(places);
    }

    /// Whether the copy was healed so often lately that its drive is not to be trusted.
    pub fn keeps_rotting(&self, now_s: u64) -> bool {
        self.places >= ROTTING_PLACES && self.since_s.abs_diff(now_s) <= ROTTING_TIME_S
    }

    /// Whether the places were counted before the member's present copy was made at `made_s`, as on a drive that has
    /// been replaced since.
    pub fn is_of_earlier_copy(&self, made_s: u64) -> bool {
        self.places > 0 && self.since_s < made_s
    }
}

/// A copy keeps rotting if it is healed at this many places within [`ROTTING_TIME_S`].
const ROTTING_PLACES: u32 = 16;
/// For how long rot counts against a copy or a drive: three times the default interval of scrubs.
pub const ROTTING_TIME_S: u64 = 90 * 24 * 3600;

#[cfg(test)]
mod tests {
    use super::*;

    fn range(layer: u64, offset: u64, len: u64) -> LostRange {
        LostRange { layer: Layer(layer), offset, len }
    }

    #[test]
    fn lost_ranges_are_joined_split_and_follow_merges() {
        let mut lost = LostRanges::default();
        for added in [range(0, 10, 5), range(0, 20, 5), range(0, 15, 5), range(7, 25, 5)] {
            lost.add(added);
        }
        assert_eq!(lost.0, [range(0, 10, 15), range(7, 25, 5)]);
        lost.remove(range(0, 12, 3));
        assert_eq!(lost.0, [range(0, 10, 2), range(0, 15, 10), range(7, 25, 5)]);
        assert!(lost.contains(range(0, 16, 2)) && !lost.contains(range(0, 11, 2)) && !lost.contains(range(7, 16, 2)));
        lost.follow(&[Layer(0), Layer(9)]);
        assert_eq!(lost.0, [range(0, 10, 2), range(0, 15, 15)]);
        for index in 0..100 {
            lost.add(range(9, index * 2, 1));
        }
        assert_eq!(lost.0.len(), LOST_RANGES_MAX);
    }

    #[test]
    fn copy_keeps_rotting_only_if_it_is_healed_often_within_a_quarter() {
        let mut copy = CopyDamage::new("a".parse().unwrap());
        let day = |number: u64| 1_700_000_000 + number * 24 * 3600;
        copy.count_healed(500, ROTTING_PLACES - 1, day(0));
        copy.count_healed(1, 1, day(91));
        assert!(!copy.keeps_rotting(day(91)));
        copy.count_healed(1, ROTTING_PLACES - 1, day(150));
        assert_eq!((copy.keeps_rotting(day(150)), copy.healed_blocks), (true, 502));
        assert!(!copy.keeps_rotting(day(182)));
    }
}

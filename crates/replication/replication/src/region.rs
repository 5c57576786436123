//! Regions: the parts of a volume for which each copy records what it has.
//!
//! A copy keeps a durable [`Row`] for each region. It has a [`Stamp`] of the last write, and an **intent** if the
//! region may differ from other copies. The rows of two copies show which regions one lacks.

use serde::{Deserialize, Serialize};

pub use model::Stamp;
use model::{MemberState, ViewNumber};

/// The number of a region, from the start of the volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RegionIndex(pub u32);

/// What a copy records about a region.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Row {
    /// The stamp of the last write that may have reached the region.
    pub written: Stamp,
    /// Whether the region may have writes that other copies lack, or that a power loss would undo.
    pub intent: bool,
}

impl Row {
    /// Packs the row into 64 bits: the intent in the lowest bit, the stamp above it.
    pub fn to_bits(self) -> u64 {
        self.written.0 << 1 | u64::from(self.intent)
    }

    /// The inverse of [`to_bits`](Self::to_bits).
    pub fn from_bits(bits: u64) -> Row {
        Row { written: Stamp(bits >> 1), intent: bits & 1 == 1 }
    }

    /// The row of a region that is made of regions with these `rows`.
    ///
    /// The latest stamp stands for all of them only if the copy is complete. A copy whose resync was interrupted may have the
    /// latest write and lack an earlier one, so each region that it has written gets an intent.
    pub fn merged(rows: impl Iterator<Item = Row>, completeness: Completeness) -> Row {
        let mut merged = Row::default();
        for row in rows {
            merged.written = merged.written.max(row.written);
            merged.intent |= row.intent;
        }
        merged.intent |= completeness == Completeness::Unknown && merged.written != Stamp::NONE;
        merged
    }

    /// Unpacks a row that was read from a copy's disk. The first release stored a view number in place of the stamp;
    /// such rows are recognized because no real stamp is that low.
    pub fn from_stored(bits: u64) -> Row {
        let Row { written: Stamp(number), intent } = Row::from_bits(bits);
        let written = if number < Stamp::FIRST.0 { ViewNumber(number).into() } else { Stamp(number) };
        Row { written, intent }
    }
}

/// What is known of a copy whose regions become larger.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Completeness {
    /// The copy has every write of the volume.
    Complete,
    #[default]
    Unknown,
}

impl Completeness {
    /// What the stored view says of a member.
    pub fn of(state: MemberState) -> Completeness {
        match state {
            // A recovery calls the copy in sync that it has chosen, whatever that lacks, and names no incarnation.
            MemberState::InSync(incarnation) if !incarnation.0.is_nil() => Completeness::Complete,
            _ => Completeness::Unknown,
        }
    }

    pub fn is_unknown(&self) -> bool {
        *self == Completeness::Unknown
    }
}

/// The division of a volume into regions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Regions {
    size_bytes: u64,
    region_bytes: u64,
}

impl Regions {
    /// Divides a volume into regions of 4 MiB, or of the smallest larger power of two that gives at most 2^20 regions.
    pub fn of(size_bytes: u64) -> Regions {
        let least = size_bytes.div_ceil(REGIONS_MAX).next_power_of_two();
        Regions { size_bytes, region_bytes: least.max(REGION_BYTES_MIN) }
    }

    /// Divides a volume into regions of a given size. For tests.
    pub fn with_region_bytes(size_bytes: u64, region_bytes: u64) -> Regions {
        assert!(region_bytes.is_power_of_two(), "the size of a region is a power of two");
        Regions { size_bytes, region_bytes }
    }

    /// The size of a region; the last one may be shorter.
    pub fn region_bytes(&self) -> u64 {
        self.region_bytes
    }

    /// The size of the volume.
    pub fn size_bytes(&self) -> u64 {
        self.size_bytes
    }

    /// The size up to which the volume can grow while its regions keep their size.
    pub fn max_bytes(&self) -> u64 {
        self.region_bytes.saturating_mul(REGIONS_MAX)
    }

    /// Whether the regions are larger than those of the smallest volumes, so that the volume may have had smaller ones.
    pub fn may_be_merged(&self) -> bool {
        self.region_bytes > REGION_BYTES_MIN
    }

    pub fn count(&self) -> u32 {
        self.size_bytes.div_ceil(self.region_bytes) as u32
    }

    /// The start and the exclusive end of a region, in bytes.
    pub fn range(&self, region: RegionIndex) -> (u64, u64) {
        let start = u64::from(region.0) * self.region_bytes;
        (start, (start + self.region_bytes).min(self.size_bytes))
    }

    /// The regions that a range of bytes overlaps.
    pub fn touched(&self, offset: u64, len: u64) -> impl Iterator<Item = RegionIndex> + use<> {
        let first = offset / self.region_bytes;
        let end = if len == 0 { first } else { (offset + len - 1) / self.region_bytes + 1 };
        (first as u32..end as u32).map(RegionIndex)
    }
}

const REGION_BYTES_MIN: u64 = 4 << 20;
const REGIONS_MAX: u64 = 1 << 20;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn regions_cover_the_volume() {
        for size_bytes in
            [512, 4 << 20, (4 << 20) + 512, 1 << 40, (1 << 42) + 512, 1 << 50, i64::MAX as u64 / 512 * 512]
        {
            let regions = Regions::of(size_bytes);
            assert!(u64::from(regions.count()) <= REGIONS_MAX, "{size_bytes}");
            let last = RegionIndex(regions.count() - 1);
            assert_eq!(regions.range(last).1, size_bytes);
            assert_eq!(regions.touched(0, size_bytes).count() as u32, regions.count());
            assert_eq!(regions.touched(size_bytes - 1, 1).collect::<Vec<_>>(), [last]);
        }
        let regions = Regions::with_region_bytes(10, 4);
        assert_eq!(regions.touched(3, 2).collect::<Vec<_>>(), [RegionIndex(0), RegionIndex(1)]);
        assert_eq!(regions.touched(4, 4).collect::<Vec<_>>(), [RegionIndex(1)]);
        assert_eq!(regions.touched(4, 0).count(), 0);
        assert_eq!(regions.range(RegionIndex(2)), (8, 10));
    }

    #[test]
    fn merged_row_hides_no_missing_write() {
        let written = |view| Row { written: ViewNumber(view).into(), intent: false };
        let in_sync = Row::merged([written(5), written(7)].into_iter(), Completeness::Complete);
        assert_eq!(in_sync, written(7));
        let half_resynced = Row::merged([written(3), written(7)].into_iter(), Completeness::Unknown);
        assert_eq!(half_resynced, Row { intent: true, ..written(7) });
        let open = Row::merged([Row { intent: true, ..written(3) }, written(7)].into_iter(), Completeness::Complete);
        assert!(open.intent);
        assert_eq!(Row::merged([Row::default(); 2].into_iter(), Completeness::Unknown), Row::default());
    }

    #[test]
    fn rows_round_trip_through_bits() {
        for row in [Row::default(), Row { written: ViewNumber(7).into(), intent: true }] {
            assert_eq!(Row::from_bits(row.to_bits()), row);
        }
        assert_eq!(Row { written: Stamp(3), intent: true }.to_bits(), 7);
    }

    #[test]
    fn stored_rows_of_the_first_version_have_the_number_of_a_view() {
        for (bits, view, intent) in [(0, 0, false), (1, 0, true), (10, 5, false), (11, 5, true)] {
            assert_eq!(Row::from_stored(bits), Row { written: ViewNumber(view).into(), intent }, "{bits}");
        }
        let today = Row { written: Stamp::FIRST, intent: true };
        assert_eq!(Row::from_stored(today.to_bits()), today);
        assert_eq!(Row::from_stored(today.to_bits() - 2).written.view(), ViewNumber(Stamp::FIRST.0 - 1));
    }

    #[test]
    fn stamps_grow_with_checkpoints_and_with_views() {
        let first = Stamp::from(ViewNumber(7));
        assert!(Stamp::NONE < first && first < first.next() && first.next() < ViewNumber(8).into());
        assert_eq!((first.view(), first.next().view()), (ViewNumber(7), ViewNumber(7)));
        let last = Stamp(Stamp::from(ViewNumber(8)).0 - 1);
        assert!(last.is_last() && last.next() == last && last.view() == ViewNumber(7), "no stamp is of the next view");
        assert_eq!(Stamp::from(ViewNumber::MAX).view(), Stamp::VIEW_MAX);
    }
}

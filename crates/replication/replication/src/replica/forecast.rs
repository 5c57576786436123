//! Which regions a copy expects to be written soon, judged by the writes since the last checkpoints.
//!
//! A write that has to wait for its intent costs a flush of the drive. A region that is open in vain costs a comparison
//! after a crash. So the copy opens regions only in proportion to what the guest writes:
//!
//! - **A sequential writer** gets twice as many regions ahead of it as it has just filled.
//! - **A scattered writer** earns an **allowance** with the regions that it begins to write. The first writes after a
//!   checkpoint open only their own regions. Further ones open groups, which grow fourfold with each flush.
//!
//! A replica has no clock. Checkpoints stand for one, as they are a second apart.

use std::ops::Range;

use crate::region::RegionIndex;

/// The recent history of a copy's writes.
#[derive(Debug, Default)]
pub(super) struct Forecast {
    /// How many checkpoints the copy has seen since it was opened.
    period: Period,
    /// How many regions scattered writes have begun to write in this period.
    scattered: usize,
    /// The allowance that is left from earlier periods.
    inherited: usize,
    /// How many times the table was written for intents in this period.
    flushes: u32,
}

/// The time between two checkpoints, by its number.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Period(u64);

impl Forecast {
    pub(super) fn period(&self) -> Period {
        self.period
    }

    /// The period until which regions ahead of a sequential writer stay open without any allowance.
    pub(super) fn stream_horizon(&self) -> Period {
        Period(self.period.0 + STREAM_PERIODS)
    }

    /// Notes that a write which continues no other has begun to write a region.
    pub(super) fn note_scattered(&mut self) {
        self.scattered += 1;
    }

    pub(super) fn has_scattered(&self) -> bool {
        self.scattered > 0
    }

    /// Notes that writes wait for the table to be written.
    pub(super) fn note_flush(&mut self) {
        self.flushes = self.flushes.saturating_add(1);
    }

    /// Begins the next period, in which a quarter of the allowance is gone. More than `open_max` would only make it last
    /// longer.
    pub(super) fn note_checkpoint(&mut self, open_max: usize) {
        let allowance = self.allowance().min(open_max);
        *self = Forecast { period: Period(self.period.0 + 1), scattered: 0, inherited: allowance * 3 / 4, flushes: 0 };
    }

    /// How many regions may be kept open for scattered writes. It is the square of their number, because a slow writer
    /// loses little by waiting: 20 regions a second allow 400, and 128 all of a disk of 64 GiB.
    pub(super) fn allowance(&self) -> usize {
        self.inherited.max(self.scattered.saturating_mul(self.scattered))
    }

    /// The regions to open together with `region`, of which at most `room` may be opened.
    pub(super) fn group_of(&self, region: RegionIndex, room: usize) -> Range<u32> {
        let wanted_bits = self.flushes.saturating_sub(SINGLE_FLUSHES).saturating_mul(2);
        let room_bits = room.max(1).ilog2();
        let bits = wanted_bits.min(room_bits).min(GROUP_BITS_MAX);
        let first = region.0 >> bits << bits;
        first..first + (1 << bits)
    }
}

/// A sequential writer that enters a region.
#[derive(Clone, Copy, Debug)]
pub(super) struct Stream {
    pub(super) region: RegionIndex,
    /// How many regions in a row were written before this one, up to [`Stream::LENGTH_MAX`].
    pub(super) length: u32,
}

impl Stream {
    pub(super) const LENGTH_MAX: u32 = 128;

    /// The region that has to be open by now, so that the writer will not wait for its intent.
    pub(super) fn needed(self) -> RegionIndex {
        RegionIndex(self.region.0 + self.length.div_ceil(2))
    }

    /// The regions to open if the needed one is not.
    pub(super) fn ahead(self) -> Range<u32> {
        let first = self.region.0 + 1;
        first..first + 2 * self.length
    }
}

/// How many flushes of a period come before the first group.
const SINGLE_FLUSHES: u32 = 3;
/// A group has at most as many regions as a volume.
const GROUP_BITS_MAX: u32 = 20;
const STREAM_PERIODS: u64 = 3;

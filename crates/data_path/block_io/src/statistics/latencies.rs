//! Latency histograms. Each bucket's width is at most an eighth of its lower bound, except below one microsecond.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use serde::{Deserialize, Serialize};

/// Counts latencies. Only one thread may write.
pub(super) struct Histogram([AtomicU64; BUCKETS]);

/// A snapshot of a latency histogram: pairs of a bucket's upper bound in nanoseconds and its number of requests. Empty
/// buckets are left out.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Latencies(Vec<(u64, u64)>);

impl Default for Histogram {
    fn default() -> Histogram {
        Histogram(std::array::from_fn(|_| AtomicU64::new(0)))
    }
}

impl Histogram {
    pub(super) fn count(&self, nanoseconds: u64) {
        super::add(&self.0[bucket(nanoseconds)], 1);
    }
}

impl Latencies {
    /// The sum of several histograms.
    pub(super) fn of<'a>(histograms: impl Iterator<Item = &'a Histogram>) -> Latencies {
        let mut sums = [0; BUCKETS];
        for histogram in histograms {
            sums.iter_mut().zip(&histogram.0).for_each(|(sum, count)| *sum += count.load(Relaxed));
        }
        let used = sums.into_iter().enumerate().filter(|(_, count)| *count > 0);
        Latencies(used.map(|(index, count)| (upper_bound(index), count)).collect())
    }

    /// How many requests were counted.
    pub fn count(&self) -> u64 {
        self.0.iter().fold(0, |sum, (_, count)| sum.saturating_add(*count))
    }

    /// How many requests took at most `nanoseconds`. Exact if that is a bucket's bound, as every power of two
    /// microseconds is.
    pub fn up_to(&self, nanoseconds: u64) -> u64 {
        let within = self.0.iter().take_while(|(bound, _)| *bound <= nanoseconds);
        within.fold(0, |sum, (_, count)| sum.saturating_add(*count))
    }

    /// The latency within which the fraction `part` of the requests completed, overestimated by at most an eighth. None
    /// if no request was counted.
    pub fn quantile(&self, part: f64) -> Option<Duration> {
        let mut left = (self.count() as f64 * part).ceil() as u64;
        let found = self.0.iter().find(|(_, count)| {
            let is_here = *count >= left;
            left = left.saturating_sub(*count);
            is_here
        });
        found.map(|(bound, _)| Duration::from_nanos(*bound))
    }

    /// What was counted after `earlier`.
    pub(super) fn since(&self, earlier: &Latencies) -> Latencies {
        let before = |bound| {
            let found = earlier.0.binary_search_by_key(&bound, |(bound, _)| *bound);
            found.map_or(0, |index| earlier.0[index].1)
        };
        let counts = self.0.iter().map(|&(bound, count)| (bound, count.saturating_sub(before(bound))));
        Latencies(counts.filter(|(_, count)| *count > 0).collect())
    }

    /// Adds the counts of another disk or kind of request.
    pub(super) fn add(&mut self, other: &Latencies) {
        for &(bound, count) in &other.0 {
            match self.0.binary_search_by_key(&bound, |(bound, _)| *bound) {
                Ok(index) => self.0[index].1 = self.0[index].1.saturating_add(count),
                Err(index) => self.0.insert(index, (bound, count)),
            }
        }
    }
}

/// The index of a latency's bucket. The first eight buckets are one unit wide each. After them, each doubling of the
/// latency spans eight buckets.
fn bucket(nanoseconds: u64) -> usize {
    let units = nanoseconds / UNIT_NS;
    if units < 8 {
        return units as usize;
    }
    let shift = units.ilog2() - 3;
    (((shift as usize) + 1) * 8 + (units >> shift) as usize - 8).min(BUCKETS - 1)
}

fn upper_bound(bucket: usize) -> u64 {
    let shift = (bucket / 8).saturating_sub(1);
    let first = if bucket < 8 { bucket } else { 8 + bucket % 8 };
    ((first as u64 + 1) * UNIT_NS) << shift
}

/// Width of the smallest buckets, chosen so that every power of two microseconds is a bucket's bound.
const UNIT_NS: u64 = 125;
/// The number of buckets, which covers latencies up to 1074 seconds.
const BUCKETS: usize = 248;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bucket_holds_the_times_below_its_bound_and_is_an_eighth_wide() {
        for exponent in 0..39 {
            for nanoseconds in [1u64 << exponent, (1 << exponent) + (1 << exponent) / 3, (2 << exponent) - 1] {
                let bound = upper_bound(bucket(nanoseconds));
                assert!(
                    nanoseconds < bound && bound <= nanoseconds + nanoseconds / 8 + UNIT_NS,
                    "{nanoseconds}: {bound}"
                );
            }
        }
        assert_eq!(bucket(u64::MAX), BUCKETS - 1);
        for exponent in 0..30 {
            let bound = 1000 << exponent;
            assert_eq!(upper_bound(bucket(bound) - 1), bound, "a power of two microseconds is no bound");
        }
    }

    #[test]
    fn quantiles_and_differences_are_those_of_the_counted_times() {
        let histogram = Histogram::default();
        (0..99).for_each(|_| histogram.count(100_000));
        let before = Latencies::of([&histogram].into_iter());
        histogram.count(5_000_000);
        let all = Latencies::of([&histogram].into_iter());
        let us = |part| all.quantile(part).unwrap().as_micros();
        assert_eq!((all.count(), us(0.5), us(0.99), us(1.0)), (100, 104, 104, 5120));
        assert_eq!((all.up_to(128_000), all.up_to(64_000)), (99, 0));
        let last = all.since(&before);
        assert_eq!((last.count(), last.quantile(0.5).unwrap().as_micros()), (1, 5120));
        let mut sum = last;
        sum.add(&before);
        assert_eq!(sum, all);
        assert_eq!(Latencies::default().quantile(0.5), None);
    }
}

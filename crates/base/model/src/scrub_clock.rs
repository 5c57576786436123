//! The rule for when a scheduled scrub is due. Serving processes and upkeep all go by it.

use crate::ScrubRecord;

/// The present time and the interval of a volume's scrubs. All times are in seconds since 1970.
#[derive(Clone, Copy, Debug)]
pub struct ScrubClock {
    pub now_s: u64,
    /// The time from the end of one scrub to the beginning of the next.
    pub every_s: u64,
}

impl ScrubClock {
    /// The seconds until the next scrub. 0 if the scrub is due, or has begun and has to go on.
    pub fn seconds_left(self, last: ScrubRecord) -> u64 {
        if last.position > 0 {
            return 0;
        }
        let due_s = self.credible(last.ended_s).saturating_add(self.every_s);
        due_s.saturating_sub(self.now_s)
    }

    pub fn is_due(self, last: ScrubRecord) -> bool {
        self.seconds_left(last) == 0
    }

    /// A stored time, or 0 for "never" if it is more than an interval ahead.
    ///
    /// A clock that was wrong must not put the next scrub off for years. And the small differences between the clocks
    /// of hosts must not cause a scrub.
    pub fn credible(self, stored_s: u64) -> u64 {
        if stored_s > self.now_s.saturating_add(self.every_s) { 0 } else { stored_s }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scrub_is_due_after_its_interval_after_an_interruption_and_after_a_wrong_clock() {
        let clock = ScrubClock { now_s: 1000, every_s: 100 };
        let left = |ended_s, position| clock.seconds_left(ScrubRecord { ended_s, position, wrong_bytes: 0 });
        assert_eq!([0, 900, 901, 1000].map(|ended_s| left(ended_s, 0)), [0, 0, 1, 100]);
        assert_eq!(left(1000, 4096), 0);
        assert_eq!([1005, 1101, u64::MAX].map(|ended_s| left(ended_s, 0)), [105, 0, 0]);
    }
}

//! How fast resyncs and scrubs may go without slowing the guest down.
//!
//! A budget of bytes grows with time at some rate, and each piece takes its length from it. The rate follows the guest:
//! a few times a second the limit compares how long the guest's writes take with the best time of late. If they take
//! much longer, the rate falls at once. Otherwise it rises slowly, or quickly if the guest writes nothing. It stays
//! between two bounds, so that a copy gets in sync even if the guest never rests.

use super::Time;

/// The bounds of a rate, in bytes a second.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ResyncRate {
    /// The rate that is kept even if the guest's writes slow down.
    pub min: u64,
    pub max: u64,
}

impl ResyncRate {
    /// As fast as the copies and the network allow.
    pub const UNBOUNDED: ResyncRate = ResyncRate { min: u64::MAX, max: u64::MAX };
}

#[derive(Clone, Debug)]
pub struct RateLimit {
    bounds: ResyncRate,
    rate: u64,
    budget: u64,
    /// Bytes that were sent beyond the budget. They are paid before it grows again.
    debt: u64,
    filled: Time,
    window: Window,
    /// The lowest recent mean time of the guest's writes.
    best_us: Option<u64>,
}

/// The guest's writes since the rate was last adapted.
#[derive(Clone, Copy, Debug, Default)]
struct Window {
    since: Time,
    writes: u64,
    total_us: u64,
}

impl RateLimit {
    /// Creates a limit that starts at a middling rate within `bounds`.
    pub fn new(bounds: ResyncRate, now: Time) -> RateLimit {
        let rate = bounds.min.max(bounds.max.min(START)).min(bounds.max.max(1));
        let window = Window { since: now, ..Window::default() };
        RateLimit { bounds, rate, budget: rate / BURST_DIVISOR, debt: 0, filled: now, window, best_us: None }
    }

    /// Goes to the highest rate at once, for a job that begins while the guest writes nothing.
    pub(super) fn skip_slow_start(&mut self) {
        self.rate = self.rate.max(self.bounds.max);
    }

    /// Notes the end of a guest's write that was submitted at `submitted`.
    pub(super) fn wrote(&mut self, now: Time, submitted: Time) {
        self.window.writes += 1;
        self.window.total_us += now.since_us(submitted);
    }

    /// Takes the bytes of a piece from the budget; returns false if the piece has to wait.
    pub fn takes(&mut self, now: Time, len: u64) -> bool {
        if self.bounds == ResyncRate::UNBOUNDED {
            return true;
        }
        self.adapt(now);
        let grown = u128::from(self.rate) * u128::from(now.since_us(self.filled)) / 1_000_000;
        // An unused budget does not add up, as a long burst later would slow the guest down.
        let most = (self.rate / BURST_DIVISOR).max(len);
        let funds = self.budget.saturating_add(grown as u64);
        self.budget = funds.saturating_sub(self.debt).min(most);
        self.debt = self.debt.saturating_sub(funds);
        self.filled = now;
        if self.budget < len {
            return false;
        }
        self.budget -= len;
        true
    }

    /// Charges bytes that are sent without waiting for the budget. Later pieces wait longer for it.
    pub(super) fn owes(&mut self, len: u64) {
        self.debt = self.debt.saturating_add(len);
    }

    /// Returns the bytes of a piece that is not sent, for example because it is all zeros.
    pub(super) fn gives_back(&mut self, len: u64) {
        self.budget = self.budget.saturating_add(len);
    }

    fn adapt(&mut self, now: Time) {
        if now.since_us(self.window.since) < WINDOW_US {
            return;
        }
        let Window { writes, total_us, .. } = self.window;
        self.window = Window { since: now, ..Window::default() };
        let rate = match total_us.checked_div(writes) {
            None => self.rate.saturating_mul(2),
            Some(mean_us) => {
                // The best time rises slowly with what the guest writes.
                let best_us = match self.best_us {
                    Some(best) => mean_us.min(best + best / 32 + 1),
                    None => mean_us,
                };
                self.best_us = Some(best_us);
                if mean_us > best_us * 2 + TOLERANCE_US {
                    self.rate / 4 * 3
                } else {
                    self.rate.saturating_add(self.rate / 8)
                }
            }
        };
        self.rate = rate.clamp(self.bounds.min.min(self.bounds.max), self.bounds.max);
    }
}

/// The first rate, in bytes a second.
const START: u64 = 64 << 20;
/// Bounds a burst: the budget is at most the bytes of one second divided by this.
const BURST_DIVISOR: u64 = 4;
const WINDOW_US: u64 = 200_000;
/// Writes count as slow if they take this much longer than twice the best time.
const TOLERANCE_US: u64 = 300;

#[cfg(test)]
mod tests {
    use super::*;

    const BOUNDS: ResyncRate = ResyncRate { min: 1 << 20, max: 1 << 30 };
    const PIECE: u64 = 64 << 10;

    /// The bytes sent in a second in which the guest writes 1,000 times, and each write takes `write_us`.
    fn second(pace: &mut RateLimit, now: &mut Time, write_us: u64) -> u64 {
        let mut bytes = 0;
        for _ in 0..1000 {
            *now = now.after_us(1000);
            if write_us > 0 {
                pace.wrote(*now, Time(now.0 - write_us));
            }
            while pace.takes(*now, PIECE) {
                bytes += PIECE;
            }
        }
        bytes
    }

    #[test]
    fn rate_falls_while_guest_writes_are_slow_and_recovers() {
        let (mut pace, mut now) = (RateLimit::new(BOUNDS, Time(1 << 40)), Time(1 << 40));
        let before = second(&mut pace, &mut now, 100);
        assert!(before > START / 2, "{before}");
        for _ in 0..6 {
            second(&mut pace, &mut now, 2_000);
        }
        let suffering = second(&mut pace, &mut now, 2_000);
        assert!(suffering < before / 8 && suffering >= BOUNDS.min / 2, "{suffering} after {before}");
        for _ in 0..8 {
            second(&mut pace, &mut now, 100);
        }
        let after = second(&mut pace, &mut now, 100);
        assert!(after > suffering * 8, "{after} after {suffering}");
    }

    #[test]
    fn rate_stays_within_bounds() {
        let (mut pace, mut now) = (RateLimit::new(BOUNDS, Time(0)), Time(0));
        for _ in 0..20 {
            second(&mut pace, &mut now, 0);
        }
        let idle = second(&mut pace, &mut now, 0);
        assert!(idle <= BOUNDS.max + PIECE && idle > BOUNDS.max / 10 * 9, "{idle}");
        second(&mut pace, &mut now, 100);
        for _ in 0..40 {
            second(&mut pace, &mut now, 50_000);
        }
        let worst = second(&mut pace, &mut now, 50_000);
        assert!(worst >= BOUNDS.min / 10 * 9, "{worst}");
        let (mut slow, mut now) = (RateLimit::new(ResyncRate { min: 0, max: 0 }, Time(0)), Time(0));
        assert_eq!(second(&mut slow, &mut now, 0) / PIECE, 0, "nothing is sent at no rate");
    }

    #[test]
    fn zeros_do_not_use_the_budget() {
        let mut pace = RateLimit::new(BOUNDS, Time(0));
        for _ in 0..100_000 {
            assert!(pace.takes(Time(0), PIECE));
            pace.gives_back(PIECE);
        }
        assert!(RateLimit::new(ResyncRate::UNBOUNDED, Time(0)).takes(Time(0), u64::MAX));
    }
}

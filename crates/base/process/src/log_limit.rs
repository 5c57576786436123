//! Limits how often the log repeats a line that a guest, a peer or a broken disk can cause at will.

use std::fmt;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use crate::locks::lock;

/// A rate limit for log lines: allows a few lines in each interval, and counts the lines that it suppresses.
#[derive(Debug)]
pub struct LogLimit {
    lines: u32,
    interval: Duration,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// The start of the current interval: the time of the first line after the previous interval ended.
    begun: Option<Instant>,
    allowed: u32,
    held_back: u64,
}

/// The number of lines suppressed since the last logged line. Displays as a suffix for the line that is logged now, or
/// as nothing if the number is 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HeldBack(pub u64);

impl LogLimit {
    /// Allows this many lines in each interval.
    pub const fn new(lines: u32, interval: Duration) -> LogLimit {
        LogLimit { lines, interval, state: Mutex::new(State { begun: None, allowed: 0, held_back: 0 }) }
    }

    /// Counts a line. `None` if it must not be logged.
    pub fn allow(&self) -> Option<HeldBack> {
        self.allow_at(Instant::now())
    }

    /// Resets the limit and the count of suppressed lines, for example when a new guest connects.
    pub fn reset(&self) {
        *lock(&self.state) = State::default();
    }

    fn allow_at(&self, now: Instant) -> Option<HeldBack> {
        let mut state = lock(&self.state);
        if state.begun.is_none_or(|begun| now.saturating_duration_since(begun) >= self.interval) {
            state.begun = Some(now);
            state.allowed = 0;
        }
        if state.allowed >= self.lines {
            state.held_back += 1;
            return None;
        }
        state.allowed += 1;
        Some(HeldBack(std::mem::take(&mut state.held_back)))
    }
}

impl fmt::Display for HeldBack {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            0 => Ok(()),
            count => write!(f, " (and {count} more like this before)"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flood_is_a_few_lines_an_interval_that_say_how_many_were_held_back() {
        let (limit, begun) = (LogLimit::new(2, Duration::from_secs(60)), Instant::now());
        let allowed = |second| limit.allow_at(begun + Duration::from_secs(second));
        assert_eq!([0, 1, 2, 59].map(allowed), [Some(HeldBack(0)), Some(HeldBack(0)), None, None]);
        assert_eq!([60, 119, 119, 120].map(allowed), [Some(HeldBack(2)), Some(HeldBack(0)), None, Some(HeldBack(1))]);
        assert_eq!([0, 7].map(|count| HeldBack(count).to_string()), ["", " (and 7 more like this before)"]);
    }

    #[test]
    fn a_reset_allows_lines_at_once() {
        let limit = LogLimit::new(1, Duration::from_secs(60));
        assert_eq!([limit.allow(), limit.allow()], [Some(HeldBack(0)), None]);
        limit.reset();
        assert_eq!(limit.allow(), Some(HeldBack(0)));
    }
}

//! The times of the steps in a long test.

use std::time::{Duration, Instant};

/// Prints how long each step has taken.
pub struct Steps {
    first: Instant,
    last: Instant,
}

impl Steps {
    pub fn begin() -> Steps {
        Steps { first: Instant::now(), last: Instant::now() }
    }

    pub fn done(&mut self, what: &str) {
        let seconds = |time: Duration| time.as_secs_f64();
        println!("{:6.2} s, {:6.2} s in all: {what}", seconds(self.last.elapsed()), seconds(self.first.elapsed()));
        self.last = Instant::now();
    }
}

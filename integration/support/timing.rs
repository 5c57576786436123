//! Upper bounds of time in tests, which a busy machine must not turn into failures.
//!
//! Load makes a step slower, and never faster. So one run within its bounds shows that the product keeps them, while a
//! product that waits too long is late in every run. Only lateness repeats a story: a failed assertion ends the test.

use std::time::Duration;

/// The bounds that one run of a story has missed.
#[derive(Default)]
pub struct Timing {
    missed: Vec<String>,
}

impl Timing {
    /// Notes that the run is late unless `took` is below `bound`.
    pub fn expect_below(&mut self, what: &str, took: Duration, bound: Duration) {
        if took >= bound {
            self.note_late(&format!("{what} took {took:?}, and may take {bound:?}"));
        }
    }

    /// Notes that the run is late, as when the test has missed the moment at which it had to act.
    pub fn note_late(&mut self, reason: &str) {
        self.missed.push(reason.to_owned());
    }
}

/// Runs a story until one run keeps all its bounds. Fails if none of a few runs does.
pub fn repeat_if_late(mut story: impl FnMut(&mut Timing)) {
    for run in 1..=RUNS_MAX {
        let mut timing = Timing::default();
        story(&mut timing);
        if timing.missed.is_empty() {
            return;
        }
        println!("run {run} was late: {}", timing.missed.join("; "));
    }
    panic!("all {RUNS_MAX} runs were late: see above");
}

const RUNS_MAX: usize = 4;

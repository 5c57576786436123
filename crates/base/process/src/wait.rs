//! Waits that tests can shorten.
//!
//! A program with the feature `testing` takes the short values while `SEALBLK_SHORT_WAITS` is set. The program that
//! users get always takes the real values.

use std::time::Duration;

/// A time that a process sits out, such as the pause between two rounds.
///
/// A time limit is no such wait: a short one would make tests fail on a busy machine.
#[derive(Clone, Copy, Debug)]
pub struct Wait {
    pub real: Duration,
    pub short: Duration,
}

impl Wait {
    /// How long the wait is in this process.
    pub fn duration(self) -> Duration {
        let is_short = cfg!(feature = "testing") && std::env::var_os(SHORT_WAITS).is_some();
        if is_short { self.short } else { self.real }
    }
}

/// The environment variable that asks for the short values.
pub const SHORT_WAITS: &str = "SEALBLK_SHORT_WAITS";

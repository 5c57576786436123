//! Shows the progress of a long operation, and stops the operation in order at a signal.

use std::io;
use std::os::unix::net::UnixStream;
use std::time::Duration;

use crate::cli::progress::Meter;
use crate::cli::signals;
use manager::operations::Progress;

/// The [`Progress`] of a command. Its bar goes when this is dropped.
#[derive(Default)]
pub struct OperationProgress {
    /// The meter of the present phase, and the verb that it shows.
    meter: Option<(&'static str, Meter)>,
    /// The most that a merge has had left to move.
    merge_total_bytes: u64,
    /// Readable after a signal. Until a fill runs in this process, a signal ends the process at once.
    stop: Option<io::Result<UnixStream>>,
}

impl OperationProgress {
    /// Removes the bar, so that the command can print a line.
    pub fn end_phase(&mut self) {
        self.meter = None;
        self.merge_total_bytes = 0;
    }

    fn meter(&mut self, verb: &'static str) -> &mut Meter {
        self.meter.take_if(|(shown, _)| *shown != verb);
        let (_, meter) = self.meter.get_or_insert_with(|| (verb, Meter::new(verb)));
        meter
    }
}

impl Progress for OperationProgress {
    fn filled(&mut self, done_bytes: u64, total_bytes: u64) {
        self.meter("filled").show(done_bytes, Some(total_bytes));
    }

    fn copied(&mut self, done_bytes: u64, total_bytes: u64) {
        self.meter("copied").show(done_bytes, Some(total_bytes));
    }

    fn compared(&mut self, done_bytes: u64, total_bytes: u64) {
        self.meter("checked").show(done_bytes, Some(total_bytes));
    }

    fn goes_on(&mut self) -> bool {
        match self.stop.get_or_insert_with(signals::stop) {
            Ok(stop) => !matches!(signals::is_asked(stop, Duration::ZERO), Ok(true)),
            // A signal kills the process then, which a fill survives, too.
            Err(_) => true,
        }
    }

    fn merging(&mut self, left_bytes: u64) {
        self.merge_total_bytes = self.merge_total_bytes.max(left_bytes);
        let total_bytes = self.merge_total_bytes;
        self.meter("merged").show(total_bytes - left_bytes, Some(total_bytes));
    }

    fn trouble(&mut self, reason: &str) {
        match &self.meter {
            Some((_, meter)) => meter.beside(|| log::warn!("{reason}")),
            None => log::warn!("{reason}"),
        }
    }
}

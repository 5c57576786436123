//! Shows the progress of a long operation, and stops the operation in order at a signal.

use std::io;
use std::os::unix::net::UnixStream;
use std::time::Duration;

use crate::cli::progress::Meter;
use crate::cli::signals;
use manager::operations::{Progress, Watcher};

/// The [`Watcher`] of a command. Its bar goes when this is dropped.
#[derive(Default)]
pub struct OperationProgress {
    meter: Meter,
    /// Readable after a signal. Until a fill runs in this process, a signal ends the process at once.
    stop: Option<io::Result<UnixStream>>,
}

impl OperationProgress {
    /// Removes the bar, so that the command can print a line.
    pub fn end_phase(&mut self) {
        self.meter = Meter::default();
    }

    /// A watcher that catches signals from now on, for an operation that makes something before its first step.
    pub fn catching_signals() -> OperationProgress {
        OperationProgress { meter: Meter::default(), stop: Some(signals::stop()) }
    }

    /// A watcher that stops the operation once `stop` is readable.
    pub fn until(stop: UnixStream) -> OperationProgress {
        OperationProgress { meter: Meter::default(), stop: Some(Ok(stop)) }
    }
}

impl Watcher for OperationProgress {
    fn advanced(&mut self, progress: Progress) {
        self.meter.advanced(progress);
    }

    fn goes_on(&mut self) -> bool {
        match self.stop.get_or_insert_with(signals::stop) {
            Ok(stop) => !matches!(signals::is_asked(stop, Duration::ZERO), Ok(true)),
            // A signal kills the process then, which a fill survives, too.
            Err(_) => true,
        }
    }

    fn trouble(&mut self, reason: &str) {
        self.meter.trouble(reason);
    }
}

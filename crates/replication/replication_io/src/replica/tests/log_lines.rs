//! Collects log lines, for tests that wait for them.

use std::sync::{Condvar, Mutex, MutexGuard, OnceLock, PoisonError};

use super::PATIENCE;

/// The log lines of all tests in this process.
#[derive(Default)]
pub struct LogLines {
    all: Mutex<Vec<String>>,
    more: Condvar,
}

impl LogLines {
    pub fn listen() -> &'static LogLines {
        static LINES: OnceLock<LogLines> = OnceLock::new();
        let lines = LINES.get_or_init(LogLines::default);
        // This fails if another test has set it already.
        if log::set_logger(lines).is_ok() {
            log::set_max_level(log::LevelFilter::Warn);
        }
        lines
    }

    fn lock(&self) -> MutexGuard<'_, Vec<String>> {
        self.all.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The first line that `wanted` accepts, as soon as there is one.
    pub fn await_one(&self, wanted: impl Fn(&str) -> bool) -> String {
        let is_missing = |lines: &mut Vec<String>| !lines.iter().any(|line| wanted(line));
        let (lines, _) =
            self.more.wait_timeout_while(self.lock(), PATIENCE, is_missing).unwrap_or_else(PoisonError::into_inner);
        lines.iter().find(|line| wanted(line)).expect("no such line was logged").clone()
    }

    /// How many lines `wanted` accepts.
    pub fn count(&self, wanted: impl Fn(&str) -> bool) -> usize {
        self.lock().iter().filter(|line| wanted(line)).count()
    }
}

impl log::Log for LogLines {
    fn enabled(&self, metadata: &log::Metadata<'_>) -> bool {
        metadata.level() <= log::Level::Warn
    }

    fn log(&self, record: &log::Record<'_>) {
        self.lock().push(record.args().to_string());
        self.more.notify_all();
    }

    fn flush(&self) {}
}

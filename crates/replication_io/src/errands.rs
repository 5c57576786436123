//! Work on a drive that may hang, for a thread that must not hang with it.

use std::sync::Mutex;
use std::sync::mpsc::sync_channel;
use std::thread::{self, JoinHandle};
use std::time::Duration;

use process::locks::lock;

/// Runs one kind of work in threads of its own, one at a time, and gives up waiting for work that takes too long.
pub struct Errands {
    time_max: Duration,
    /// The thread whose work has taken too long. No other work begins until it has ended.
    overdue: Mutex<Option<JoinHandle<()>>>,
}

impl Errands {
    pub const fn new() -> Errands {
        Errands { time_max: TIME_MAX, overdue: Mutex::new(None) }
    }

    /// Returns the result of `work`. Returns `None` if the work takes too long and goes on, or if it could not begin.
    pub fn run<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> Option<T> {
        let mut overdue = lock(&self.overdue);
        if overdue.as_ref().is_some_and(|thread| !thread.is_finished()) {
            return None;
        }
        let (sender, receiver) = sync_channel(1);
        let started = thread::Builder::new().name("errand".to_owned()).spawn(move || _ = sender.send(work()));
        let thread = started.inspect_err(|error| log::warn!("cannot start a thread: {error}")).ok()?;
        let result = receiver.recv_timeout(self.time_max).ok();
        *overdue = result.is_none().then_some(thread);
        result
    }
}

impl Default for Errands {
    fn default() -> Errands {
        Errands::new()
    }
}

const TIME_MAX: Duration = Duration::from_secs(5);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn work_that_hangs_holds_up_no_caller_and_no_further_work_begins() {
        let mut errands = Errands { time_max: Duration::from_millis(1), ..Errands::new() };
        let (resume, resumed) = sync_channel::<()>(0);
        assert_eq!(errands.run(move || resumed.recv()), None);
        errands.time_max = Duration::from_secs(600);
        assert_eq!(errands.run(|| 1), None);
        drop(resume);
        while errands.run(|| 2).is_none() {
            thread::yield_now();
        }
    }
}

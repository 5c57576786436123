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
        Errands::within(TIME_MAX)
    }

    pub const fn within(time_max: Duration) -> Errands {
        Errands { time_max, overdue: Mutex::new(None) }
    }

    /// Returns the result of `work`. Returns `None` if the work takes too long and goes on, or if it could not begin.
    pub fn run<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> Option<T> {
        let mut overdue = lock(&self.overdue);
        if overdue.as_ref().is_some_and(|thread| !thread.is_finished()) {
            return None;
        }
        match run_within(self.time_max, work) {
            Outcome::Done(result) => Some(result),
            Outcome::NotBegun => None,
            Outcome::Overdue(thread) => {
                *overdue = Some(thread);
                None
            }
        }
    }
}

impl Default for Errands {
    fn default() -> Errands {
        Errands::new()
    }
}

/// How an errand has gone.
pub(crate) enum Outcome<T> {
    Done(T),
    /// No thread could be started.
    NotBegun,
    /// The work goes on in this thread.
    Overdue(JoinHandle<()>),
}

/// Runs `work` in a new thread, and waits for its result at most for `time`.
pub(crate) fn run_within<T: Send + 'static>(time: Duration, work: impl FnOnce() -> T + Send + 'static) -> Outcome<T> {
    // Without room in the channel, a late result is dropped by its own thread. That may touch the drive, too.
    let (sender, receiver) = sync_channel(0);
    match thread::Builder::new().name("errand".to_owned()).spawn(move || _ = sender.send(work())) {
        Ok(thread) => receiver.recv_timeout(time).map_or(Outcome::Overdue(thread), Outcome::Done),
        Err(error) => {
            log::warn!("cannot start a thread: {error}");
            Outcome::NotBegun
        }
    }
}

pub(crate) const TIME_MAX: Duration = Duration::from_secs(5);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn work_that_hangs_holds_up_no_caller_and_no_further_work_begins() {
        let mut errands = Errands::within(Duration::from_millis(1));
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

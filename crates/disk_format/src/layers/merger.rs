//! Takes the steps of merges: beside a guest in a thread of its own, or for a volume that no guest uses.

use std::io;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Condvar, Mutex};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use super::folder;
use super::merge::{Obstacle, Step};
use super::stack::Stack;
use crate::{Store, StoreError};
use process::locks::{lock, unpoisoned};

/// Has a thread for as long as there is something to merge. Dropping it waits for the end of the present step.
pub(super) struct Merger {
    shared: Arc<Shared>,
    thread: Mutex<Option<JoinHandle<()>>>,
}

struct Shared {
    stack: Arc<Stack>,
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Default)]
struct State {
    is_running: bool,
    is_stopping: bool,
}

impl Merger {
    pub(super) fn new(stack: Arc<Stack>) -> Merger {
        let shared = Arc::new(Shared { stack, state: Mutex::default(), changed: Condvar::new() });
        Merger { shared, thread: Mutex::default() }
    }

    /// Starts the thread, if there is something to merge and it does not run.
    pub(super) fn start(&self) {
        let mut state = lock(&self.shared.state);
        if state.is_running || !self.shared.stack.list().needs_merge() {
            return;
        }
        let shared = self.shared.clone();
        match thread::Builder::new().name("merge".to_owned()).spawn(move || shared.run()) {
            Ok(thread) => {
                state.is_running = true;
                // An earlier one has said that it ends, and needs the state no more.
                lock(&self.thread).replace(thread).map(JoinHandle::join);
            }
            Err(error) => log::error!("{}: cannot start a thread to merge: {error}", self.shared.stack.dir.display()),
        }
    }
}

impl Drop for Merger {
    fn drop(&mut self) {
        lock(&self.shared.state).is_stopping = true;
        self.shared.changed.notify_all();
        lock(&self.thread).take().map(JoinHandle::join);
    }
}

impl Shared {
    fn run(&self) {
        let stack = &self.stack;
        let dir = self.stack.dir.display();
        let mut logged = Vec::new();
        loop {
            let began = Instant::now();
            let requests = stack.requests.load(Ordering::Relaxed);
            let step = stack.merge_step(&|| lock(&self.state).is_stopping);
            let is_used = stack.requests.load(Ordering::Relaxed) != requests;
            let (pause, complaint) = match step {
                Ok(Some(Step { obstacle: Some(obstacle), .. })) => (RETRY, Some(obstacle.to_string())),
                Ok(Some(step)) if is_used => (pause_after(step, began.elapsed()), None),
                Ok(_) => (Duration::ZERO, None),
                Err(error) => (RETRY, Some(error.to_string())),
            };
            if let Some(reason) = complaint
                && !logged.contains(&reason)
                && logged.len() < REASONS_MAX
            {
                log::error!("{dir}: a deleted snapshot keeps its space for now: {reason}");
                logged.push(reason);
            }
            let mut state = lock(&self.state);
            if !stack.list().needs_merge() {
                log::info!("{dir}: the space of deleted snapshots is free");
                state.is_running = false;
                return;
            }
            if unpoisoned(self.changed.wait_timeout_while(state, pause, |state| !state.is_stopping)).0.is_stopping {
                return;
            }
        }
    }
}

/// Leaves most of the time to the guest, as long as that keeps the lowest rate.
fn pause_after(step: Step, took: Duration) -> Duration {
    let at_lowest_rate = Duration::from_secs_f64(step.copied_bytes as f64 / RATE_MIN);
    (took * PAUSE_PER_STEP).min(at_lowest_rate.saturating_sub(took)).max(PAUSE_MIN)
}

/// Merges the deleted snapshots of a volume that no guest uses. The caller has the lock. This ends early when `should_stop` says so,
/// or another process wants the lock. Returns whether all is merged.
///
/// # Errors
///
/// [`StoreError`], also if a full disk or damaged marks keep it from going on.
pub fn merge_at_rest(store: &Store, should_stop: &dyn Fn() -> bool) -> Result<bool, StoreError> {
    let stack = Stack::open(store, false)?;
    let should_stop = || should_stop() || folder::is_lock_wanted(store.dir());
    let mut passes_in_vain = 0;
    while stack.list().needs_merge() && !should_stop() {
        let Some(step) = stack.merge_step(&should_stop)? else { break };
        if step.copied_bytes > 0 {
            passes_in_vain = 0;
        }
        let Some(obstacle) = step.obstacle else { continue };
        passes_in_vain += 1;
        // Each file has had its turn since anything has moved.
        if passes_in_vain > stack.list().0.len() + 1 {
            let reason = match obstacle {
                Obstacle::NoRoom => rustix::io::Errno::NOSPC.into(),
                Obstacle::DamagedMarks(_) => io::Error::other(obstacle.to_string()),
            };
            return Err(StoreError::io(store.dir(), "merge a deleted snapshot in")(reason));
        }
    }
    Ok(!stack.list().needs_merge())
}

/// Bytes a second, as the default of a resync.
const RATE_MIN: f64 = (16 << 20) as f64;
const PAUSE_PER_STEP: u32 = 7;
/// Lets discards in, which have waited for the step.
const PAUSE_MIN: Duration = Duration::from_millis(1);
const RETRY: Duration = Duration::from_secs(2);
/// How many different reasons for a delay are logged.
const REASONS_MAX: usize = 8;

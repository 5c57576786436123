//! Runs merges: on a background thread while a guest uses the volume, or on the caller's thread while none does.

use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use super::folder;
use super::merge::{Obstacle, Step};
use super::stack::Stack;
use crate::{Store, StoreError};
use block_io::pass::board::ListedJob;
use block_io::pass::{JobKind, Pace, Pass, Stopped};
use process::locks::lock;

/// Owns the thread that merges deleted snapshots. The thread runs only while there is something to merge.
///
/// Dropping the `Merger` stops the thread, and waits for the end of the present step.
pub(super) struct Merger {
    shared: Arc<Shared>,
    thread: Mutex<Option<JoinHandle<()>>>,
}

struct Shared {
    stack: Arc<Stack>,
    /// The rate that a merge keeps even beside a busy guest, in bytes a second.
    rate_min: AtomicU64,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    is_running: bool,
    is_stopping: bool,
}

impl Merger {
    pub(super) fn new(stack: Arc<Stack>) -> Merger {
        let rate_min = AtomicU64::new(RATE_MIN);
        let shared = Arc::new(Shared { stack, rate_min, state: Mutex::default() });
        Merger { shared, thread: Mutex::default() }
    }

    pub(super) fn set_rate_min(&self, bytes_per_second: u64) {
        self.shared.rate_min.store(bytes_per_second, Ordering::Relaxed);
    }

    /// Starts the thread, unless it is running or there is nothing to merge.
    pub(super) fn start(&self) {
        let mut state = lock(&self.shared.state);
        if state.is_running || !self.shared.stack.list().needs_merge() {
            return;
        }
        let shared = self.shared.clone();
        match thread::Builder::new().name("merge".to_owned()).spawn(move || _ = shared.run()) {
            Ok(thread) => {
                state.is_running = true;
                // An earlier thread has cleared `is_running` and will not lock the state again, so it can be joined
                // here.
                let earlier = lock(&self.thread).replace(thread);
                if let Some(earlier) = earlier {
                    let _ = earlier.join();
                }
            }
            Err(error) => log::error!("{}: cannot start a thread to merge: {error}", self.shared.stack.dir.display()),
        }
    }
}

impl Drop for Merger {
    fn drop(&mut self) {
        lock(&self.shared.state).is_stopping = true;

        if let Some(thread) = lock(&self.thread).take() {
            let _ = thread.join();
        }
    }
}

impl Shared {
    /// The body of the thread: takes steps, with pauses for the guest, until all is merged or the merger is dropped.
    fn run(&self) -> Result<(), Stopped> {
        let stack = &self.stack;
        let dir = stack.dir.display();
        let is_stopping = || lock(&self.state).is_stopping;
        let requests = || stack.requests.load(Ordering::Relaxed);
        let mut job = ListedJob::on(&stack.dir, || !is_stopping());
        let mut pass = Pass::new(JobKind::Merge, None, &mut job);
        let mut rate_min = None;
        let mut logged = Vec::new();
        loop {
            let set_rate_min = self.rate_min.load(Ordering::Relaxed);
            if rate_min.replace(set_rate_min) != Some(set_rate_min) {
                pass = pass.at_pace(Pace::beside_guest(set_rate_min..=u64::MAX, &requests));
            }
            let step = stack.merge_step(&is_stopping).map(Option::unwrap_or_default);
            let mut state = lock(&self.state);
            if !stack.list().needs_merge() {
                log::info!("{dir}: the space of deleted snapshots is free");
                state.is_running = false;
                return Ok(());
            }
            drop(state);
            let reason = match step {
                Ok(Step { moved, obstacle: None }) => {
                    pass.count_down_to(stack.bytes_to_merge(), moved.chunk_bytes)?;
                    pass.pause(PAUSE_MIN)?;
                    continue;
                }
                Ok(Step { obstacle: Some(obstacle), .. }) => obstacle.to_string(),
                Err(error) => error.to_string(),
            };
            pass.count_down_to(stack.bytes_to_merge(), 0)?;
            pass.trouble(&reason);
            if !logged.contains(&reason) && logged.len() < REASONS_MAX {
                log::error!("{dir}: a deleted snapshot keeps its space for now: {reason}");
                logged.push(reason);
            }
            pass.pause(RETRY)?;
        }
    }
}

/// Merges the deleted snapshots of a volume that no guest uses, and returns true if all are merged.
///
/// The caller must hold the volume's lock. The merge ends early when `should_stop` returns true, or when another
/// process asks for the lock. It fails if a full disk or damage prevents all progress.
pub fn merge_at_rest(store: &Store, should_stop: &dyn Fn() -> bool) -> Result<bool, StoreError> {
    crate::Claims::read(store).note_maintenance(store);
    let stack = Stack::open(store, false)?;
    let should_stop = || should_stop() || folder::is_lock_wanted(store.dir());
    let mut passes_in_vain = 0;
    let mut job = ListedJob::on(store.dir(), || !should_stop());
    let mut pass = Pass::new(JobKind::Merge, None, &mut job);
    while stack.list().needs_merge() && pass.count_down_to(stack.bytes_to_merge(), 0).is_ok() {
        let Some(step) = stack.merge_step(&should_stop)? else { break };
        // The readable pieces of a damaged chunk are copied again in each pass.
        if step.moved.freed_bytes > 0 {
            passes_in_vain = 0;
        }
        let Some(obstacle) = step.obstacle else { continue };
        passes_in_vain += 1;
        // Give up once each file has had its turn without moving anything.
        if passes_in_vain > stack.list().0.len() + 1 {
            let reason = match obstacle {
                Obstacle::NoRoom => rustix::io::Errno::NOSPC.into(),
                Obstacle::DamagedMarks(_) | Obstacle::Unreadable(_) => io::Error::other(obstacle.to_string()),
            };
            return Err(StoreError::io(store.dir(), "merge a deleted snapshot in")(reason));
        }
    }
    Ok(!stack.list().needs_merge())
}

/// The lowest rate of a merge in bytes a second, unless another is set. It equals the default of a resync.
const RATE_MIN: u64 = 16 << 20;
/// The shortest pause. It lets in the discards that have waited for the step.
const PAUSE_MIN: Duration = Duration::from_millis(1);
/// The pause after a step that failed or stalled.
const RETRY: Duration = Duration::from_secs(2);
/// How many different reasons for a delay are logged.
const REASONS_MAX: usize = 8;

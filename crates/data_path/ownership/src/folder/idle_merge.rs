//! Merges the deleted snapshots of a volume without copies while no guest uses it. While a guest does, its attachment
//! merges them.
//!
//! A merge changes the modification times of the files, by which a process tells whether others have written since its
//! guest was paused. So this merge ends for good once another process has claimed the volume, because that one may have
//! a paused guest.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use super::{Changed, State};
use disk_format::layers::merge_at_rest;
use disk_format::{LockMode, Store, StoreError};
use process::locks::lock;
use volume::Volume;

/// A handle of the merging thread. Dropping it stops the thread, and waits until it has released the volume's lock.
pub(super) struct IdleMerge {
    should_stop: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl IdleMerge {
    /// Starts the thread. Returns `None` if there is nothing to merge.
    pub(super) fn start(volume: &Arc<Volume>, state: &Arc<Mutex<State>>) -> Option<IdleMerge> {
        let store = volume.store()?;
        if !store.layers().ok()?.needs_merge() {
            return None;
        }
        let left = Changed::of(store);
        let should_stop = Arc::new(AtomicBool::new(false));
        let volume = volume.clone();
        let state = state.clone();
        let theirs = should_stop.clone();
        let merge = move || {
            if let Some(store) = volume.store() {
                run(store, &state, left, &theirs);
            }
        };
        let thread = thread::Builder::new().name("merge".to_owned()).spawn(merge);
        let thread = thread.inspect_err(|error| log::error!("cannot start a thread to merge: {error}")).ok()?;
        Some(IdleMerge { should_stop, thread: Some(thread) })
    }
}

impl Drop for IdleMerge {
    fn drop(&mut self) {
        self.should_stop.store(true, Ordering::Release);
        if let Some(thread) = self.thread.take() {
            thread.thread().unpark();
            let _ = thread.join();
        }
    }
}

/// The body of the thread. `left` is how this process has left the files.
fn run(store: &Store, state: &Mutex<State>, mut left: Changed, should_stop: &AtomicBool) {
    let should_stop = || should_stop.load(Ordering::Acquire);
    let dir = store.dir().display();
    let mut has_complained = false;
    loop {
        let until = Instant::now() + DELAY;
        while Instant::now() < until && !should_stop() {
            thread::park_timeout(until.saturating_duration_since(Instant::now()));
        }
        if should_stop() {
            return;
        }
        if Changed::of(store) != left {
            return log::info!("{dir}: another process has used the directory: merges go on when a VM starts");
        }
        let merged = store.lock(LockMode::Exclusive).and_then(|_| {
            let mut merged = Ok(false);
            if Changed::of(store) == left {
                merged = merge_at_rest(store, &should_stop);
                left = lock(state).note_own_change(store, left);
            }
            store.unlock();
            merged
        });
        match merged {
            Ok(true) => return log::info!("{dir}: the space of deleted snapshots is free"),
            Ok(false) | Err(StoreError::InUse { .. }) => {}
            Err(_) if has_complained => {}
            Err(error) => {
                log::error!("{dir}: a deleted snapshot keeps its space for now: {error}");
                has_complained = true;
            }
        }
    }
}

/// The wait before each attempt. A guest that migrates or restarts has claimed the volume by then.
const DELAY: Duration = Duration::from_secs(1);

//! Locks that a panic does not poison.
//!
//! A release build aborts at the first panic, so no thread ever finds a lock poisoned. In a test, a panic unwinds and
//! the other threads go on. Ignoring the poison lets the test report the original panic, without follow-up panics.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::{Arc, LockResult, Mutex, MutexGuard, PoisonError, TryLockError};

/// Locks a mutex.
pub fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    unpoisoned(mutex.lock())
}

/// Locks a mutex unless another thread holds it.
pub fn try_lock<T>(mutex: &Mutex<T>) -> Option<MutexGuard<'_, T>> {
    match mutex.try_lock() {
        Ok(guard) => Some(guard),
        Err(TryLockError::Poisoned(poisoned)) => Some(poisoned.into_inner()),
        Err(TryLockError::WouldBlock) => None,
    }
}

/// Unwraps the result of a read-write lock or a condition variable, ignoring poison.
pub fn unpoisoned<G>(result: LockResult<G>) -> G {
    result.unwrap_or_else(PoisonError::into_inner)
}

/// One mutex for each file system, so that a thread which waits for a hung drive holds up no work on another drive.
#[derive(Default)]
pub struct FileSystemLocks(Mutex<BTreeMap<u64, Arc<Mutex<()>>>>);

impl FileSystemLocks {
    pub const fn new() -> FileSystemLocks {
        FileSystemLocks(Mutex::new(BTreeMap::new()))
    }

    /// The mutex of the file system that `path` is on.
    pub fn of(&self, path: &Path) -> Arc<Mutex<()>> {
        let device = path.metadata().map_or(0, |found| found.dev());
        lock(&self.0).entry(device).or_default().clone()
    }
}

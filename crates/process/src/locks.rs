//! Locks that a panic does not poison.
//!
//! A release build aborts at the first panic, so no thread ever finds a lock poisoned. In a test, a panic unwinds and
//! the other threads go on. Ignoring the poison lets the test report the original panic, without follow-up panics.

use std::sync::{LockResult, Mutex, MutexGuard, PoisonError, TryLockError};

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

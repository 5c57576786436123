//! Limits the memory for requests in flight, for each connection and for all together.
//!
//! Every connection has a little memory of its own, enough to make progress. When that is full, it borrows more from a
//! shared budget while any is left, and keeps it, because reused memory is fast. Once a connection has got less than it
//! asked for, idle connections give their share back.
//!
//! Invariant: all grants together are at most [`OWN_BYTES`] for each connection plus the shared budget.
//! Buffers that are kept for the next request come on top, for each connection at most its grant again.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

/// The memory that all connections share.
pub struct Budget {
    shared_bytes: usize,
    granted: AtomicUsize,
    /// True if a connection was refused memory since the last call of `was_short`.
    is_short: AtomicBool,
}

/// The memory that one connection may use. Dropping it gives the borrowed bytes back to the budget.
pub struct Grant {
    budget: Arc<Budget>,
    /// The bytes that are borrowed from the budget.
    extra: usize,
}

impl Budget {
    /// Creates a budget of `shared_bytes`.
    pub fn new(shared_bytes: usize) -> Budget {
        Budget { shared_bytes, granted: AtomicUsize::new(0), is_short: AtomicBool::new(false) }
    }

    /// Returns true if a connection has asked for more than was left since the last call.
    pub fn was_short(&self) -> bool {
        self.is_short.swap(false, Ordering::Relaxed)
    }

    /// Creates the grant of a new connection, which has borrowed nothing yet.
    pub fn grant(self: &Arc<Self>) -> Grant {
        Grant { budget: self.clone(), extra: 0 }
    }

    /// Takes [`STEP_BYTES`] from the budget. Returns false if less is left.
    fn take(&self) -> bool {
        let more = |granted: usize| {
            let raised = granted + STEP_BYTES;
            if raised <= self.shared_bytes { Some(raised) } else { None }
        };
        let taken = self.granted.try_update(Ordering::Relaxed, Ordering::Relaxed, more).is_ok();
        if !taken {
            self.is_short.store(true, Ordering::Relaxed);
        }
        taken
    }
}

impl Grant {
    /// The size of the grant in bytes.
    pub fn bytes(&self) -> usize {
        OWN_BYTES + self.extra
    }

    /// Borrows one more step from the budget. Returns false if none is left, or if this connection has reached its
    /// limit.
    pub fn grow(&mut self) -> bool {
        let grows = self.extra < EXTRA_BYTES_MAX && self.budget.take();
        if grows {
            self.extra += STEP_BYTES;
        }
        grows
    }

    /// Gives the borrowed bytes back to the budget.
    pub fn shrink(&mut self) {
        self.budget.granted.fetch_sub(std::mem::take(&mut self.extra), Ordering::Relaxed);
    }
}

impl Drop for Grant {
    fn drop(&mut self) {
        self.shrink();
    }
}

/// A connection's own memory: two of the largest payloads, one on its way in and one on the disk.
pub const OWN_BYTES: usize = 512 << 10;
/// The most that one connection gets from the shared budget.
const EXTRA_BYTES_MAX: usize = 15 << 20;
const STEP_BYTES: usize = 1 << 20;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shared_memory_is_granted_once_and_returned() {
        let budget = Arc::new(Budget::new(SHARED_BYTES));
        let grown = || {
            let mut grant = budget.grant();
            while grant.grow() {}
            grant
        };
        let mut grants: Vec<Grant> = Vec::new();
        while !budget.was_short() {
            grants.push(grown());
        }
        let extra = |grants: &[Grant]| grants.iter().map(|grant| grant.bytes() - OWN_BYTES).sum::<usize>();
        assert_eq!(extra(&grants), SHARED_BYTES);
        assert_eq!(grants[0].bytes(), OWN_BYTES + EXTRA_BYTES_MAX, "one connection does not get all");

        let mut late = grown();
        assert_eq!(late.bytes(), OWN_BYTES, "a late connection has its own");
        assert!(budget.was_short() && !budget.was_short());
        grants[0].shrink();
        assert_eq!(grants[0].bytes(), OWN_BYTES);
        assert!(late.grow());
        drop((grants, late));
        assert_eq!(budget.granted.load(Ordering::Relaxed), 0);
    }

    const SHARED_BYTES: usize = 100 << 20;
}

//! The engine that checks the operations of an `io_uring`.
//!
//! Reads and writes of whole blocks take the ring. A pool of threads gets everything that needs a further read or has to
//! wait: parts of blocks, the first write to a zone, discards, mismatches and failed writes.

use std::io;
use std::os::fd::BorrowedFd;
use std::sync::{Arc, Mutex};

use slab::Slab;

use super::holder::Holder;
use super::sum::Sum;
use super::write::{Change, NewBytes};
use super::{BLOCK_BYTES, Checks};
use crate::blocking::Blocking;
use crate::file::BlockFile;
use crate::segments::{Segment, total};
use crate::threads::{ThreadEngine, ThreadPool};
use crate::uring::UringEngine;
use crate::{Completion, Engine, Errno, FileEngine, Operation, WATCHED_MAX};
use process::locks::lock;

/// An `io_uring` whose files may have sums.
pub(crate) struct CheckedRing {
    ring: UringEngine,
    pooled: ThreadEngine,
    file: Arc<BlockFile>,
    /// The operations in the ring. Their keys are the tokens that the ring sees.
    flights: Slab<Flight>,
    /// Reused to avoid allocations, as are the spare vectors.
    completions: Vec<Completion>,
    spare_segments: Vec<Vec<Segment>>,
    spare_sums: Vec<Vec<Sum>>,
}

struct Flight {
    token: u64,
    operation: Operation,
    /// The file, unless it is the engine's own.
    other: Option<Arc<BlockFile>>,
    checks: Arc<Checks>,
    /// The caller's memory, if the file has sums.
    segments: Vec<Segment>,
    change: Option<Change>,
}

/// A write that has failed in the ring. A thread of the pool finds out what it has left.
struct FailedWrite {
    file: Arc<BlockFile>,
    holder: Arc<Holder>,
    change: Mutex<Option<Change>>,
    error: Errno,
    /// Keeps the sums open until the write has ended.
    _checks: Arc<Checks>,
}

impl CheckedRing {
    pub(crate) fn new(ring: UringEngine, file: Arc<BlockFile>, pool: &ThreadPool) -> io::Result<CheckedRing> {
        Ok(CheckedRing {
            ring,
            pooled: pool.engine(file.clone())?,
            file,
            flights: Slab::new(),
            completions: Vec::new(),
            spare_segments: Vec::new(),
            spare_sums: Vec::new(),
        })
    }

    /// # Safety
    ///
    /// As for [`Engine::submit`].
    #[inline]
    unsafe fn begin(&mut self, other: Option<&Arc<BlockFile>>, operation: Operation, segments: &[Segment], token: u64) {
        let file = other.unwrap_or(&self.file);
        let checks = file.checks();
        if let (Some(map), Operation::Read { offset } | Operation::Write { offset, .. }) = (checks.map(), operation) {
            map.prefetch(offset / BLOCK_BYTES);
        }
        let mut change = None;
        let takes_ring = match (&*checks, operation) {
            (Checks::None, _) | (_, Operation::Sync | Operation::Layer { .. }) => true,
            (_, Operation::Read { offset }) => (offset | total(segments) as u64).is_multiple_of(BLOCK_BYTES),
            (Checks::Held(held), Operation::Write { offset, .. }) => {
                let mut sums = self.spare_sums.pop().unwrap_or_default();
                // SAFETY: passed on to the caller.
                change = unsafe { held.0.try_begin(offset, segments, &mut sums) };
                change.is_some()
            }
            (_, Operation::Write { .. } | Operation::Zero { .. }) => false,
        };
        if !takes_ring {
            // SAFETY: passed on to the caller.
            return unsafe { self.pooled.submit_to(file, operation, segments, token) };
        }
        let mut kept = self.spare_segments.pop().unwrap_or_default();
        if !matches!(*checks, Checks::None) {
            kept.extend_from_slice(segments);
        }
        let flight = Flight { token, operation, other: other.cloned(), checks, segments: kept, change };
        let key = self.flights.insert(flight) as u64;
        // SAFETY: passed on to the caller. The flight keeps the file open.
        unsafe {
            match other {
                Some(file) => self.ring.submit_to(file, operation, segments, key),
                None => self.ring.submit(operation, segments, key),
            }
        }
    }

    /// Ends an operation of the ring. Returns `None` if the pool goes on with it.
    #[inline]
    fn finish(&mut self, completion: Completion) -> Option<Completion> {
        let Flight { token, operation, other, checks, mut segments, mut change } =
            self.flights.remove(completion.token as usize);
        let result = completion.result;
        let file = other.as_ref().unwrap_or(&self.file);
        // The sums of a durable write are stored before the map is synced for it.
        if let Checks::Held(held) = &*checks
            && let Some(change) = change.take_if(|_| result.is_ok())
        {
            self.spare_sums.push(held.0.end(change));
        }
        checks.note_result(operation, result);
        let mut is_complete = true;
        if let (Some(change), Checks::Held(held), Err(error)) = (change, &*checks, result) {
            let holder = held.0.clone();
            let change = Mutex::new(Some(change));
            let failed = FailedWrite { file: file.clone(), holder, change, error, _checks: checks.clone() };
            self.pooled.add(Arc::new(failed), operation, &segments, token);
            is_complete = false;
        } else if let Operation::Read { offset } = operation
            && result.is_ok()
            // SAFETY: the caller of `submit` keeps the memory valid until it has the completion.
            && !unsafe { checks.confirm(offset, &segments) }
        {
            // SAFETY: as above.
            unsafe { self.pooled.submit_to(file, operation, &segments, token) };
            is_complete = false;
        }
        segments.clear();
        self.spare_segments.push(segments);
        is_complete.then_some(Completion { token, result })
    }
}

impl Engine for CheckedRing {
    unsafe fn submit(&mut self, operation: Operation, segments: &[Segment], token: u64) {
        // SAFETY: passed on to the caller.
        unsafe { self.begin(None, operation, segments, token) };
    }

    fn drive(&mut self, completions: &mut Vec<Completion>) -> io::Result<()> {
        let mut ended = std::mem::take(&mut self.completions);
        let driven = self.ring.drive(&mut ended);
        for completion in ended.drain(..) {
            completions.extend(self.finish(completion));
        }
        self.completions = ended;
        let pool_driven = self.pooled.drive(completions);
        driven.and(pool_driven)
    }

    fn in_flight(&self) -> usize {
        self.flights.len() + self.pooled.in_flight()
    }

    fn wait(&mut self, wakers: &[BorrowedFd<'_>]) -> io::Result<()> {
        self.pooled.hand_over();
        let mut watched = [self.pooled.waker()?; WATCHED_MAX];
        watched[1..=wakers.len()].copy_from_slice(wakers);
        self.ring.wait(&watched[..=wakers.len()])
    }
}

impl FileEngine for CheckedRing {
    unsafe fn submit_to(&mut self, file: &Arc<BlockFile>, operation: Operation, segments: &[Segment], token: u64) {
        // SAFETY: passed on to the caller.
        unsafe { self.begin(Some(file), operation, segments, token) };
    }
}

impl Drop for CheckedRing {
    /// Waits for the operations in flight, and stores their sums.
    fn drop(&mut self) {
        let mut completions = Vec::new();
        while self.drive(&mut completions).is_ok() && self.in_flight() > 0 && self.wait(&[]).is_ok() {}
        for flight in self.flights.drain() {
            // The ring is unusable, and nothing tells what this write has left.
            if let Some(change) = flight.change
                && let Checks::Held(held) = &*flight.checks
            {
                held.0.give_up();
                held.0.end(change);
            }
        }
    }
}

impl Blocking for FailedWrite {
    unsafe fn perform(&self, _: Operation, segments: &[Segment]) -> Result<(), Errno> {
        if let Some(change) = lock(&self.change).take() {
            self.holder.end_failed(&self.file, change, NewBytes::In(segments), self.error);
        }
        Err(self.error)
    }
}

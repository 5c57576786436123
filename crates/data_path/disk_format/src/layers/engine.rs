//! The I/O engine of one queue, for a copy that has snapshots.
//!
//! Most requests take the fast path, through the queue's own engine: a write goes to the top file, and a read goes to
//! the files that the chunk's map names, or to none where only a clone's origin has the sectors. A thread pool runs the
//! rest on the blocking [`Stack`]: flushes, discards, and requests that would have to wait for a merge or to search
//! lower files.

use std::io;
use std::ops::Range;
use std::os::fd::BorrowedFd;
use std::sync::{Arc, Weak};

use slab::Slab;

use super::chunks::{PARTS_MAX, Part};
use super::files::Files;
use super::merger::Merger;
use super::patterns::{fill_lacking, is_ciphertext};
use super::stack::{Current, Stack};
use super::{CHUNK_BYTES, SnapshotError, folder};
use block_io::segments::{Cursor, Segment, total};
use block_io::threads::{ThreadEngine, ThreadPool};
use block_io::{Completion, Engine, Engines, Errno, FileEngine, Operation};
use model::View;

/// A [`Stack`] that serves a guest. It creates an engine for each queue, and merges deleted snapshots in the
/// background.
pub struct ServedStack {
    /// `None` if the stack is read-only.
    merger: Option<Merger>,
    pool: Arc<ThreadPool>,
    stack: Arc<Stack>,
}

impl ServedStack {
    /// Puts a stack into service, and starts any pending merge. Fails if the thread pool cannot be started.
    pub fn new(stack: Stack, read_only: bool) -> io::Result<ServedStack> {
        if !read_only {
            folder::keep_room(stack.dir(), &stack.list());
        }
        let stack = Arc::new(stack);
        let pool = Arc::new(ThreadPool::new()?);
        let merger = if read_only { None } else { Some(Merger::new(stack.clone())) };
        let served = ServedStack { merger, pool, stack };
        served.merge();
        Ok(served)
    }

    pub fn stack(&self) -> &Stack {
        &self.stack
    }

    /// A handle that does not keep the files open.
    pub fn weak_stack(&self) -> Weak<Stack> {
        Arc::downgrade(&self.stack)
    }

    /// Adopts the snapshots and the origin of a view, as [`Stack::follow`] does, and starts to merge the deleted ones.
    pub fn follow(&self, view: &View) -> Result<(), SnapshotError> {
        self.stack.follow(view)?;
        self.merge();
        Ok(())
    }

    /// Starts the background merge, if there are files to merge and the stack is writable.
    pub fn merge(&self) {
        if let Some(merger) = &self.merger {
            merger.start();
        }
    }

    /// Sets the rate that a merge keeps even beside a busy guest.
    pub fn set_merge_rate_min(&self, bytes_per_second: u64) {
        if let Some(merger) = &self.merger {
            merger.set_rate_min(bytes_per_second);
        }
    }

    /// Creates an engine for the calling thread. `engines` must be those of the file `data`.
    ///
    /// Fails if the process has no file descriptors left.
    pub fn engine(&self, engines: &Engines, depth: usize) -> io::Result<Box<dyn Engine>> {
        Ok(Box::new(StackEngine {
            direct: engines.file_engine(depth)?,
            pooled: self.pool.engine(self.stack.clone())?,
            _pool: self.pool.clone(),
            stack: self.stack.clone(),
            flights: Slab::new(),
            answered: Vec::new(),
            completions: Vec::new(),
            parts: Vec::new(),
            piece: Vec::new(),
            spare: Vec::new(),
        }))
    }
}

struct StackEngine {
    /// The engine of the fast path.
    direct: Box<dyn FileEngine>,
    /// The engine of the slow path, which calls the [`Stack`] on the pool's threads.
    pooled: ThreadEngine,
    _pool: Arc<ThreadPool>,
    stack: Arc<Stack>,
    /// The requests on the fast path. Their keys are the tokens that `direct` sees.
    flights: Slab<Flight>,
    /// The reads that needed no file, until the next `drive` returns them.
    answered: Vec<Completion>,
    /// Reused to avoid allocations, as are `parts` and `piece`. All three are empty between calls.
    completions: Vec<Completion>,
    parts: Vec<Part>,
    piece: Vec<Segment>,
    /// Empty vectors that finished flights have left, for new flights.
    spare: Vec<Vec<Segment>>,
}

/// A read or write in flight on the fast path. It has entered its chunk, and leaves it on completion.
struct Flight {
    token: u64,
    operation: Operation,
    range: Range<u64>,
    files: Arc<Files>,
    /// For a write, the index of the file that it goes to.
    file: usize,
    /// For a read, the caller's memory.
    segments: Vec<Segment>,
    /// For a read, the memory that was read from files above `data`. Those files may turn out to lack the sectors.
    doubted: Vec<Segment>,
    /// The number of operations of `direct` that have not completed yet.
    pieces: usize,
    result: Result<(), Errno>,
}

impl StackEngine {
    /// Submits a request on the fast path. Returns false, without submitting anything, if it needs the slow path.
    ///
    /// # Safety
    ///
    /// As for [`Engine::submit`].
    unsafe fn submit_directly(&mut self, operation: Operation, segments: &[Segment], token: u64) -> bool {
        let (Operation::Read { offset } | Operation::Write { offset, .. }) = operation else { return false };
        let range = offset..offset + total(segments) as u64;
        let chunk = offset / CHUNK_BYTES;
        let is_within_chunk = !range.is_empty() && (range.end - 1) / CHUNK_BYTES == chunk;
        if !is_within_chunk || !self.stack.chunks.try_enter(chunk) {
            return false;
        }
        let current = self.stack.now();
        // SAFETY: passed on to the caller.
        if !unsafe { self.find_parts(&current, operation, &range, segments) } {
            self.parts.clear();
            self.stack.chunks.leave(chunk);
            return false;
        }
        let mut flight = Flight {
            token,
            operation,
            range,
            files: current.files,
            file: self.parts[0].file,
            segments: self.spare.pop().unwrap_or_default(),
            doubted: self.spare.pop().unwrap_or_default(),
            pieces: 0,
            result: Ok(()),
        };
        let key = self.flights.vacant_key() as u64;
        let mut cursor = Cursor::default();
        let unfilled = flight.files.list.unfilled();
        for part in self.parts.drain(..) {
            let mut left = (part.range.end - part.range.start) as usize;
            while left > 0
                && let Some(piece) = cursor.take(segments, left)
            {
                left -= piece.len;
                self.piece.push(piece);
            }
            let mut operation = operation;
            if let Operation::Read { offset } = &mut operation {
                *offset = part.range.start;
                flight.segments.extend_from_slice(&self.piece);
                if part.file > 0 {
                    flight.doubted.extend_from_slice(&self.piece);
                } else if part.is_in_origin(&unfilled) {
                    // SAFETY: the piece is a part of the caller's memory, and has whole sectors.
                    unsafe { fill_lacking(&self.piece) };
                    self.piece.clear();
                    continue;
                }
            }
            flight.pieces += 1;
            // SAFETY: the piece is a part of the caller's memory, and the flight keeps the file open.
            unsafe { self.direct.submit_to(&flight.files.open[part.file].sectors, operation, &self.piece, key) };
            self.piece.clear();
        }
        if flight.pieces > 0 {
            self.flights.insert(flight);
        } else if let Some(completion) = self.finish(flight) {
            self.answered.push(completion);
        }
        true
    }

    /// Fills `self.parts` with the file for each part of `range`. Returns false if the request needs the slow path.
    ///
    /// # Safety
    ///
    /// The segments must be readable.
    unsafe fn find_parts(
        &mut self,
        current: &Current,
        operation: Operation,
        range: &Range<u64>,
        segments: &[Segment],
    ) -> bool {
        let Current { files, merge } = current;
        // The queue uses its own descriptor of `data`, which was opened at another time and may need less alignment.
        let memory_align = files.open[files.top()].sectors.memory_align();
        if !segments.iter().all(|segment| segment.is_aligned(memory_align, files.sector_bytes)) {
            return false;
        }
        let top = files.top();
        match operation {
            Operation::Write { durable, .. } => {
                let written = merge.files_to_write(files, top, range.start / CHUNK_BYTES);
                self.parts.push(Part { range: range.clone(), file: written.start });
                // A durable write below the top file needs what a merge has punched there to be durable, too.
                let is_simple = written.len() == 1 && (written.start == top || !durable);
                // SAFETY: passed on to the caller.
                is_simple && (top == 0 || unsafe { is_ciphertext(segments, files.sector_bytes) })
            }
            _ if top == 0 => {
                self.parts.push(Part { range: range.clone(), file: 0 });
                true
            }
            _ => {
                let unfilled = files.list.unfilled();
                let is_filled_in_part = |part: &Part| part.touches_origin(&unfilled) && !part.is_in_origin(&unfilled);
                self.stack.chunks.first_files(files, range, &mut self.parts)
                    && self.parts.len() <= PARTS_MAX
                    && !self.parts.iter().any(is_filled_in_part)
            }
        }
    }

    /// Handles a completion of `direct`, and completes the flight if that was its last piece.
    fn finish_piece(&mut self, piece: Completion, completions: &mut Vec<Completion>) {
        let flight = &mut self.flights[piece.token as usize];
        flight.pieces -= 1;
        flight.result = flight.result.and(piece.result);
        if flight.pieces > 0 {
            return;
        }
        let flight = self.flights.remove(piece.token as usize);
        completions.extend(self.finish(flight));
    }

    /// Ends a flight that has no piece left, and returns its completion.
    ///
    /// Returns `None` for a read that found zeros or the [`CLEARED`](super::CLEARED) pattern in an upper file. That read
    /// is repeated on the slow path.
    fn finish(&mut self, flight: Flight) -> Option<Completion> {
        let Flight { token, operation, range, files, file, segments, doubted, result, .. } = flight;
        let chunk = range.start / CHUNK_BYTES;
        if matches!(operation, Operation::Write { .. }) {
            files.open[file].durability.changed();
            self.stack.chunks.note(&files, file, range);
        }
        self.stack.chunks.leave(chunk);
        // SAFETY: the caller of `submit` keeps the memory valid until it has the completion.
        let is_complete = result.is_err() || unsafe { is_ciphertext(&doubted, files.sector_bytes) };
        if !is_complete {
            // SAFETY: as above.
            unsafe { self.pooled.submit(operation, &segments, token) };
        }
        for mut list in [segments, doubted] {
            list.clear();
            self.spare.push(list);
        }
        is_complete.then_some(Completion { token, result })
    }
}

impl Engine for StackEngine {
    unsafe fn submit(&mut self, operation: Operation, segments: &[Segment], token: u64) {
        self.stack.count_request();
        // SAFETY: passed on to the caller.
        unsafe {
            if !self.submit_directly(operation, segments, token) {
                self.pooled.submit(operation, segments, token);
            }
        }
    }

    fn drive(&mut self, completions: &mut Vec<Completion>) -> io::Result<()> {
        let mut pieces = std::mem::take(&mut self.completions);
        let driven = self.direct.drive(&mut pieces);
        for piece in pieces.drain(..) {
            self.finish_piece(piece, completions);
        }
        self.completions = pieces;
        completions.append(&mut self.answered);
        let pool_driven = self.pooled.drive(completions);
        driven.and(pool_driven)
    }

    fn burst_max(&self) -> usize {
        self.direct.burst_max()
    }

    fn in_flight(&self) -> usize {
        self.flights.len() + self.answered.len() + self.pooled.in_flight()
    }

    fn wait(&mut self, wakers: &[BorrowedFd<'_>]) -> io::Result<()> {
        self.pooled.hand_over();
        if !self.answered.is_empty() {
            return Ok(());
        }
        self.direct.wait(&[&[self.pooled.waker()?], wakers].concat())
    }
}

impl Drop for StackEngine {
    /// Waits for the operations in flight, and leaves their chunks.
    fn drop(&mut self) {
        let mut completions = Vec::new();
        while self.drive(&mut completions).is_ok() && self.in_flight() > 0 && self.wait(&[]).is_ok() {}
        for (_, flight) in &self.flights {
            self.stack.chunks.leave(flight.range.start / CHUNK_BYTES);
        }
    }
}

//! The requests of one queue to a stack.
//!
//! Most go straight to the queue's own engine: a write to the top file, and a read to the files that the map names. A pool of
//! threads does the rest by the [`Stack`] itself: flushes, discards, and whatever would have to wait or to look further.

use std::io;
use std::ops::Range;
use std::os::fd::BorrowedFd;
use std::sync::Arc;

use slab::Slab;

use super::files::Files;
use super::merger::Merger;
use super::stack::{Current, Stack};
use super::{CHUNK_BYTES, CLEARED, SnapshotError, folder};
use block_io::segments::{Cursor, Segment, total};
use block_io::threads::{ThreadEngine, ThreadPool};
use block_io::{Completion, Engine, Engines, Errno, FileEngine, Operation};
use model::View;

/// A stack in service: makes the engines of its queues, and merges meanwhile.
pub struct ServedStack {
    /// None if the stack is only read.
    merger: Option<Merger>,
    pool: Arc<ThreadPool>,
    stack: Arc<Stack>,
}

impl ServedStack {
    /// # Errors
    ///
    /// The system has no threads left.
    pub fn new(stack: Stack, read_only: bool) -> io::Result<ServedStack> {
        if !read_only {
            folder::keep_room(stack.dir(), &stack.list());
        }
        let stack = Arc::new(stack);
        let pool = Arc::new(ThreadPool::new()?);
        let merger = (!read_only).then(|| Merger::new(stack.clone()));
        merger.iter().for_each(Merger::start);
        Ok(ServedStack { merger, pool, stack })
    }

    pub fn stack(&self) -> &Stack {
        &self.stack
    }

    /// As [`Stack::follow`], and begins to merge what that has deleted.
    pub fn follow(&self, view: &View) -> Result<(), SnapshotError> {
        self.stack.follow(view).map(|()| self.merge())
    }

    /// Begins to merge, if a change of the stack has left something to.
    pub fn merge(&self) {
        self.merger.iter().for_each(Merger::start);
    }

    /// An engine for the calling thread, over one of `engines`, which are those of `data`.
    ///
    /// # Errors
    ///
    /// The process has no descriptors left.
    pub fn engine(&self, engines: &Engines, depth: usize) -> io::Result<Box<dyn Engine>> {
        Ok(Box::new(StackEngine {
            direct: engines.file_engine(depth)?,
            pooled: self.pool.engine(self.stack.clone())?,
            _pool: self.pool.clone(),
            stack: self.stack.clone(),
            flights: Slab::new(),
            completions: Vec::new(),
            parts: Vec::new(),
            piece: Vec::new(),
            spare: Vec::new(),
        }))
    }
}

struct StackEngine {
    direct: Box<dyn FileEngine>,
    pooled: ThreadEngine,
    _pool: Arc<ThreadPool>,
    stack: Arc<Stack>,
    flights: Slab<Flight>,
    /// Empty between calls, as are the next two.
    completions: Vec<Completion>,
    parts: Vec<(Range<u64>, usize)>,
    piece: Vec<Segment>,
    spare: Vec<Vec<Segment>>,
}

/// A read or write that went straight to files. It has entered its chunk.
struct Flight {
    token: u64,
    operation: Operation,
    range: Range<u64>,
    files: Arc<Files>,
    /// The file that is written.
    file: usize,
    /// Of a read: its memory, and the sectors in that which files above `data` may turn out to lack.
    segments: Vec<Segment>,
    doubted: Vec<Segment>,
    pieces: usize,
    result: Result<(), Errno>,
}

impl StackEngine {
    /// Returns false if the pool has to do it.
    ///
    /// # Safety
    ///
    /// As for [`Engine::submit`].
    unsafe fn submit_directly(&mut self, operation: Operation, segments: &[Segment], token: u64) -> bool {
        let (Operation::Read { offset } | Operation::Write { offset, .. }) = operation else { return false };
        let range = offset..offset + total(segments) as u64;
        let chunk = offset / CHUNK_BYTES;
        if range.is_empty() || (range.end - 1) / CHUNK_BYTES != chunk || !self.stack.chunks.try_enter(chunk) {
            return false;
        }
        let current = self.stack.now();
        // SAFETY: passed on to the caller.
        if !unsafe { self.find_parts(&current, operation, &range, segments) } {
            self.parts.clear();
            self.stack.chunks.leave(chunk);
            return false;
        }
        let mut list = || self.spare.pop().unwrap_or_default();
        let files = current.files;
        let file = self.parts[0].1;
        let pieces = self.parts.len();
        let mut flight =
            Flight { token, operation, range, files, file, segments: list(), doubted: list(), pieces, result: Ok(()) };
        let key = self.flights.vacant_key() as u64;
        let mut cursor = Cursor::default();
        for (part, file) in self.parts.drain(..) {
            let mut left = (part.end - part.start) as usize;
            while left > 0
                && let Some(piece) = cursor.take(segments, left)
            {
                left -= piece.len;
                self.piece.push(piece);
            }
            let mut operation = operation;
            if let Operation::Read { offset } = &mut operation {
                *offset = part.start;
                flight.segments.extend_from_slice(&self.piece);
                flight.doubted.extend(self.piece.iter().filter(|_| file > 0));
            }
            // SAFETY: the piece is a part of the caller's memory, and the flight keeps the file open.
            unsafe { self.direct.submit_to(&flight.files.open[file].sectors, operation, &self.piece, key) };
            self.piece.clear();
        }
        self.flights.insert(flight);
        true
    }

    /// Finds the file for each part of a range. False if the operation cannot go straight to them.
    ///
    /// # Safety
    ///
    /// The segments must be readable.
    unsafe fn find_parts(
        &mut self,
        Current { files, merge }: &Current,
        operation: Operation,
        range: &Range<u64>,
        segments: &[Segment],
    ) -> bool {
        // The queue goes by its own descriptor of `data`, which was opened at another time.
        let memory_align = files.open[files.top()].sectors.memory_align();
        if !segments.iter().all(|segment| segment.is_aligned(memory_align, files.sector_bytes)) {
            return false;
        }
        let top = files.top();
        match operation {
            Operation::Write { durable, .. } => {
                let written = merge.files_to_write(files, top, range.start / CHUNK_BYTES);
                self.parts.push((range.clone(), written.start));
                // A durable write below the top file needs what a merge has punched there to be durable, too.
                let is_simple = written.len() == 1 && (written.start == top || !durable);
                // SAFETY: passed on to the caller.
                is_simple && (top == 0 || unsafe { is_ciphertext(segments, files.sector_bytes) })
            }
            _ if top == 0 => {
                self.parts.push((range.clone(), 0));
                true
            }
            _ => {
                let unfilled = files.list.unfilled();
                let is_lacking = |(part, file): &(Range<u64>, usize)| {
                    *file == 0 && part.start.max(unfilled.start) < part.end.min(unfilled.end)
                };
                self.stack.chunks.first_files(files, range, &mut self.parts)
                    && self.parts.len() <= PARTS_MAX
                    && !self.parts.iter().any(is_lacking)
            }
        }
    }

    fn finish_piece(&mut self, piece: Completion, completions: &mut Vec<Completion>) {
        let flight = &mut self.flights[piece.token as usize];
        flight.pieces = flight.pieces - 1;
        flight.result = flight.result.and(piece.result);
        if flight.pieces > 0 {
            return;
        }
        let Flight { token, operation, range, files, file, segments, doubted, result, .. } =
            self.flights.remove(piece.token as usize);
        let chunk = range.start / CHUNK_BYTES;
        if matches!(operation, Operation::Write { .. }) {
            files.open[file].durability.changed();
            self.stack.chunks.note(&files, file, range);
        }
        self.stack.chunks.leave(chunk);
        // SAFETY: the caller of `submit` keeps the memory valid until it has the completion.
        unsafe {
            if result.is_err() || is_ciphertext(&doubted, files.sector_bytes) {
                completions.push(Completion { token, result });
            } else {
                self.pooled.submit(operation, &segments, token);
            }
        }
        for mut list in [segments, doubted] {
            list.clear();
            self.spare.push(list);
        }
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
        pieces.drain(..).for_each(|piece| self.finish_piece(piece, completions));
        self.completions = pieces;
        driven.and(self.pooled.drive(completions))
    }

    fn burst_max(&self) -> usize {
        self.direct.burst_max()
    }

    fn in_flight(&self) -> usize {
        self.flights.len() + self.pooled.in_flight()
    }

    fn wait(&mut self, wakers: &[BorrowedFd<'_>]) -> io::Result<()> {
        self.pooled.hand_over();
        self.direct.wait(&[&[self.pooled.waker()?], wakers].concat())
    }
}

impl Drop for StackEngine {
    /// Waits for the operations in flight, and leaves their chunks.
    fn drop(&mut self) {
        let mut completions = Vec::new();
        while self.drive(&mut completions).is_ok() && self.in_flight() > 0 && self.wait(&[]).is_ok() {}
        self.flights.iter().for_each(|(_, flight)| self.stack.chunks.leave(flight.range.start / CHUNK_BYTES));
    }
}

/// Whether no sector begins as zeros or as the pattern do. Ciphertext does so once in 2^63.
///
/// # Safety
///
/// The segments must be readable, and whole sectors. They may be guest memory that changes meanwhile.
unsafe fn is_ciphertext(segments: &[Segment], sector_bytes: usize) -> bool {
    let cleared = u64::from_ne_bytes(*CLEARED.first_chunk().expect("the pattern is longer than a word"));
    segments.iter().all(|segment| {
        (0..segment.len).step_by(sector_bytes).all(|at| {
            // SAFETY: a sector of the segment begins there.
            let word = unsafe { segment.base.add(at).cast::<u64>().read_unaligned() };
            word != 0 && word != cleared
        })
    })
}

/// A read that falls into more parts takes less time if each file is read once.
const PARTS_MAX: usize = 16;

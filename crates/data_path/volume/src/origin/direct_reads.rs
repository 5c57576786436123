//! Reads a parent on this node for one queue, through an `io_uring` of its own.
//!
//! This is only a shortcut. A read that meets anything unusual is handed back, and the caller repeats it with the
//! blocking reader, which knows what each failure means.
//!
//! Invariant: bytes leave this module only after the parent has confirmed them. It does so once for all reads that end
//! together.

use std::io;
use std::ops::Range;
use std::os::fd::BorrowedFd;
use std::sync::Arc;

use slab::Slab;

use super::parent::ParentFiles;
use block_io::buffer::{BUFFER_BYTES_MAX, Buffer, BufferPool};
use block_io::segments::Segment;
use block_io::uring::UringEngine;
use block_io::{Completion, Engine, FileEngine, Operation};
use disk_format::layers::{FileRange, is_ciphertext};

/// A queue's way to the files of its parent, past the blocking reader.
pub(super) trait Shortcut {
    /// Begins to read whole sectors of the parent. Returns false if the read needs the blocking reader.
    fn begin(&mut self, token: u64, files: Arc<ParentFiles>, range: Range<u64>) -> bool;

    /// Makes progress without waiting, and calls `end` with the token and the result of each read that has ended.
    fn drive(&mut self, end: &mut dyn FnMut(u64, DirectResult<'_>)) -> io::Result<()>;

    /// Passes the reads on, and adds descriptors of which one is readable while [`drive`](Self::drive) has work.
    fn prepare_sleep<'a>(&'a mut self, watched: &mut Vec<BorrowedFd<'a>>) -> io::Result<()>;
}

/// The reads of one queue from the files of its parent.
pub(super) struct DirectReads {
    // Dropped first: the engine waits for the operations in flight, which use the buffers.
    ring: UringEngine,
    buffers: BufferPool,
    reads: Slab<DirectRead>,
    /// Reused to avoid allocations, as is `ended`. Both are empty between calls.
    completions: Vec<Completion>,
    ended: Vec<DirectRead>,
}

/// A read in flight.
struct DirectRead {
    token: u64,
    files: Arc<ParentFiles>,
    range: Range<u64>,
    buffer: Buffer,
    /// The parts of the buffer whose file may turn out to lack the sectors.
    doubted: Vec<Segment>,
    /// The file of each part, against whose sums the part is checked.
    parts: Vec<FileRange>,
    /// The number of operations that have not completed yet.
    pieces: usize,
    has_failed: bool,
}

/// How a read has ended.
pub(super) enum DirectResult<'a> {
    /// The parent's plaintext, from byte `start` of the disk on.
    Read { start: u64, plain: &'a [u8] },
    /// The read has to be repeated with the blocking reader.
    HandedBack,
}

impl DirectReads {
    /// Fails if the kernel refuses a ring.
    pub(super) fn new() -> io::Result<DirectReads> {
        Ok(DirectReads {
            ring: UringEngine::without_file(RING_DEPTH)?,
            buffers: BufferPool::new(BUFFERED_BYTES_MAX),
            reads: Slab::new(),
            completions: Vec::new(),
            ended: Vec::new(),
        })
    }

    /// Moves the reads whose last operation has completed to `ended`.
    fn collect_ended(&mut self) -> io::Result<()> {
        self.ring.drive(&mut self.completions)?;
        for completion in self.completions.drain(..) {
            let key = completion.token as usize;
            let read = &mut self.reads[key];
            read.has_failed |= completion.result.is_err();
            read.pieces -= 1;
            if read.pieces == 0 {
                self.ended.push(self.reads.remove(key));
            }
        }
        Ok(())
    }
}

impl Shortcut for DirectReads {
    fn begin(&mut self, token: u64, files: Arc<ParentFiles>, range: Range<u64>) -> bool {
        let Some(parts) = files.locate(range.clone()) else { return false };
        let Some(buffer) = self.buffers.take((range.end - range.start) as usize) else { return false };
        let key = self.reads.vacant_key() as u64;
        let mut doubted = Vec::new();
        for part in &parts {
            let memory = memory_of(part, &buffer, range.start);
            if part.is_doubted {
                doubted.push(memory);
            }
            // SAFETY: the part lies within the range, for which the buffer has room. The read keeps the buffer, and
            // keeps the file open through `files`.
            unsafe { self.ring.submit_to(&part.file, Operation::Read { offset: part.range.start }, &[memory], key) };
        }
        self.reads.insert(DirectRead {
            token,
            files,
            range,
            buffer,
            doubted,
            pieces: parts.len(),
            parts,
            has_failed: false,
        });
        true
    }

    fn drive(&mut self, end: &mut dyn FnMut(u64, DirectResult<'_>)) -> io::Result<()> {
        self.collect_ended()?;
        let mut confirmed: Option<Arc<ParentFiles>> = None;
        for mut read in self.ended.drain(..) {
            let was_confirmed = confirmed.as_ref().is_some_and(|files| Arc::ptr_eq(files, &read.files));
            if !was_confirmed && read.files.confirms_reads() {
                confirmed = Some(read.files.clone());
            }
            let is_confirmed = confirmed.as_ref().is_some_and(|files| Arc::ptr_eq(files, &read.files));
            let token = read.token;
            end(token, if is_confirmed { read.open() } else { DirectResult::HandedBack });
            self.buffers.give(read.buffer);
        }
        Ok(())
    }

    fn prepare_sleep<'a>(&'a mut self, watched: &mut Vec<BorrowedFd<'a>>) -> io::Result<()> {
        self.ring.hand_over()?;
        watched.push(self.ring.waker());
        Ok(())
    }
}

impl DirectRead {
    /// Decrypts the buffer of a read that has ended and is confirmed.
    fn open(&mut self) -> DirectResult<'_> {
        let storage = &self.files.storage;
        let is_confirmed = |part: &FileRange| {
            let memory = memory_of(part, &self.buffer, self.range.start);
            // SAFETY: each part lies in the buffer.
            unsafe { part.file.confirms_read(part.range.start, &[memory]) }
        };
        let is_read = !self.has_failed && self.parts.iter().all(is_confirmed);
        // SAFETY: the segments are whole sectors of the buffer.
        if !is_read || !unsafe { is_ciphertext(&self.doubted, storage.unit()) } {
            return DirectResult::HandedBack;
        }
        let len = (self.range.end - self.range.start) as usize;
        // SAFETY: the buffer was taken for that many bytes, and no operation uses it any more.
        let bytes = unsafe { std::slice::from_raw_parts_mut(self.buffer.as_mut_ptr(), len) };
        storage.open(self.range.start, bytes);
        DirectResult::Read { start: self.range.start, plain: bytes }
    }
}

/// The memory of a part, in a buffer that begins with byte `start` of the disk.
fn memory_of(part: &FileRange, buffer: &Buffer, start: u64) -> Segment {
    let base = buffer.as_ptr().wrapping_add((part.range.start - start) as usize);
    Segment::new(base, (part.range.end - part.range.start) as usize)
}

/// The size of the ring. More reads than this may be in flight.
const RING_DEPTH: usize = 128;
/// The most memory that the buffers of one queue take.
const BUFFERED_BYTES_MAX: usize = 32 * BUFFER_BYTES_MAX;

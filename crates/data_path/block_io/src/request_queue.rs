//! Cuts requests into operations of an engine, for one thread.
//!
//! A request is a read or write of scattered memory, ranges to zero or discard, or a flush. It completes once: with
//! success, or with the first error of its pieces. The [`Target`] says which disk the request is for, and how bytes are
//! sealed (encrypted) and opened (decrypted):
//!
//! - A **read** into aligned memory goes straight there and is opened in place; any other goes through buffers.
//!   So does a large, encrypted read while buffers are plentiful (`large_buffers`).
//! - A **write** is sealed from memory into buffers in one pass, and exactly those bytes go to the disk. Without a
//!   cipher and without sums, aligned memory is written as it lies.
//! - **Zeroing** and **discarding** punch holes, which needs no key. A disk that cannot do that is asked to zero the
//!   range, and one that cannot do that either gets zeros written.
//!
//! Buffer memory is bounded: a request that gets no buffer waits its turn. A request that finds the disk full gives up
//! its buffers and is retried from the beginning (`room`).

mod large_buffers;
mod layers;
mod measurement;
mod room;
mod target;

use std::collections::VecDeque;
use std::io;
use std::os::fd::BorrowedFd;
use std::time::{Duration, Instant};

use slab::Slab;

use measurement::Measurement;
pub use room::PAUSE as FULL_DISK_PAUSE;
use room::{Parked, Room};
pub use target::Target;

use super::buffer::{BUFFER_BYTES_MAX, Buffer, BufferPool};
use super::extent::Extent;
use super::holes::{Run, block_runs};
use super::segments::{Cursor, Segment, clear, total};
use super::timer::Timer;
use super::zeroing::Zeroing;
use super::{Completion, Engine, Errno, Operation, SEGMENTS_MAX, sigbus};
use process::wait;

/// The request queue of one thread. `T` is the token by which the thread identifies a request.
pub struct RequestQueue<D, T = u64> {
    // Declared first, so dropped first: the engine waits for operations in flight before their buffers are freed.
    engine: Box<dyn Engine>,
    target: D,
    /// Cached from [`Target::sealed_unit`].
    sealed_unit: Option<usize>,
    /// True if the engine returns ciphertext, which this queue decrypts.
    opens_reads: bool,
    buffers: BufferPool,
    /// A buffer of zeros, allocated when zeros first have to be written.
    zeros: Option<Buffer>,
    requests: Slab<QueuedRequest<T>>,
    pieces: Slab<Piece>,
    /// Requests that wait for a buffer, or behind one that does.
    waiting: VecDeque<usize>,
    ended: Vec<Completion<T>>,
    completions: Vec<Completion>,
    spare: Vec<Vec<Segment>>,
    parked: Parked,
    timer: Timer,
    measurement: Measurement,
}

struct QueuedRequest<T> {
    token: T,
    kind: Kind,
    /// First byte on the disk.
    offset: u64,
    /// How many of the request's `bytes` have been issued as pieces.
    issued: usize,
    bytes: usize,
    segments: Vec<Segment>,
    cursor: Cursor,
    /// Ranges that are still to be zeroed.
    extents: VecDeque<Extent>,
    durable: bool,
    in_flight: usize,
    error: Option<Errno>,
    room: Room,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Read,
    Write,
    /// A write whose blocks of zeros become holes.
    SparseWrite,
    Zero,
    Discard,
    Flush,
    /// One [`Operation::Layer`].
    Layer,
}

/// One operation of the engine.
struct Piece {
    request: usize,
    action: EngineCall,
}

enum EngineCall {
    /// A read straight into the request's segments.
    ReadInPlace,
    /// A read into a buffer, to be copied to the segments from `cursor` on.
    Read {
        buffer: Buffer,
        start: usize,
        len: usize,
        cursor: Cursor,
    },
    /// A write of sealed bytes.
    Write {
        buffer: Buffer,
    },
    /// A write straight from the request's segments.
    WriteInPlace,
    /// A range to be zeroed by a method that the disk may turn out not to have.
    Zero {
        extent: Extent,
        zeroing: Zeroing,
    },
    /// A range to which zeros are written.
    WriteZeros {
        extent: Extent,
    },
    Sync,
    Layer,
}

impl<D: Target, T> RequestQueue<D, T> {
    /// Creates a queue over an engine of the calling thread.
    pub fn new(target: D, engine: Box<dyn Engine>) -> Self {
        Self {
            opens_reads: target.sealed_unit().is_some() && !engine.decrypts_reads(),
            engine,
            sealed_unit: target.sealed_unit(),
            target,
            buffers: BufferPool::new(BUFFERED_BYTES_MAX).with_early_huge_pages(),
            zeros: None,
            requests: Slab::new(),
            pieces: Slab::new(),
            waiting: VecDeque::new(),
            ended: Vec::new(),
            completions: Vec::new(),
            spare: Vec::new(),
            parked: Parked::default(),
            timer: Timer::default(),
            measurement: Measurement::default(),
        }
    }

    /// The destination of the requests.
    pub fn target(&self) -> &D {
        &self.target
    }

    /// Reads from byte `offset` on into the segments.
    ///
    /// # Safety
    ///
    /// The segments must stay writable until the completion with `token` has come out of
    /// [`drive`](Self::drive), or this queue is dropped. Offset and total length are multiples of the sector size and
    /// within the volume.
    pub unsafe fn read(&mut self, token: T, offset: u64, segments: &[Segment]) {
        self.start(token, Kind::Read, offset, segments, false);
    }

    /// Writes the segments from byte `offset` on. With `durable`, completes when they would survive
    /// a power loss.
    ///
    /// # Safety
    ///
    /// As for [`read`](Self::read), but the segments need only be readable.
    pub unsafe fn write(&mut self, token: T, offset: u64, segments: &[Segment], durable: bool) {
        self.start(token, Kind::Write, offset, segments, durable);
    }

    /// As [`write`](Self::write), but blocks of zeros take no space where the file system has holes. For targets
    /// without a cipher.
    ///
    /// # Safety
    ///
    /// As for [`write`](Self::write). The memory must be aligned for direct I/O, and not change until the request has
    /// ended.
    pub unsafe fn write_sparse(&mut self, token: T, offset: u64, memory: Segment, durable: bool) {
        let has_holes = self.target.disk().zeroing() == Zeroing::PunchHole;
        let kind = if has_holes { Kind::SparseWrite } else { Kind::Write };
        self.start(token, kind, offset, &[memory], durable);
    }

    /// Makes all writes durable that had completed when this was called, in whatever queue.
    pub fn flush(&mut self, token: T) {
        self.start(token, Kind::Flush, 0, &[], false);
    }

    /// Makes the extents read as zeros, without taking space where the file system can do that.
    pub fn zero(&mut self, token: T, extents: impl IntoIterator<Item = Extent>, durable: bool) {
        self.start_extents(token, Kind::Zero, extents, durable);
    }

    /// Gives the space of the extents back where that is possible; they then read as zeros.
    pub fn discard(&mut self, token: T, extents: impl IntoIterator<Item = Extent>, durable: bool) {
        self.start_extents(token, Kind::Discard, extents, durable);
    }

    /// Passes operations on and appends the requests that have ended. Never waits.
    pub fn drive(&mut self, ended: &mut Vec<Completion<T>>) -> io::Result<()> {
        if !self.parked.is_empty() {
            self.look_for_room();
        }
        let mut completions = std::mem::take(&mut self.completions);
        self.engine.drive(&mut completions)?;
        for completion in completions.drain(..) {
            self.finish_piece(completion);
        }
        self.completions = completions;
        while let Some(&key) = self.waiting.front() {
            if !self.issue(key) {
                break;
            }
            self.waiting.pop_front();
            self.finish_if_done(key);
        }
        if ended.is_empty() {
            std::mem::swap(ended, &mut self.ended);
        } else {
            ended.append(&mut self.ended);
        }
        Ok(())
    }

    /// Sleeps until [`drive`](Self::drive) has work or a waker is readable. The rules of [`Engine::wait`] apply to
    /// `wakers`, except that one slot is reserved for the queue's timer.
    pub fn wait(&mut self, wakers: &[BorrowedFd<'_>]) -> io::Result<()> {
        self.wait_until(None, wakers)
    }

    /// Like `wait`, but returns at `time` at the latest. The timer takes the slot after the wakers, so the number of
    /// wakers must not change between calls.
    pub fn wait_until(&mut self, time: Option<Instant>, wakers: &[BorrowedFd<'_>]) -> io::Result<()> {
        if !self.ended.is_empty() {
            return Ok(());
        }
        let Some(time) = time.into_iter().chain(self.parked.next()).min() else { return self.engine.wait(wakers) };
        match self.timer.set(time) {
            Ok(timer) => self.engine.wait(&[wakers, &[timer][..]].concat()),
            // The process has no descriptor left for a timer.
            Err(_) => {
                wait::pause(WITHOUT_TIMER);
                Ok(())
            }
        }
    }

    /// How many requests to start before [`drive`](Self::drive) is called.
    pub fn burst_max(&self) -> usize {
        self.engine.burst_max()
    }

    /// Requests that have not ended.
    pub fn in_flight(&self) -> usize {
        self.requests.len() + self.ended.len()
    }

    /// Abandons an engine that has failed, and returns the tokens of all requests. Waits until the kernel no longer
    /// uses the requests' memory.
    pub fn abort(self) -> impl Iterator<Item = T> {
        let Self { engine, requests, ended, .. } = self;
        drop(engine);
        let ended = ended.into_iter().map(|completion| completion.token);
        requests.into_iter().map(|(_, request)| request.token).chain(ended)
    }

    fn start_extents(&mut self, token: T, kind: Kind, extents: impl IntoIterator<Item = Extent>, durable: bool) {
        let key = self.insert(token, kind, 0, &[], durable);
        self.requests[key].extents.extend(extents);
        self.begin(key);
    }

    fn start(&mut self, token: T, kind: Kind, offset: u64, segments: &[Segment], durable: bool) {
        let key = self.insert(token, kind, offset, segments, durable);
        self.begin(key);
    }

    fn insert(&mut self, token: T, kind: Kind, offset: u64, segments: &[Segment], durable: bool) -> usize {
        let mut copy = self.spare.pop().unwrap_or_default();
        match segments {
            // The usual case, without a call of memcpy.
            [segment] => copy.push(*segment),
            _ => copy.extend_from_slice(segments),
        }
        self.requests.insert(QueuedRequest {
            token,
            kind,
            offset,
            issued: 0,
            bytes: total(segments),
            segments: copy,
            cursor: Cursor::default(),
            extents: VecDeque::new(),
            durable,
            in_flight: 0,
            error: None,
            room: Room::Enough,
        })
    }

    fn begin(&mut self, key: usize) {
        let disk = self.target.disk();
        let request = &mut self.requests[key];
        if matches!(request.kind, Kind::Write | Kind::SparseWrite | Kind::Zero | Kind::Discard) {
            disk.note_written();
        }
        let is_refused =
            request.kind != Kind::Read && (disk.has_lost_writes() || disk.read_only() && request.kind != Kind::Flush);
        if is_refused {
            request.error = Some(Errno(libc::EIO));
        } else if !self.waiting.is_empty() || !self.issue(key) {
            // Queue up behind the requests that wait for buffers, so that none starves.
            self.waiting.push_back(key);
            self.measurement.submitted(key);
            return;
        }
        self.finish_if_done(key);
    }

    /// Makes pieces of what remains of the request. False if it must wait for a buffer.
    fn issue(&mut self, key: usize) -> bool {
        let request = &self.requests[key];
        if request.error.is_some() || request.room == Room::Lacking {
            return true;
        }
        match request.kind {
            Kind::Read | Kind::Write if request.bytes == 0 => return true,
            Kind::Read | Kind::Write if self.goes_in_place(request) => self.issue_in_place(key),
            Kind::Read => return self.issue_buffered(key, Self::issue_read),
            Kind::Write => return self.issue_buffered(key, Self::issue_write),
            Kind::SparseWrite => {
                if request.issued == 0 {
                    self.issue_data(key);
                }
                self.issue_zero(key);
            }
            Kind::Zero | Kind::Discard => self.issue_zero(key),
            Kind::Layer => {}
            Kind::Flush if self.target.disk().read_only() => {}
            Kind::Flush => self.submit(key, Operation::Sync, &[], EngineCall::Sync),
        }
        true
    }

    /// Whether the kernel can move the bytes between the disk and the request's memory as it lies.
    #[inline]
    fn goes_in_place(&self, request: &QueuedRequest<T>) -> bool {
        let Some(file) = self.target.disk().file() else {
            // A replicated write reads its memory once for each copy, so it needs a buffer that the guest cannot change.
            let is_new_read = request.kind == Kind::Read && request.issued == 0;
            return is_new_read && matches!(request.segments[..], [only] if self.engine.reads_into(only));
        };
        let sealed_unit = self.sealed_unit;
        if request.issued > 0 || request.segments.len() > SEGMENTS_MAX || self.prefers_buffers(request) {
            return false;
        }
        // A guest may change its buffer in flight, and the disk would get other bytes than were summed.
        let is_unsteady = || !self.target.has_steady_memory() && file.sums_writes();
        if request.kind == Kind::Write && (sealed_unit.is_some() || is_unsteady()) {
            return false;
        }
        // Units are decrypted in place, so none may be split over segments.
        let unit = sealed_unit.unwrap_or_else(|| file.offset_align());
        request.segments.iter().all(|segment| segment.is_aligned(file.memory_align(), unit))
    }

    fn issue_in_place(&mut self, key: usize) {
        let request = &mut self.requests[key];
        request.issued = request.bytes;
        let offset = request.offset;
        let durable = request.durable;
        let (operation, action) = match request.kind {
            Kind::Read => (Operation::Read { offset }, EngineCall::ReadInPlace),
            _ => (Operation::Write { offset, durable }, EngineCall::WriteInPlace),
        };
        let token = self.insert_piece(key, action);
        // SAFETY: as in `submit`.
        unsafe { self.engine.submit(operation, &self.requests[key].segments, token) };
    }

    fn issue_buffered(&mut self, key: usize, issue: impl Fn(&mut Self, usize, Buffer, usize)) -> bool {
        loop {
            let request = &self.requests[key];
            let left = request.bytes - request.issued;
            let len = left.min(BUFFER_BYTES_MAX);
            if len == 0 || request.error.is_some() {
                return true;
            }
            let Some(buffer) = self.buffers.take(len) else { return false };
            issue(self, key, buffer, len);
            if len == left {
                return true;
            }
        }
    }

    fn issue_read(&mut self, key: usize, mut buffer: Buffer, len: usize) {
        let request = &mut self.requests[key];
        let start = request.issued;
        let cursor = request.cursor;
        request.issued += len;
        let mut left = len;
        while let Some(piece) = request.cursor.take(&request.segments, left) {
            left -= piece.len;
            if left == 0 {
                break;
            }
        }
        let offset = request.offset + start as u64;
        let target = [Segment::new(buffer.as_mut_ptr(), len)];
        self.submit(key, Operation::Read { offset }, &target, EngineCall::Read { buffer, start, len, cursor });
    }

    fn issue_write(&mut self, key: usize, mut buffer: Buffer, len: usize) {
        let request = &mut self.requests[key];
        let offset = request.offset + request.issued as u64;
        let faults = sigbus::fault_count();
        let began = if self.sealed_unit.is_some() { self.measurement.look(key) } else { None };
        let target = buffer.as_mut_ptr();
        // SAFETY: the caller of `write` keeps the segments readable; they hold `bytes`, of which `issued` are behind
        // the cursor. The buffer has room for `len`.
        unsafe {
            match self.sealed_unit {
                Some(_) => self.target.seal(&request.segments, &mut request.cursor, target, len, offset),
                None => request.cursor.gather(&request.segments, target, len),
            }
        }
        request.issued += len;
        self.measurement.ciphered(began);
        if sigbus::fault_count() != faults {
            // Part of the source has vanished: what was sealed is not what the guest wrote.
            request.error = Some(Errno(libc::EFAULT));
            self.buffers.give(buffer);
            return;
        }
        let durable = request.durable;
        let source = [Segment::new(target, len)];
        self.submit(key, Operation::Write { offset, durable }, &source, EngineCall::Write { buffer });
    }

    /// Submits the data runs of a sparse write, and queues its holes for zeroing.
    fn issue_data(&mut self, key: usize) {
        let request = &mut self.requests[key];
        request.issued = request.bytes;
        request.extents.clear();
        let offset = request.offset;
        let memory = request.segments[0];
        // SAFETY: the caller of `write_sparse` keeps the memory readable and unchanged.
        let data = unsafe { std::slice::from_raw_parts(memory.base, memory.len) };
        for Run { range, hole } in block_runs(offset, data) {
            let offset = offset + range.start as u64;
            let len = range.len();
            if hole {
                self.requests[key].extents.push_back(Extent { offset, len: len as u64 });
            } else {
                let source = [Segment::new(memory.base.wrapping_add(range.start), len)];
                self.submit(key, Operation::Write { offset, durable: false }, &source, EngineCall::WriteInPlace);
            }
        }
    }

    fn issue_zero(&mut self, key: usize) {
        while let Some(&whole) = self.requests[key].extents.front() {
            let disk = self.target.disk();
            let (mut extent, is_aligned) = whole.first_part(disk.zeroing_align());
            let zeroing = if is_aligned { disk.zeroing() } else { Zeroing::Write };
            match zeroing.method() {
                // The disk cannot free space, and a discard is only a hint, so skip it. Zeroing the range would free
                // nothing, and many devices would write every zero.
                _ if self.requests[key].kind == Kind::Discard && zeroing != Zeroing::PunchHole => {}
                Some(method) => {
                    let operation = Operation::Zero { offset: extent.offset, len: extent.len, method };
                    self.submit(key, operation, &[], EngineCall::Zero { extent, zeroing });
                }
                // The rest follows as pieces end.
                None if self.requests[key].in_flight >= ZERO_WRITES_MAX => return,
                None => {
                    extent.len = extent.len.min(BUFFER_BYTES_MAX as u64);
                    let source = [Segment::new(self.zeros.get_or_insert_with(zeros).as_ptr(), extent.len as usize)];
                    let operation = Operation::Write { offset: extent.offset, durable: false };
                    self.submit(key, operation, &source, EngineCall::WriteZeros { extent });
                }
            }
            let extents = &mut self.requests[key].extents;
            extents.pop_front();
            if extent.len < whole.len {
                extents.push_front(Extent { offset: whole.offset + extent.len, len: whole.len - extent.len });
            }
        }
    }

    fn submit(&mut self, request: usize, operation: Operation, segments: &[Segment], action: EngineCall) {
        let token = self.insert_piece(request, action);
        // SAFETY: the segments are a buffer of the piece or of this queue, or the request's memory. The caller keeps
        // that until the request has ended, which is not before this piece has.
        unsafe { self.engine.submit(operation, segments, token) };
    }

    /// Registers a piece that is about to be submitted, and returns its token for the engine.
    #[inline]
    fn insert_piece(&mut self, request: usize, action: EngineCall) -> u64 {
        self.requests[request].in_flight += 1;
        self.measurement.submitted(request);
        self.pieces.insert(Piece { request, action }) as u64
    }

    fn finish_piece(&mut self, completion: Completion) {
        let Some(Piece { request: key, action }) = self.pieces.try_remove(completion.token as usize) else { return };
        self.requests[key].in_flight -= 1;
        self.measurement.returned(key);
        let faults = sigbus::fault_count();
        match (completion.result, &action) {
            (Ok(()), action) => self.complete(key, action),
            (Err(error), &EngineCall::Zero { extent, zeroing }) if error.is_unsupported() => {
                self.target.disk().rule_out(zeroing);
                self.requests[key].extents.push_front(extent);
            }
            (Err(error), action) if self.lacks_room(key, action, error) => self.undo(key, action, error),
            (Err(error), action) => self.fail(key, action, error),
        }
        if sigbus::fault_count() != faults {
            self.requests[key].error.get_or_insert(Errno(libc::EFAULT));
        }
        if let EngineCall::Read { buffer, .. } | EngineCall::Write { buffer } = action {
            self.buffers.give(buffer);
        }
        if !self.requests[key].extents.is_empty() {
            self.issue(key);
        }
        self.finish_if_done(key);
    }

    /// Finishes a successful piece. For a read, decrypts the data and copies it from the buffer, if any, to the
    /// request's segments.
    fn complete(&mut self, key: usize, action: &EngineCall) {
        let request = &self.requests[key];
        let is_sealed = self.opens_reads;
        let began = if is_sealed { self.measurement.look(key) } else { None };
        match *action {
            EngineCall::ReadInPlace if is_sealed => {
                let mut offset = request.offset;
                for &segment in &request.segments {
                    // SAFETY: the caller of `read` keeps the segments writable, and `goes_in_place` found each a
                    // multiple of the unit.
                    unsafe { self.target.open(segment, offset) };
                    offset += segment.len as u64;
                }
            }
            EngineCall::Read { ref buffer, start, len, mut cursor } => {
                // SAFETY: the buffer holds `len` bytes, and no operation uses it any more. The caller of `read` keeps
                // the segments writable, and the cursor stands where this piece begins.
                unsafe {
                    if is_sealed {
                        let sealed = Segment::new(buffer.as_ptr(), len);
                        self.target.open_into(sealed, &request.segments, cursor, request.offset + start as u64);
                    } else {
                        cursor.scatter(&request.segments, buffer.as_ptr(), len);
                    }
                }
            }
            _ => {}
        }
        self.measurement.ciphered(began);
    }

    fn fail(&mut self, key: usize, action: &EngineCall, error: Errno) {
        let disk = self.target.disk();
        let request = &mut self.requests[key];
        let what = match request.kind {
            Kind::Read => "reading",
            Kind::Write | Kind::SparseWrite => "writing",
            Kind::Zero => "zeroing",
            Kind::Discard => "discarding",
            Kind::Flush => "flushing",
            Kind::Layer => "using a layer",
        };
        disk.log_failure(what, request.offset, error);
        if request.kind == Kind::Read && error != Errno(libc::EFAULT) {
            disk.note_unreadable(Extent { offset: request.offset, len: request.bytes as u64 });
        }
        request.error.get_or_insert(error);
        match action {
            EngineCall::Sync => disk.note_failed_sync(error),
            EngineCall::Write { .. } | EngineCall::WriteInPlace if request.durable && request.kind == Kind::Write => {
                disk.note_failed_durable_write(error);
            }
            // Clear whatever ciphertext has arrived: it is of no use to the guest.
            // SAFETY: the caller of `read` keeps the segments writable.
            EngineCall::ReadInPlace if error != Errno(libc::EFAULT) => unsafe { clear(&request.segments) },
            _ => {}
        }
    }

    #[inline]
    fn finish_if_done(&mut self, key: usize) {
        if self.requests[key].in_flight == 0 {
            self.finish_or_go_on(key);
        }
    }

    /// Completes, parks or continues a request that has no piece in flight.
    fn finish_or_go_on(&mut self, key: usize) {
        let request = &mut self.requests[key];
        if request.error.is_none() && request.room == Room::Lacking {
            return self.park(key);
        }
        if request.error.is_none() && (request.issued < request.bytes || !request.extents.is_empty()) {
            return;
        }
        let is_synced = matches!(request.kind, Kind::Read | Kind::Write | Kind::Flush);
        if request.error.is_none() && !is_synced && std::mem::take(&mut request.durable) {
            return self.submit(key, Operation::Sync, &[], EngineCall::Sync);
        }
        if !self.waiting.is_empty() {
            self.waiting.retain(|&waiting| waiting != key);
        }
        let mut request = self.requests.remove(key);
        if request.segments.iter().any(Segment::is_lost) {
            // Another thread found that this memory has vanished: the data read from it, or into it, is not the
            // guest's.
            request.error.get_or_insert(Errno(libc::EFAULT));
        }
        if request.kind != Kind::Read && self.target.disk().has_lost_writes() {
            // A failed sync of another queue may have lost this request's data.
            request.error.get_or_insert(Errno(libc::EIO));
        }
        request.segments.clear();
        self.spare.push(request.segments);
        let result = request.error.map_or(Ok(()), Err);
        self.ended.push(Completion { token: request.token, result });
        match (request.room, result) {
            (Room::Enough, _) => {}
            (_, Ok(())) => self.resume_parked(),
            (_, Err(_)) => self.target.disk().give_up_waiting(),
        }
    }
}

fn zeros() -> Buffer {
    let mut pool = BufferPool::new(BUFFER_BYTES_MAX);
    // A new buffer is zeroed.
    pool.take(BUFFER_BYTES_MAX).expect("the pool has room for one buffer")
}

/// The most memory that the buffers of one queue take.
const BUFFERED_BYTES_MAX: usize = 16 * 1024 * 1024;
/// How often the engine is polled when no timer can be created.
const WITHOUT_TIMER: Duration = Duration::from_millis(10);
/// The most writes of zeros that one request may have in flight.
const ZERO_WRITES_MAX: usize = 64;

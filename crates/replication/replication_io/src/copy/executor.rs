//! Runs the requests that a replica has admitted on the disk of a copy, for one thread.
//!
//! A [`RequestQueue`] moves the bytes. This adds what only replicas need: buffers for reads, the detection of reads
//! that are all zeros, and digests. The driving thread computes a digest itself, which takes up to a millisecond. So a
//! writer asks for digests and extents on its control connection, on which no guest waits.

use std::collections::VecDeque;
use std::io;
use std::os::fd::BorrowedFd;
use std::sync::{Arc, LazyLock};

use sha2::{Digest, Sha256};

use super::OpenCopy;
use crate::drive_reads::can_read;
use crate::wire::ClearedMap;
use block_io::buffer::{BUFFER_BYTES_MAX, Buffer, BufferPool};
use block_io::extent::Extent;
use block_io::holes::{is_zero, is_zero_raw};
use block_io::request_queue::RequestQueue;
use block_io::segments::Segment;
use block_io::sums::{BLOCK_BYTES, LOST_BLOCK, UNPROVEN, sum_of};
use block_io::{Completion, Engine, LayerAccess};
use model::{Layer, ViewNumber};
use replication::message::{self, HashFunction, PAYLOAD_BYTES_MAX, Request};
use replication::replica::Applied;

/// Runs requests on a copy, for one thread. `T` is the caller's tag for a request.
pub struct Executor<T> {
    // The queue must be dropped first: it waits for the requests in flight, before their memory is freed.
    queue: RequestQueue<Arc<OpenCopy>, RunningRequest<T>>,
    /// The depth of the queue's engine, as long as that serves the file `data` alone. `None` once the copy's first
    /// snapshot has made it an engine of the stack.
    plain_depth: Option<usize>,
    buffers: BufferPool,
    /// Requests that the next [`drive`](Self::drive) submits to the queue.
    next: VecDeque<RunningRequest<T>>,
    /// Reads that wait for a buffer.
    starved: VecDeque<RunningRequest<T>>,
    ended_at_once: Vec<Ended<T>>,
    completions: Vec<Completion<RunningRequest<T>>>,
}

/// A request that has ended.
#[derive(Debug)]
pub struct Ended<T> {
    /// The caller's tag of the request.
    pub tag: T,
    /// The result, or an error number.
    pub result: Result<Applied, i32>,
    /// The buffer of a write, to be given back, or of a read, with the data at its start. `None` if the memory was the
    /// caller's, and for a digest or a read of zeros.
    pub buffer: Option<Buffer>,
}

/// The memory of a request.
pub struct DiskMemory(Memory);

enum Memory {
    None,
    Owned(Buffer),
    Borrowed(Segment),
}

impl DiskMemory {
    /// No memory: for requests that move no bytes, for digests, and for reads into a buffer of the executor.
    pub fn none() -> DiskMemory {
        DiskMemory(Memory::None)
    }

    /// The bytes of a write, in a buffer from [`Executor::buffers`].
    pub fn owned(buffer: Buffer) -> DiskMemory {
        DiskMemory(Memory::Owned(buffer))
    }

    /// Memory of the caller's: the bytes of a write, or room for those of a read.
    ///
    /// # Safety
    ///
    /// It must be aligned as a [`Buffer`] is, stay valid until the request has ended or the executor is
    /// dropped, and not be touched by other code until then, except that it may be read during a write.
    pub unsafe fn borrowed(memory: Segment) -> DiskMemory {
        DiskMemory(Memory::Borrowed(memory))
    }

    fn segment(&self) -> Option<Segment> {
        match &self.0 {
            Memory::None => None,
            Memory::Owned(buffer) => Some(Segment::new(buffer.as_ptr(), buffer.capacity())),
            Memory::Borrowed(memory) => Some(*memory),
        }
    }

    fn into_buffer(self) -> Option<Buffer> {
        match self.0 {
            Memory::Owned(buffer) => Some(buffer),
            Memory::None | Memory::Borrowed(_) => None,
        }
    }
}

/// A request between [`Executor::apply`] and its end.
struct RunningRequest<T> {
    tag: T,
    request: Request,
    payload: DiskMemory,
}

impl<T> Executor<T> {
    pub(super) fn new(copy: Arc<OpenCopy>, engine: Box<dyn Engine>, depth: usize) -> Executor<T> {
        Executor {
            queue: RequestQueue::new(copy, engine),
            plain_depth: Some(depth),
            buffers: BufferPool::new(POOL_BYTES_MAX),
            next: VecDeque::new(),
            starved: VecDeque::new(),
            ended_at_once: Vec::new(),
            completions: Vec::new(),
        }
    }

    /// Replaces the engine. Nothing may be in flight.
    #[cfg(test)]
    pub fn with_engine(self, engine: Box<dyn Engine>) -> Executor<T> {
        Executor::new(self.queue.target().clone(), engine, 1)
    }

    /// The buffers for the bytes of writes, and of reads without memory of the caller's.
    pub fn buffers(&mut self) -> &mut BufferPool {
        &mut self.buffers
    }

    /// Accepts a request, which the next [`drive`](Self::drive) begins.
    ///
    /// A request that is out of range, or whose memory is too short, ends with `EINVAL` and touches nothing.
    pub fn apply(&mut self, tag: T, request: Request, payload: DiskMemory) {
        let result = if !self.is_valid(&request, &payload) {
            Err(libc::EINVAL)
        } else if matches!(request, Request::Lose { .. }) && !self.queue.target().can_hold_losses() {
            Err(libc::EOPNOTSUPP)
        } else if let Request::Extents { offset, len } = request {
            self.queue.target().extents(offset..offset + len).map(Applied::Extents)
        } else {
            return self.next.push_back(RunningRequest { tag, request, payload });
        };
        self.ended_at_once.push(Ended { tag, result, buffer: payload.into_buffer() });
    }

    /// Makes progress without waiting, and appends the completed requests to `ended`. Fails if the engine has failed.
    pub fn drive(&mut self, ended: &mut Vec<Ended<T>>) -> io::Result<()> {
        ended.append(&mut self.ended_at_once);
        self.begin_next()?;
        let mut completions = std::mem::take(&mut self.completions);
        let driven = self.queue.drive(&mut completions);
        ended.extend(completions.drain(..).map(|completion| self.end(completion)));
        self.completions = completions;
        driven
    }

    /// Sleeps until there is something to [`drive`](Self::drive), or one of `wakers` is readable. May return early.
    ///
    /// `wakers` must be the same at every call, and at most [`WAKERS_MAX`](block_io::WAKERS_MAX). Fails if the engine
    /// has failed.
    pub fn wait(&mut self, wakers: &[BorrowedFd<'_>]) -> io::Result<()> {
        if !self.ended_at_once.is_empty() {
            return Ok(());
        }
        // The caller may have given buffers back that reads wait for, and nothing else would end the sleep.
        self.begin_next()?;
        self.queue.wait(wakers)
    }

    /// The number of requests that have not ended.
    pub fn in_flight(&self) -> usize {
        self.queue.in_flight() + self.next.len() + self.starved.len() + self.ended_at_once.len()
    }

    /// Abandons a failed engine, and returns the tags of all requests and the buffers. Waits until the kernel no longer
    /// uses their memory.
    pub fn abort(self) -> (Vec<T>, BufferPool) {
        let begun = self.queue.abort().chain(self.next).chain(self.starved).map(|job| job.tag);
        (begun.chain(self.ended_at_once.into_iter().map(|ended| ended.tag)).collect(), self.buffers)
    }

    fn is_valid(&self, request: &Request, payload: &DiskMemory) -> bool {
        let room = payload.segment().map(|memory| memory.len);
        let fits = match *request {
            Request::Read { len, .. } => len as usize <= room.unwrap_or(BUFFER_BYTES_MAX),
            // Into a buffer of the executor's, which keeps the bytes.
            Request::Digest { len, .. } | Request::Save { len, .. } | Request::Prove { len, .. } => {
                len as usize <= BUFFER_BYTES_MAX && room.is_none()
            }
            Request::Recall { offset, len, .. } | Request::Lose { offset, len, .. } => {
                offset.is_multiple_of(BLOCK_BYTES) && u64::from(len) <= BLOCK_BYTES && room.is_none()
            }
            Request::Write { len, .. } => room.is_some_and(|room| len as usize <= room),
            Request::Zero { .. } | Request::Extents { .. } | Request::Flush => true,
            Request::Hide { layer, .. } => layer != Layer::LOWEST,
            _ => false,
        };
        // Without snapshots, `data` is the lowest layer and the only one.
        let has_layer = layer_of(request).is_none_or(|layer| layer == Layer::LOWEST || self.queue.target().has_stack());
        fits && has_layer && self.queue.target().covers(ViewNumber::MAX, request)
    }

    /// Submits the waiting requests to the queue, as far as there are buffers.
    fn begin_next(&mut self) -> io::Result<()> {
        if self.next.is_empty() && self.starved.is_empty() {
            return Ok(());
        }
        if let Some(depth) = self.plain_depth
            && self.queue.target().has_stack()
        {
            if self.queue.in_flight() > 0 {
                return Ok(());
            }
            self.queue.replace_engine(self.queue.target().stack_engine(depth)?);
            self.plain_depth = None;
        }
        while let Some(job) = self.starved.pop_front() {
            if let Some(starved) = self.begin(job) {
                self.starved.push_front(starved);
                break;
            }
        }
        while let Some(job) = self.next.pop_front() {
            let starved = self.begin(job);
            self.starved.extend(starved);
        }
        Ok(())
    }

    /// Submits a request, or returns it if no buffer is free for it.
    fn begin(&mut self, mut job: RunningRequest<T>) -> Option<RunningRequest<T>> {
        if let Request::Read { len, .. }
        | Request::Digest { len, .. }
        | Request::Save { len, .. }
        | Request::Prove { len, .. }
        | Request::Lose { len, .. }
        | Request::Recall { len, .. } = &job.request
            && let Memory::None = &job.payload.0
        {
            match self.buffers.take(*len as usize) {
                Some(buffer) => job.payload = DiskMemory::owned(buffer),
                None => return Some(job),
            }
        }
        if let (&Request::Lose { len, .. }, Some(memory)) = (&job.request, job.payload.segment()) {
            // SAFETY: the buffer is this executor's, and has room for the block.
            unsafe { memory.base.copy_from_nonoverlapping(LOST_BLOCK.as_ptr(), len as usize) };
        }
        let memory = |len: u32| job.payload.segment().map(|memory| Segment::new(memory.base, len as usize));
        if self.plain_depth.is_none()
            && let Some(Layer(layer)) = layer_of(&job.request)
        {
            let (access, offset, len, memory, durable) = match job.request {
                Request::Write { offset, len, durable, .. } => {
                    (LayerAccess::Write, offset, len.into(), memory(len), durable)
                }
                Request::Lose { offset, len, .. } => (LayerAccess::Write, offset, len.into(), memory(len), false),
                Request::Hide { offset, len, .. } => (LayerAccess::Hide, offset, len.into(), None, false),
                Request::Zero { offset, len, durable, .. } => (LayerAccess::Remove, offset, len, None, durable),
                Request::Read { offset, len, .. }
                | Request::Digest { offset, len, .. }
                | Request::Save { offset, len, .. }
                | Request::Prove { offset, len, .. }
                | Request::Recall { offset, len, .. } => (LayerAccess::Read, offset, len.into(), memory(len), false),
                _ => unreachable!("no other request has a layer"),
            };
            // SAFETY: as below.
            unsafe { self.queue.use_layer(job, layer, access, Extent { offset, len }, memory, durable) };
            return None;
        }
        match job.request {
            Request::Read { offset, len, .. }
            | Request::Digest { offset, len, .. }
            | Request::Save { offset, len, .. }
            | Request::Prove { offset, len, .. }
            | Request::Recall { offset, len, .. } => {
                let memory = memory(len);
                // SAFETY: the job keeps the memory until it has ended, and has room for the bytes. `is_valid` has
                // checked the range.
                unsafe { self.queue.read(job, offset, memory.as_slice()) };
            }
            Request::Write { offset, len, durable, sparse, .. } => match memory(len) {
                // SAFETY: as above. A buffer is filled before it comes here, and nobody writes to borrowed memory.
                Some(memory) if sparse => unsafe { self.queue.write_sparse(job, offset, memory, durable) },
                // SAFETY: as above.
                memory => unsafe { self.queue.write(job, offset, memory.as_slice(), durable) },
            },
            Request::Lose { offset, len, .. } => {
                let memory = memory(len);
                // SAFETY: as above.
                unsafe { self.queue.write(job, offset, memory.as_slice(), false) };
            }
            Request::Zero { offset, len, durable, .. } => self.queue.zero(job, [Extent { offset, len }], durable),
            // `is_valid` lets nothing else pass.
            _ => self.queue.flush(job),
        }
        None
    }

    fn end(&mut self, completion: Completion<RunningRequest<T>>) -> Ended<T> {
        let Completion { token: RunningRequest { tag, request, payload }, result } = completion;
        let result = result.map_err(|error| error.0);
        let memory = payload.segment().map_or(std::ptr::null_mut(), |memory| memory.base);
        let mut needs_no_bytes = false;
        let result = match request {
            // SAFETY: the read has filled that many bytes, and nobody writes to them.
            Request::Read { len, .. } if result.is_ok() && unsafe { is_zero_raw(memory, len as usize) } => {
                needs_no_bytes = true;
                Ok(Applied::Zeros)
            }
            Request::Read { len, layer: Some(_), .. } if result.is_ok() => {
                // SAFETY: as above.
                let bytes = unsafe { std::slice::from_raw_parts(memory, len as usize) };
                Ok(if ClearedMap::of(bytes).is_some() { Applied::Cleared } else { Applied::Done })
            }
            Request::Digest { offset, len, layer, .. }
            | Request::Save { offset, len, layer }
            | Request::Recall { offset, len, layer }
            | Request::Prove { offset, len, layer }
            | Request::Lose { offset, len, layer } => {
                needs_no_bytes = true;
                // SAFETY: the buffer is this executor's, has that many bytes, and the disk has finished with it.
                let bytes = unsafe { std::slice::from_raw_parts_mut(memory, len as usize) };
                self.conclude(&request, layer.unwrap_or(Layer::LOWEST), offset, bytes, result)
            }
            _ => result.map(|()| Applied::Done),
        };
        let mut buffer = payload.into_buffer();
        if needs_no_bytes && let Some(unused) = buffer.take() {
            self.buffers.give(unused);
        }
        Ended { tag, result, buffer }
    }

    /// Ends a request of a check or a repair. `moved` is the result of reading its `bytes`, or of writing those of a loss.
    fn conclude(
        &self,
        request: &Request,
        layer: Layer,
        offset: u64,
        bytes: &mut [u8],
        moved: Result<(), i32>,
    ) -> Result<Applied, i32> {
        let copy = self.queue.target();
        let range = offset..offset + bytes.len() as u64;
        let is_unproven = moved == Err(UNPROVEN.0);
        let mut read = || if is_unproven { copy.read_unproven(layer, offset, bytes) } else { moved };
        match request {
            &Request::Digest { hash, .. } if is_unproven => {
                read()?;
                Ok(Applied::Unproven { digest: digest_of(bytes, hash), is_recent: copy.may_be_recent(layer, range) })
            }
            &Request::Digest { len, layer: None, .. }
                if moved == Err(libc::EIO) && u64::from(len) <= BLOCK_BYTES && can_read(copy.dir(), offset) =>
            {
                Err(message::ROTTEN)
            }
            &Request::Digest { hash, .. } => moved.map(|()| Applied::Digest(digest_of(bytes, hash))),
            Request::Save { .. } => {
                read()?;
                copy.save(layer, offset, bytes).map(|()| Applied::Done)
            }
            Request::Recall { .. } => {
                let sum = match read() {
                    Ok(()) => sum_of(bytes),
                    Err(errno) => copy.kept_sum(layer, offset).ok_or(errno)?,
                };
                Ok(Applied::Digest(digest_of_sum(sum)))
            }
            Request::Prove { .. } if is_unproven => copy.prove(layer, range).map(|()| Applied::Done),
            Request::Lose { .. } => moved.and_then(|()| copy.mark_lost(layer, offset, bytes)).map(|()| Applied::Done),
            _ => moved.map(|()| Applied::Done),
        }
    }
}

/// The answer to [`Request::Recall`] for a block with this checksum.
pub(crate) fn digest_of_sum(sum: u32) -> message::Digest {
    Sha256::digest(sum.to_le_bytes()).into()
}

/// The digest of stored bytes.
fn digest_of(bytes: &[u8], hash: HashFunction) -> message::Digest {
    // Most pieces of a thin disk are holes, whose digest is computed only once.
    static SHA256_OF_HOLE: LazyLock<message::Digest> =
        LazyLock::new(|| Sha256::digest(vec![0; PAYLOAD_BYTES_MAX as usize]).into());
    static BLAKE3_OF_HOLE: LazyLock<message::Digest> =
        LazyLock::new(|| blake3::hash(&vec![0; PAYLOAD_BYTES_MAX as usize]).into());
    let is_hole = bytes.len() == PAYLOAD_BYTES_MAX as usize && is_zero(bytes);
    match hash {
        HashFunction::Sha256 if is_hole => *SHA256_OF_HOLE,
        HashFunction::Sha256 => Sha256::digest(bytes).into(),
        HashFunction::Blake3 if is_hole => *BLAKE3_OF_HOLE,
        HashFunction::Blake3 => blake3::hash(bytes).into(),
    }
}

fn layer_of(request: &Request) -> Option<Layer> {
    match *request {
        Request::Read { layer, .. }
        | Request::Digest { layer, .. }
        | Request::Save { layer, .. }
        | Request::Prove { layer, .. }
        | Request::Lose { layer, .. }
        | Request::Recall { layer, .. } => layer,
        Request::Write { layer, .. } | Request::Zero { layer, .. } => layer,
        Request::Hide { layer, .. } => Some(layer),
        _ => None,
    }
}

/// The memory of the buffer pool: enough for 64 requests of the largest size.
const POOL_BYTES_MAX: usize = 64 * BUFFER_BYTES_MAX;

//! The I/O engine of one queue of a clone. It fetches from the origin the sectors that the clone does not contain yet.
//!
//! Every operation first goes to the engine of the clone's own storage. Only a read that comes back with the
//! [`LACKING`] pattern goes on to a thread pool, which waits for the origin, so no other request waits for it. While
//! the origin is unreachable, the read is repeated from the start, because the clone may have received the sectors
//! meanwhile.

use std::collections::HashMap;
use std::io;
use std::os::fd::BorrowedFd;
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant};

use super::{OriginError, OriginReader, RETRY};
use block_io::blocking::Blocking;
use block_io::buffer::Scratch;
use block_io::segments::{Cursor, Segment, total};
use block_io::threads::{ThreadEngine, ThreadPool};
use block_io::{Completion, Engine, Errno, Operation};
use disk_format::layers::LACKING;

/// Creates the engines of a clone's queues, and holds what they share.
pub struct CloneEngines {
    pub origin: Arc<OriginReader>,
    pool: Arc<ThreadPool>,
}

impl CloneEngines {
    pub fn new(origin: Arc<OriginReader>) -> io::Result<CloneEngines> {
        Ok(CloneEngines { origin, pool: Arc::new(ThreadPool::new()?) })
    }

    /// Wraps `own`, the engine of the clone's own storage.
    ///
    /// With `patience`, a read fails with `EIO` once the origin has been unreachable for that long. Without, it waits.
    pub fn engine(&self, own: Box<dyn Engine>, patience: Option<Duration>) -> io::Result<Box<dyn Engine>> {
        Ok(Box::new(CloneEngine {
            own,
            pooled: self.pool.engine(self.origin.clone())?,
            _pool: self.pool.clone(),
            origin: self.origin.clone(),
            patience,
            reads: HashMap::new(),
            ended: Vec::new(),
            spare: Vec::new(),
        }))
    }
}

struct CloneEngine {
    /// The engine of the clone's own storage.
    own: Box<dyn Engine>,
    /// The engine that completes reads from the origin, on the pool's threads.
    pooled: ThreadEngine,
    _pool: Arc<ThreadPool>,
    origin: Arc<OriginReader>,
    patience: Option<Duration>,
    /// The reads in flight that begin within the origin's size, by token.
    reads: HashMap<u64, Read>,
    /// Reused to avoid allocations. Empty between calls.
    ended: Vec<Completion>,
    /// Empty vectors that finished reads have left, for new reads.
    spare: Vec<Vec<Segment>>,
}

/// A read in flight, kept so that it can be submitted again.
struct Read {
    operation: Operation,
    segments: Vec<Segment>,
    /// When the read first found the origin unreachable.
    waits_since: Option<Instant>,
}

impl CloneEngine {
    /// Reports a completion to the caller, and forgets its read.
    fn end(&mut self, completion: Completion, completions: &mut Vec<Completion>) {
        if let Some(Read { mut segments, .. }) = self.reads.remove(&completion.token) {
            segments.clear();
            self.spare.push(segments);
        }
        completions.push(completion);
    }
}
impl Read {
    /// Returns true if the read has waited for the origin as long as `patience` allows. The first call starts the
    /// clock.
    fn has_timed_out(&mut self, patience: Option<Duration>) -> bool {
        let waited = self.waits_since.get_or_insert_with(Instant::now).elapsed();
        match patience {
            Some(patience) => waited >= patience,
            None => false,
        }
    }
}

impl Engine for CloneEngine {
    unsafe fn submit(&mut self, operation: Operation, segments: &[Segment], token: u64) {
        if matches!(operation, Operation::Read { offset } if offset < self.origin.size_bytes) {
            let mut own = self.spare.pop().unwrap_or_default();
            own.extend_from_slice(segments);
            self.reads.insert(token, Read { operation, segments: own, waits_since: None });
        }
        // SAFETY: passed on to the caller.
        unsafe { self.own.submit(operation, segments, token) };
    }

    fn drive(&mut self, completions: &mut Vec<Completion>) -> io::Result<()> {
        let mut ended = std::mem::take(&mut self.ended);
        self.pooled.drive(&mut ended)?;
        for mut completion in ended.drain(..) {
            if completion.result == Err(AWAY)
                && let Some(read) = self.reads.get_mut(&completion.token)
            {
                if !read.has_timed_out(self.patience) {
                    // SAFETY: the caller of `submit` keeps the memory valid until it has the completion.
                    unsafe { self.own.submit(read.operation, &read.segments, completion.token) };
                    continue;
                }
                completion.result = Err(Errno(libc::EIO));
            }
            self.end(completion, completions);
        }
        let driven = self.own.drive(&mut ended);
        for completion in ended.drain(..) {
            // SAFETY: as above.
            unsafe {
                if completion.result.is_ok()
                    && let Some(read) = self.reads.get(&completion.token)
                    && may_lack(&read.segments, self.origin.storage.unit())
                {
                    self.pooled.submit(read.operation, &read.segments, completion.token);
                } else {
                    self.end(completion, completions);
                }
            }
        }
        self.ended = ended;
        self.pooled.hand_over();
        driven
    }

    fn burst_max(&self) -> usize {
        self.own.burst_max()
    }

    fn in_flight(&self) -> usize {
        self.own.in_flight() + self.pooled.in_flight()
    }

    fn wait(&mut self, wakers: &[BorrowedFd<'_>]) -> io::Result<()> {
        self.own.wait(&[&[self.pooled.waker()?], wakers].concat())
    }
}

/// Completes a read on a thread of the pool: replaces the pattern in the segments by the origin's sectors.
impl Blocking for OriginReader {
    unsafe fn perform(&self, operation: Operation, segments: &[Segment]) -> Result<(), Errno> {
        let Operation::Read { offset } = operation else { return Err(Errno(libc::EINVAL)) };
        let mut scratch = Scratch::default();
        let sealed = scratch.bytes(total(segments));
        // SAFETY: the caller keeps the segments valid, and they are as long as `sealed`.
        unsafe { Cursor::default().gather(segments, sealed.as_mut_ptr(), sealed.len()) };
        match self.complete(offset, sealed) {
            Ok(()) => {}
            // The fill has ended and closed the origin after this read began. The clone itself has the sectors now.
            Err(_) if self.is_filled() => return Err(AWAY),
            Err(OriginError::Lost(_)) => return Err(Errno(libc::EIO)),
            Err(OriginError::Away(_)) => {
                thread::sleep(RETRY / 10);
                return Err(AWAY);
            }
        }
        // SAFETY: as above.
        unsafe { Cursor::default().scatter(segments, sealed.as_ptr(), sealed.len()) };
        Ok(())
    }
}

/// Returns true if some sector begins with the first 8 bytes of [`LACKING`].
///
/// Real ciphertext does so once in 2^64 sectors, and then merely takes a detour through the pool.
///
/// # Safety
///
/// The segments must be readable, and whole sectors. They may be guest memory that changes meanwhile.
unsafe fn may_lack(segments: &[Segment], sector_bytes: usize) -> bool {
    let lacking = u64::from_ne_bytes(*LACKING.first_chunk().expect("the pattern is longer than a word"));
    for segment in segments {
        for at in (0..segment.len).step_by(sector_bytes) {
            // SAFETY: a sector of the segment begins there.
            let word = unsafe { segment.base.add(at).cast::<u64>().read_unaligned() };
            if word == lacking {
                return true;
            }
        }
    }
    false
}

/// The result by which the pool asks for a read to be repeated from the start.
const AWAY: Errno = Errno(libc::EAGAIN);

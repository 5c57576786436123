//! Completes the reads of one queue of a clone.
//!
//! All operations go to the engine of the clone's own sectors. Only a read that comes back with the pattern goes on to a pool of
//! threads, which wait for the origin. So nothing else waits for that. While the origin is away, the read begins anew again and
//! again: the clone may have got the sectors meanwhile.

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

/// What the queues of a clone share.
pub struct CloneEngines {
    pub origin: Arc<OriginReader>,
    pool: Arc<ThreadPool>,
}

impl CloneEngines {
    pub fn new(origin: Arc<OriginReader>) -> io::Result<CloneEngines> {
        Ok(CloneEngines { origin, pool: Arc::new(ThreadPool::new()?) })
    }

    /// An engine over `own`. With `patience`, a read fails when the origin has been away for so long.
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
    own: Box<dyn Engine>,
    pooled: ThreadEngine,
    _pool: Arc<ThreadPool>,
    origin: Arc<OriginReader>,
    patience: Option<Duration>,
    /// Those within the origin, by their tokens.
    reads: HashMap<u64, Read>,
    /// Empty between calls.
    ended: Vec<Completion>,
    spare: Vec<Vec<Segment>>,
}

struct Read {
    operation: Operation,
    segments: Vec<Segment>,
    /// When the origin was first found to be away.
    waits_since: Option<Instant>,
}

impl CloneEngine {
    fn end(&mut self, completion: Completion, completions: &mut Vec<Completion>) {
        if let Some(Read { mut segments, .. }) = self.reads.remove(&completion.token) {
            segments.clear();
            self.spare.push(segments);
        }
        completions.push(completion);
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
            if let Some(read) = self.reads.get_mut(&completion.token).filter(|_| completion.result == Err(AWAY)) {
                let waited = read.waits_since.get_or_insert_with(Instant::now).elapsed();
                if self.patience.is_none_or(|patience| waited < patience) {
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
            let read = self.reads.get(&completion.token).filter(|_| completion.result.is_ok());
            // SAFETY: as above.
            unsafe {
                match read.filter(|read| may_lack(&read.segments, self.origin.storage.unit())) {
                    Some(read) => self.pooled.submit(read.operation, &read.segments, completion.token),
                    None => self.end(completion, completions),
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

/// Completes what a read has put into the segments.
impl Blocking for OriginReader {
    unsafe fn perform(&self, operation: Operation, segments: &[Segment]) -> Result<(), Errno> {
        let Operation::Read { offset } = operation else { return Err(Errno(libc::EINVAL)) };
        let mut scratch = Scratch::default();
        let sealed = scratch.bytes(total(segments));
        // SAFETY: the caller keeps the segments valid, and they are as long as `sealed`.
        unsafe { Cursor::default().gather(segments, sealed.as_mut_ptr(), sealed.len()) };
        match self.complete(offset, sealed) {
            Ok(()) => {}
            // A filled clone has let its origin go after this read began.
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

/// Whether a sector begins as the pattern does. Ciphertext does so once in 2^64.
///
/// # Safety
///
/// The segments must be readable, and whole sectors. They may be guest memory that changes meanwhile.
unsafe fn may_lack(segments: &[Segment], sector_bytes: usize) -> bool {
    let lacking = u64::from_ne_bytes(*LACKING.first_chunk().expect("the pattern is longer than a word"));
    segments.iter().any(|segment| {
        // SAFETY: a sector of the segment begins there.
        let word = |at| unsafe { segment.base.add(at).cast::<u64>().read_unaligned() };
        (0..segment.len).step_by(sector_bytes).any(|at| word(at) == lacking)
    })
}

/// Has a read begin anew.
const AWAY: Errno = Errno(libc::EAGAIN);

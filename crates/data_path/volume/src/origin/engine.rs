//! The I/O engine of one queue of a clone. It fetches from the origin the sectors that the clone does not contain yet.
//!
//! Every operation first goes to the engine of the clone's own storage. A read that comes back with the
//! [`LACKING`](disk_format::layers::LACKING) pattern goes on to the origin: [directly](super::direct_reads) to a parent
//! on this node, and otherwise to a thread pool, so that no other request waits for the origin. While the origin is
//! unreachable, the read is repeated from the start, because the clone may have received the sectors meanwhile.
//!
//! Reads return plaintext, so that each sector passes the cipher once, with its own key.

use std::io;
use std::os::fd::BorrowedFd;
use std::sync::Arc;
use std::time::{Duration, Instant};

use slab::Slab;

use super::direct_reads::{DirectReads, DirectResult, Shortcut};
use super::merged::OwnRead;
use super::read_thread::ReadThread;
use super::{OriginError, OriginReader, RETRY, Way};
use block_io::blocking::Blocking;
use block_io::buffer::Scratch;
use block_io::segments::Segment;
use block_io::threads::{ThreadEngine, ThreadPool};
use block_io::{Completion, Engine, Errno, Operation};
use model::OriginSource;
use process::wait;

/// Creates the engines of a clone's queues, and holds what they share.
pub struct CloneEngines {
    pub origin: Arc<OriginReader>,
    pool: Arc<ThreadPool>,
    allows_uring: bool,
}

impl CloneEngines {
    /// Without `allows_uring`, the pool reads a parent on this node, too.
    pub fn new(origin: Arc<OriginReader>, allows_uring: bool) -> io::Result<CloneEngines> {
        Ok(CloneEngines { origin, pool: Arc::new(ThreadPool::new()?), allows_uring })
    }

    /// Wraps `own`, the engine of the clone's own storage.
    ///
    /// With `patience`, a read fails with `EIO` once the origin has been unreachable for that long. Without, it waits.
    pub fn engine(&self, own: Box<dyn Engine>, patience: Option<Duration>) -> io::Result<Box<dyn Engine>> {
        Ok(Box::new(CloneEngine {
            own,
            direct: self.direct_reads(),
            pooled: self.pool.engine(self.origin.clone())?,
            _pool: self.pool.clone(),
            origin: self.origin.clone(),
            patience,
            flights: Flights::default(),
            ended: Vec::new(),
        }))
    }

    fn direct_reads(&self) -> Option<Box<dyn Shortcut>> {
        if !self.allows_uring || !matches!(self.origin.source, OriginSource::Parent(_)) {
            return None;
        }
        let shortcut = match self.origin.way {
            Way::Copies(_) => ReadThread::new().map(|reads| Box::new(reads) as Box<dyn Shortcut>),
            Way::Path(_) | Way::Closed(_) => DirectReads::new().map(|reads| Box::new(reads) as Box<dyn Shortcut>),
        };
        shortcut.inspect_err(|error| log::debug!("threads read the parent, as io_uring fails: {error}")).ok()
    }
}

struct CloneEngine {
    /// The engine of the clone's own storage.
    own: Box<dyn Engine>,
    /// The reads from a parent on this node.
    direct: Option<Box<dyn Shortcut>>,
    /// The engine that completes all other reads from the origin, on the pool's threads.
    pooled: ThreadEngine,
    _pool: Arc<ThreadPool>,
    origin: Arc<OriginReader>,
    patience: Option<Duration>,
    flights: Flights,
    /// Reused to avoid allocations. Empty between calls.
    ended: Vec<Completion>,
}

/// The operations in flight. Their keys are the tokens that the inner engines see.
#[derive(Default)]
struct Flights {
    by_key: Slab<Flight>,
    /// Empty vectors that finished flights have left, for new flights.
    spare: Vec<Vec<Segment>>,
}

/// An operation in flight, kept so that a read can be submitted again.
struct Flight {
    /// The caller's token.
    token: u64,
    operation: Operation,
    segments: Vec<Segment>,
    /// When a read first found the origin unreachable.
    waits_since: Option<Instant>,
}

impl Flights {
    fn insert(&mut self, token: u64, operation: Operation, segments: &[Segment]) -> u64 {
        let mut kept = self.spare.pop().unwrap_or_default();
        kept.extend_from_slice(segments);
        self.by_key.insert(Flight { token, operation, segments: kept, waits_since: None }) as u64
    }

    fn get(&mut self, key: u64) -> &mut Flight {
        &mut self.by_key[key as usize]
    }

    /// Forgets a flight, and returns its completion for the caller.
    fn end(&mut self, key: u64, result: Result<(), Errno>) -> Completion {
        let Flight { token, mut segments, .. } = self.by_key.remove(key as usize);
        segments.clear();
        self.spare.push(segments);
        Completion { token, result }
    }
}

impl Flight {
    /// What the clone's own storage has read, or `None` if the operation is no read.
    fn own_read<'a>(&'a self, origin: &'a OriginReader) -> Option<OwnRead<'a>> {
        let Operation::Read { offset } = self.operation else { return None };
        // SAFETY: the caller of `submit` keeps the memory valid until it has the completion. A queue with a cipher
        // reads into whole sectors.
        Some(unsafe { OwnRead::new(&origin.storage, offset, &self.segments) })
    }

    /// Submits the operation to `engine`, with `key` as its token.
    fn submit_to(&self, engine: &mut dyn Engine, key: u64) {
        // SAFETY: the caller of `submit` keeps the memory valid until it has the completion.
        unsafe { engine.submit(self.operation, &self.segments, key) };
    }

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

impl CloneEngine {
    /// Handles a completion of the clone's own storage. Returns `None` if a read goes on to the origin.
    fn own_ended(&mut self, Completion { token: key, result }: Completion) -> Option<Completion> {
        let flight = self.flights.get(key);
        let read = match flight.own_read(&self.origin) {
            Some(read) if result.is_ok() => read,
            _ => return Some(self.flights.end(key, result)),
        };
        let Some(span) = read.lacking_span(self.origin.size_bytes) else {
            read.open();
            return Some(self.flights.end(key, Ok(())));
        };
        if let Some(direct) = &mut self.direct
            && let Some(files) = self.origin.parent_files()
            && direct.begin(key, files, span)
        {
            return None;
        }
        flight.submit_to(&mut self.pooled, key);
        None
    }

    /// Handles a completion of the pool. Returns `None` if the read begins again.
    fn pooled_ended(&mut self, Completion { token: key, result }: Completion) -> Option<Completion> {
        if result != Err(AWAY) {
            return Some(self.flights.end(key, result));
        }
        let flight = self.flights.get(key);
        if flight.has_timed_out(self.patience) {
            return Some(self.flights.end(key, Err(Errno(libc::EIO))));
        }
        flight.submit_to(&mut *self.own, key);
        None
    }

    fn drive_direct(&mut self, completions: &mut Vec<Completion>) -> io::Result<()> {
        let Some(direct) = &mut self.direct else { return Ok(()) };
        direct.drive(&mut |key, result| {
            let flight = self.flights.get(key);
            match (result, flight.own_read(&self.origin)) {
                (DirectResult::Read { start, plain }, Some(read)) => {
                    read.merge(start, plain);
                    completions.push(self.flights.end(key, Ok(())));
                }
                _ => flight.submit_to(&mut self.pooled, key),
            }
        })
    }
}

impl Engine for CloneEngine {
    unsafe fn submit(&mut self, operation: Operation, segments: &[Segment], token: u64) {
        let key = self.flights.insert(token, operation, segments);
        // SAFETY: passed on to the caller.
        unsafe { self.own.submit(operation, segments, key) };
    }

    fn drive(&mut self, completions: &mut Vec<Completion>) -> io::Result<()> {
        let mut ended = std::mem::take(&mut self.ended);
        self.pooled.drive(&mut ended)?;
        for completion in ended.drain(..) {
            completions.extend(self.pooled_ended(completion));
        }
        let own_driven = self.own.drive(&mut ended);
        for completion in ended.drain(..) {
            completions.extend(self.own_ended(completion));
        }
        self.ended = ended;
        let direct_driven = self.drive_direct(completions);
        self.pooled.hand_over();
        own_driven.and(direct_driven)
    }

    fn burst_max(&self) -> usize {
        self.own.burst_max()
    }

    fn decrypts_reads(&self) -> bool {
        true
    }

    fn in_flight(&self) -> usize {
        self.flights.by_key.len()
    }

    fn wait(&mut self, wakers: &[BorrowedFd<'_>]) -> io::Result<()> {
        let mut watched = vec![self.pooled.waker()?];
        if let Some(direct) = &mut self.direct {
            direct.prepare_sleep(&mut watched)?;
        }
        watched.extend_from_slice(wakers);
        self.own.wait(&watched)
    }
}

/// Completes a read on a thread of the pool: turns what the clone's own storage has read into plaintext.
impl Blocking for OriginReader {
    unsafe fn perform(&self, operation: Operation, segments: &[Segment]) -> Result<(), Errno> {
        let Operation::Read { offset } = operation else { return Err(Errno(libc::EINVAL)) };
        // SAFETY: the caller keeps the segments valid, and they are whole sectors.
        let read = unsafe { OwnRead::new(&self.storage, offset, segments) };
        // One read of the whole span costs less than one for each run of lacking sectors.
        let Some(span) = read.lacking_span(self.size_bytes) else {
            read.open();
            return Ok(());
        };
        let mut scratch = Scratch::default();
        let plain = scratch.bytes((span.end - span.start) as usize);
        match self.read_plain(span.start, plain) {
            Ok(()) => {}
            // The fill has ended and closed the origin after this read began. The clone itself has the sectors now.
            Err(_) if self.is_filled() => return Err(AWAY),
            Err(OriginError::Lost(_) | OriginError::Damaged(_) | OriginError::LostBlock { .. }) => {
                return Err(Errno(libc::EIO));
            }
            Err(OriginError::Away(_)) => {
                wait::pause(RETRY / 10);
                return Err(AWAY);
            }
        }
        read.merge(span.start, plain);
        if let Some(parent) = self.opened_parent() {
            parent.prepare_direct_reads(span);
        }
        Ok(())
    }
}

/// The result by which the pool asks for a read to be repeated from the start.
const AWAY: Errno = Errno(libc::EAGAIN);

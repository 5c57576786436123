//! The thread that does the disk operations of one connection with the copy in this process.
//!
//! Any call that touches a drive may hang with it: the submission to an `io_uring`, or a page fault on the checksums. So
//! a channel leaves all such calls to this thread, and sends it [`Job`]s as it sends frames to another node.
//!
//! Invariant: the disk uses only the buffers of jobs, which this thread owns meanwhile. So the guest's request can end
//! while the drive hangs, and what the kernel reads or writes later is never memory of the guest or of another request.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use rustc_hash::FxHashMap;

use crate::copy::DiskMemory;
use crate::copy::session::{ReplicaSession, WriterLink};
use crate::copy::shared_replica::{SessionEvent, SharedReplica};
use block_io::adaptive_poll::AdaptivePoll;
use block_io::buffer::{Buffer, BufferPool};
use block_io::event_queue::EventQueue;
use block_io::segments::Segment;
use model::ViewNumber;
use replication::message::{Reply, Request, Welcome};
use replication::replica::{ConnectionId, FlightId, Refusal};

/// One connection with the copy in this process: the queues between a channel and its disk thread.
pub(super) struct LocalConnection {
    pub(super) id: ConnectionId,
    pub(super) jobs: EventQueue<Job>,
    /// The replica's actions for the connection.
    pub(super) events: Arc<EventQueue<SessionEvent>>,
    /// The channel's queue, which all its connections share.
    reports: Arc<EventQueue<DiskReport>>,
    next_ticket: AtomicU64,
    /// The longest time that the disk thread polls before it sleeps.
    poll_limit: Duration,
}

/// A request to the copy.
pub(super) struct Job {
    /// See [`LocalConnection::new_ticket`].
    pub(super) ticket: u64,
    /// The writer's id of the request.
    pub(super) id: u64,
    pub(super) view: ViewNumber,
    pub(super) request: Request,
    /// The bytes of a write, or the room for those of a read.
    pub(super) buffer: Option<Buffer>,
}

/// A message from a disk thread to its channel.
pub(super) struct DiskReport {
    pub(super) connection: ConnectionId,
    pub(super) news: News,
}

/// What a disk thread reports.
pub(super) enum News {
    /// A job has ended, and its buffer comes back.
    Reply {
        ticket: u64,
        reply: Reply,
        buffer: Option<Buffer>,
    },
    Answer(LocalAnswer),
}

/// What the copy says about a session.
#[derive(Debug)]
pub(super) enum LocalAnswer {
    /// The session may be used.
    Welcome(Welcome),
    /// The session is over. The number is the higher view that the replica has accepted, if that is the reason.
    Refused(Option<ViewNumber>),
    /// The session is over, because the I/O engine has failed or could not be created.
    Failed(io::Error),
}

/// The channel, as the session with the copy sees it.
struct LocalWriter<'a> {
    connection: &'a LocalConnection,
    /// The jobs that the replica has not answered, by their ids.
    unanswered: FxHashMap<u64, UnansweredJob>,
    is_open: bool,
}

struct UnansweredJob {
    ticket: u64,
    /// `None` while the disk uses the buffer, and for a request without bytes.
    buffer: Option<Buffer>,
}

/// The buffer of a job, while the disk uses it.
pub(super) struct Loan {
    id: u64,
    buffer: Option<Buffer>,
}

impl LocalConnection {
    pub(super) fn new(id: ConnectionId, reports: Arc<EventQueue<DiskReport>>, poll_limit: Duration) -> LocalConnection {
        LocalConnection {
            id,
            jobs: EventQueue::default(),
            events: Arc::default(),
            reports,
            next_ticket: AtomicU64::new(0),
            poll_limit,
        }
    }

    /// Returns a number that no other job of the connection has. The writer's ids do not serve for that: the writer
    /// forgets the abandoned reads of a queue that ends, and the next queue gets the same connection.
    pub(super) fn new_ticket(&self) -> u64 {
        self.next_ticket.fetch_add(1, Ordering::Relaxed)
    }

    /// The body of the disk thread, with at most `depth` operations in flight. It returns after
    /// [`SessionEvent::Close`], when the disk has finished what it had begun.
    pub(super) fn run(&self, replica: Arc<SharedReplica>, depth: usize) {
        match ReplicaSession::new(replica, self.id, depth) {
            Ok(session) => self.run_session(session),
            Err(error) => self.report(News::Answer(LocalAnswer::Failed(error))),
        }
    }

    /// Does what [`run`](Self::run) does, in a session that exists.
    pub(super) fn run_session(&self, mut session: ReplicaSession<Loan>) {
        let mut writer = LocalWriter { connection: self, unanswered: FxHashMap::default(), is_open: true };
        if let Err(error) = self.work(&mut session, &mut writer) {
            self.report(News::Answer(LocalAnswer::Failed(error)));
        }
        writer.is_open = false;
        session.close(&mut writer, &self.events);
        session.end(&mut writer);
    }

    /// Does jobs until the connection is closed. Fails if the engine has failed.
    fn work(&self, session: &mut ReplicaSession<Loan>, writer: &mut LocalWriter<'_>) -> io::Result<()> {
        let wakers = [self.jobs.waker()?, self.events.waker()?];
        let mut jobs = Vec::new();
        let mut poll = AdaptivePoll::new(self.poll_limit);
        loop {
            let mut is_busy = session.take_events(writer, &self.events);
            if !writer.is_open {
                return Ok(());
            }
            self.jobs.take(&mut jobs);
            if jobs.iter().any(|job| !writer.unanswered.contains_key(&job.id)) {
                is_busy = true;
                poll.requested(Instant::now());
                pass_jobs(session, writer, &mut jobs);
            }
            if session.drive(writer)? {
                poll.completed(Instant::now());
                is_busy = true;
            }
            if !is_busy && !poll.should_poll(session.in_flight() > 0) {
                poll.sleeping();
                session.wait(&wakers)?;
            }
        }
    }

    fn report(&self, news: News) {
        self.reports.push(DiskReport { connection: self.id, news });
    }
}

/// Passes the requests of `jobs` to the replica. A job stays in `jobs` while an abandoned read still has its id.
fn pass_jobs(session: &mut ReplicaSession<Loan>, writer: &mut LocalWriter<'_>, jobs: &mut Vec<Job>) {
    let mut requests = Vec::with_capacity(jobs.len());
    for job in std::mem::take(jobs) {
        if writer.unanswered.contains_key(&job.id) {
            jobs.push(job);
            continue;
        }
        let Job { ticket, id, view, request, buffer } = job;
        if session.replica().copy().covers(view, &request) {
            writer.unanswered.insert(id, UnansweredJob { ticket, buffer });
            requests.push((view, id, request));
        } else {
            writer.connection.report(News::Reply { ticket, reply: Reply::Failed(libc::EINVAL), buffer });
        }
    }
    session.request(writer, requests.into_iter());
}

impl WriterLink for LocalWriter<'_> {
    type Loan = Loan;

    fn welcome(&mut self, welcome: Welcome) {
        self.connection.report(News::Answer(LocalAnswer::Welcome(welcome)));
    }

    fn refuse(&mut self, refusal: Refusal) {
        let superseded = match refusal {
            Refusal::Superseded(number) => Some(number),
            _ => None,
        };
        self.connection.report(News::Answer(LocalAnswer::Refused(superseded)));
    }

    fn reply(&mut self, _: &mut BufferPool, id: u64, reply: Reply) {
        if self.is_open
            && let Some(UnansweredJob { ticket, buffer }) = self.unanswered.remove(&id)
        {
            self.connection.report(News::Reply { ticket, reply, buffer });
        }
    }

    /// Does nothing: the buffer goes back with the reply, or is freed when the connection ends.
    fn forget(&mut self, _: &mut BufferPool, _: u64) {}

    fn lend(&mut self, _: &mut BufferPool, id: u64, _: FlightId, _: &Request) -> Option<(Loan, DiskMemory)> {
        if !self.is_open {
            return None;
        }
        let buffer = self.unanswered.get_mut(&id)?.buffer.take();
        let memory = match &buffer {
            // SAFETY: the loan owns the buffer, and the session keeps the loan until the disk has let go of the memory.
            Some(buffer) => unsafe { DiskMemory::borrowed(Segment::new(buffer.as_ptr(), buffer.capacity())) },
            None => DiskMemory::none(),
        };
        Some((Loan { id, buffer }, memory))
    }

    fn take_back(&mut self, pool: &mut BufferPool, _: FlightId, loan: Loan, of_pool: Option<Buffer>) {
        if let Some(buffer) = of_pool {
            pool.give(buffer);
        }
        if let Some(job) = self.unanswered.get_mut(&loan.id) {
            job.buffer = loan.buffer;
        }
    }

    fn close(&mut self) {
        self.is_open = false;
    }

    /// Does nothing: the buffers belong to the channel, which has a bound of its own.
    fn free_memory(&mut self, _: &mut BufferPool) {}
}

//! One connection between a writer and a copy. The writer may be on another node or in this process.
//!
//! The thread that owns a [`ReplicaSession`] passes requests to the [`Replica`], runs on the disk what the replica
//! admits, and reports the results. Only a [`WriterLink`] knows where the bytes of a request are and where replies go:
//! in frames on a socket, or in the memory of a guest that this process serves.
//!
//! Invariant: the replica learns the result of everything that it gave to the disk, even if the writer has gone or the
//! disk's engine has failed. Until then it welcomes no later session.

use std::io;
use std::os::fd::BorrowedFd;
use std::sync::Arc;

use super::executor::{DiskMemory, Ended, Executor};
use super::shared_replica::{SessionEvent, SharedReplica, connection_of};
use block_io::buffer::{Buffer, BufferPool};
use block_io::event_queue::EventQueue;
use model::ViewNumber;
use replication::message::{Reply, Request, Welcome};
use replication::replica::{Applied, ConnectionId, FlightId, Refusal, Replica, ReplicaAction};

/// The writer at the other end of a session.
pub trait WriterLink {
    /// What the link keeps for a request while the disk uses its memory.
    type Loan;

    /// Tells the writer that it may send requests from now on.
    fn welcome(&mut self, welcome: Welcome);

    /// Tells the writer that the replica ends the session.
    fn refuse(&mut self, refusal: Refusal);

    /// Answers a request.
    fn reply(&mut self, buffers: &mut BufferPool, id: u64, reply: Reply);

    /// Frees the bytes of a request that will not be done.
    fn forget(&mut self, buffers: &mut BufferPool, id: u64);

    /// Lends the memory of a request to the disk. `None` if the writer has gone and its bytes with it, which cancels
    /// the request.
    fn lend(
        &mut self,
        buffers: &mut BufferPool,
        id: u64,
        flight: FlightId,
        request: &Request,
    ) -> Option<(Self::Loan, DiskMemory)>;

    /// Takes back memory that the disk no longer uses. `buffer` is [`Ended::buffer`].
    fn take_back(&mut self, buffers: &mut BufferPool, flight: FlightId, loan: Self::Loan, buffer: Option<Buffer>);

    /// Begins an orderly end of the session, because the copy is being closed.
    fn close(&mut self);

    /// Frees the memory that is not in use, because other connections need some.
    fn free_memory(&mut self, buffers: &mut BufferPool);
}

/// One connection of a writer with a copy. `L` is the [`WriterLink::Loan`].
pub struct ReplicaSession<L> {
    // The executor must be dropped first: it waits for the requests in flight, before the copy is closed.
    executor: Executor<Flight<L>>,
    replica: Arc<SharedReplica>,
    connection: ConnectionId,
    /// Reused to avoid allocations, as are `ended` and `results`. All three are empty between calls.
    taken: Vec<SessionEvent>,
    ended: Vec<Ended<Flight<L>>>,
    results: Vec<(FlightId, Result<Applied, i32>)>,
}

/// A request that the disk is busy with.
struct Flight<L> {
    id: FlightId,
    loan: L,
}

impl<L> ReplicaSession<L> {
    /// Creates the session for a connection that has joined the replica, with at most `depth` disk operations in
    /// flight.
    ///
    /// Fails if the process has no file descriptors or memory left for an engine.
    pub fn new(replica: Arc<SharedReplica>, connection: ConnectionId, depth: usize) -> io::Result<ReplicaSession<L>> {
        let executor = replica.copy().executor(depth)?;
        Ok(ReplicaSession { executor, replica, connection, taken: Vec::new(), ended: Vec::new(), results: Vec::new() })
    }

    /// Replaces the engine. Nothing may be in flight.
    #[cfg(test)]
    pub fn with_engine(self, engine: Box<dyn block_io::Engine>) -> ReplicaSession<L> {
        ReplicaSession { executor: self.executor.with_engine(engine), ..self }
    }

    /// The replica.
    pub fn replica(&self) -> &Arc<SharedReplica> {
        &self.replica
    }

    /// The buffers for what is read and written.
    pub fn buffers(&mut self) -> &mut BufferPool {
        self.executor.buffers()
    }

    /// The number of requests that the disk is busy with.
    pub fn in_flight(&self) -> usize {
        self.executor.in_flight()
    }

    /// Runs `call` on the replica, and carries out the resulting actions for this connection.
    pub fn call(&mut self, writer: &mut impl WriterLink<Loan = L>, call: impl FnOnce(&mut Replica)) {
        let actions = self.replica.with_replica(self.connection, call);
        self.act(writer, actions);
    }

    /// Passes requests to the replica, each with the view in which it was sent and its id.
    pub fn request(
        &mut self,
        writer: &mut impl WriterLink<Loan = L>,
        requests: impl Iterator<Item = (ViewNumber, u64, Request)>,
    ) {
        let connection = self.connection;
        self.call(writer, |replica| {
            for (view, id, request) in requests {
                replica.request(connection, view, id, request);
            }
        });
    }

    /// Handles the events that other threads have queued for this connection. Returns true if there were any.
    pub fn take_events(&mut self, writer: &mut impl WriterLink<Loan = L>, events: &EventQueue<SessionEvent>) -> bool {
        let mut taken = std::mem::take(&mut self.taken);
        events.take(&mut taken);
        let is_busy = !taken.is_empty();
        for event in taken.drain(..) {
            match event {
                SessionEvent::Action(action) => self.act(writer, [action]),
                SessionEvent::Close => writer.close(),
                SessionEvent::FreeMemory => writer.free_memory(self.executor.buffers()),
            }
        }
        self.taken = taken;
        is_busy
    }

    /// Makes progress on the disk without waiting, and reports results to the replica. Returns true if a request has
    /// ended.
    ///
    /// Fails if the engine has failed. The caller must then [`end`](Self::end) the session.
    pub fn drive(&mut self, writer: &mut impl WriterLink<Loan = L>) -> io::Result<bool> {
        let mut ended = std::mem::take(&mut self.ended);
        let driven = self.executor.drive(&mut ended);
        let is_busy = !ended.is_empty();
        if is_busy {
            let mut results = std::mem::take(&mut self.results);
            for Ended { tag: Flight { id, loan }, result, buffer } in ended.drain(..) {
                writer.take_back(self.executor.buffers(), id, loan, buffer);
                results.push((id, result));
            }
            self.call(writer, |replica| {
                for (flight, result) in results.drain(..) {
                    replica.applied(flight, result);
                }
            });
            self.results = results;
        }
        self.ended = ended;
        driven.map(|()| is_busy)
    }

    /// Sleeps until there is something to [`drive`](Self::drive), or one of `wakers` is readable: see
    /// [`Executor::wait`].
    pub fn wait(&mut self, wakers: &[BorrowedFd<'_>]) -> io::Result<()> {
        self.executor.wait(wakers)
    }

    /// Tells the replica that the writer has gone, and handles its last actions for this connection.
    pub fn close(&mut self, writer: &mut impl WriterLink<Loan = L>, events: &EventQueue<SessionEvent>) {
        let connection = self.connection;
        self.call(writer, |replica| replica.closed(connection));
        self.take_events(writer, events);
    }

    /// Waits until the disk has finished all requests. If the engine fails, the rest count as failed, once the kernel
    /// no longer uses their memory.
    pub fn end(mut self, writer: &mut impl WriterLink<Loan = L>) {
        while self.in_flight() > 0 {
            let driven = self.drive(writer);
            let waited = driven.and_then(|_| if self.in_flight() > 0 { self.wait(&[]) } else { Ok(()) });
            if let Err(error) = waited {
                log::error!("{}: the I/O engine of a connection failed: {error}", self.replica.copy().dir().display());
                return self.abort(writer);
            }
        }
    }

    fn abort(self, writer: &mut impl WriterLink<Loan = L>) {
        let ReplicaSession { executor, replica, .. } = self;
        let (flights, mut buffers) = executor.abort();
        let mut failed = Vec::with_capacity(flights.len());
        for Flight { id, loan } in flights {
            writer.take_back(&mut buffers, id, loan, None);
            failed.push(id);
        }
        replica.notify(|replica| {
            for flight in failed {
                replica.applied(flight, Err(libc::EIO));
            }
        });
    }

    fn act(&mut self, writer: &mut impl WriterLink<Loan = L>, actions: impl IntoIterator<Item = ReplicaAction>) {
        let mut cancelled = Vec::new();
        for action in actions {
            // A queue's thread has one event queue for all its connections, so an action may be for an earlier or a
            // later one.
            let is_own = connection_of(&action) == Some(self.connection);
            match action {
                ReplicaAction::Persist { rows, checkpoint, view } => self.replica.persist(rows, checkpoint, view),
                ReplicaAction::NoteFlush(flush) => self.replica.copy().note_flush(flush),
                ReplicaAction::Apply { id, flight, request, .. } => {
                    let lent = if is_own { writer.lend(self.executor.buffers(), id, flight, &request) } else { None };
                    match lent {
                        Some((loan, payload)) => self.executor.apply(Flight { id: flight, loan }, request, payload),
                        None => cancelled.push(flight),
                    }
                }
                _ if !is_own => {}
                ReplicaAction::Welcome(_, welcome) => writer.welcome(welcome),
                ReplicaAction::Refuse(_, refusal) => writer.refuse(refusal),
                ReplicaAction::Reply { id, reply, .. } => writer.reply(self.executor.buffers(), id, reply),
                ReplicaAction::Forget { id, .. } => writer.forget(self.executor.buffers(), id),
            }
        }
        if !cancelled.is_empty() {
            self.call(writer, |replica| {
                for flight in cancelled {
                    replica.applied(flight, Err(libc::ECANCELED));
                }
            });
        }
    }
}

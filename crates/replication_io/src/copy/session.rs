//! One connection of a writer with a copy, be the writer on another node or in this process.
//!
//! The thread that owns a [`ReplicaSession`] passes requests to the [`Replica`], does on the disk what the replica admits,
//! and reports how that ended. Only a [`WriterLink`] knows where the bytes of a request are and where replies go: in frames
//! of a socket, or in the memory of a guest that this process serves.
//!
//! Invariant: the replica hears how everything ended that it gave to the disk, also when the writer has gone or the disk's
//! engine has failed. Until then it welcomes no later session.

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
    /// What is kept of a request while the disk is busy with it.
    type Loan;

    /// The writer may send requests from now on.
    fn welcome(&mut self, welcome: Welcome);

    /// The replica ends the session.
    fn refuse(&mut self, refusal: Refusal);

    /// Answers a request.
    fn reply(&mut self, buffers: &mut BufferPool, id: u64, reply: Reply);

    /// Frees the bytes of a request that will not be done.
    fn forget(&mut self, buffers: &mut BufferPool, id: u64);

    /// Lends the disk the memory of a request. None if the writer has gone and the bytes with it; the request is cancelled
    /// then.
    fn lend(
        &mut self,
        buffers: &mut BufferPool,
        id: u64,
        flight: FlightId,
        request: &Request,
    ) -> Option<(Self::Loan, DiskMemory)>;

    /// The disk has let go of the memory. `buffer` is what [`Ended::buffer`] says.
    fn take_back(&mut self, buffers: &mut BufferPool, flight: FlightId, loan: Self::Loan, buffer: Option<Buffer>);

    /// The copy is closed: the session has to end in order.
    fn close(&mut self);

    /// Other connections need memory: frees what is not in use.
    fn free_memory(&mut self, buffers: &mut BufferPool);
}

/// One connection of a writer with a copy. `L` is the [`WriterLink::Loan`].
pub struct ReplicaSession<L> {
    // The executor comes first: it ends what is in flight before the copy may go.
    executor: Executor<Flight<L>>,
    replica: Arc<SharedReplica>,
    connection: ConnectionId,
    /// Empty between calls, as are the next two.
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
    /// For a connection that has joined the replica, with at most `depth` operations of the disk at once.
    ///
    /// # Errors
    ///
    /// When there is no engine for the disk: the process has no descriptors or memory left.
    pub fn new(replica: Arc<SharedReplica>, connection: ConnectionId, depth: usize) -> io::Result<ReplicaSession<L>> {
        let executor = replica.copy().executor(depth)?;
        let taken = Vec::new();
        let ended = Vec::new();
        let results = Vec::new();
        Ok(ReplicaSession { executor, replica, connection, taken, ended, results })
    }

    /// The same by another engine, while nothing is in flight.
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

    /// Requests that the disk is busy with.
    pub fn in_flight(&self) -> usize {
        self.executor.in_flight()
    }

    /// Calls the replica, and does what it wants of this connection.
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

    /// Does what other threads want of this connection. True if there was anything.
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

    /// Does on the disk what can be done without waiting, and reports what has ended. True if anything has.
    ///
    /// # Errors
    ///
    /// When the engine has failed. The session has to [`end`](Self::end) then.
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

    /// Sleeps until there is something to [`drive`](Self::drive), or one of `wakers` is readable. See [`Executor::wait`].
    ///
    /// # Errors
    ///
    /// When the engine has failed.
    pub fn wait(&mut self, wakers: &[BorrowedFd<'_>]) -> io::Result<()> {
        self.executor.wait(wakers)
    }

    /// The writer has gone: takes what the replica still wanted of this connection. From now on it wants nothing more.
    pub fn close(&mut self, writer: &mut impl WriterLink<Loan = L>, events: &EventQueue<SessionEvent>) {
        let connection = self.connection;
        self.call(writer, |replica| replica.closed(connection));
        self.take_events(writer, events);
    }

    /// Waits until the disk has done everything. If its engine fails, the rest counts as failed, once the kernel has let go
    /// of the memory.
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
        replica.notify(|replica| failed.into_iter().for_each(|flight| replica.applied(flight, Err(libc::EIO))));
    }

    fn act(&mut self, writer: &mut impl WriterLink<Loan = L>, actions: impl IntoIterator<Item = ReplicaAction>) {
        let mut cancelled = Vec::new();
        for action in actions {
            // The events of a queue's thread may include some for its connection before this one, or after.
            let is_own = connection_of(&action) == Some(self.connection);
            match action {
                ReplicaAction::Persist { rows, checkpoint, view } => self.replica.persist(rows, checkpoint, view),
                ReplicaAction::Apply { id, flight, request, .. } => {
                    let lent = is_own.then(|| writer.lend(self.executor.buffers(), id, flight, &request)).flatten();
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
                cancelled.into_iter().for_each(|flight| replica.applied(flight, Err(libc::ECANCELED)));
            });
        }
    }
}

//! What a replica lets a writer do to its copy.
//!
//! It is a state machine: events go in, [`ReplicaAction`]s come out. The caller has the connections, the disk and the
//! bytes. These promises hold:
//!
//! - **One writer.** A replica accepts a view durably before it does anything in it. From then on it refuses every
//!   request in a lower view.
//! - **One session.** A writer that connects again replaces its earlier session. Requests of the old session that are
//!   not yet with the disk are dropped, and the new session is welcomed when the others have ended. So a late message
//!   cannot undo a newer one.
//! - **Intent first.** A region is written only when its row has a durable intent (see `region_table`).
//! - **Layers change at rest.** A view with other layers becomes durable only when no operation is with the disk.
//! - **The origin stays until the data is there.** A clone's copy that lacks filled data keeps its origin, for a salvage.
//! - **A failed flush is final.** The copy answers nothing more until it is opened again, in a new incarnation.
//!
//! With [write-behind](Replica::write_behind) the replica answers a write as soon as it is with the disk. A flush still
//! waits until the disk has everything. If a write fails after it was answered, that is as final as a failed flush.

mod failures;
mod forecast;
mod kept_open;
mod region_table;
mod sessions;
mod write_behind;

use std::collections::BTreeMap;

use rustc_hash::FxHashMap;

pub use failures::PersistFailure;
use region_table::{Batch, IntentBatch, RegionTable, Waiter};
use sessions::{ConnectionInfo, Rejection, Session};
use write_behind::{HeldRequest, Span, WriteBehind, written_range};

use super::message::{Digest, Reply, Request, RequestId, Welcome};
use super::open_limit::{OpenLimit, Slack};
use super::region::{RegionIndex, Regions, Row};
use model::{Checkpoint, ExtentList, FlushNumber, Incarnation, Layer, View, ViewNumber, WriterId};

/// A connection. Numbers are never used twice.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ConnectionId(pub u64);

/// The number of an operation on the disk. A replica never uses a number twice.
///
/// The id of the request would not do: a write can be answered early, and the writer may then use that id again before
/// the operation has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct FlightId(pub u64);

/// What the caller of a [`Replica`] has to do.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ReplicaAction {
    /// Answer the hello of a connection: it may send requests now.
    Welcome(ConnectionId, Welcome),
    /// Tell a connection the reason, and end it.
    Refuse(ConnectionId, Refusal),
    /// Answer a request.
    Reply { connection: ConnectionId, id: u64, reply: Reply },
    /// Carry out a write, zero, flush, read or digest, and call [`Replica::applied`], even if the connection has ended
    /// by then. Keep the bytes of a write until then.
    Apply { connection: ConnectionId, id: u64, flight: FlightId, request: Request },
    /// Drop the bytes of a request, which will not be carried out.
    Forget { connection: ConnectionId, id: u64 },
    /// Note the last flush for the next incarnation, before the answer that follows. The note need not be durable.
    NoteFlush(FlushNumber),
    /// Make these rows and then the view durable, and call [`Replica::persisted`] or [`Replica::not_persisted`]. Only
    /// one of these is under way at a time.
    Persist {
        rows: Vec<(RegionIndex, Row)>,
        /// The checkpoint to write with the rows.
        checkpoint: Option<Checkpoint>,
        /// The view that the copy has accepted. The layers of the copy have to follow its snapshots in the same step.
        view: Option<Box<View>>,
    },
}

/// Why a replica ends a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// The replica has accepted a higher view than the writer's, or another writer has named one.
    #[error("another writer has taken over, in view {0}")]
    Superseded(ViewNumber),
    #[error("another writer has taken over with the same view {0}")]
    NotTheWriter(ViewNumber),
    #[error("a newer session of the writer has taken over")]
    OldSession,
    /// A flush has failed, or the region table could not be written.
    #[error("the copy has failed and must be opened again")]
    CopyFailed,
    /// The writer breaks the protocol.
    #[error("{0}")]
    Protocol(&'static str),
}

pub struct Replica {
    incarnation: Incarnation,
    accepted: ViewNumber,
    /// The writer of the accepted view.
    writer: Option<WriterId>,
    /// The record of the accepted view, if that has an origin.
    with_origin: Option<Box<View>>,
    /// The layers of the accepted view.
    layers: Vec<Layer>,
    /// The slack of the accepted view, or of the one that is being accepted.
    slack: Slack,
    /// The highest view that a hello has named.
    greeted: ViewNumber,
    session: Option<Session>,
    /// How many operations of earlier sessions are still in flight on the disk.
    older_in_flight: usize,
    connections: BTreeMap<ConnectionId, ConnectionInfo>,
    flights: FxHashMap<FlightId, Flight>,
    next_flight: FlightId,
    behind: WriteBehind,
    table: RegionTable,
    last_flush: FlushNumber,
    /// The error number of the final failure, once the copy has had one.
    failed: Option<i32>,
    actions: Vec<ReplicaAction>,
}

struct Flight {
    connection: ConnectionId,
    id: u64,
    request: Request,
    /// The region table's operation count when this operation began.
    operations: u64,
}

impl Replica {
    /// Creates the replica for a copy that has just been opened, from the view and the region table on its disk.
    pub fn new(
        regions: Regions,
        incarnation: Incarnation,
        accepted: Option<&View>,
        rows: Vec<Row>,
        checkpoint: Checkpoint,
    ) -> Self {
        let number = match accepted {
            Some(view) => view.number,
            None => ViewNumber::NONE,
        };
        let layers = match accepted {
            Some(view) => view.layers().collect(),
            None => vec![Layer::LOWEST],
        };
        Self {
            incarnation,
            accepted: number,
            writer: accepted.and_then(|view| view.writer.clone()),
            with_origin: accepted.filter(|view| view.origin.is_some()).cloned().map(Box::new),
            layers,
            slack: accepted.map_or(Slack::None, Slack::of),
            greeted: number,
            session: None,
            older_in_flight: 0,
            connections: BTreeMap::new(),
            flights: FxHashMap::default(),
            next_flight: FlightId(0),
            behind: WriteBehind::new(0),
            table: RegionTable::new(regions, rows, checkpoint),
            last_flush: FlushNumber::default(),
            failed: None,
            actions: Vec::new(),
        }
    }

    /// Tells the replica the last flush that the copy has noted. Must be called before the first hello.
    pub fn set_last_flush(&mut self, flush: FlushNumber) {
        self.last_flush = flush;
    }

    /// Turns write-behind on: a write that need not be durable is answered as soon as it is submitted to the disk, for
    /// up to `bytes_max` at a time. Must be called before the first hello.
    pub fn write_behind(&mut self, bytes_max: u64) {
        self.behind = WriteBehind::new(bytes_max);
    }

    /// Tells the replica whether the disk may soon be full. While it may, no write is answered early, so that a write
    /// that finds no room can be refused without failing the copy.
    pub fn set_short_of_room(&mut self, is_short: bool) {
        self.behind.is_suspended = is_short;
    }

    pub fn incarnation(&self) -> Incarnation {
        self.incarnation
    }

    /// The number of the highest view that the copy has accepted.
    pub fn accepted(&self) -> ViewNumber {
        self.accepted
    }

    /// Whether the copy has failed and must be opened again.
    pub fn has_failed(&self) -> bool {
        self.failed.is_some()
    }

    /// The rows of the region table, as a writer is told them. The disk has further intents while regions are kept open.
    pub fn rows(&self) -> Vec<Row> {
        self.table.rows(0..u32::MAX)
    }

    /// Lets the copy keep regions open up to `limit`, for as long as the session of `connection` lasts.
    ///
    /// The writer of that session must ask for the rows in each new session. If the copy crashes, the regions have
    /// intents that a writer would otherwise never clear.
    pub fn keep_regions_open(&mut self, connection: ConnectionId, limit: OpenLimit) {
        if self.is_live(connection)
            && let Some(session) = &mut self.session
        {
            session.open_limit = Some(limit);
            self.apply_open_limit();
        }
    }

    /// Closes the regions that are kept open, before the copy is closed.
    pub fn close_kept_regions(&mut self) {
        self.table.set_open_max(0);
        self.table.close_surplus();
        self.persist_next();
    }

    fn apply_open_limit(&mut self) {
        let limit = self.session.as_ref().and_then(|session| session.open_limit);
        let open_max = limit.map_or(0, |limit| limit.regions(self.table.regions(), self.slack));
        self.table.set_open_max(open_max);
    }

    /// The last checkpoint that the copy has durably noted.
    pub fn checkpoint(&self) -> Checkpoint {
        self.table.checkpoint()
    }

    /// Whether a request, a view or a session waits until the disk has finished earlier operations.
    pub fn waits_for_disk(&self) -> bool {
        self.behind.has_held() || self.table.next_view().is_some() || self.older_in_flight > 0
    }

    /// The connections that have operations with the disk.
    pub fn busy_connections(&self) -> impl Iterator<Item = ConnectionId> {
        self.connections.iter().filter(|(_, entry)| entry.in_flight > 0).map(|(&connection, _)| connection)
    }

    /// Takes the actions that the caller has to carry out now, in order.
    #[expect(clippy::drain_collect, reason = "the list keeps its capacity for the next request")]
    pub fn take_actions(&mut self) -> Vec<ReplicaAction> {
        self.actions.drain(..).collect()
    }

    /// Handles a request that has arrived over a welcomed connection. The caller keeps the bytes of a write until
    /// [`ReplicaAction::Apply`] or [`ReplicaAction::Forget`].
    pub fn request(&mut self, connection: ConnectionId, view: ViewNumber, id: u64, request: Request) {
        let Err(rejection) = self.check(connection, view, id, &request) else {
            return self.begin(connection, view, id, request);
        };
        if matches!(request, Request::Write { .. }) {
            self.actions.push(ReplicaAction::Forget { connection, id });
        }
        match rejection {
            Rejection::Answer(reply) => self.actions.push(ReplicaAction::Reply { connection, id, reply }),
            Rejection::Refuse(refusal) => self.close(connection, refusal),
            Rejection::Ignore => {}
        }
    }

    fn begin(&mut self, connection: ConnectionId, view: ViewNumber, id: u64, request: Request) {
        match request {
            Request::Write { .. } | Request::Zero { .. } | Request::Lose { .. } | Request::Hide { .. } => {
                self.begin_write(connection, view, id, request)
            }
            Request::Flush
            | Request::Read { .. }
            | Request::Digest { .. }
            | Request::Extents { .. }
            | Request::Save { .. }
            | Request::Prove { .. }
            | Request::Recall { .. } => self.apply(connection, id, request),
            Request::Accept(mut next) => {
                if self.table.has_view_after(next.number) {
                    // The later view overtook this one on another connection.
                    return self.close(connection, Refusal::Superseded(self.greeted));
                }
                self.greeted = self.greeted.max(next.number);
                self.slack = Slack::of(&next);
                self.apply_open_limit();
                if let Some(before) = &self.with_origin {
                    next.keep_origin_until_resynced(before, self.table.checkpoint());
                }
                self.table.accept(next);
                self.table.wait_for_next(Waiter::Reply { connection, id });
                self.persist_next();
            }
            Request::Settle { checkpoint, regions } => {
                self.table.clear_intents(checkpoint, &regions);
                self.table.wait_for_next(Waiter::Reply { connection, id });
                self.persist_next();
            }
            Request::Rows { first, count } => {
                let reply = Reply::Rows(self.table.rows(first.0..first.0.saturating_add(count)));
                self.actions.push(ReplicaAction::Reply { connection, id, reply });
            }
            Request::Ping => self.actions.push(ReplicaAction::Reply { connection, id, reply: Reply::Done }),
        }
    }

    /// Carries out a write as soon as the rows of its regions have durable intents.
    fn begin_write(&mut self, connection: ConnectionId, view: ViewNumber, id: u64, request: Request) {
        let Some(Span { offset, len }) = written_range(&request) else { return };
        match self.table.write_begins(view, offset, len) {
            IntentBatch::Durable => self.apply(connection, id, request),
            IntentBatch::Persisting => self.table.wait_for_persisting(Waiter::Apply { connection, id, request }),
            IntentBatch::Next => self.table.wait_for_next(Waiter::Apply { connection, id, request }),
        }
        self.persist_next();
    }

    fn persist_next(&mut self) {
        // A write that was answered early may still be on its way into the old layers.
        let changes_layers = self.table.next_view().is_some_and(|view| !view.layers().eq(self.layers.iter().copied()));
        let is_early = changes_layers && !self.flights.is_empty();
        if !self.has_failed() && !is_early {
            self.actions.extend(self.table.persist_next());
        }
    }

    /// Reports that the batch of the last [`ReplicaAction::Persist`] is durable.
    pub fn persisted(&mut self) {
        self.end_batch(&Reply::Done);
    }

    /// Goes on after a batch that is written, and gives `reply` to the requests that have asked for the batch.
    fn end_batch(&mut self, reply: &Reply) {
        let Some(batch) = self.table.persisted() else { return };
        if let Some(view) = batch.view {
            self.accepted = view.number;
            self.layers = view.layers().collect();
            self.writer = view.writer.clone();
            self.with_origin = view.origin.is_some().then_some(view);
        }
        for waiter in batch.waiters {
            match waiter {
                Waiter::Apply { connection, id, request } => self.apply_if_live(connection, id, request),
                Waiter::Reply { connection, id } if self.is_live(connection) => {
                    self.actions.push(ReplicaAction::Reply { connection, id, reply: reply.clone() });
                }
                Waiter::Reply { .. } => {}
            }
        }
        self.persist_next();
        self.welcome_if_drained();
    }

    fn apply_if_live(&mut self, connection: ConnectionId, id: u64, request: Request) {
        if self.is_live(connection) {
            self.apply(connection, id, request);
        } else {
            self.actions.push(ReplicaAction::Forget { connection, id });
        }
    }

    fn apply(&mut self, connection: ConnectionId, id: u64, request: Request) {
        let flight = self.next_flight;
        self.next_flight.0 += 1;
        if self.behind.must_wait(flight, &request) {
            self.behind.hold(HeldRequest { flight, connection, id, request });
        } else {
            self.start(flight, connection, id, request);
        }
    }

    fn start(&mut self, flight: FlightId, connection: ConnectionId, id: u64, request: Request) {
        let (Some(entry), Some(session)) = (self.connections.get_mut(&connection), &mut self.session) else { return };
        session.in_flight += 1;
        entry.in_flight += 1;
        let is_answered = self.behind.begin(flight, &request);
        let operations = self.table.operations();
        self.flights.insert(flight, Flight { connection, id, request: request.clone(), operations });
        self.actions.push(ReplicaAction::Apply { connection, id, flight, request });
        if is_answered {
            self.actions.push(ReplicaAction::Reply { connection, id, reply: Reply::Done });
        } else {
            entry.unanswered.insert(id);
        }
    }

    /// Reports that an operation of [`ReplicaAction::Apply`] has ended, or has failed with an error number.
    pub fn applied(&mut self, flight: FlightId, result: Result<Applied, i32>) {
        let Some(Flight { connection, id, request, operations }) = self.flights.remove(&flight) else { return };
        let Some(entry) = self.connections.get_mut(&connection) else { return };
        entry.in_flight -= 1;
        let is_current = entry.is_of(&self.session);
        match &mut self.session {
            Some(session) if is_current => session.in_flight -= 1,
            _ => self.older_in_flight -= 1,
        }
        let is_answered = self.behind.end(flight);
        if !is_answered {
            entry.unanswered.remove(&id);
        }
        self.remove_if_drained(connection);
        if let Some(Span { offset, len }) = written_range(&request) {
            self.table.write_ended(offset, len);
        }
        if is_answered {
            // The writer relies on the write, so a failure is final.
            if let Err(errno) = result {
                self.fail(errno);
            }
        } else {
            let reply = self.reply_to(&request, operations, result);
            if reply == Reply::Done && is_current && request.is_durable() {
                self.note_flush(id);
            }
            if self.is_live(connection) {
                self.actions.push(ReplicaAction::Reply { connection, id, reply });
            }
        }
        while let Some(HeldRequest { flight, connection, id, request }) = self.behind.release() {
            if self.is_live(connection) {
                self.start(flight, connection, id, request);
            } else {
                self.actions.push(ReplicaAction::Forget { connection, id });
            }
        }
        if self.table.next_view().is_some() {
            self.persist_next();
        }
        // Only operations of older sessions hold a welcome up.
        if !is_current {
            self.welcome_if_drained();
        }
    }

    /// Notes a flush or durable write that has succeeded, if the writer has numbered it.
    fn note_flush(&mut self, id: u64) {
        let flush = FlushNumber { view: self.accepted, count: RequestId::from_bits(id).flush_count };
        if flush.count > 0 && flush > self.last_flush {
            self.last_flush = flush;
            self.actions.push(ReplicaAction::NoteFlush(flush));
        }
    }

    fn reply_to(&mut self, request: &Request, operations: u64, result: Result<Applied, i32>) -> Reply {
        match (result, request) {
            // The kernel reports lost data only once, so a flush that succeeds after a failed one means nothing.
            (Ok(_), request) if self.has_failed() && request.is_durable() => Reply::Failed(EIO),
            (Ok(_), Request::Flush) => {
                self.table.flush_ended(operations);
                Reply::Done
            }
            (Ok(Applied::Digest(digest)), Request::Digest { .. } | Request::Recall { .. }) => Reply::DigestOf(digest),
            (Ok(Applied::Unproven { digest, is_recent }), Request::Digest { .. }) => {
                Reply::Unproven { digest, is_recent }
            }
            (Ok(Applied::Extents(list)), Request::Extents { .. }) => Reply::Extents(list),
            (Ok(_), Request::Digest { .. } | Request::Recall { .. } | Request::Extents { .. }) => Reply::Failed(EIO),
            (Ok(Applied::Zeros), Request::Read { .. }) => Reply::Zeros,
            (Ok(Applied::Cleared), Request::Read { .. }) => Reply::Cleared,
            (Ok(Applied::Done), Request::Read { .. }) => Reply::Data,
            (Ok(_), _) => Reply::Done,
            (Err(errno), request) => {
                // A flush that was cancelled before it began says nothing about the disk.
                let is_failed_flush = *request == Request::Flush && errno != ECANCELED;
                if is_failed_flush || request.is_durable() && errno == EIO {
                    self.fail(EIO);
                }
                Reply::Failed(errno)
            }
        }
    }

    /// Ends the incarnation: from now on the copy answers everything with this error.
    fn fail(&mut self, errno: i32) {
        let errno = *self.failed.get_or_insert(errno);
        let mut next = self.table.take_next();
        let held = self.behind.release_all().into_iter();
        next.waiters.extend(held.map(|HeldRequest { connection, id, request, .. }| Waiter::Apply {
            connection,
            id,
            request,
        }));
        self.abandon(next, errno);
    }

    /// Answers the requests that wait for a batch which will not be written.
    fn abandon(&mut self, batch: Batch, errno: i32) {
        for waiter in batch.waiters {
            let (connection, id) = match waiter {
                Waiter::Apply { connection, id, .. } => {
                    self.actions.push(ReplicaAction::Forget { connection, id });
                    (connection, id)
                }
                Waiter::Reply { connection, id } => (connection, id),
            };
            if self.is_live(connection) {
                self.actions.push(ReplicaAction::Reply { connection, id, reply: Reply::Failed(errno) });
            }
        }
    }
}

/// The result of an operation that has succeeded.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Applied {
    /// For a read: the bytes are there.
    Done,
    /// For a read: all bytes are zeros.
    Zeros,
    /// For a read of a layer: the bytes are there, and none of them is data.
    Cleared,
    Digest(Digest),
    Extents(ExtentList),
    /// For a digest: see [`Reply::Unproven`].
    Unproven {
        digest: Digest,
        is_recent: bool,
    },
}

const EIO: i32 = 5;
const ECANCELED: i32 = 125;

#[cfg(test)]
mod tests;

//! A copy that several connections share, and how the thread of one connection hands work to that of another.
//!
//! A call of the [`Replica`] for one connection may yield actions for many. Those for other connections go to their
//! [`EventQueue`] while the replica is still locked, so that each connection sees its actions in the order in which the
//! replica decided them. The caller carries out its own actions after releasing the lock.
//!
//! Invariant: after [`Replica::closed`] for a connection, nothing that has to be applied is pushed to its event queue.
//! So a thread that has called it and has emptied the queue may end.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use rustix::time::{ClockId, clock_gettime};

use super::persist::{Persister, Wanted, persist};
use super::turned_away::TurnedAway;
use super::{CopyError, OpenCopy, PersistError};
use block_io::Errno;
use block_io::event_queue::EventQueue;
use block_io::full_disk::is_no_room;
use model::{Checkpoint, Incarnation, View};
use process::locks::lock;
use replication::presence::Presence;
use replication::region::{RegionIndex, Row};
use replication::replica::{ConnectionId, PersistFailure, Replica, ReplicaAction};

/// An open copy and its connections.
pub struct SharedReplica {
    copy: Arc<OpenCopy>,
    connections: Mutex<EventQueues>,
    /// The thread that persists, started when it is first needed.
    persister: Mutex<Option<Persister>>,
    /// When the writer last sent something, in milliseconds of the machine's uptime.
    heard_ms: AtomicU64,
    /// The last writer whose view the copy has refused, or whose request has failed for lack of space.
    turned_away: Mutex<Option<TurnedAway>>,
    /// When the log last said that a view was refused. A writer asks again at once.
    refusal_logged: Mutex<Option<Instant>>,
}

#[derive(Default)]
struct EventQueues {
    events: BTreeMap<ConnectionId, Arc<EventQueue<SessionEvent>>>,
    /// True once the copy is being closed. All connections then end, and a new one ends at once.
    closed: bool,
}

/// A message from another thread to the thread of a connection.
#[derive(Debug)]
pub enum SessionEvent {
    /// Carry out an action of the replica.
    Action(ReplicaAction),
    /// End the connection in order: finish what is in flight, take nothing more.
    Close,
    /// Free the memory that is not in use.
    FreeMemory,
}

impl SharedReplica {
    /// Wraps an open copy, which has no connections yet.
    pub fn new(copy: Arc<OpenCopy>) -> SharedReplica {
        SharedReplica {
            copy,
            connections: Mutex::default(),
            persister: Mutex::default(),
            heard_ms: AtomicU64::new(uptime_ms()),
            turned_away: Mutex::default(),
            refusal_logged: Mutex::default(),
        }
    }

    /// The copy.
    pub fn copy(&self) -> &Arc<OpenCopy> {
        &self.copy
    }

    /// Records that the writer has just sent something.
    pub fn heard(&self) {
        self.heard_ms.store(uptime_ms(), Ordering::Relaxed);
    }

    /// What the copy knows of its writer, while it has a session.
    pub fn presence(&self) -> Presence {
        self.presence_by(&self.copy.replica())
    }

    /// The last writer that the copy has turned away.
    pub fn turned_away(&self) -> Option<TurnedAway> {
        *lock(&self.turned_away)
    }

    fn turn_away(&self, replica: &Replica) {
        *lock(&self.turned_away) = Some(TurnedAway::now(self.presence_by(replica)));
    }

    fn presence_by(&self, replica: &Replica) -> Presence {
        let silent_ms = uptime_ms().saturating_sub(self.heard_ms.load(Ordering::Relaxed));
        Presence {
            attachment: replica.welcome().attachment,
            silent_ms: silent_ms.try_into().unwrap_or(u32::MAX),
            guest_is_running: replica.guest_is_running(),
        }
    }

    /// Adds a connection, whose thread takes its events from `events`.
    pub fn join(&self, connection: ConnectionId, events: Arc<EventQueue<SessionEvent>>) {
        let mut connections = lock(&self.connections);
        if connections.closed {
            events.push(SessionEvent::Close);
        }
        connections.events.insert(connection, events);
    }

    /// Removes a connection, after [`Replica::closed`].
    pub fn leave(&self, connection: ConnectionId) {
        lock(&self.connections).events.remove(&connection);
    }

    /// Runs `call` on the replica, and queues the resulting actions for other connections.
    ///
    /// Returns the rest: the actions for `own`, and those for no connection.
    pub fn with_replica(&self, own: ConnectionId, call: impl FnOnce(&mut Replica)) -> Vec<ReplicaAction> {
        let mut replica = self.copy.replica();
        let had_failed = replica.has_failed();
        let was_waiting = replica.waits_for_disk();
        call(&mut replica);
        if !was_waiting && replica.waits_for_disk() {
            self.wake_busy_connections(&replica, own);
        }
        let mut mine = replica.take_actions();
        let others: Vec<_> = mine.extract_if(.., |action| connection_of(action).is_some_and(|id| id != own)).collect();
        if !others.is_empty() {
            let connections = lock(&self.connections);
            for action in others {
                match connection_of(&action).and_then(|connection| connections.events.get(&connection)) {
                    Some(events) => events.push(SessionEvent::Action(action)),
                    None => log::debug!("its connection has ended: {action:?}"),
                }
            }
        }
        if !had_failed && let Some(errno) = replica.failure() {
            self.copy.renew_seal(&replica);
            if is_no_room(Errno(errno)) {
                self.turn_away(&replica);
            }
            // The writer ends the connections: if one were closed here, the session might end before another connection
            // has brought the reason.
            log::error!("{}: the copy has failed: opening it again", self.copy.dir().display());
        }
        mine
    }

    /// Wakes the other connections that have operations with the disk. They may have put off looking for results.
    fn wake_busy_connections(&self, replica: &Replica, own: ConnectionId) {
        for connection in replica.busy_connections().filter(|&connection| connection != own) {
            if let Some(events) = lock(&self.connections).events.get(&connection) {
                events.wake();
            }
        }
    }

    /// Calls the replica from a thread that has no connection.
    pub fn notify(self: &Arc<Self>, call: impl FnOnce(&mut Replica)) {
        for action in self.with_replica(NO_CONNECTION, call) {
            if let ReplicaAction::Persist { rows, checkpoint, view } = action {
                self.persist(rows, checkpoint, view);
            }
        }
    }

    /// Carries out a [`ReplicaAction::Persist`] on another thread, which then calls [`Replica::persisted`].
    ///
    /// Only if no thread can be started does the caller wait for the disk.
    pub fn persist(
        self: &Arc<Self>,
        rows: Vec<(RegionIndex, Row)>,
        checkpoint: Option<Checkpoint>,
        view: Option<Box<View>>,
    ) {
        let wanted = Wanted { replica: self.clone(), rows, checkpoint, view };
        let mut persister = lock(&self.persister);
        if persister.is_none() {
            match Persister::start() {
                Ok(started) => *persister = Some(started),
                Err(error) => log::warn!("{}: cannot start a thread: {error}", self.copy.dir().display()),
            }
        }
        let left = match &*persister {
            Some(persister) => persister.send(wanted).err(),
            None => Some(wanted),
        };
        drop(persister);
        if let Some(wanted) = left {
            persist(wanted);
        }
    }

    /// Tells the replica that a [`ReplicaAction::Persist`] has failed, and returns its next actions.
    pub(super) fn not_persisted(&self, error: &PersistError) -> Vec<ReplicaAction> {
        match error {
            PersistError::Final(error) => {
                log::error!("{error}");
                self.with_replica(NO_CONNECTION, |replica| replica.not_persisted(PersistFailure::Final(error.errno())))
            }
            PersistError::Refused(error) => {
                self.log_refusal(error);
                self.with_replica(NO_CONNECTION, |replica| {
                    self.turn_away(replica);
                    replica.not_persisted(PersistFailure::Refused(error.errno()));
                })
            }
            PersistError::Unlinked(_) => {
                self.with_replica(NO_CONNECTION, |replica| replica.not_persisted(PersistFailure::Unlinked))
            }
        }
    }

    fn log_refusal(&self, error: &CopyError) {
        let mut logged = lock(&self.refusal_logged);
        if logged.is_none_or(|at| at.elapsed() >= REFUSAL_LOG_PAUSE) {
            log::error!("{error}: the copy cannot follow its writer until that is mended");
            *logged = Some(Instant::now());
        }
    }

    /// Waits until all pending persists have ended. Call it before closing the copy, when no connection is left.
    pub fn finish_persisting(&self) {
        let persister = lock(&self.persister).take();
        if let Some(persister) = persister {
            persister.end();
        }
    }

    /// Makes everything durable. Call it when no connection is left.
    ///
    /// Returns the copy's incarnation, which the next process may continue, or `None` if a write may have been lost.
    pub fn sync(self: &Arc<Self>) -> Option<Incarnation> {
        self.notify(Replica::close_kept_regions);
        self.finish_persisting();
        if self.copy.replica().has_failed() {
            return None;
        }
        match self.copy.sync() {
            Ok(()) => Some(self.copy.incarnation()),
            Err(error) => {
                log::error!("{}: the last flush before closing failed: {error}", self.copy.dir().display());
                None
            }
        }
    }

    /// Asks every connection to free the memory that it does not use.
    pub fn free_memory(&self) {
        for events in lock(&self.connections).events.values() {
            events.push(SessionEvent::FreeMemory);
        }
    }

    /// Ends every connection.
    pub fn close(&self) {
        let mut connections = lock(&self.connections);
        connections.closed = true;
        for events in connections.events.values() {
            events.push(SessionEvent::Close);
        }
    }
}

/// The connection that an action is for.
pub(super) fn connection_of(action: &ReplicaAction) -> Option<ConnectionId> {
    match *action {
        ReplicaAction::Welcome(connection, _) | ReplicaAction::Refuse(connection, _) => Some(connection),
        ReplicaAction::Reply { connection, .. }
        | ReplicaAction::Apply { connection, .. }
        | ReplicaAction::Forget { connection, .. } => Some(connection),
        ReplicaAction::Persist { .. } | ReplicaAction::NoteFlush(_) => None,
    }
}

/// The machine's uptime. It includes time in suspension, during which leases run out, too.
fn uptime_ms() -> u64 {
    let now = clock_gettime(ClockId::Boottime);
    now.tv_sec as u64 * 1000 + now.tv_nsec as u64 / 1_000_000
}

const REFUSAL_LOG_PAUSE: Duration = Duration::from_secs(60);
/// The connection id for threads that call a replica without a connection. Real ids count up from zero.
pub const NO_CONNECTION: ConnectionId = ConnectionId(u64::MAX);

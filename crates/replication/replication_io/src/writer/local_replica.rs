//! The copy in the writer's own process.
//!
//! The writer sends it requests as it does to the others, without a network in between: each channel has a connection
//! with the [`Replica`](replication::replica::Replica), and a thread for its disk operations (`disk_thread`).
//!
//! A session begins only when the threads of the session before have ended. So the writes that a hung drive has kept
//! land before those of a resync. A copy that has failed is then opened again, in a new incarnation.
//!
//! Only [`LocalReplica::close`] waits for the drive.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use super::disk_thread::{DiskReport, LocalConnection};
use super::take_copy::{OwnCopy, reopen};
use crate::copy::shared_replica::{SessionEvent, SharedReplica};
use crate::copy::{CopyError, OpenCopy};
use block_io::EngineKind;
use block_io::event_queue::EventQueue;
use disk_format::node_root::{in_root, on_drive};
use model::Incarnation;
use process::locks::lock;
use process::wait::poll_until;
use replication::message::Hello;
use replication::open_limit::OpenLimit;
use replication::replica::ConnectionId;
use replication::writer::ChannelId;

/// The copy in this process, shared by all channels.
pub(super) struct LocalReplica {
    /// The path that leads to the node's present copy.
    dir: PathBuf,
    /// The size of the volume.
    size_bytes: u64,
    on_reopening: OnceLock<OnReopening>,
    kind: Option<EngineKind>,
    /// The longest time that the disk thread of a queue polls before it sleeps.
    poll_limit: Duration,
    slot: Mutex<Slot>,
    session: Mutex<LocalSession>,
    /// True if the folder of the open copy was deleted.
    is_deleted: AtomicBool,
    next_connection: AtomicU64,
    /// For each channel, the queue of the reports of its disk threads.
    reports: Vec<Arc<EventQueue<DiskReport>>>,
}

/// A function that gets the folder of the copy each time that is opened again.
type OnReopening = Arc<dyn Fn(&Path) + Send + Sync>;

/// Whether the copy is open.
#[derive(Default)]
enum Slot {
    Open(Arc<SharedReplica>),
    /// A thread closes the copy, and opens it again.
    Opening(JoinHandle<Result<Arc<OpenCopy>, CopyError>>),
    #[default]
    Closed,
}

/// The last session with the copy.
#[derive(Default)]
struct LocalSession {
    /// The connection of each channel. Empty once the session has ended.
    connections: Vec<Arc<LocalConnection>>,
    /// The threads of the connections that a channel has used. They outlast the session while the drive hangs.
    threads: Vec<DiskThread>,
}

struct DiskThread {
    connection: ConnectionId,
    handle: JoinHandle<()>,
}

impl LocalReplica {
    /// Wraps the copy that a claim has found, for a writer with `channels` channels.
    pub(super) fn new(
        copy: OwnCopy,
        size_bytes: u64,
        kind: Option<EngineKind>,
        poll_limit: Duration,
        channels: u16,
    ) -> LocalReplica {
        let dir = in_root(copy.dir());
        let slot = match copy {
            OwnCopy::Open(copy) => Slot::Open(Arc::new(SharedReplica::new(copy))),
            OwnCopy::Hanging(_) => Slot::Closed,
        };
        LocalReplica {
            dir,
            size_bytes,
            on_reopening: OnceLock::new(),
            kind,
            poll_limit,
            slot: Mutex::new(slot),
            session: Mutex::default(),
            is_deleted: AtomicBool::new(false),
            next_connection: AtomicU64::new(1),
            reports: (0..channels).map(|_| Arc::default()).collect(),
        }
    }

    /// The copy's folder.
    pub(super) fn dir(&self) -> &Path {
        &self.dir
    }

    /// The replica, if the copy is open.
    pub(super) fn replica(&self) -> Option<Arc<SharedReplica>> {
        match &*lock(&self.slot) {
            Slot::Open(replica) => Some(replica.clone()),
            Slot::Opening(_) | Slot::Closed => None,
        }
    }

    /// The queue on which the disk threads of `channel` report.
    pub(super) fn reports(&self, channel: u16) -> &EventQueue<DiskReport> {
        &self.reports[usize::from(channel)]
    }

    /// Notes that the copy's folder was deleted, so that the next session opens the folder anew.
    pub(super) fn note_deleted(&self) {
        self.is_deleted.store(true, Ordering::Release);
    }

    pub(super) fn on_reopening(&self, then: impl Fn(&Path) + Send + Sync + 'static) {
        self.on_reopening.get_or_init(|| Arc::new(then));
    }

    /// Whether the open copy is no longer where the node's present copy is.
    pub(super) fn has_moved(&self) -> bool {
        let Some(open) = self.replica().map(|replica| replica.copy().dir().to_owned()) else { return false };
        self.has_left(&open)
    }

    fn has_left(&self, open: &Path) -> bool {
        on_drive(&self.dir).is_ok_and(|present| present != open)
    }

    /// Has another thread close the copy, and waits for that at most for `time`. The next session does not wait for the
    /// threads of a hung drive, which keep the lock of their copy.
    pub(super) fn let_go(&self, time: Duration) {
        self.leave();
        let threads = std::mem::take(&mut lock(&self.session).threads);
        let slot = std::mem::take(&mut *lock(&self.slot));
        let (closing, closed) = std::sync::mpsc::channel::<()>();
        let close = move || {
            for thread in threads {
                drop(thread.handle.join());
            }
            close_slot(slot);
            drop(closing);
        };
        if thread::Builder::new().name("close-copy".to_owned()).spawn(close).is_ok() {
            let _ = closed.recv_timeout(time);
        }
    }

    /// Returns the replica for a new session. Returns `None` while the disk finishes the requests of the last session,
    /// and while a copy that has failed is opened again.
    pub(super) fn prepare_session(&self) -> Result<Option<Arc<SharedReplica>>, CopyError> {
        if lock(&self.session).threads.iter().any(|thread| !thread.handle.is_finished()) {
            return Ok(None);
        }
        let mut slot = lock(&self.slot);
        match &*slot {
            Slot::Open(replica) if !self.must_reopen(replica) => return Ok(Some(replica.clone())),
            Slot::Open(replica) if is_used(replica) => return Ok(None),
            Slot::Opening(thread) if !thread.is_finished() => return Ok(None),
            _ => {}
        }
        match std::mem::take(&mut *slot) {
            Slot::Opening(thread) => {
                let Ok(opened) = thread.join() else { return Ok(None) };
                let replica = Arc::new(SharedReplica::new(opened?));
                log::info!("{}: opened again", self.dir.display());
                *slot = Slot::Open(replica.clone());
                Ok(Some(replica))
            }
            old => {
                *slot = self.begin_opening(old);
                Ok(None)
            }
        }
    }

    fn must_reopen(&self, replica: &SharedReplica) -> bool {
        let open = replica.copy().dir();
        // The links are in the root, which the control thread must not wait for if that is the copy's drive.
        let is_remounted = open != self.dir && self.has_left(open);
        replica.copy().replica().has_failed() || self.is_deleted.load(Ordering::Acquire) || is_remounted
    }

    fn begin_opening(&self, old: Slot) -> Slot {
        self.is_deleted.store(false, Ordering::Release);
        let dir = self.dir.clone();
        let kind = self.kind;
        let size_bytes = self.size_bytes;
        let on_reopening = self.on_reopening.get().cloned();
        let open = move || {
            // Its lock has to go before the folder can be opened again.
            drop(old);
            let copy = reopen(&dir, kind, size_bytes)?;
            if let Some(then) = on_reopening {
                then(copy.dir());
            }
            Ok(copy)
        };
        match thread::Builder::new().name("open-copy".to_owned()).spawn(open) {
            Ok(thread) => Slot::Opening(thread),
            Err(error) => {
                log::warn!("{}: cannot start a thread: {error}", self.dir.display());
                Slot::Closed
            }
        }
    }

    /// Says hello on a connection for each channel. The replica's answer is reported to channel 0, once that has called
    /// [`connect`](Self::connect).
    pub(super) fn join(&self, replica: &Arc<SharedReplica>, hello: &Hello) -> Vec<ConnectionId> {
        let mut session = LocalSession::default();
        for (channel, reports) in (0u16..).zip(&self.reports) {
            let id = ConnectionId(self.next_connection.fetch_add(1, Ordering::Relaxed));
            let poll_limit = if ChannelId(channel) == ChannelId::CONTROL { Duration::ZERO } else { self.poll_limit };
            let connection = Arc::new(LocalConnection::new(id, reports.clone(), poll_limit));
            replica.join(id, connection.events.clone());
            let hello = Hello { channel, ..hello.clone() };
            replica.notify(|replica| {
                replica.hello(id, &hello);
                replica.keep_regions_open(id, OpenLimit::DEFAULT);
            });
            session.connections.push(connection);
        }
        let ids = session.connections.iter().map(|connection| connection.id).collect();
        *lock(&self.session) = session;
        ids
    }

    /// Returns a connection, or `None` if its session has ended. The first call starts the connection's thread, for at
    /// most `depth` disk operations in flight.
    pub(super) fn connect(&self, id: ConnectionId, depth: usize) -> io::Result<Option<Arc<LocalConnection>>> {
        let mut session = lock(&self.session);
        let Some(connection) = session.connections.iter().find(|connection| connection.id == id).cloned() else {
            return Ok(None);
        };
        if session.threads.iter().all(|thread| thread.connection != id) {
            let Some(replica) = self.replica() else { return Ok(None) };
            let theirs = connection.clone();
            let handle = thread::Builder::new().name("disk".to_owned()).spawn(move || theirs.run(replica, depth))?;
            session.threads.push(DiskThread { connection: id, handle });
        }
        Ok(Some(connection))
    }

    /// Ends the session. The disk finishes what it has begun, and begins nothing else.
    pub(super) fn leave(&self) {
        let connections = std::mem::take(&mut lock(&self.session).connections);
        let replica = self.replica();
        for connection in connections {
            if let Some(replica) = &replica {
                replica.notify(|replica| replica.closed(connection.id));
                replica.leave(connection.id);
            }
            connection.events.push(SessionEvent::Close);
        }
    }

    /// Whether a thread still works on the open copy.
    pub(super) fn is_used(&self) -> bool {
        matches!(&*lock(&self.slot), Slot::Open(replica) if is_used(replica))
    }

    /// Waits until no thread works on the copy, at most for `time`.
    pub(super) fn await_unused(&self, time: Duration) {
        poll_until(UNUSED_LOOK, time, || !self.is_used());
    }

    /// Syncs and closes the copy. If a thread still works on it, its lock stays until that thread has ended.
    ///
    /// Returns the incarnation if the copy was open, is no longer used, and all its data is durable.
    pub(super) fn close(&self) -> Option<Incarnation> {
        let slot = std::mem::take(&mut *lock(&self.slot));
        close_slot(slot)
    }
}

fn close_slot(slot: Slot) -> Option<Incarnation> {
    match slot {
        Slot::Open(replica) => {
            let is_unused = !is_used(&replica);
            let incarnation = replica.sync();
            if is_unused { incarnation } else { None }
        }
        Slot::Opening(thread) => {
            drop(thread.join());
            None
        }
        Slot::Closed => None,
    }
}

/// Whether a disk thread or the thread that persists still holds the copy.
fn is_used(replica: &Arc<SharedReplica>) -> bool {
    Arc::strong_count(replica) > 1 || Arc::strong_count(replica.copy()) > 1
}

const UNUSED_LOOK: Duration = Duration::from_millis(1);

//! The server behind `sealblk replica`: it offers a node's copies to writers on other nodes.
//!
//! The copies are in one folder, each in a subfolder that is named after its volume and has the format of
//! `sealblk volume create`. Writers connect over mutual TLS. A connection waits until it has sent something, and only a
//! few authenticate at a time. Each admitted connection gets a thread, which works on the copy for its writer.
//!
//! | file | what it does |
//! | --- | --- |
//! | `accept_queue`, `handshake_limit` | connections before authentication: how many wait, and who is next |
//! | `admission` | the checks before a copy is opened for a writer |
//! | `refusal_log` | the reasons for which a connection is refused, in the log and on the wire |
//! | `root` | holds the folder of the copies, and notices when a disk was mounted over it |
//! | `drives`, `drive` | the root and the drives below it, each with its own copies, threads and locks |
//! | `mounts` | finds the drives, and notices when they go |
//! | `trial`, `drive_note` | tries a drive, and notices a root that is not mounted |
//! | `links`, `tidy` | the links that say on which drive each copy is |
//! | `renew`, `mirrors` | makes a copy anew, or moves it to another drive |
//! | `displaced` | remembers the copies that wait in the root for a drive |
//! | `drive_rot` | remembers that the drive keeps rotting |
//! | `create` | makes a copy of a volume that is new on this node |
//! | `orders` | checks who gives an order, and carries it out |
//! | `examine` | reads the records of a copy without opening it |
//! | `inventory` | lists the copies, for upkeep |
//! | `recovery_records` | keeps the record from which a cluster makes a volume's objects again |
//! | `readers` | serves snapshots, without opening the copy either |
//! | `room` | how much room there is for copies |
//! | `open_copies` | opens copies, counts their connections, and closes copies that are idle |
//! | `fence` | ends a process of this node that still holds a copy after its writer was replaced |
//! | [`leftover`] | finds the copies, for other processes |
//! | `budget` | limits the memory of all connections |
//! | `descriptors` | keeps file descriptors for copies that are in use |
//! | `writer_connection` | one connection, from its hello to its end |
//! | `connections` | ends connections whose certificates are no longer good |
//! | `answers` | what the replica does for clients of its admin socket |
//! | `resync_turns` | decides which copy is resynced at full speed |
//! | `status` | the state of this node's copies |
//!
//! Invariants: no copy is opened or changed for a peer that has not proved that it may write, or whose certificate has
//! been invalid for seconds; such a peer learns only what `volume.json` holds. Each peer's memory, threads and
//! descriptors are bounded, so that none can lock out the others.

mod accept_queue;
mod admission;
mod answers;
mod budget;
mod connections;
mod create;
mod descriptors;
mod displaced;
mod drive;
mod drive_note;
mod drive_rot;
mod drives;
mod error;
mod examine;
mod fence;
mod handshake_limit;
mod inventory;
pub mod leftover;
mod links;
mod mirrors;
mod mounts;
mod open_copies;
mod orders;
mod readers;
mod recovery_records;
mod refusal_log;
mod renew;
mod resync_turns;
mod room;
mod room_watch;
mod root;
mod status;
mod stay;
mod takeover;
#[cfg(test)]
mod tests;
mod tidy;
mod trial;
mod writer_connection;

use std::io;
use std::net::TcpListener;
use std::os::fd::{AsFd, BorrowedFd};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant, SystemTime};

use rustix::event::{PollFd, PollFlags, Timespec};

use accept_queue::{AcceptQueue, ReadyPeer};
use admin::{self, AdminListener};
use block_io::EngineKind;
use budget::Budget;
use connections::Connections;
use descriptors::Descriptors;
use drives::Drives;
pub use handshake_limit::HandshakeLimit;

use readers::Readers;
use refusal_log::{RefusalLog, RefusedPeer};
use replication::replica::ConnectionId;
use resync_turns::Turns;
use root::Root;
use tls::Reloading;

pub use error::ReplicaError;
pub use links::linker;

/// Limits and timeouts of a replica.
#[derive(Clone, Debug)]
pub struct ReplicaSettings {
    /// A folder that is not on the drive of the copies, for the note on where that drive belongs.
    pub state_dir: Option<PathBuf>,
    /// The I/O engine for all copies. `None` picks the one that suits each file.
    pub engine: Option<EngineKind>,
    /// How long a connection may take to authenticate and send its opening.
    pub opening_time: Duration,
    /// Memory in bytes that connections share for requests in flight, beyond the little that each has of its own.
    pub shared_bytes: usize,
    /// How many bytes of writes to one copy may be answered before its disk has done them.
    pub write_behind_bytes: u64,
    /// True in a pod, whose stop signal may come before the node's driver has said that the node shuts down.
    pub is_in_pod: bool,
}

impl Default for ReplicaSettings {
    fn default() -> ReplicaSettings {
        ReplicaSettings {
            state_dir: None,
            engine: None,
            opening_time: OPENING_TIME,
            shared_bytes: SHARED_BYTES,
            write_behind_bytes: WRITE_BEHIND_BYTES,
            is_in_pod: false,
        }
    }
}

/// What all connections share.
struct ServerState {
    drives: Arc<Drives>,
    budget: Arc<Budget>,
    descriptors: Descriptors,
    turns: Arc<Turns>,
    tls: Reloading,
    refusals: RefusalLog,
    connections: Connections,
    readers: Readers,
    stay: stay::Stay,
    next_id: AtomicU64,
}

impl ServerState {
    fn next_id(&self) -> ConnectionId {
        ConnectionId(self.next_id.fetch_add(1, Ordering::Relaxed))
    }
}

/// The replica of a node.
pub struct ReplicaServer {
    state: Arc<ServerState>,
    listener: TcpListener,
    handshakes: Arc<HandshakeLimit>,
    accepted: AcceptQueue,
    admin: AdminListener,
    root: Root,
    is_in_pod: bool,
    /// When the stop signal came.
    signalled: Option<Instant>,
}

impl ReplicaServer {
    /// Prepares to serve the copies in `root`. Fails if another replica uses that folder.
    pub fn start(
        root: PathBuf,
        listener: TcpListener,
        tls: Reloading,
        settings: ReplicaSettings,
    ) -> Result<ReplicaServer, ReplicaError> {
        let server = ReplicaServer::new(root, listener, tls, settings)?;
        let address = server.listener.local_addr().map_err(ReplicaError::Network)?;
        let ServerState { drives, tls, .. } = &*server.state;
        let names = tls.current().names.iter().collect::<Vec<_>>().join(", ");
        log::info!("copies in {}, for node {names}; listening on {address}", drives.root_dir().display());
        if !create::has_copies(drives.root_dir()) {
            log::info!(
                "{} has no copies: if this node had some, check that its drive is mounted",
                drives.root_dir().display()
            );
        }
        Ok(server)
    }

    fn new(
        root: PathBuf,
        listener: TcpListener,
        tls: Reloading,
        settings: ReplicaSettings,
    ) -> Result<ReplicaServer, ReplicaError> {
        let held = Root::hold(&root)?;
        let failed = |action| {
            let root = root.clone();
            move |source| ReplicaError::Root { action, root, source }
        };
        create::clear(&root).map_err(failed("remove unfinished copies in"))?;
        let admin = listen_for_admin(&held).map_err(failed("listen on the admin socket in"))?;
        let drives = Drives::new(&root, settings.clone()).map_err(failed("watch the drive of"))?;
        listener.set_nonblocking(true).map_err(ReplicaError::Network)?;
        let handshakes = Arc::new(HandshakeLimit::new().map_err(ReplicaError::Network)?);
        let accepted = AcceptQueue::new(handshakes.clone(), settings.opening_time).map_err(ReplicaError::Network)?;
        let state = Arc::new(ServerState {
            drives,
            budget: Arc::new(Budget::new(settings.shared_bytes)),
            descriptors: Descriptors::default(),
            turns: Arc::default(),
            tls,
            refusals: RefusalLog::default(),
            connections: Connections::default(),
            readers: Readers::default(),
            stay: stay::Stay::default(),
            next_id: AtomicU64::new(0),
        });
        Ok(ReplicaServer {
            state,
            listener,
            handshakes,
            accepted,
            admin,
            root: held,
            is_in_pod: settings.is_in_pod,
            signalled: None,
        })
    }

    /// Finds the mounted drives, within some seconds. Call it after the process has entered its sandbox, which needs an answer
    /// of each thread. [`serve`](Self::serve) calls it if the caller has not.
    pub fn find_drives(&self) -> Result<(), ReplicaError> {
        mounts::watch(&self.state.drives).map_err(ReplicaError::Network)
    }

    /// Returns a flag that is set once the path of the copies leads to another folder, as after a mount. The replica
    /// then ends.
    pub fn is_elsewhere(&self) -> Arc<AtomicBool> {
        self.root.is_elsewhere()
    }

    /// Serves the copies until `stop` is readable, or they are [elsewhere](Self::is_elsewhere).
    ///
    /// After a successful return nothing is in flight, and everything is durable.
    pub fn serve(mut self, stop: BorrowedFd<'_>) -> Result<(), ReplicaError> {
        let mut freed = Instant::now();
        let mut reviewed = Instant::now();
        let is_elsewhere = self.root.is_elsewhere();
        self.find_drives()?;
        self.state.drives.root.tend_idle_copies().map_err(ReplicaError::Network)?;
        while !self.wait(stop)? && !is_elsewhere.load(Ordering::Relaxed) {
            self.accept();
            self.handshakes.acknowledge();
            for peer in self.accepted.take_ready(Instant::now()) {
                self.attend(peer);
            }
            admin::replica::serve(&self.admin, &self.state);
            if reviewed.elapsed() >= TICK {
                reviewed = Instant::now();
                self.state.connections.review(&self.state.tls.current(), SystemTime::now());
            }
            if freed.elapsed() >= TICK && self.state.budget.was_short() {
                freed = Instant::now();
                self.state.drives.present().iter().for_each(|drive| drive.copies.free_memory());
            }
        }
        let ReplicaServer { state, listener, accepted, admin, .. } = self;
        drop((listener, accepted, admin));
        state.readers.close_all();
        let open: Vec<_> = state.drives.present().iter().flat_map(|drive| drive.copies.open_now()).collect();
        let copies = open.len();
        let connections: usize = open.iter().map(|copy| copy.connections).sum();
        log::info!("stopping: {copies} copies are open, with {connections} connections");
        state.drives.close_all(Instant::now() + STOP_TIMEOUT)
    }

    /// Sleeps until there is something to do, at most for a [`TICK`]. Returns true if it is time to stop.
    fn wait(&mut self, stop: BorrowedFd<'_>) -> Result<bool, ReplicaError> {
        let listener = self.listener.as_fd();
        let admin = self.admin.as_fd();
        let accepted = self.accepted.as_fd();
        let handshakes = self.handshakes.as_fd();
        let mut all = [&stop, &listener, &admin, &accepted, &handshakes].map(|fd| PollFd::new(fd, PollFlags::IN));
        // The signal stays readable.
        let polled = &mut all[usize::from(self.signalled.is_some())..];
        let time = Timespec { tv_sec: TICK.as_secs() as i64, tv_nsec: TICK.subsec_nanos().into() };
        match rustix::event::poll(polled, Some(&time)) {
            Ok(_) | Err(rustix::io::Errno::INTR) => {}
            Err(error) => return Err(ReplicaError::Network(error.into())),
        }
        if !all[0].revents().is_empty() {
            self.signalled = Some(Instant::now());
            if self.is_in_pod && !self.state.connections.writers().is_empty() {
                self.state.stay.extend();
            }
        }
        Ok(self.signalled.is_some_and(|time| self.state.stay.is_over(time)))
    }

    fn accept(&mut self) {
        for _ in 0..ACCEPTED_MAX {
            match self.listener.accept() {
                Ok((stream, address)) if self.state.descriptors.are_short(&stream) => {
                    let refused = RefusedPeer { address, names: None, volume: None };
                    self.state.refusals.note(&refused, "descriptors", &"there are too few descriptors left");
                }
                Ok((stream, address)) => match self.accepted.add(stream, address, Instant::now()) {
                    Ok(None) => {}
                    Ok(Some(address)) => {
                        let refused = RefusedPeer { address, names: None, volume: None };
                        let reason = "too many connections are waiting, most of them from this address";
                        self.state.refusals.note(&refused, "queue", &reason);
                    }
                    Err(error) => log::error!("{address}: {error}"),
                },
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return,
                // The peer has gone already, or there are no descriptors until other connections end.
                Err(error) => {
                    log::warn!("cannot accept a connection: {error}");
                    if !matches!(error.kind(), io::ErrorKind::ConnectionAborted | io::ErrorKind::Interrupted) {
                        thread::park_timeout(ACCEPT_PAUSE);
                    }
                    return;
                }
            }
        }
    }

    /// Starts the thread of a connection.
    fn attend(&self, peer: ReadyPeer) {
        let ReadyPeer { stream, address, deadline, slot } = peer;
        let state = self.state.clone();
        let spawned = thread::Builder::new()
            .name("connection".to_owned())
            .spawn(move || admission::attend(&state, stream, address, deadline, slot));
        if let Err(error) = spawned {
            let refused = RefusedPeer { address, names: None, volume: None };
            let reason = format!("cannot start a thread for the connection: {error}: raise the limit of processes");
            self.state.refusals.note(&refused, "threads", &reason);
        }
    }
}

/// Creates the admin socket. That fails on a full XFS, so it borrows from the node's reserve, and then from those of
/// the copies.
fn listen_for_admin(root: &Root) -> io::Result<AdminListener> {
    let path = root.own_path();
    let listen = || admin::replica::listen(&path);
    let mut listener = disk_format::with_node_reserve(&path, listen);
    if listener.is_err() {
        for (_, dir) in leftover::copies_in(&path).unwrap_or_default() {
            if dir.is_symlink() {
                continue;
            }
            listener = disk_format::with_reserve(&dir, listen);
            if listener.is_ok() {
                break;
            }
        }
    }
    disk_format::keep_node_reserve(&path);
    listener
}

/// How often the replica checks what changes with time.
const TICK: Duration = Duration::from_secs(1);
const SHARED_BYTES: usize = 1 << 30;
/// The default of [`ReplicaSettings::write_behind_bytes`]. A slow disk, with a hundred writes a second, needs a few
/// seconds for it.
const WRITE_BEHIND_BYTES: u64 = 1 << 20;
const OPENING_TIME: Duration = Duration::from_secs(10);
const ACCEPTED_MAX: usize = 64;
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);
const STOP_TIMEOUT: Duration = Duration::from_secs(30);

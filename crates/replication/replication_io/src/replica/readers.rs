//! Serves snapshots to readers that have the volume's key.
//!
//! Each reader has a connection and a thread. The thread answers one query at a time, and takes the next when the
//! socket has accepted the answer. So a reader uses the memory of one read, however fast it asks. The copy is not
//! locked, because another process may hold it.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::os::fd::AsFd;
use std::sync::{Arc, Mutex};
use std::time::Instant;

use rustix::event::{PollFd, PollFlags, Timespec};
use uuid::Uuid;

use super::ServerState;
use super::connections::ConnectionEntry;
use super::refusal_log::Denied;
use crate::copy::shared_replica::SessionEvent;
use crate::snapshot::local::LocalSnapshot;
use crate::transport::{Connection, TransportError};
use crate::wire::{Bitmap, Finding, ProtocolVersion, Query, READER_IDLE_TIME, Report, Role, WireError, Withheld};
use block_io::buffer::Scratch;
use block_io::event_queue::EventQueue;
use block_io::holes::is_zero;
use disk_format::layers::ChangeSearch;
use model::{Layer, NodeName, Snapshot};
use process::locks::lock;
use replication::replica::ConnectionId;
use tls::{CheckedCredential, Configs};

/// The list of all connected readers.
#[derive(Default)]
pub struct Readers(Mutex<BTreeMap<ConnectionId, Entry>>);

struct Entry {
    /// The first name in the reader's certificate.
    node: Option<String>,
    events: Arc<EventQueue<SessionEvent>>,
}

impl Readers {
    /// Ends the connections of all readers.
    pub fn close_all(&self) {
        for entry in lock(&self.0).values() {
            entry.events.push(SessionEvent::Close);
        }
    }
}

/// A reader's entry in the list, which counts against the limits. Dropping it removes the entry.
struct Seat<'a> {
    state: &'a ServerState,
    id: ConnectionId,
    events: Arc<EventQueue<SessionEvent>>,
}

impl<'a> Seat<'a> {
    fn take(state: &'a ServerState, connection: &Connection) -> Result<Seat<'a>, Denied> {
        let node = connection.peer().iter().next().map(str::to_owned);
        let events = Arc::new(EventQueue::default());
        events.waker()?;
        let mut readers = lock(&state.readers.0);
        if readers.len() >= READERS_MAX || readers.values().filter(|one| one.node == node).count() >= OF_NODE_MAX {
            return Err(Denied::Readers);
        }
        let id = state.next_id();
        readers.insert(id, Entry { node, events: events.clone() });
        Ok(Seat { state, id, events })
    }
}

impl Drop for Seat<'_> {
    fn drop(&mut self) {
        self.state.connections.leave(self.id);
        lock(&self.state.readers.0).remove(&self.id);
    }
}

/// A reader whose snapshot is open.
pub struct Reader<'a> {
    seat: Seat<'a>,
    local: LocalSnapshot,
}

/// Why the connection of a reader has ended.
#[derive(Debug, thiserror::Error)]
enum End {
    #[error("this replica has closed it")]
    Closed,
    #[error("it was idle")]
    Idle,
    #[error(transparent)]
    Withheld(#[from] Withheld),
    #[error(transparent)]
    Transport(#[from] TransportError),
    #[error(transparent)]
    Wire(#[from] WireError),
    #[error(transparent)]
    Poll(#[from] io::Error),
}

impl<'a> Reader<'a> {
    /// Opens a snapshot for a peer that has proved the volume's key, and that addresses this node as the member `node`.
    ///
    /// The inner error says why this copy cannot serve the snapshot.
    pub fn admit(
        state: &'a ServerState,
        connection: &Connection,
        volume: Uuid,
        layer: Layer,
        node: &NodeName,
    ) -> Result<Result<Reader<'a>, Withheld>, Denied> {
        if !state.tls.current().names.has(node.as_str()) {
            return Err(Denied::OtherNode { node: node.clone() });
        }
        let _opening = state.descriptors.admit(connection, false)?;
        let seat = Seat::take(state, connection)?;
        let dir = state.drives.of(volume)?.copies.dir(volume);
        Ok(LocalSnapshot::open(&dir, volume, node, layer).map(|local| Reader { seat, local }))
    }

    pub fn snapshot(&self) -> &Snapshot {
        self.local.snapshot()
    }

    /// Reports where one page of the snapshot may differ from the earlier snapshot `base`.
    pub fn changes_since(&self, base: &Snapshot, page: u64) -> Result<Report, Withheld> {
        let changed = self.local.changes_since(base, ChangeSearch::Page(page))?;
        let numbers = |changed: Vec<bool>| (0..changed.len() as u32).filter(|&unit| changed[unit as usize]).collect();
        Ok(Report::Changes { snapshot: self.snapshot().clone(), units: changed.map(numbers) })
    }

    /// Reports which blocks of one part of the snapshot may differ from the earlier snapshot `base`.
    pub fn changed_blocks(&self, base: &Snapshot, part: u64) -> Result<Report, Withheld> {
        let changed = self.local.changes_since(base, ChangeSearch::Part(part))?;
        Ok(Report::ChangedBlocks { snapshot: self.snapshot().clone(), bitmap: changed.as_deref().map(Bitmap::of) })
    }

    /// Reports where one page of the copy's present content may differ from the snapshot.
    pub fn later_writes(&self, page: u64) -> Result<Report, Withheld> {
        Ok(Report::Changes { snapshot: self.snapshot().clone(), units: Some(self.local.later_writes(page)?) })
    }

    /// Answers queries until the connection ends. `configs` are those of its handshake.
    pub fn serve(self, mut connection: Connection, address: SocketAddr, configs: Arc<Configs>) {
        let names = connection.peer().clone();
        let events = self.seat.events.clone();
        let checked = CheckedCredential::new(connection.credential().clone(), configs);
        self.seat
            .state
            .connections
            .enter(self.seat.id, ConnectionEntry { checked, names, address, events, permit: None });
        let mut sectors = Scratch::default();
        let end = loop {
            if let Err(end) = self.answer_next(&mut connection, &mut sectors) {
                break end;
            }
        };
        let level = if matches!(end, End::Wire(_) | End::Poll(_)) { log::Level::Warn } else { log::Level::Debug };
        log::log!(level, "snapshot {}: the connection with {address} has ended: {end}", self.snapshot().name);
        if let End::Withheld(why) = end
            && queue(&mut connection, Finding::Withheld(why), &[]).is_ok()
        {
            connection.send_rest();
        }
        connection.close();
    }

    fn answer_next(&self, connection: &mut Connection, sectors: &mut Scratch) -> Result<(), End> {
        match self.next_query(connection)? {
            query @ (Query::Read { offset, len } | Query::ReadUnproven { offset, len }) => {
                let sectors = sectors.bytes(len as usize);
                // Readers of release 0.8.0 and older cannot compare unproven blocks with those of other copies.
                if matches!(query, Query::ReadUnproven { .. }) || connection.newest_version() < ProtocolVersion::V10 {
                    self.local.read_unproven(offset, sectors)?;
                } else {
                    self.local.read(offset, sectors)?;
                }
                if is_zero(sectors) {
                    queue(connection, Finding::Zeros, &[])?;
                } else {
                    queue(connection, Finding::Data { len }, sectors)?;
                }
            }
            Query::Seek { offset, sought } => {
                let offset = self.local.seek(offset, sought)?;
                queue(connection, Finding::Found { offset }, &[])?;
            }
        }
        Ok(())
    }

    /// Sends the last answer, and then waits for a query.
    fn next_query(&self, connection: &mut Connection) -> Result<Query, End> {
        let deadline = Instant::now() + READER_IDLE_TIME;
        loop {
            if self.seat.events.has_events() {
                return Err(End::Closed);
            }
            if !connection.send()? {
                self.wait(connection, PollFlags::OUT, deadline)?;
                continue;
            }
            if let Some(header) = connection.header()? {
                header.expect(Role::Query)?;
                if let Some(body) = connection.body() {
                    return Ok(Query::decode(&header, &body)?);
                }
            }
            self.wait(connection, PollFlags::IN, deadline)?;
            connection.receive()?;
        }
    }

    fn wait(&self, connection: &Connection, wanted: PollFlags, deadline: Instant) -> Result<(), End> {
        let left = deadline.checked_duration_since(Instant::now()).ok_or(End::Idle)?;
        let watched = [(connection.as_fd(), wanted), (self.seat.events.waker()?, PollFlags::IN)];
        let mut polled = watched.map(|(descriptor, flags)| PollFd::from_borrowed_fd(descriptor, flags));
        match rustix::event::poll(&mut polled, Timespec::try_from(left).ok().as_ref()) {
            Ok(_) | Err(rustix::io::Errno::INTR) => Ok(()),
            Err(errno) => Err(io::Error::from(errno).into()),
        }
    }
}

fn queue(connection: &mut Connection, finding: Finding, sectors: &[u8]) -> Result<(), WireError> {
    let mut frame = Vec::new();
    finding.encode(&mut frame)?;
    connection.queue(&frame, sectors);
    Ok(())
}

/// The most readers at once. Each takes about a megabyte.
const READERS_MAX: usize = 256;
/// The most readers of one node, so that one node cannot lock out the others.
pub(super) const OF_NODE_MAX: usize = 64;

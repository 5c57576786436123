//! Serves one connection of a writer on another node, on a thread of its own.
//!
//! Requests arrive as frames and go to a [`ReplicaSession`], whose replies are sent back. In between, the thread sleeps
//! in the engine of its disk, where one epoll descriptor wakes it for the socket and for events from other threads.
//! While nobody waits for the disk, it sleeps on that descriptor alone, which spares it a wake-up for each write.
//!
//! What a writer has in flight is bounded, in requests and in bytes. Beyond that limit, or while the writer does not
//! read its replies, its further requests stay in the socket.
//!
//! How it ends: the writer goes or breaks the protocol, the replica refuses it, or the copy is closed. In each case the
//! disk first finishes what is in flight.

use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;

use rustc_hash::FxHashMap;
use rustix::event::{Timespec, epoll};

use super::budget::{Grant, OWN_BYTES};
use super::open_copies::Lease;
use super::refusal_log::Denied;
use super::resync_turns::Turns;
use super::room_watch::RoomWatch;
use crate::copy::DiskMemory;
use crate::copy::session::{ReplicaSession, WriterLink};
use crate::copy::shared_replica::SessionEvent;
use crate::transport::{Connection, TransportError};
use crate::wire::{Answer, ClearedMap, ProtocolVersion, ReplyFrame, RequestFrame, Role, WireError};
use block_io::buffer::{BUFFER_BYTES_MAX, Buffer, BufferPool, buffer_bytes};
use block_io::event_queue::EventQueue;
use block_io::sums::OnUnproven;
use model::ViewNumber;
use model::{ExtentList, StoredExtent};
use replication::message::{Hello, PAYLOAD_BYTES_MAX, Reply, Request, Welcome};
use replication::open_limit::OpenLimit;
use replication::replica::{ConnectionId, FlightId, Refusal};

/// An admitted connection of a writer.
pub struct WriterConnection {
    writer: RemoteWriter,
    // Declared before the lease, because it uses the copy.
    session: ReplicaSession<Loan>,
    events: Arc<EventQueue<SessionEvent>>,
    epoll: OwnedFd,
    interest: epoll::EventFlags,
    ready: Vec<epoll::Event>,
    /// True if the socket may have more bytes to receive.
    readable: bool,
    /// A write whose payload has arrived only in part.
    incoming: Option<(RequestFrame, Buffer)>,
    /// Requests that have not been passed to the replica yet. Empty between calls.
    batch: Vec<(ViewNumber, u64, Request)>,
    lease: Lease,
    id: ConnectionId,
    turns: Arc<Turns>,
    room: RoomWatch,
}

/// How a connection ended.
#[derive(Debug, thiserror::Error)]
pub enum ConnectionEnd {
    /// The copy was closed.
    #[error("the copy is closed")]
    Closed,
    /// The replica refuses the writer.
    #[error(transparent)]
    Refused(Denied),
    /// The writer has gone, or breaks the rules of TLS.
    #[error(transparent)]
    Transport(#[from] TransportError),
    /// The writer breaks the rules of frames.
    #[error(transparent)]
    Wire(#[from] WireError),
    /// The writer breaks the rules of requests.
    #[error("the writer breaks the protocol: {0}")]
    Protocol(&'static str),
    /// The engine has failed.
    #[error("the I/O engine failed: {0}: the copy will be opened again")]
    Engine(#[source] io::Error),
}

/// The engine, descriptors and memory of a connection. They are acquired before the writer is welcomed, so that it can
/// be told of a shortage.
pub struct Resources {
    session: ReplicaSession<Loan>,
    events: Arc<EventQueue<SessionEvent>>,
    epoll: OwnedFd,
    grant: Grant,
}

impl Resources {
    /// Acquires the resources for the connection `id` to the leased copy. Fails if no file descriptors or memory are
    /// left.
    pub fn new(lease: &Lease, id: ConnectionId, grant: Grant) -> io::Result<Resources> {
        let mut session = ReplicaSession::new(lease.replica().clone(), id, DEPTH)?;
        session.buffers().set_bytes_max(grant.bytes());
        let epoll = epoll::create(epoll::CreateFlags::CLOEXEC)?;
        let events = Arc::new(EventQueue::default());
        epoll::add(&epoll, events.waker()?, epoll::EventData::new_u64(EVENTS), epoll::EventFlags::IN)?;
        Ok(Resources { session, events, epoll, grant })
    }

    /// The queue on which other threads send events to the connection.
    pub fn events(&self) -> &Arc<EventQueue<SessionEvent>> {
        &self.events
    }
}

impl WriterConnection {
    /// Joins the replica as connection number `id`.
    pub fn new(
        connection: Connection,
        lease: Lease,
        resources: Resources,
        id: ConnectionId,
        version: ProtocolVersion,
        turns: Arc<Turns>,
    ) -> WriterConnection {
        let Resources { session, events, epoll, grant } = resources;
        lease.replica().join(id, events.clone());
        WriterConnection {
            writer: RemoteWriter::new(connection, version, grant),
            session,
            events,
            epoll,
            interest: epoll::EventFlags::empty(),
            ready: Vec::with_capacity(2),
            // What came with the handshake is in memory, and epoll does not report it.
            readable: true,
            incoming: None,
            batch: Vec::new(),
            lease,
            id,
            turns,
            room: RoomWatch::default(),
        }
    }

    /// Serves the connection until it ends. Its `hello` must already have been authenticated.
    pub fn run(mut self, hello: &Hello) -> ConnectionEnd {
        let id = self.id;
        let asks_for_rows = self.writer.version >= ProtocolVersion::V9;
        self.session.call(&mut self.writer, |replica| {
            replica.hello(id, hello);
            if asks_for_rows {
                replica.keep_regions_open(id, OpenLimit::DEFAULT);
            }
        });
        let settles_unproven = self.writer.version >= ProtocolVersion::V10;
        let is_admitted = self.session.replica().copy().replica().is_live(id);
        if is_admitted {
            let on_unproven = if settles_unproven { OnUnproven::Refuse } else { OnUnproven::Accept };
            self.session.replica().copy().set_on_unproven(on_unproven);
        }
        let served = self.writer.check().and_then(|()| self.serve());
        let end = match served {
            Ok(()) => ConnectionEnd::Closed,
            Err(end) => end,
        };
        if matches!(end, ConnectionEnd::Refused(_) | ConnectionEnd::Closed) {
            self.writer.connection.send_rest();
        }
        self.leave();
        end
    }

    fn serve(&mut self) -> Result<(), ConnectionEnd> {
        loop {
            let mut busy = self.session.take_events(&mut self.writer, &self.events);
            self.writer.check()?;
            if !self.writer.closing {
                busy |= self.take_requests()?;
            }
            let mut was_full = self.is_full();
            // Send early answers now, so that they do not wait for the submission to the disk.
            self.writer.connection.send()?;
            let driven = self.session.drive(&mut self.writer);
            self.writer.check()?;
            busy |= driven.map_err(ConnectionEnd::Engine)?;
            if let Some(refusal) = self.writer.refused.take() {
                return Err(ConnectionEnd::Refused(refusal.into()));
            }
            if self.writer.closing && self.writer.pending.is_empty() {
                return Ok(());
            }
            was_full |= self.is_full();
            self.writer.connection.send()?;
            // Requests that were left unread may already be in memory, where epoll does not see them.
            busy |= was_full && !self.is_full();
            if !busy {
                self.sleep().map_err(ConnectionEnd::Engine)?;
            }
        }
    }

    /// Passes the received requests to the replica, as far as the limits allow. Returns true if anything arrived.
    fn take_requests(&mut self) -> Result<bool, ConnectionEnd> {
        let mut busy = false;
        let mut has_waited = false;
        while self.batch.len() < BATCH_MAX && self.has_room() {
            match self.next_frame()? {
                Some((frame, buffer)) => {
                    busy = true;
                    let is_resync = matches!(frame.request, Request::Write { sparse: true, durable: false, .. });
                    self.admit(frame, buffer)?;
                    if is_resync && !has_waited {
                        has_waited = true;
                        // No guest waits for this copy, so this thread may. One wait is enough for the whole batch.
                        self.turns.wait(self.id);
                    }
                }
                None if self.readable && self.receive()? => busy = true,
                None => break,
            }
        }
        if self.batch.iter().any(|(_, _, request)| matches!(request, Request::Write { .. })) {
            self.room.look(self.session.replica().copy());
        }
        if !self.batch.is_empty() {
            self.session.request(&mut self.writer, self.batch.drain(..));
            self.writer.check()?;
        }
        Ok(busy)
    }

    fn receive(&mut self) -> Result<bool, ConnectionEnd> {
        let came = self.writer.connection.receive()?;
        self.readable = !self.writer.connection.is_drained();
        if came {
            self.session.replica().heard();
        }
        Ok(came)
    }

    fn next_frame(&mut self) -> Result<Option<(RequestFrame, Option<Buffer>)>, ConnectionEnd> {
        let connection = &mut self.writer.connection;
        if self.incoming.is_none() {
            let Some(header) = connection.header()? else { return Ok(None) };
            header.expect(Role::Request)?;
            if !header.is_payload() {
                let Some(body) = connection.body() else { return Ok(None) };
                let frame = RequestFrame::decode(&header, &body)?;
                let buffer = frame.cleared.map(|map| self.expand(&map)).transpose()?;
                return Ok(Some((frame, buffer)));
            }
            let frame = RequestFrame::decode(&header, &[])?;
            let buffer = self.session.buffers().take(header.body_bytes() as usize);
            self.incoming = Some((frame, buffer.ok_or(TOO_MANY_BYTES)?));
        }
        if let Some((RequestFrame { request: Request::Write { len, .. }, .. }, buffer)) = &mut self.incoming {
            // SAFETY: the buffer is ours alone, initialized, and was taken for that many bytes.
            let target = unsafe { std::slice::from_raw_parts_mut(buffer.as_mut_ptr(), *len as usize) };
            if !connection.payload(target) {
                return Ok(None);
            }
        }
        Ok(self.incoming.take().map(|(frame, buffer)| (frame, Some(buffer))))
    }

    /// Expands a write that came as a map of cleared sectors into a buffer with its bytes.
    fn expand(&mut self, map: &ClearedMap) -> Result<Buffer, ConnectionEnd> {
        let len = map.bytes() as usize;
        let mut buffer = self.session.buffers().take(len).ok_or(TOO_MANY_BYTES)?;
        // SAFETY: the buffer is ours alone, initialized, and was taken for that many bytes.
        map.expand(unsafe { std::slice::from_raw_parts_mut(buffer.as_mut_ptr(), len) });
        Ok(buffer)
    }

    /// Adds a request to the batch for the replica, or answers it with `EINVAL` if it is out of range.
    fn admit(&mut self, frame: RequestFrame, buffer: Option<Buffer>) -> Result<(), ConnectionEnd> {
        let RequestFrame { view, id, request, .. } = frame;
        if self.writer.pending.contains_key(&id) {
            return Err(ConnectionEnd::Protocol("an id is in use twice"));
        }
        if !self.session.replica().copy().covers(view, &request) {
            let buffers = self.session.buffers();
            give_back(buffers, buffer);
            self.writer.reply(buffers, id, Reply::Failed(libc::EINVAL));
            return self.writer.check();
        }
        self.writer.expect_reply(id, &request, buffer);
        self.batch.push((view, id, request));
        Ok(())
    }

    /// Returns true if another request may be accepted. Borrows more memory if that helps.
    fn has_room(&mut self) -> bool {
        while self.is_full() && self.requests() < REQUESTS_MAX && self.writer.grant.grow() {
            // Two steps make room for a huge page of buffers.
            self.writer.grant.grow();
            self.session.buffers().set_bytes_max(self.writer.grant.bytes());
        }
        !self.is_full()
    }

    /// Returns true if the limit of requests or of memory is reached.
    fn is_full(&self) -> bool {
        let used = self.writer.bytes_pending + self.writer.connection.outbound_bytes();
        self.requests() >= REQUESTS_MAX || used + PAYLOAD_BYTES_MAX as usize > self.writer.grant.bytes()
    }

    /// The number of requests that are unanswered, or answered early but not done.
    fn requests(&self) -> usize {
        self.writer.pending.len().max(self.session.in_flight())
    }

    fn sleep(&mut self) -> io::Result<()> {
        let mut wanted = epoll::EventFlags::empty();
        wanted.set(epoll::EventFlags::IN, !self.writer.closing && !self.is_full());
        wanted.set(epoll::EventFlags::OUT, self.writer.connection.outbound_bytes() > 0);
        self.watch(wanted)?;
        let timeout = if self.session.in_flight() == 0 {
            None
        } else if self.is_disk_awaited() {
            self.session.wait(&[self.epoll.as_fd()])?;
            Some(&AT_ONCE)
        } else {
            Some(&RESULT_DELAY_MAX)
        };
        self.ready.clear();
        match epoll::wait(&self.epoll, rustix::buffer::spare_capacity(&mut self.ready), timeout) {
            Ok(_) | Err(rustix::io::Errno::INTR) => {}
            Err(error) => return Err(error.into()),
        }
        self.readable |= self.ready.iter().any(|event| event.data.u64() == SOCKET);
        Ok(())
    }

    /// Whether anything waits for the operations in flight. Nothing may if they are all answered already.
    fn is_disk_awaited(&self) -> bool {
        !self.writer.pending.is_empty() || self.is_full() || self.session.replica().copy().replica().waits_for_disk()
    }

    /// Sets the events for which the socket is watched. With none, it leaves the epoll set, which would otherwise still
    /// report errors.
    fn watch(&mut self, wanted: epoll::EventFlags) -> io::Result<()> {
        if wanted == self.interest {
            return Ok(());
        }
        let data = epoll::EventData::new_u64(SOCKET);
        let socket = self.writer.connection.as_fd();
        match (self.interest.is_empty(), wanted.is_empty()) {
            (true, _) => epoll::add(&self.epoll, socket, data, wanted)?,
            (_, true) => epoll::delete(&self.epoll, socket)?,
            _ => epoll::modify(&self.epoll, socket, data, wanted)?,
        }
        self.interest = wanted;
        Ok(())
    }

    /// Waits for the disk, and leaves the replica. The lease ends last, so that a thread which waits to close the copy
    /// finds nothing in use.
    fn leave(self) {
        let WriterConnection { mut writer, mut session, events, lease, id, .. } = self;
        session.close(&mut writer, &events);
        session.end(&mut writer);
        writer.connection.close();
        lease.replica().leave(id);
        drop(lease);
    }
}

/// The link to a writer on another node: its socket, and its unanswered requests.
struct RemoteWriter {
    connection: Connection,
    version: ProtocolVersion,
    is_welcome: bool,
    /// Requests that are not answered.
    pending: FxHashMap<u64, Pending>,
    /// The memory of the requests that are unanswered, or answered early but not done.
    bytes_pending: usize,
    /// The bytes that requests and replies may take.
    grant: Grant,
    /// True once the copy is being closed. The received requests are finished, and no others accepted.
    closing: bool,
    refused: Option<Refusal>,
    /// The first reply that could not be sent.
    failure: Option<ConnectionEnd>,
    frame: Vec<u8>,
}

/// A request that has not been answered.
struct Pending {
    /// The request's share of [`RemoteWriter::bytes_pending`].
    bytes: usize,
    /// Set while the disk is busy with the request.
    flight: Option<FlightId>,
    /// The length of a read, or 0.
    read: usize,
    /// The payload of a write, or the data that was read.
    buffer: Option<Buffer>,
}

/// What the link keeps for a request while the disk is busy with it. By its end the writer may have been answered, and
/// have reused the id.
struct Loan {
    id: u64,
    bytes: usize,
}

impl RemoteWriter {
    fn new(connection: Connection, version: ProtocolVersion, grant: Grant) -> RemoteWriter {
        RemoteWriter {
            connection,
            version,
            is_welcome: false,
            pending: FxHashMap::default(),
            bytes_pending: 0,
            grant,
            closing: false,
            refused: None,
            failure: None,
            frame: Vec::new(),
        }
    }

    /// Fails if a reply could not be sent since the last call.
    fn check(&mut self) -> Result<(), ConnectionEnd> {
        match self.failure.take() {
            Some(failure) => Err(failure),
            None => Ok(()),
        }
    }

    fn expect_reply(&mut self, id: u64, request: &Request, buffer: Option<Buffer>) {
        let (bytes, read) = match request {
            Request::Write { len, .. } => (buffer_bytes(*len as usize), 0),
            Request::Read { len, .. } => (buffer_bytes(*len as usize), *len as usize),
            Request::Digest { len, .. }
            | Request::Save { len, .. }
            | Request::Recall { len, .. }
            | Request::Prove { len, .. }
            | Request::Lose { len, .. } => (buffer_bytes(*len as usize), 0),
            Request::Extents { .. } => (ExtentList::EXTENTS_MAX * size_of::<StoredExtent>(), 0),
            Request::Rows { count, .. } => (*count as usize * 8, 0),
            Request::Settle { regions, .. } => (regions.len() * 12, 0),
            _ => (0, 0),
        };
        self.bytes_pending += bytes;
        self.pending.insert(id, Pending { bytes, flight: None, read, buffer });
    }

    fn answer(&mut self, answer: &Answer) {
        self.frame.clear();
        match answer.encode(&mut self.frame) {
            Ok(()) => self.connection.queue(&self.frame, &[]),
            Err(error) => _ = self.failure.get_or_insert(error.into()),
        }
    }

    /// Queues a reply, and the bytes that were read for it.
    fn send_reply(&mut self, id: u64, reply: Reply, read: usize, buffer: Option<&Buffer>) -> Result<(), ConnectionEnd> {
        let has_bytes = matches!(reply, Reply::Data | Reply::Cleared);
        let data = match buffer {
            // SAFETY: the read has filled that many bytes, and nobody writes to them.
            Some(buffer) if has_bytes => unsafe { std::slice::from_raw_parts(buffer.as_ptr(), read) },
            None if has_bytes => return Err(ConnectionEnd::Protocol("there are no bytes for a read")),
            _ => &[],
        };
        let is_short = reply == Reply::Cleared && self.version >= ProtocolVersion::V8;
        let cleared = if is_short { ClearedMap::of(data) } else { None };
        self.frame.clear();
        ReplyFrame { id, reply, cleared }.encode(read as u32, &mut self.frame)?;
        self.connection.queue(&self.frame, if cleared.is_some() { &[] } else { data });
        Ok(())
    }
}

impl WriterLink for RemoteWriter {
    type Loan = Loan;

    fn welcome(&mut self, welcome: Welcome) {
        self.is_welcome = true;
        self.answer(&Answer::Welcome { version: self.version, welcome });
    }

    fn refuse(&mut self, refusal: Refusal) {
        if !self.is_welcome {
            self.answer(&Answer::Refused(Denied::from(refusal).refusal()));
        }
        self.refused = Some(refusal);
    }

    fn reply(&mut self, buffers: &mut BufferPool, id: u64, reply: Reply) {
        let mut read = 0;
        let mut buffer = None;
        if let Some(pending) = self.pending.remove(&id) {
            read = pending.read;
            buffer = pending.buffer;
            // Otherwise the disk still uses the memory.
            if pending.flight.is_none() {
                self.bytes_pending -= pending.bytes;
            }
        }
        let reply = match reply {
            // The protocol has room for error numbers only.
            Reply::Failed(errno) if !(1..=ERRNO_MAX).contains(&errno) => Reply::Failed(libc::EIO),
            reply => reply,
        };
        if let Err(error) = self.send_reply(id, reply, read, buffer.as_ref()) {
            self.failure.get_or_insert(error);
        }
        give_back(buffers, buffer);
    }

    fn forget(&mut self, buffers: &mut BufferPool, id: u64) {
        if let Some(pending) = self.pending.get_mut(&id) {
            give_back(buffers, pending.buffer.take());
        }
    }

    fn lend(&mut self, _: &mut BufferPool, id: u64, flight: FlightId, _: &Request) -> Option<(Loan, DiskMemory)> {
        let mut bytes = 0;
        let mut buffer = None;
        if let Some(pending) = self.pending.get_mut(&id) {
            pending.flight = Some(flight);
            bytes = pending.bytes;
            buffer = pending.buffer.take();
        }
        let memory = match buffer {
            Some(buffer) => DiskMemory::owned(buffer),
            None => DiskMemory::none(),
        };
        Some((Loan { id, bytes }, memory))
    }

    fn take_back(&mut self, buffers: &mut BufferPool, flight: FlightId, loan: Loan, buffer: Option<Buffer>) {
        match self.pending.get_mut(&loan.id).filter(|pending| pending.flight == Some(flight)) {
            Some(pending) => {
                pending.flight = None;
                if pending.read > 0 {
                    pending.buffer = buffer;
                    return;
                }
            }
            // It was answered before it was done.
            None => self.bytes_pending -= loan.bytes,
        }
        give_back(buffers, buffer);
    }

    fn close(&mut self) {
        self.closing = true;
    }

    fn free_memory(&mut self, buffers: &mut BufferPool) {
        if self.pending.is_empty() && self.bytes_pending == 0 && self.connection.outbound_bytes() == 0 {
            self.grant.shrink();
            buffers.set_bytes_max(self.grant.bytes());
        }
    }
}

fn give_back(buffers: &mut BufferPool, buffer: Option<Buffer>) {
    if let Some(buffer) = buffer {
        buffers.give(buffer);
    }
}
const TOO_MANY_BYTES: ConnectionEnd = ConnectionEnd::Protocol("more bytes than there may be in flight");

/// The epoll tokens of the event queue and of the socket.
const EVENTS: u64 = 0;
const SOCKET: u64 = 1;
const AT_ONCE: Timespec = Timespec { tv_sec: 0, tv_nsec: 0 };
/// How long the result of an answered write may lie unseen. It is longer than the kernel's tick, so that no timer of the
/// processor has to be set for it.
const RESULT_DELAY_MAX: Timespec = Timespec { tv_sec: 0, tv_nsec: 10_000_000 };
/// Operations of a connection's engine that are in flight at once.
const DEPTH: usize = 128;
const REQUESTS_MAX: usize = 64;
const BATCH_MAX: usize = 64;
const ERRNO_MAX: i32 = 4095;
const _: () = assert!(PAYLOAD_BYTES_MAX as usize <= BUFFER_BYTES_MAX, "a payload fits into one buffer");
const _: () = assert!(2 * BUFFER_BYTES_MAX <= OWN_BYTES, "a connection goes on with what is its own");

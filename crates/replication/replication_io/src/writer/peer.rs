//! A channel's connection with a member on another node.

use std::io;
use std::os::fd::{AsFd, OwnedFd};

use rustc_hash::FxHashMap;
use rustix::event::epoll;

use super::memory::{Memory, Outgoing, WriteData};
use crate::transport::{Connection, TransportError};
use crate::wire::{ClearedMap, ProtocolVersion, ReplyFrame, RequestFrame, Role, WireError};
use replication::message::{Reply, Request};
use replication::writer::Payload;

/// A channel's connection with a member on another node.
#[derive(Default)]
pub(super) struct PeerConnection {
    /// The number of the session to which the connection belongs.
    pub(super) session: u64,
    connection: Option<Box<Connection>>,
    interest: epoll::EventFlags,
    /// True if the socket may have more bytes to receive.
    readable: bool,
    /// The destination and the length of each read in flight, by id. [`Payload::None`] after a read was abandoned.
    reads: FxHashMap<u64, (Payload, u32)>,
    /// How many requests the member has not answered.
    unanswered: usize,
    /// Requests that came before the connection.
    early: Vec<Outgoing>,
    frame: Vec<u8>,
}

/// The reason why a connection cannot be used any more. Each of these errors ends the session.
#[derive(Debug, thiserror::Error)]
pub(super) enum PeerError {
    #[error(transparent)]
    Transport(#[from] TransportError),
    #[error("a request or reply breaks the protocol: {0}")]
    Wire(#[from] WireError),
    #[error("the replica breaks the protocol: {0}")]
    Protocol(&'static str),
    #[error("the bytes of a request are gone")]
    NoBytes,
    #[error("the socket cannot be watched: {0}")]
    Watch(#[from] io::Error),
}

impl PeerConnection {
    /// Adopts the connection of a session, and sends the requests that came before it.
    pub(super) fn connected(
        &mut self,
        session: u64,
        connection: Box<Connection>,
        memory: &mut Memory,
    ) -> Result<(), PeerError> {
        if self.connection.is_some() {
            // The queue that had the channel before had asked for one, too.
            connection.close();
            return Ok(());
        }
        self.session = session;
        self.connection = Some(connection);
        // What came with the handshake is in memory, and epoll does not report it.
        self.readable = true;
        for outgoing in std::mem::take(&mut self.early) {
            self.send(outgoing, memory)?;
        }
        Ok(())
    }

    /// Whether this error comes from a replica that has closed the connection on purpose. The session must end now.
    pub(super) fn is_goodbye(&mut self, error: &PeerError) -> bool {
        let Some(connection) = &mut self.connection else { return false };
        if !matches!(error, PeerError::Transport(TransportError::Closed { .. })) {
            return false;
        }
        connection.has_goodbye()
    }

    /// Ends the session.
    pub(super) fn disconnect(&mut self) {
        if let Some(connection) = self.connection.take() {
            // Closing the socket takes it out of the epoll set.
            connection.close();
        }
        self.interest = epoll::EventFlags::empty();
        self.reads.clear();
        self.unanswered = 0;
        self.early.clear();
    }

    /// Queues a request, or keeps it until the connection exists.
    pub(super) fn send(&mut self, outgoing: Outgoing, memory: &mut Memory) -> Result<(), PeerError> {
        let Some(connection) = &mut self.connection else {
            self.early.push(outgoing);
            return Ok(());
        };
        let Outgoing { id, view, mut request, payload, .. } = outgoing;
        if let Request::Accept(accepted) = &mut request
            && connection.newest_version() < ProtocolVersion::V5
        {
            // Such a replica refuses a view with fields that it does not know.
            accepted.upkeep = Default::default();
            accepted.signature = Default::default();
        }
        let data = match request {
            Request::Write { len, .. } => Some(memory.source(payload, len as usize).ok_or(PeerError::NoBytes)?),
            Request::Read { len, .. } => {
                self.reads.insert(id, (payload, len));
                None
            }
            _ => None,
        };
        let bytes = match (&data, &request) {
            // SAFETY: the memory has that many bytes, and stays unchanged until the request has been answered.
            (Some(WriteData::Here(segment)), _) => unsafe { std::slice::from_raw_parts(segment.base, segment.len) },
            (Some(WriteData::Kept(bytes, skip)), Request::Write { len, .. }) => &bytes[*skip..*skip + *len as usize],
            _ => &[],
        };
        let cleared = match request {
            Request::Write { layer: Some(_), .. } if connection.newest_version() >= ProtocolVersion::V8 => {
                ClearedMap::of(bytes)
            }
            _ => None,
        };
        self.unanswered += 1;
        self.frame.clear();
        RequestFrame { view, id, request, cleared }.encode(&mut self.frame)?;
        connection.queue(&self.frame, if cleared.is_some() { &[] } else { bytes });
        Ok(())
    }

    /// Drops the bytes of a read that have yet to come. Some may have been moved to the read's memory already.
    pub(super) fn abandon(&mut self, id: u64) {
        if let Some((payload, _)) = self.reads.get_mut(&id) {
            *payload = Payload::None;
        }
        for outgoing in self.early.iter_mut().filter(|outgoing| outgoing.id == id) {
            outgoing.payload = Payload::None;
        }
    }

    /// Sends as much of the queued requests as the socket accepts.
    pub(super) fn send_queued(&mut self) -> Result<(), PeerError> {
        if let Some(connection) = &mut self.connection
            && connection.outbound_bytes() > 0
        {
            connection.send()?;
        }
        Ok(())
    }

    /// Whether the member owes an answer.
    pub(super) fn is_awaited(&self) -> bool {
        self.unanswered > 0
    }

    /// Notes that the socket is readable.
    pub(super) fn readable(&mut self) {
        self.readable = true;
    }

    /// Appends all replies that have arrived to `replies`, even those that came before an error.
    pub(super) fn receive(&mut self, memory: &mut Memory, replies: &mut Vec<(u64, Reply)>) -> Result<(), PeerError> {
        // All complete replies were taken when the socket was last read.
        if !self.readable {
            return Ok(());
        }
        loop {
            if let Some(reply) = self.next_reply(memory)? {
                self.unanswered = self.unanswered.saturating_sub(1);
                replies.push(reply);
                continue;
            }
            if !self.readable {
                return Ok(());
            }
            let Some(connection) = &mut self.connection else { return Ok(()) };
            let came = connection.receive()?;
            self.readable = !connection.is_drained();
            if !came {
                return Ok(());
            }
        }
    }

    /// Watches the socket for replies, and for room if requests are queued.
    pub(super) fn watch(&mut self, epoll: &OwnedFd, number: u64) -> io::Result<()> {
        let Some(connection) = &self.connection else { return Ok(()) };
        let mut wanted = epoll::EventFlags::IN;
        wanted.set(epoll::EventFlags::OUT, connection.outbound_bytes() > 0);
        if wanted == self.interest {
            return Ok(());
        }
        let data = epoll::EventData::new_u64(number);
        if self.interest.is_empty() {
            epoll::add(epoll, connection.as_fd(), data, wanted)?;
        } else {
            epoll::modify(epoll, connection.as_fd(), data, wanted)?;
        }
        self.interest = wanted;
        Ok(())
    }

    fn next_reply(&mut self, memory: &mut Memory) -> Result<Option<(u64, Reply)>, PeerError> {
        let Some(connection) = &mut self.connection else { return Ok(None) };
        let Some(header) = connection.header()? else { return Ok(None) };
        header.expect(Role::Reply)?;
        let frame = if header.is_payload() {
            let frame = ReplyFrame::decode(&header, &[])?;
            let (payload, len) =
                *self.reads.get(&frame.id).ok_or(PeerError::Protocol("bytes that were not asked for"))?;
            if header.body_bytes() != len {
                return Err(PeerError::Protocol("another number of bytes than was asked for"));
            }
            let is_whole = if payload == Payload::None {
                connection.skip_payload()
            } else {
                let target = memory.target(payload, len as usize).ok_or(PeerError::NoBytes)?;
                // SAFETY: the memory has room for that many bytes, and no other member uses it: a read is with one
                // member at a time, and is repeated only after its session has ended or it was abandoned.
                unsafe { connection.payload_raw(target) }
            };
            if !is_whole {
                return Ok(None);
            }
            frame
        } else {
            let Some(body) = connection.body() else { return Ok(None) };
            ReplyFrame::decode(&header, &body)?
        };
        if let Some((payload, len)) = self.reads.remove(&frame.id) {
            match (&frame.reply, payload) {
                (Reply::Zeros, Payload::Guest { .. } | Payload::Copy(_)) => {
                    let target = memory.target(payload, len as usize).ok_or(PeerError::NoBytes)?;
                    // SAFETY: as above.
                    unsafe { target.base.write_bytes(0, target.len) };
                }
                (Reply::Cleared, Payload::Guest { .. } | Payload::Copy(_)) => {
                    let Some(map) = frame.cleared.filter(|map| map.bytes() == len) else {
                        return Err(PeerError::Protocol("another number of bytes than was asked for"));
                    };
                    let target = memory.target(payload, len as usize).ok_or(PeerError::NoBytes)?;
                    let mut bytes = vec![0; target.len];
                    map.expand(&mut bytes);
                    // SAFETY: as above.
                    unsafe { target.base.copy_from_nonoverlapping(bytes.as_ptr(), target.len) };
                }
                (Reply::Zeros | Reply::Cleared | Reply::Data | Reply::Failed(_) | Reply::Superseded(_), _) => {}
                _ => return Err(PeerError::Protocol("a read is answered without its bytes")),
            }
        }
        Ok(Some((frame.id, frame.reply)))
    }
}

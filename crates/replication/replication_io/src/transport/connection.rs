//! A connection that exchanges frames.
//!
//! Its owner calls [`header`](Connection::header) before it waits for the socket for the first time, since
//! bytes may have come with the handshake, and whenever [`receive`](Connection::receive) has got new ones. A
//! header stays until the owner takes its body: by [`body`](Connection::body), or for sectors by
//! [`payload`](Connection::payload) or [`skip_payload`](Connection::skip_payload), which continue where they
//! stopped. An owner without room for a body leaves it, and does not wait for the socket to be readable
//! meanwhile. The buffers at both ends then fill up, and the peer has to wait.

use std::fmt;
use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::Arc;
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec};

use super::TransportError;
use super::link::{Fault, TlsStream};
use crate::wire::{FrameHeader, HEADER_BYTES, LAYER_BYTES, ProtocolVersion};
use block_io::segments::Segment;
use tls::error::Peer;
use tls::{ALPN_5, Credential, Established, PeerNames, TlsError};

/// A non-blocking TLS connection that sends and receives frames. It belongs to one thread.
pub struct Connection {
    link: TlsStream,
    names: PeerNames,
    credential: Arc<Credential>,
    exporter: [u8; 32],
    newest_version: ProtocolVersion,
    peer: Peer,
    /// The first `head_bytes` bytes of the next header, and of the layer behind it.
    head: [u8; HEADER_BYTES],
    layer: [u8; LAYER_BYTES],
    head_bytes: usize,
    header: Option<FrameHeader>,
    /// The first bytes of a body that is not sectors.
    body: Vec<u8>,
    /// How many bytes of a payload were taken.
    payload_bytes: usize,
}

impl Connection {
    /// Takes over a connection after its handshake, and makes its socket non-blocking.
    pub fn new(established: Established) -> io::Result<Connection> {
        let Established { stream, connection, peer: names, credential, exporter } = established;
        let speaks_5 = connection.alpn_protocol() == Some(ALPN_5);
        let newest_version = if speaks_5 { ProtocolVersion::newest_spoken() } else { ProtocolVersion::V4 };
        let link = TlsStream::new(stream, connection)?;
        let peer = Peer { node: names.iter().next().map(str::to_owned), address: link.socket().peer_addr().ok() };
        Ok(Connection {
            link,
            names,
            credential,
            exporter,
            newest_version,
            peer,
            head: [0; HEADER_BYTES],
            layer: [0; LAYER_BYTES],
            head_bytes: 0,
            header: None,
            body: Vec::new(),
            payload_bytes: 0,
        })
    }

    /// The node at the other end, by its certificate.
    pub fn peer(&self) -> &PeerNames {
        &self.names
    }

    /// The peer's address.
    pub fn address(&self) -> Option<SocketAddr> {
        self.peer.address
    }

    /// The peer's certificate.
    pub fn credential(&self) -> &Arc<Credential> {
        &self.credential
    }

    /// A secret that only the two ends of this connection know (RFC 8446 §7.5).
    pub fn exporter(&self) -> &[u8; 32] {
        &self.exporter
    }

    /// The newest version of the protocol that the peer may speak. The handshake tells it, before there is a frame.
    pub fn newest_version(&self) -> ProtocolVersion {
        self.newest_version
    }

    /// Records the protocol version on which the opening has agreed.
    pub(super) fn settle_version(&mut self, version: ProtocolVersion) {
        self.newest_version = version;
    }

    /// Queues a frame and its payload, which may be empty, for the next [`send`](Self::send). The owner has to
    /// limit how much it queues.
    pub fn queue(&mut self, frame: &[u8], payload: &[u8]) {
        self.link.queue(frame, payload);
    }

    /// Sends as much as the socket accepts now. Returns true when nothing is left.
    ///
    /// After an error, earlier frames of the peer can still be received, and may contain the reason.
    pub fn send(&mut self) -> Result<bool, TransportError> {
        self.link.send().map_err(|fault| self.error(fault))
    }

    /// Bytes that are queued and not sent, including the overhead of TLS. Zero only if
    /// [`send`](Self::send) has nothing to do.
    pub fn outbound_bytes(&self) -> usize {
        self.link.outbound_bytes()
    }

    /// Receives what the socket has now, at most 256 KiB. Returns false if it has nothing.
    ///
    /// The owner must take all complete frames first, or they would be lost if the peer has closed the connection. That
    /// end is reported as [`TransportError::Closed`].
    pub fn receive(&mut self) -> Result<bool, TransportError> {
        self.link.receive().map_err(|fault| self.error(fault))
    }

    /// Whether the last [`receive`](Self::receive) has emptied the socket. There is nothing to receive until the socket
    /// is readable again.
    pub fn is_drained(&self) -> bool {
        self.link.is_drained()
    }

    /// Returns the header of the next frame once it is complete, and the same one again until the frame is taken.
    ///
    /// Fails if no more frames will come.
    pub fn header(&mut self) -> Result<Option<FrameHeader>, TransportError> {
        if self.header.is_none() {
            self.head_bytes += self.link.pull(&mut self.head[self.head_bytes.min(HEADER_BYTES)..]);
            if self.head_bytes < HEADER_BYTES {
                return self.link.check().map(|()| None).map_err(|fault| self.error(fault));
            }
            let parsed = FrameHeader::parse(&self.head);
            let mut header = parsed.map_err(|source| TransportError::Frame { peer: self.peer.clone(), source })?;
            if header.has_layer() {
                self.head_bytes += self.link.pull(&mut self.layer[self.head_bytes - HEADER_BYTES..]);
                if self.head_bytes < HEADER_BYTES + LAYER_BYTES {
                    return self.link.check().map(|()| None).map_err(|fault| self.error(fault));
                }
                header = header.with_layer(self.layer);
            }
            self.header = Some(header);
        }
        Ok(self.header)
    }

    /// Takes the body of the present frame, once it is complete.
    ///
    /// If the connection ends within the body, the next [`receive`](Self::receive) reports that. The socket is readable
    /// then.
    ///
    /// # Panics
    ///
    /// For a frame with payload.
    pub fn body(&mut self) -> Option<Vec<u8>> {
        let header = self.header?;
        assert!(!header.is_payload(), "sectors go where they are needed, not to a body");
        let len = header.body_bytes() as usize;
        while self.body.len() < len {
            // Memory grows with the bytes that have come, not with the announced length.
            let there = self.body.len();
            self.body.resize(len.min(there + BODY_STEP_BYTES), 0);
            let moved = self.link.pull(&mut self.body[there..]);
            let is_filled = there + moved == self.body.len();
            self.body.truncate(there + moved);
            if !is_filled {
                return None;
            }
        }
        self.taken();
        Some(std::mem::take(&mut self.body))
    }

    /// Moves the payload of the present frame to `target`, as far as it has come; true once it is complete and the
    /// frame is taken. All calls for one frame need the same `target`, with the length in the header.
    ///
    /// The end of the connection is reported as for [`body`](Self::body).
    ///
    /// # Panics
    ///
    /// If the present frame does not have a payload of that length.
    pub fn payload(&mut self, target: &mut [u8]) -> bool {
        // SAFETY: the memory is borrowed for writing.
        unsafe { self.payload_raw(Segment::new(target.as_mut_ptr(), target.len())) }
    }

    /// Does what [`payload`](Self::payload) does, with memory that a guest may change meanwhile.
    ///
    /// # Safety
    ///
    /// `target` must be writable.
    pub unsafe fn payload_raw(&mut self, target: Segment) -> bool {
        let announced = self.header.filter(FrameHeader::is_payload).map(|header| header.body_bytes() as usize);
        assert_eq!(announced, Some(target.len), "a payload goes to as many bytes as it has");
        let rest = Segment::new(target.base.wrapping_add(self.payload_bytes), target.len - self.payload_bytes);
        // SAFETY: that is a part of the caller's memory.
        self.payload_bytes += unsafe { self.link.pull_raw(rest) };
        let is_whole = self.payload_bytes == target.len;
        if is_whole {
            self.taken();
        }
        is_whole
    }

    /// Drops the payload of the present frame, as far as it has come. Returns true once the frame is taken.
    ///
    /// # Panics
    ///
    /// If the present frame has no payload.
    pub fn skip_payload(&mut self) -> bool {
        let announced = self.header.filter(FrameHeader::is_payload).map(|header| header.body_bytes() as usize);
        let len = announced.expect("only a payload is skipped");
        let mut nowhere = [0; BODY_STEP_BYTES];
        while self.payload_bytes < len {
            let step = BODY_STEP_BYTES.min(len - self.payload_bytes);
            let moved = self.link.pull(&mut nowhere[..step]);
            self.payload_bytes += moved;
            if moved < step {
                return false;
            }
        }
        self.taken();
        true
    }

    /// After an error, tells whether the peer has closed the connection on purpose, as a process does that is stopped in
    /// order. This drops all frames that have not been taken.
    pub fn has_goodbye(&mut self) -> bool {
        self.link.drain_for_goodbye()
    }

    /// Sends what the socket takes now of what is queued, and closes the connection.
    pub fn close(self) {
        self.link.close();
    }

    /// Sends all that is queued, and closes the connection.
    pub fn close_gracefully(mut self) {
        self.send_rest();
        self.close();
    }

    /// Sends all that is queued, before the connection is closed. Waits at most [`CLOSE_TIMEOUT`] for a peer that does
    /// not read.
    pub fn send_rest(&mut self) {
        let deadline = Instant::now() + CLOSE_TIMEOUT;
        while let Ok(false) = self.send() {
            if !self.wait_until(PollFlags::OUT, deadline) {
                return;
            }
        }
    }

    /// Sleeps until the socket is ready; false if the deadline comes first.
    pub fn wait_until(&self, wanted: PollFlags, deadline: Instant) -> bool {
        let left = deadline.saturating_duration_since(Instant::now());
        let timeout = Timespec { tv_sec: left.as_secs() as i64, tv_nsec: left.subsec_nanos().into() };
        !left.is_zero() && !matches!(rustix::event::poll(&mut [PollFd::new(self, wanted)], Some(&timeout)), Ok(0))
    }

    fn taken(&mut self) {
        self.header = None;
        self.head_bytes = 0;
        self.payload_bytes = 0;
    }

    fn error(&self, fault: Fault) -> TransportError {
        let peer = self.peer.clone();
        match fault {
            Fault::Closed => TransportError::Closed { peer },
            Fault::Network(source) => TransportError::Network { peer, source },
            Fault::Tls(error) => TransportError::Tls(TlsError::after(peer, error)),
        }
    }
}

impl AsFd for Connection {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.link.socket().as_fd()
    }
}

impl fmt::Debug for Connection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Connection").field("peer", &self.peer).finish_non_exhaustive()
    }
}

const BODY_STEP_BYTES: usize = 16 * 1024;
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

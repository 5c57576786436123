//! A socket with its TLS, as two streams of bytes that never block.
//!
//! **Out.** Small pieces are gathered, and become one TLS record when there is no room for the next or when it
//! is time to send; large ones are encrypted from where they are. Records wait in the TLS library, in one
//! buffer each, and go to the kernel many at a time.
//!
//! **In.** One system call reads as much as the kernel has, up to [`INBOUND_BYTES`]. A record is decrypted when its
//! bytes are needed. So at most that much and one record are kept, however slow the owner is.
//!
//! The end of the connection or an error is reported after everything that came before it was taken. It makes the
//! socket readable, which wakes an owner that waits for bytes.

use std::io::{self, BufRead, IoSlice, Read, Write};
use std::net::{Shutdown, TcpStream};

use block_io::segments::Segment;

/// A TLS connection on a non-blocking socket, as an outgoing and an incoming stream of bytes.
pub(super) struct TlsStream {
    socket: TcpStream,
    tls: Box<rustls::Connection>,
    inbound: Inbound,
    /// Plain bytes that are not in a record yet: at most [`RECORD_BYTES`].
    gathered: Vec<u8>,
    /// Bytes in records that are not sent yet.
    sealed_bytes: usize,
    /// True if the last read has emptied the socket.
    drained: bool,
    /// True once no more bytes will come.
    ended: bool,
    /// True once the peer's close_notify has come.
    has_goodbye: bool,
    fault: Option<Fault>,
}

/// The error that has ended the connection.
#[derive(Debug)]
pub(super) enum Fault {
    /// The peer has ended the connection.
    Closed,
    /// The network failed.
    Network(io::Error),
    /// The peer has violated TLS or sent an alert.
    Tls(rustls::Error),
}

impl TlsStream {
    /// Wraps a connection after its handshake, and makes the socket non-blocking.
    pub(super) fn new(socket: TcpStream, mut connection: rustls::Connection) -> io::Result<TlsStream> {
        // The owner limits how much it queues.
        connection.set_buffer_limit(None);
        socket.set_nonblocking(true)?;
        socket.set_nodelay(true)?;
        let gathered = Vec::with_capacity(RECORD_BYTES);
        Ok(TlsStream {
            socket,
            tls: Box::new(connection),
            inbound: Inbound::new(),
            gathered,
            sealed_bytes: 0,
            drained: false,
            ended: false,
            has_goodbye: false,
            fault: None,
        })
    }

    pub(super) fn socket(&self) -> &TcpStream {
        &self.socket
    }

    /// Queues `frame` and `payload`, in one record if one can hold them.
    pub(super) fn queue(&mut self, frame: &[u8], payload: &[u8]) {
        let len = frame.len() + payload.len();
        let total = self.gathered.len() + len;
        if total > RECORD_BYTES && len > RECORD_BYTES {
            let left_over = total % RECORD_BYTES;
            let payload_whole = payload.len().saturating_sub(left_over);
            let frame_whole = frame.len() - left_over.saturating_sub(payload.len());
            let whole = [&self.gathered[..], &frame[..frame_whole], &payload[..payload_whole]];
            self.sealed_bytes += seal(&mut self.tls, whole);
            self.gathered.clear();
            self.gathered.extend_from_slice(&frame[frame_whole..]);
            self.gathered.extend_from_slice(&payload[payload_whole..]);
        } else {
            if total > RECORD_BYTES {
                self.seal_gathered();
            }
            self.gathered.extend_from_slice(frame);
            self.gathered.extend_from_slice(payload);
        }
    }

    /// Bytes that are queued and not sent, including the overhead of TLS.
    pub(super) fn outbound_bytes(&self) -> usize {
        // TLS sends messages of its own, such as the answer to a key update, without counting them here. So the count
        // may be zero while a little is left.
        let unsent = usize::from(self.tls.wants_write());
        self.gathered.len() + self.sealed_bytes.max(unsent)
    }

    /// Sends what the socket takes; true when nothing is left.
    pub(super) fn send(&mut self) -> Result<bool, Fault> {
        self.seal_gathered();
        while self.tls.wants_write() {
            match self.tls.write_tls(&mut &self.socket) {
                Ok(0) => return Err(Fault::Closed),
                Ok(sent) => self.sealed_bytes = self.sealed_bytes.saturating_sub(sent),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(false),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error.into()),
            }
        }
        // Messages of TLS itself were not counted.
        self.sealed_bytes = 0;
        Ok(true)
    }

    /// Sends what is queued and a close_notify, as far as the socket takes them now.
    pub(super) fn close(mut self) {
        self.seal_gathered();
        self.tls.send_close_notify();
        // Without close_notify the peer sees the end of the connection, too.
        let _ = self.send();
    }

    /// Receives what the socket has, as far as there is room; false if it has nothing.
    pub(super) fn receive(&mut self) -> Result<bool, Fault> {
        if let Some(fault) = self.fault.take() {
            return Err(fault);
        }
        if self.ended {
            return Err(Fault::Closed);
        }
        let room = self.inbound.room();
        if room.is_empty() {
            return Ok(false);
        }
        let room_bytes = room.len();
        self.drained = false;
        let received = loop {
            match (&self.socket).read(room) {
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                received => break received,
            }
        };
        match received {
            Ok(0) => {
                self.ended = true;
                if self.inbound.filled().is_empty() { Err(Fault::Closed) } else { Ok(true) }
            }
            Ok(count) => {
                self.inbound.end += count;
                self.drained = count < room_bytes;
                Ok(true)
            }
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                self.drained = true;
                Ok(false)
            }
            Err(error) => {
                self.ended = true;
                Err(error.into())
            }
        }
    }

    /// Whether the last [`receive`](Self::receive) has emptied the socket.
    pub(super) fn is_drained(&self) -> bool {
        self.drained
    }

    /// Moves received bytes to `target` until it is full or none are left; returns how many.
    pub(super) fn pull(&mut self, target: &mut [u8]) -> usize {
        // SAFETY: the memory is borrowed for writing.
        unsafe { self.pull_raw(Segment::new(target.as_mut_ptr(), target.len())) }
    }

    /// Does what [`pull`](Self::pull) does, with memory that a guest may change meanwhile.
    ///
    /// # Safety
    ///
    /// `target` must be writable.
    pub(super) unsafe fn pull_raw(&mut self, target: Segment) -> usize {
        let mut moved = 0;
        while moved < target.len {
            let mut reader = self.tls.reader();
            // An error means that there are no bytes now or none any more, which `check` tells apart.
            let plain = reader.fill_buf().unwrap_or_default();
            let count = plain.len().min(target.len - moved);
            // SAFETY: the target has room for `count` more bytes, and is not memory of the TLS library.
            unsafe { target.base.add(moved).copy_from_nonoverlapping(plain.as_ptr(), count) };
            reader.consume(count);
            moved += count;
            if count == 0 && !self.decrypt_more() {
                break;
            }
        }
        moved
    }

    /// Fails if no more bytes will come. Call it after [`pull`](Self::pull) has returned too few.
    pub(super) fn check(&mut self) -> Result<(), Fault> {
        match self.fault.take() {
            Some(fault) => Err(fault),
            None if self.ended && self.inbound.filled().is_empty() => Err(Fault::Closed),
            None => Ok(()),
        }
    }

    /// Drops all bytes that have come, and tells whether the peer has closed the connection on purpose.
    pub(super) fn drain_for_goodbye(&mut self) -> bool {
        let mut dropped = [0; 4096];
        for _ in 0..DRAINS_MAX {
            while self.pull(&mut dropped) > 0 {}
            if self.has_goodbye || !matches!(self.receive(), Ok(true)) {
                break;
            }
        }
        self.has_goodbye
    }

    fn seal_gathered(&mut self) {
        if !self.gathered.is_empty() {
            self.sealed_bytes += seal(&mut self.tls, [&self.gathered[..], &[], &[]]);
            self.gathered.clear();
        }
    }

    /// Decrypts some of the received bytes; false if there are none.
    fn decrypt_more(&mut self) -> bool {
        let mut bytes = self.inbound.filled();
        if bytes.is_empty() || self.fault.is_some() {
            return false;
        }
        let taken = self.tls.read_tls(&mut bytes).unwrap_or_default();
        if taken == 0 {
            // Bytes after the peer's close_notify are ignored.
            self.ended = true;
            self.inbound.consume(self.inbound.filled().len());
            return false;
        }
        self.inbound.consume(taken);
        match self.tls.process_new_packets() {
            Ok(state) if state.peer_has_closed() => {
                self.has_goodbye = true;
                self.ended = true;
                let _ = self.socket.shutdown(Shutdown::Read);
            }
            Ok(_) => {}
            Err(error) => {
                self.ended = true;
                self.fault = Some(Fault::Tls(error));
                self.inbound.consume(self.inbound.filled().len());
                // Sends the alert, if the socket takes it.
                let _ = self.tls.write_tls(&mut &self.socket);
                let _ = self.socket.shutdown(Shutdown::Both);
            }
        }
        true
    }
}

impl From<io::Error> for Fault {
    fn from(error: io::Error) -> Fault {
        match error.kind() {
            io::ErrorKind::ConnectionReset | io::ErrorKind::ConnectionAborted | io::ErrorKind::BrokenPipe => {
                Fault::Closed
            }
            _ => Fault::Network(error),
        }
    }
}

/// Encrypts the pieces as if they were one; returns the length of the records.
fn seal(tls: &mut rustls::Connection, pieces: [&[u8]; 3]) -> usize {
    let len: usize = pieces.iter().map(|piece| piece.len()).sum();
    let mut slices = pieces.map(IoSlice::new);
    let mut rest = slices.as_mut_slice();
    IoSlice::advance_slices(&mut rest, 0);
    while !rest.is_empty() {
        // Without a buffer limit TLS takes everything, or nothing after a fatal alert of this side.
        match tls.writer().write_vectored(rest) {
            Ok(taken @ 1..) => IoSlice::advance_slices(&mut rest, taken),
            _ => break,
        }
    }
    len + len.div_ceil(RECORD_BYTES) * RECORD_OVERHEAD_BYTES
}

/// Received bytes, of which those from `start` to `end` are not decrypted yet.
struct Inbound {
    bytes: Vec<u8>,
    start: usize,
    end: usize,
}

impl Inbound {
    fn new() -> Inbound {
        Inbound { bytes: vec![0; INBOUND_BYTES], start: 0, end: 0 }
    }

    fn filled(&self) -> &[u8] {
        &self.bytes[self.start..self.end]
    }

    fn consume(&mut self, count: usize) {
        self.start += count;
        if self.start == self.end {
            self.start = 0;
            self.end = 0;
        }
    }

    /// Returns the free end of the buffer. The unread bytes move to the front only when the buffer's end is reached.
    fn room(&mut self) -> &mut [u8] {
        if self.end == self.bytes.len() {
            self.bytes.copy_within(self.start..self.end, 0);
            self.end -= self.start;
            self.start = 0;
        }
        &mut self.bytes[self.end..]
    }
}

/// The most that one system call reads.
pub(super) const INBOUND_BYTES: usize = 256 * 1024;
/// The most plain bytes of a record (RFC 8446 §5.1).
pub(super) const RECORD_BYTES: usize = 16 * 1024;
/// The overhead of a record with each of the cipher suites in use: header, type and tag.
pub(super) const RECORD_OVERHEAD_BYTES: usize = 5 + 1 + 16;

/// Enough to empty a socket, and a bound for a peer that goes on sending.
const DRAINS_MAX: usize = 1024;

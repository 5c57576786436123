//! TLS handshakes over blocking sockets, with a deadline.
//!
//! [`connect`] and [`accept`] block until the handshake has succeeded or failed, or the deadline has passed. Each read
//! and write has only the time that is left, so a peer cannot prolong the handshake by sending single bytes. The TLS
//! library bounds the memory that it takes.
//!
//! A peer that is refused gets an alert with the reason before the connection is closed. Bytes that the peer has sent
//! meanwhile stay unread. They make the kernel send a reset, but the peer reads the alert first.

use std::fmt;
use std::io;
use std::net::TcpStream;
use std::sync::Arc;
use std::time::{Duration, Instant};

use rustix::net::sockopt;
use rustls::pki_types::{DnsName, ServerName};
use rustls::{ClientConfig, ClientConnection, Connection, ServerConfig, ServerConnection};

use super::configs::ALPNS;
use super::credential::Credential;
use super::error::{Peer, Reason, TlsError};
use super::peer::PeerNames;

/// A TLS connection to an authenticated node.
pub struct Established {
    /// The socket: blocking, without timeouts.
    pub stream: TcpStream,
    /// The TLS state. It may already have data that the peer sent right after its handshake, so read from it before
    /// waiting for the socket.
    pub connection: Connection,
    /// The names in the peer's certificate.
    pub peer: PeerNames,
    /// The peer's certificates, to be checked again later.
    pub credential: Arc<Credential>,
    /// A secret that only the two ends of this connection know (RFC 8446 §7.5).
    pub exporter: [u8; 32],
}

impl fmt::Debug for Established {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Established { stream, peer, .. } = self;
        f.debug_struct("Established").field("stream", stream).field("peer", peer).finish_non_exhaustive()
    }
}

/// Blocks for as long as the timeouts of the socket allow.
impl io::Read for Established {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        loop {
            match self.connection.reader().read(buffer) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                read => return read,
            }
            self.connection.read_tls(&mut self.stream)?;
            self.connection.process_new_packets().map_err(io::Error::other)?;
        }
    }
}

/// Each write is sent at once.
impl io::Write for Established {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let written = self.connection.writer().write(bytes)?;
        self.flush()?;
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        while self.connection.wants_write() {
            self.connection.write_tls(&mut self.stream)?;
        }
        Ok(())
    }
}

/// Performs the client's handshake with a node, whose certificate must contain `node_name`. On failure, the connection
/// is closed.
///
/// When this function returns, the server may not have checked our certificate yet. If the server refuses the
/// certificate, the first read fails: see [`TlsError::after`].
pub fn connect(
    stream: TcpStream,
    config: Arc<ClientConfig>,
    node_name: &str,
    deadline: Instant,
) -> Result<Established, TlsError> {
    let peer = Peer { node: Some(node_name.to_owned()), address: stream.peer_addr().ok() };
    let name = DnsName::try_from(node_name.to_owned()).map(ServerName::DnsName).map_err(|_| Reason::NodeName);
    name.and_then(|name| {
        let connection = ClientConnection::new(config, name.clone())?;
        establish(stream, connection.into(), Some(name), deadline)
    })
    .map_err(|reason| TlsError { peer, reason })
}

/// Performs the server's handshake with a node that has connected. On failure, the connection is closed.
pub fn accept(stream: TcpStream, config: Arc<ServerConfig>, deadline: Instant) -> Result<Established, TlsError> {
    let peer = Peer { node: None, address: stream.peer_addr().ok() };
    ServerConnection::new(config)
        .map_err(Reason::from)
        .and_then(|connection| establish(stream, connection.into(), None, deadline))
        .map_err(|reason| TlsError { peer, reason })
}

/// Sets the options of a socket: small messages are sent at once, and the kernel closes the connection when the peer
/// has not acknowledged data, or answered keepalive probes, for the time `timeout`.
pub fn tune(stream: &TcpStream, timeout: Duration) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let timeout_ms = u32::try_from(timeout.as_millis()).unwrap_or(u32::MAX);
    sockopt::set_tcp_user_timeout(stream, timeout_ms)?;
    let interval = (timeout / PROBES).max(Duration::from_secs(1));
    sockopt::set_tcp_keepidle(stream, interval)?;
    sockopt::set_tcp_keepintvl(stream, interval)?;
    sockopt::set_tcp_keepcnt(stream, PROBES)?;
    sockopt::set_socket_keepalive(stream, true)?;
    Ok(())
}

fn establish(
    stream: TcpStream,
    mut connection: Connection,
    called: Option<ServerName<'static>>,
    deadline: Instant,
) -> Result<Established, Reason> {
    stream.set_nonblocking(false).map_err(Reason::Network)?;
    shake_hands(&stream, &mut connection, deadline)?;
    let checked = check(&connection, called);
    if checked.is_err() {
        connection.send_close_notify();
        send_alert(&stream, &mut connection, deadline);
    }
    let (peer, credential, exporter) = checked?;
    stream.set_read_timeout(None).and_then(|()| stream.set_write_timeout(None)).map_err(Reason::Network)?;
    Ok(Established { stream, connection, peer, credential: Arc::new(credential), exporter })
}

fn shake_hands(stream: &TcpStream, connection: &mut Connection, deadline: Instant) -> Result<(), Reason> {
    while connection.is_handshaking() || connection.wants_write() {
        let progress = if connection.wants_write() {
            write(stream, connection, deadline)
        } else {
            read(stream, connection, deadline)
        };
        match progress {
            Ok(()) => {}
            Err(StepError::Failed(reason)) => return Err(reason),
            Err(StepError::Refused(reason)) => {
                send_alert(stream, connection, deadline);
                return Err(reason);
            }
        }
    }
    Ok(())
}

/// A step of the handshake has failed.
enum StepError {
    Failed(Reason),
    /// The step has failed, and an alert must be sent to the peer.
    Refused(Reason),
}

fn write(mut stream: &TcpStream, connection: &mut Connection, deadline: Instant) -> Result<(), StepError> {
    let time = time_left(deadline)?;
    let written = stream.set_write_timeout(Some(time)).and_then(|()| connection.write_tls(&mut stream));
    match written {
        Ok(0) => Err(StepError::Failed(Reason::Closed)),
        Ok(_) => Ok(()),
        Err(error) => network(error),
    }
}

fn read(mut stream: &TcpStream, connection: &mut Connection, deadline: Instant) -> Result<(), StepError> {
    let time = time_left(deadline)?;
    let read = stream.set_read_timeout(Some(time)).and_then(|()| connection.read_tls(&mut stream));
    match read {
        Ok(0) => Err(StepError::Failed(Reason::Closed)),
        Ok(_) => match connection.process_new_packets() {
            Ok(_) => Ok(()),
            Err(error) => Err(StepError::Refused(error.into())),
        },
        Err(error) => network(error),
    }
}

/// Classifies a socket error. Returns `Ok` if the step can be retried.
fn network(error: io::Error) -> Result<(), StepError> {
    match error.kind() {
        io::ErrorKind::Interrupted => Ok(()),
        // The socket's timeout gives one or the other, depending on the system. The next step looks at the deadline.
        io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut => Ok(()),
        io::ErrorKind::ConnectionReset
        | io::ErrorKind::ConnectionAborted
        | io::ErrorKind::BrokenPipe
        | io::ErrorKind::UnexpectedEof => Err(StepError::Failed(Reason::Closed)),
        _ => Err(StepError::Failed(Reason::Network(error))),
    }
}

fn time_left(deadline: Instant) -> Result<Duration, StepError> {
    let left = deadline.saturating_duration_since(Instant::now());
    if left.is_zero() { Err(StepError::Failed(Reason::Timeout)) } else { Ok(left.max(TIMEOUT_MIN)) }
}

/// Checks what the TLS library does not: that an application protocol was agreed, and the names in the peer's
/// certificate.
fn check(
    connection: &Connection,
    called: Option<ServerName<'static>>,
) -> Result<(PeerNames, Credential, [u8; 32]), Reason> {
    if !connection.alpn_protocol().is_some_and(|protocol| ALPNS.contains(&protocol)) {
        return Err(Reason::Protocol);
    }
    let chain = connection.peer_certificates().unwrap_or_default();
    let certificate = chain.first().ok_or(Reason::NoCertificate)?;
    let peer = PeerNames::of(certificate).map_err(Reason::Names)?;
    if let Some(ServerName::DnsName(name)) = &called
        && !peer.has(name.as_ref())
    {
        // The library has matched a wildcard name, but a wildcard identifies no node.
        return Err(Reason::WrongName { presented: peer.iter().map(str::to_owned).collect() });
    }
    let exporter = connection.export_keying_material([0; 32], EXPORTER_LABEL, None)?;
    Ok((peer, Credential::new(chain, called), exporter))
}

/// Sends the pending alert. Gives up after a short time if the peer does not read.
fn send_alert(stream: &TcpStream, connection: &mut Connection, deadline: Instant) {
    let deadline = deadline.min(Instant::now() + ALERT_TIME_MAX);
    while connection.wants_write() {
        if write(stream, connection, deadline).is_err() {
            return;
        }
    }
}

const EXPORTER_LABEL: &[u8] = b"EXPORTER-sealblk-attach";
/// The connection is closed after this many keepalive probes without an answer.
const PROBES: u32 = 3;
/// The shortest socket timeout. A timeout of zero would disable the timeout.
const TIMEOUT_MIN: Duration = Duration::from_millis(1);
const ALERT_TIME_MAX: Duration = Duration::from_millis(500);

#[cfg(test)]
mod tests;

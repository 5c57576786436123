//! Opens a connection to a replica, within a deadline: for a session, or for an order.
//!
//! The steps are to connect, to shake hands, to prove that this process has the volume's key, and to wait for the
//! answer. The proof is made here because it covers the TLS connection. The deadline covers all steps except one: the
//! system's name resolver has a timeout of its own. So this is for threads that no request waits for.

use std::io;
use std::net::{SocketAddr, TcpStream, ToSocketAddrs};
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec};

use super::{Connection, TransportError};
use crate::permit::{Authority, Permit};
use crate::proof;
use crate::wire::{Answer, Opening, OpeningRefusal, Order, OrderFrame, ProtocolVersion, RefusalCode, Role, WireError};
use model::{NodeName, ViewNumber};
use replication::message::{Hello, Welcome};
use tls::{self, Configs, Reason, TlsError};

/// Opens one connection of a session with the replica on `node`.
///
/// The hello's `proof` is made here, if the `authority` has the volume's writer key.
/// If the copy has accepted a higher view, [`OpenError::superseded`] tells which.
pub fn open(
    address: &str,
    node: &NodeName,
    configs: &Configs,
    hello: &Hello,
    authority: impl Authority,
    deadline: Instant,
) -> Result<(Connection, Welcome, ProtocolVersion), OpenError> {
    let attempt = Attempt::new(address, node, deadline);
    let mut connection = attempt.connect(configs)?;
    attempt.present(&mut connection, authority.permit())?;
    let proof = authority.key().map(|key| {
        let Hello { volume, view, channel, session, .. } = *hello;
        key.sign(&proof::message(connection.exporter(), volume, view, channel, session))
    });
    match attempt.ask(&mut connection, &Opening::Hello(Hello { proof, ..hello.clone() }))? {
        Answer::Welcome { version, welcome } => {
            connection.settle_version(version);
            Ok((connection, welcome, version))
        }
        _ => Err(attempt.protocol(WireError::WrongAnswer)),
    }
}

/// The reason why a connection to a replica could not be opened.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// The name in the address cannot be resolved.
    #[error("cannot resolve {address}, the address of node {node}: {source}: check the name, and the name server")]
    Unresolved {
        /// The node.
        node: NodeName,
        /// Its address.
        address: String,
        /// The reason.
        source: io::Error,
    },
    /// No process answers at the address.
    #[error(
        "cannot reach node {node} at {address}: {source}: check the address, the network, and that sealblk replica runs there"
    )]
    Unreachable {
        /// The node.
        node: NodeName,
        /// Its address.
        address: String,
        /// The reason.
        source: io::Error,
    },
    /// One side does not accept the other's certificate, or TLS fails in another way.
    #[error(transparent)]
    Tls(TlsError),
    /// The replica refuses.
    #[error("the replica on node {node} refuses the connection: {refusal}{}", of_version(.refusal))]
    Refused {
        /// The node.
        node: NodeName,
        /// Its reasons.
        refusal: OpeningRefusal,
    },
    /// The replica would ignore the volume's snapshots.
    #[error("the sealblk on node {node} knows no snapshots, and the volume has some: upgrade it to 0.5 or later")]
    WithoutSnapshots {
        /// The node.
        node: NodeName,
    },
    /// The replica would give zeros for what a clone lacks.
    #[error("the sealblk on node {node} knows no clones: upgrade it to 0.6 or later")]
    WithoutClones {
        /// The node.
        node: NodeName,
    },
    /// The opening or the answer violates the protocol.
    #[error("the replica on node {node} breaks the protocol: {source}")]
    Protocol {
        /// The node.
        node: NodeName,
        /// The defect.
        source: WireError,
    },
    /// The connection ended before there was an answer.
    #[error("no answer from the replica: {0}")]
    Lost(#[source] TransportError),
    /// The deadline is over.
    #[error(
        "node {node} at {address} took too long to answer: check its drives, the network, and the load of both hosts"
    )]
    Timeout {
        /// The node.
        node: NodeName,
        /// Its address.
        address: String,
    },
}

impl OpenError {
    /// The higher view that the copy has accepted, if that is the reason.
    pub fn superseded(&self) -> Option<ViewNumber> {
        match self {
            Self::Refused { refusal, .. } => refusal.accepted(),
            _ => None,
        }
    }

    /// Returns true if the copy has accepted the same view number from another writer.
    pub fn is_other_writer(&self) -> bool {
        matches!(self, Self::Refused { refusal, .. } if refusal.code() == RefusalCode::OtherWriter)
    }

    /// Returns true if an operator has to act: the replica answers, but is too old, has no usable copy, or denies
    /// access.
    pub fn is_lasting(&self) -> bool {
        let lasting = [RefusalCode::NoSuchVolume, RefusalCode::NotPermitted, RefusalCode::Damaged];
        self.is_too_old() || matches!(self, Self::Refused { refusal, .. } if lasting.contains(&refusal.code()))
    }

    /// Returns true if the replica speaks no protocol version that supports the request.
    pub fn is_too_old(&self) -> bool {
        match self {
            Self::Refused { refusal, .. } => refusal.code() == RefusalCode::Version,
            Self::WithoutSnapshots { .. }
            | Self::WithoutClones { .. }
            | Self::Protocol { source: WireError::UnknownOrder, .. } => true,
            _ => false,
        }
    }

    /// What is wrong with the replica's drive, if the replica has refused to list its copies for that reason.
    pub fn drive_fault(&self) -> Option<&str> {
        match self {
            Self::Refused { refusal, .. } if refusal.code() == RefusalCode::Damaged => Some(refusal.text()),
            _ => None,
        }
    }

    /// Whether the replica has no copy of the volume.
    pub fn is_absent(&self) -> bool {
        matches!(self, Self::Refused { refusal, .. } if refusal.code() == RefusalCode::NoSuchVolume)
    }

    /// Returns true if the replica is too old to know the order.
    pub fn is_not_understood(&self) -> bool {
        let codes = [RefusalCode::UnknownOrder, RefusalCode::Malformed];
        matches!(self, Self::Refused { refusal, .. } if codes.contains(&refusal.code()))
    }

    /// Whether the copy to be made exists already.
    pub fn is_existing(&self) -> bool {
        matches!(self, Self::Refused { refusal, .. } if refusal.code() == RefusalCode::Exists)
    }
}

/// What to do about a refusal by a replica that may be of another version.
fn of_version(refusal: &OpeningRefusal) -> String {
    let own = env!("CARGO_PKG_VERSION");
    match refusal.code() {
        RefusalCode::Version => format!(" (this is sealblk {own}: upgrade that node first if it has an older one)"),
        // A replica of version 4 or older reads no further than to a kind of request that it does not know.
        RefusalCode::Malformed | RefusalCode::UnknownOrder => {
            format!(" (this is sealblk {own}: upgrade that node if it has an older one)")
        }
        _ => String::new(),
    }
}

/// One attempt to open a connection.
pub(super) struct Attempt<'a> {
    address: String,
    pub(super) node: &'a NodeName,
    pub(super) deadline: Instant,
}

impl<'a> Attempt<'a> {
    pub(super) fn new(address: &str, node: &'a NodeName, deadline: Instant) -> Attempt<'a> {
        Attempt { address: super::moves::address_of(node, address), node, deadline }
    }

    pub(super) fn connect(&self, configs: &Configs) -> Result<Connection, OpenError> {
        let stream = self.reach()?;
        tls::tune(&stream, ACKNOWLEDGE_TIMEOUT).map_err(|source| self.unreachable(source))?;
        let established = tls::connect(stream, configs.client.clone(), self.node.as_str(), self.deadline);
        let established = established.map_err(|error| match error.reason {
            Reason::Timeout => self.timeout(),
            _ => OpenError::Tls(error),
        })?;
        Connection::new(established).map_err(|source| self.unreachable(source))
    }

    /// Resolves the address, and connects to the first result that answers.
    fn reach(&self) -> Result<TcpStream, OpenError> {
        let addresses = self.address.to_socket_addrs().map_err(|source| OpenError::Unresolved {
            node: self.node.clone(),
            address: self.address.clone(),
            source,
        })?;
        let addresses: Vec<SocketAddr> = addresses.take(ADDRESSES_MAX).collect();
        let mut last = io::Error::from(io::ErrorKind::AddrNotAvailable);
        for (tried, address) in addresses.iter().enumerate() {
            // An address that does not answer must leave time for the next ones.
            let share = self.time_left()? / (addresses.len() - tried) as u32;
            match TcpStream::connect_timeout(address, share.max(Duration::from_millis(1))) {
                Ok(stream) => return Ok(stream),
                Err(source) => last = source,
            }
        }
        self.time_left()?;
        Err(self.unreachable(last))
    }

    /// Hands a permit to the replica, for the next opening. Does nothing without a permit.
    pub(super) fn present(&self, connection: &mut Connection, permit: Option<&Permit>) -> Result<(), OpenError> {
        let Some(permit) = permit else { return Ok(()) };
        let order = Order::Permit { node: permit.node.clone(), expires_s: permit.expires_s };
        let frame = OrderFrame { volume: permit.volume, view: ViewNumber::NONE, proof: Some(permit.signature), order };
        self.ask(connection, &Opening::Order(frame))?;
        Ok(())
    }

    /// Sends an opening and waits for an answer other than a refusal.
    pub(super) fn ask(&self, connection: &mut Connection, opening: &Opening) -> Result<Answer, OpenError> {
        let mut frame = Vec::new();
        opening.encode(connection.newest_version(), &mut frame).map_err(|source| match source {
            // The peer's version has no frame for this order. Answer as that replica would.
            WireError::UnknownOrder => self.refused(OpeningRefusal::new(RefusalCode::UnknownOrder, "")),
            source => self.protocol(source),
        })?;
        connection.queue(&frame, &[]);
        let body = loop {
            if let Some(header) = connection.header().map_err(|error| self.lost(error))? {
                header.expect(Role::Answer).map_err(|source| self.protocol(source))?;
                if let Some(body) = connection.body() {
                    break Answer::decode(&header, &body);
                }
            }
            // If sending fails, the peer may have sent the reason.
            let is_sent = connection.send().unwrap_or(true);
            self.wait(connection, is_sent)?;
            connection.receive().map_err(|error| self.lost(error))?;
        };
        match body.map_err(|source| self.protocol(source))? {
            Answer::Refused(refusal) => Err(self.refused(refusal)),
            answer => Ok(answer),
        }
    }

    /// Waits until the socket is readable, or writable if something is left to send.
    fn wait(&self, connection: &Connection, is_sent: bool) -> Result<(), OpenError> {
        let wanted = if is_sent { PollFlags::IN } else { PollFlags::IN | PollFlags::OUT };
        let timeout = Timespec::try_from(self.time_left()?).ok();
        match rustix::event::poll(&mut [PollFd::new(connection, wanted)], timeout.as_ref()) {
            Ok(_) | Err(rustix::io::Errno::INTR) => Ok(()),
            Err(error) => Err(self.unreachable(error.into())),
        }
    }

    fn time_left(&self) -> Result<Duration, OpenError> {
        let left = self.deadline.saturating_duration_since(Instant::now());
        if left.is_zero() { Err(self.timeout()) } else { Ok(left) }
    }

    fn lost(&self, error: TransportError) -> OpenError {
        match error {
            TransportError::Tls(error) => OpenError::Tls(error),
            TransportError::Frame { source, .. } => self.protocol(source),
            error => OpenError::Lost(error),
        }
    }

    fn unreachable(&self, source: io::Error) -> OpenError {
        OpenError::Unreachable { node: self.node.clone(), address: self.address.clone(), source }
    }

    fn refused(&self, refusal: OpeningRefusal) -> OpenError {
        OpenError::Refused { node: self.node.clone(), refusal }
    }

    pub(super) fn protocol(&self, source: WireError) -> OpenError {
        OpenError::Protocol { node: self.node.clone(), source }
    }

    fn timeout(&self) -> OpenError {
        OpenError::Timeout { node: self.node.clone(), address: self.address.clone() }
    }
}

/// How long the kernel waits for bytes to be acknowledged before it gives the connection up.
const ACKNOWLEDGE_TIMEOUT: Duration = Duration::from_secs(10);
/// How many addresses of a name are tried.
const ADDRESSES_MAX: usize = 8;

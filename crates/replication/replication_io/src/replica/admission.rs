//! Authenticates connections, and decides what they may do.
//!
//! Before a copy is opened or changed for a writer, the replica checks in this order:
//!
//! 1. The peer's certificate has the name that the writer gives itself.
//! 2. There is a copy of the volume.
//! 3. The writer has the volume's key: it signs a value that only the two ends of this TLS connection know. A volume
//!    without encryption has no key. Its writers are the members of the last view that the copy has accepted, and the
//!    nodes that its superblock names. The view in the store does not count, since others can change it there.
//!    A repair may show a [permit](crate::permit) in place of the key.
//!
//! What a sender may order is in [`orders`](super::orders). A peer has a deadline for all of this, and counts against
//! the limit of handshakes until then.

use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use rustix::event::PollFlags;
use uuid::Uuid;

use super::ServerState;
use super::connections::ConnectionEntry;
use super::drive::{Drive, Visit};
use super::handshake_limit::HandshakeSlot;
use super::open_copies::Lease;
use super::orders::{Obeyed, obey};
use super::refusal_log::{Denied, RefusedPeer, kind_of};
use super::takeover::WriterRequest;
use super::trial::Fault;
use super::writer_connection::{ConnectionEnd, Resources, WriterConnection};
use crate::copy::recorded_view;
use crate::permit::Permit;
use crate::proof;
use crate::transport::{Connection, TransportError};
use crate::wire::{
    Answer, Opening, Order, OrderFrame, ProtocolVersion, Report, Role, WireError, volume_of_first_release,
};
use crypto::derive::verify_writer;
use disk_format::{LockMode, Store, StoreError, Superblock};
use model::{ClaimKind, ViewNumber};
use replication::message::Hello;
use replication::replica::ConnectionId;
use tls::{self, CheckedCredential, Configs};

/// Serves a connection from its first byte to its end.
pub fn attend(
    state: &Arc<ServerState>,
    stream: TcpStream,
    address: SocketAddr,
    deadline: Instant,
    slot: HandshakeSlot,
) {
    let configs = state.tls.current();
    let Some(mut connection) = accept(state, stream, address, &configs, deadline) else { return };
    let names = connection.peer().clone();
    let refused = |volume| RefusedPeer { address, names: Some(&names), volume };
    let mut permit = None;
    let (volume, denied) = match read_opening_after_permit(&mut connection, &mut permit, deadline) {
        Ok(_) if connection.credential().is_of_removed_node(&configs) => (None, Denied::RemovedNode),
        Ok((Opening::Hello(hello), version)) => match enter(state, &connection, &hello, permit, slot) {
            Ok(entered) => {
                let end = serve(state, connection, entered, version, &hello, address, configs);
                return note_end(state, &refused(Some(hello.volume)), &hello, &end);
            }
            Err(denied) => (Some(hello.volume), denied),
        },
        Ok((Opening::Order(frame), version)) => {
            match obey(state, &connection, address, &frame, permit.as_ref(), slot) {
                Ok(Obeyed { report, reader }) => {
                    queue(&mut connection, &Answer::Report { version, report });
                    return match reader {
                        Some(reader) => reader.serve(connection, address, configs),
                        None => connection.close_gracefully(),
                    };
                }
                Err(denied) => (Some(frame.volume), denied),
            }
        }
        Err(Unread::Denied(error, volume)) => (volume, error.into()),
        Err(Unread::Ended(reason)) => return state.refusals.note(&refused(None), "opening", &reason),
    };
    let denied = doubt_absence(state, denied);
    state.refusals.note(&refused(volume), denied.kind(), &denied);
    queue(&mut connection, &Answer::Refused(denied.refusal()));
    connection.close_gracefully();
}

/// Keeps the replica from saying that it has no copy while a link leads to a drive, which may just have been unmounted.
fn doubt_absence(state: &ServerState, denied: Denied) -> Denied {
    let Denied::NoSuchVolume { volume } = denied else { return denied };
    match state.drives.of(volume) {
        Ok(drive) if drive.id.is_root() => denied,
        Ok(drive) => drive.with_fault(Fault::LacksCopy).into(),
        Err(fault) => fault.into(),
    }
}

/// Performs the TLS handshake. Logs the reason if that fails.
fn accept(
    state: &ServerState,
    stream: TcpStream,
    address: SocketAddr,
    configs: &Configs,
    deadline: Instant,
) -> Option<Connection> {
    if let Err(error) = tls::tune(&stream, SILENCE) {
        // It has gone already.
        log::debug!("{address}: {error}");
        return None;
    }
    #[cfg(feature = "testing")]
    let configs = crate::earlier_protocol::limit_handshake(configs);
    let established = match tls::accept(stream, configs.server.clone(), deadline) {
        Ok(established) => established,
        Err(error) => {
            let stranger = RefusedPeer { address, names: None, volume: None };
            state.refusals.note(&stranger, kind_of(&error.reason), &error.reason);
            return None;
        }
    };
    Connection::new(established).inspect_err(|error| log::error!("{address}: {error}")).ok()
}

/// The reason why no valid opening was read.
enum Unread {
    /// The first frame is not an opening of this protocol. The id is that of the volume, if the frame reveals it
    /// anyway.
    Denied(WireError, Option<Uuid>),
    /// The connection ended, or the deadline came, before it was complete.
    Ended(String),
}

/// Reads the opening of a connection. If the peer presents a permit first, `permit` gets it.
fn read_opening_after_permit(
    connection: &mut Connection,
    permit: &mut Option<Permit>,
    deadline: Instant,
) -> Result<(Opening, ProtocolVersion), Unread> {
    let (opening, version) = read_opening(connection, deadline)?;
    #[cfg(feature = "testing")]
    if !crate::earlier_protocol::knows_upkeep() {
        return Ok((opening, version));
    }
    let Opening::Order(OrderFrame { volume, proof: Some(signature), order: Order::Permit { node, expires_s }, .. }) =
        opening
    else {
        return Ok((opening, version));
    };
    *permit = Some(Permit { volume, node, expires_s, signature });
    queue(connection, &Answer::Report { version, report: Report::Done });
    read_opening(connection, deadline)
}

fn read_opening(connection: &mut Connection, deadline: Instant) -> Result<(Opening, ProtocolVersion), Unread> {
    loop {
        match next_opening(connection) {
            Ok(Some(read)) => return Ok(read),
            Ok(None) => {}
            Err(unread) => return Err(unread),
        }
        match connection.receive() {
            Ok(true) => continue,
            Ok(false) => {}
            Err(error) => return Err(ended(error)),
        }
        // TLS may have messages of its own.
        connection.send().map_err(ended)?;
        if !connection.wait_until(PollFlags::IN, deadline) {
            return Err(Unread::Ended("it sent no request in time".to_owned()));
        }
    }
}

fn next_opening(connection: &mut Connection) -> Result<Option<(Opening, ProtocolVersion)>, Unread> {
    let Some(header) = connection.header().map_err(ended)? else { return Ok(None) };
    header.expect(Role::Opening).map_err(|error| Unread::Denied(error, None))?;
    let Some(body) = connection.body() else { return Ok(None) };
    let opening = Opening::decode(&header, &body);
    opening.map(Some).map_err(|error| Unread::Denied(error, volume_of_first_release(&header, &body)))
}

fn ended(error: TransportError) -> Unread {
    match error {
        TransportError::Frame { source, .. } => Unread::Denied(source, None),
        error => Unread::Ended(error.to_string()),
    }
}

/// What an admitted writer's connection gets.
struct Entered {
    id: ConnectionId,
    lease: Lease,
    resources: Resources,
    /// The permit by which the writer was admitted.
    permit: Option<Permit>,
}

/// Authenticates a writer, and opens the copy for it. From then on the connection counts as one of that volume.
fn enter(
    state: &ServerState,
    connection: &Connection,
    hello: &Hello,
    permit: Option<Permit>,
    slot: HandshakeSlot,
) -> Result<Entered, Denied> {
    let mut slot = Some(slot);
    let Visit(drive) = &state.drives.of(hello.volume)?.visit(&mut slot)?;
    let has_key = admit(drive, connection, hello, permit.as_ref())?;
    drop(slot);
    // Reserve file descriptors until everything is open.
    let _opening = state.descriptors.admit(connection, drive.copies.is_in_use(hello.volume))?;
    let claim = WriterRequest { volume: hello.volume, node: &hello.writer.node, view: hello.view, has_key };
    let lease = drive.copies.enter(claim, Instant::now() + ENTER_TIMEOUT)?;
    let id = state.next_id();
    let resources = Resources::new(&lease, id, state.budget.grant())?;
    Ok(Entered { id, lease, resources, permit })
}

/// Serves a writer until its connection ends.
fn serve(
    state: &ServerState,
    connection: Connection,
    entered: Entered,
    version: ProtocolVersion,
    hello: &Hello,
    address: SocketAddr,
    configs: Arc<Configs>,
) -> ConnectionEnd {
    let Entered { id, lease, resources, permit } = entered;
    let names = connection.peer().clone();
    let events = resources.events().clone();
    let checked = CheckedCredential::new(connection.credential().clone(), configs);
    state.connections.enter(id, ConnectionEntry { checked, names, address, events, permit });
    let end = WriterConnection::new(connection, lease, resources, id, version, state.turns.clone()).run(hello);
    state.connections.leave(id);
    end
}

/// Reads the superblock of the copy of `volume`, which another process may hold.
pub fn superblock_of(dir: &Path, volume: Uuid) -> Result<Superblock, Denied> {
    let superblock = match Store::open(dir, LockMode::Inspect) {
        Ok(store) => store.superblock().clone(),
        Err(StoreError::NotAVolume { .. }) => return Err(Denied::NoSuchVolume { volume }),
        Err(error) => return Err(error.into()),
    };
    if superblock.id == volume { Ok(superblock) } else { Err(Denied::NoSuchVolume { volume }) }
}

/// Fails unless the writer may use the copy. Returns true if it has proved that it has the volume's key.
fn admit(drive: &Drive, connection: &Connection, hello: &Hello, permit: Option<&Permit>) -> Result<bool, Denied> {
    let node = &hello.writer.node;
    if !connection.peer().has(node.as_str()) {
        return Err(Denied::Name { node: node.clone() });
    }
    let dir = drive.copies.dir(hello.volume);
    let superblock = superblock_of(&dir, hello.volume)?;
    if let Some(permit) = permit {
        if permit.node != *node || ClaimKind::of(hello.writer.attachment) != ClaimKind::Repair {
            return Err(Denied::WrongPermit);
        }
        check_permit(connection, &superblock, permit)?;
        return Ok(false);
    }
    let place = ProofScope { view: hello.view, channel: hello.channel, session: hello.session };
    let has_key = check_proof(connection, &superblock, place, hello.proof.as_ref())?;
    if has_key {
        return Ok(true);
    }
    match recorded_view(&dir, hello.volume)? {
        Some(view) if view.may_write(node, &superblock.writers) => Ok(false),
        _ => Err(Denied::NotAWriter { node: node.clone() }),
    }
}

/// Fails unless a permit is valid now, for this peer and this volume.
pub fn check_permit(connection: &Connection, superblock: &Superblock, permit: &Permit) -> Result<(), Denied> {
    let Some(public_key) = &superblock.writer_public_key else { return Err(Denied::NeedlessProof) };
    let is_for_peer = connection.peer().has(permit.node.as_str());
    if !is_for_peer || permit.volume != superblock.id || !permit.is_signed_by(public_key) {
        return Err(Denied::WrongPermit);
    }
    if permit.has_expired(SystemTime::now()) {
        return Err(Denied::ExpiredPermit);
    }
    Ok(())
}

/// What a proof of the key is valid for, besides the volume and the TLS connection.
#[derive(Clone, Copy)]
pub struct ProofScope {
    pub view: ViewNumber,
    pub channel: u16,
    pub session: u64,
}

/// Verifies a proof of the volume's key. Returns true if it is valid, and false if the volume has no key and none was
/// sent.
pub fn check_proof(
    connection: &Connection,
    superblock: &Superblock,
    place: ProofScope,
    proof: Option<&[u8; 64]>,
) -> Result<bool, Denied> {
    match (&superblock.writer_public_key, proof) {
        (Some(key), Some(proof)) => {
            let ProofScope { view, channel, session } = place;
            let message = proof::message(connection.exporter(), superblock.id, view, channel, session);
            if verify_writer(key, &message, proof) { Ok(true) } else { Err(Denied::WrongProof) }
        }
        (Some(_), None) => Err(Denied::NoProof),
        (None, Some(_)) => Err(Denied::NeedlessProof),
        (None, None) => Ok(false),
    }
}

fn note_end(state: &ServerState, refused: &RefusedPeer<'_>, hello: &Hello, end: &ConnectionEnd) {
    match end {
        ConnectionEnd::Refused(denied) => state.refusals.note(refused, denied.kind(), denied),
        ConnectionEnd::Closed | ConnectionEnd::Transport(TransportError::Closed { .. }) => log::debug!(
            "volume {}: channel {} of session {} of {} has ended: {end}",
            hello.volume,
            hello.channel,
            hello.session,
            hello.writer.node
        ),
        _ => log::warn!("volume {}: closed the connection with {}: {end}", hello.volume, refused.address),
    }
}

fn queue(connection: &mut Connection, answer: &Answer) {
    let mut frame = Vec::new();
    if answer.encode(&mut frame).is_ok() {
        connection.queue(&frame, &[]);
    }
}

/// A peer that does not acknowledge bytes or keepalives for this long has gone.
const SILENCE: Duration = Duration::from_secs(20);
/// Time to open a copy, and to end its earlier holder.
const ENTER_TIMEOUT: Duration = Duration::from_secs(15);

//! Carries out orders: single requests to a replica, outside of any session.
//!
//! The replica does not see the stored view, which would say that a volume was deleted or has grown. So it obeys only
//! senders that could overwrite the copy anyway: those that prove that they have the volume's key, or the nodes that
//! may write an unencrypted volume. Only orders whose answers reveal neither key nor content are open to every node of
//! the cluster.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use uuid::Uuid;

use super::admission::{ProofScope, check_permit, check_proof, superblock_of};
use super::create::{check_order, create};
use super::drive::{Drive, Visit};
use super::examine::examine;
use super::handshake_limit::HandshakeSlot;
use super::inventory::{former_copies, inventory};
use super::readers::Reader;
use super::refusal_log::Denied;
use super::renew::{make_former, renew};
use super::room::measure;
use super::takeover::peek_accepted;
use super::{ServerState, mirrors, recovery_records};
use crate::copy::recorded_view;
use crate::permit::Permit;
use crate::transport::Connection;
use crate::wire::{NewLength, Order, OrderFrame, REMAINS_BYTES_MAX, RefusalCode, RemainsRequest, Report, WireError};
use crate::writer::snapshots::prepare_copy;
use disk_format::Superblock;
use disk_format::layers::remains::read_remains;
use disk_format::layers::{Inspection, SnapshotError};
use disk_format::node_root::{copy_dir, former_name};
use model::{Layer, NodeName, View, ViewNumber};
use replication::replica::Refusal;

/// The result of an order.
pub struct Obeyed<'a> {
    pub report: Report,
    /// For an order to read a snapshot, the reader that takes over the connection after the report.
    pub reader: Option<Reader<'a>>,
}

/// Carries out an order, if its sender may give it.
///
/// The handshake's slot, or a visit to a drive in its place, is held until the end,
/// so that it also limits how many orders run at once.
pub fn obey<'a>(
    state: &'a ServerState,
    connection: &Connection,
    address: SocketAddr,
    frame: &OrderFrame,
    permit: Option<&Permit>,
    slot: HandshakeSlot,
) -> Result<Obeyed<'a>, Denied> {
    let volume = frame.volume;
    let mut slot = Some(slot);
    let drive = match (state.drives.of(volume), &frame.order) {
        (_, Order::ReadRemains(RemainsRequest { former: Some(former), .. })) => state.drives.get(former.drive)?,
        (Err(_), Order::Renew { .. }) => state.drives.root.clone(),
        (found, _) => found?,
    };
    let Visit(drive) = &drive.visit(&mut slot)?;
    match permit {
        // The sender is checked against the copy that it reads or changes.
        _ if matches!(frame.order, Order::ReadRemains(_) | Order::KeepRecord(_)) => {}
        Some(permit) => authenticate_repair(drive, connection, frame, permit)?,
        None => authenticate(drive, connection, frame)?,
    }
    let report = match &frame.order {
        Order::Create { superblock, view } => {
            create(state, connection, &Superblock::parse(superblock)?, view, &mut slot)
        }
        Order::Renew { superblock, view, from, to } => {
            let superblock = Superblock::parse(superblock)?;
            check_order(state, connection, &superblock, view)?;
            check_same_volume(state, connection, frame, &superblock)?;
            renew(state, &superblock, view, *from, *to, &mut slot)
        }
        Order::Mirror { from, to } => mirrors::begin(&state.drives, volume, *from, *to),
        Order::SwitchToMirror => mirrors::switch(&state.drives, volume),
        Order::SetAside => make_former(&state.drives, volume, frame.view).map(|()| Report::Done),
        Order::ReadRemains(request) => remains(drive, connection, frame, permit, request),
        Order::Verify { offset } => verify(drive, volume, *offset),
        Order::KeepRecord(record) => recovery_records::keep(state, connection, frame, record),
        Order::ReadRecord => recovery_records::read(drive, volume),
        Order::Describe => describe(drive, volume),
        Order::Examine => examine(state, drive, volume),
        Order::Delete => delete(state, drive, volume, frame.view, address),
        Order::Lengthen(length) => lengthen(drive, volume, *length),
        Order::Measure => measure(&state.drives, drive, volume),
        Order::FormerCopies { after } => former_copies(state, *after),
        #[cfg(feature = "testing")]
        Order::PrepareSnapshot if !crate::earlier_protocol::knows_snapshots() => Err(WireError::UnknownOrder.into()),
        Order::PrepareSnapshot => prepare_snapshot(drive, volume),
        Order::ReadSnapshot { node, layer } => match Reader::admit(state, connection, volume, *layer, node)? {
            Ok(reader) => {
                let report = Report::Reading { snapshot: reader.snapshot().clone() };
                return Ok(Obeyed { report, reader: Some(reader) });
            }
            Err(why) => Ok(Report::Withheld(why)),
        },
        Order::FindChanges { node, layer, base, page } => {
            let reader = Reader::admit(state, connection, volume, *layer, node)?;
            let report = reader.and_then(|reader| reader.changes_since(base, *page));
            Ok(report.unwrap_or_else(Report::Withheld))
        }
        Order::FindChangedBlocks { node, layer, base, part } => {
            let reader = Reader::admit(state, connection, volume, *layer, node)?;
            let report = reader.and_then(|reader| reader.changed_blocks(base, *part));
            Ok(report.unwrap_or_else(Report::Withheld))
        }
        Order::FindLaterWrites { node, layer, page } => {
            let reader = Reader::admit(state, connection, volume, *layer, node)?;
            let report = reader.and_then(|reader| reader.later_writes(*page));
            Ok(report.unwrap_or_else(Report::Withheld))
        }
        #[cfg(feature = "testing")]
        Order::Inventory { .. } if !crate::earlier_protocol::knows_upkeep() => Err(WireError::UnknownOrder.into()),
        Order::Inventory { after } => inventory(state, *after),
        // A permit with a signature is taken before any order.
        Order::Permit { .. } | Order::Unknown => Err(WireError::UnknownOrder.into()),
    }?;
    Ok(Obeyed { report, reader: None })
}

/// Fails unless the sender may give the order.
fn authenticate(drive: &Drive, connection: &Connection, frame: &OrderFrame) -> Result<(), Denied> {
    match &frame.order {
        Order::Describe | Order::Examine | Order::ReadRecord | Order::Measure | Order::Inventory { .. } => Ok(()),
        Order::Verify { .. } | Order::FormerCopies { .. } | Order::Permit { .. } | Order::Unknown => Ok(()),
        // There is no copy yet, so the sender is checked against the superblock and the view that it brings.
        Order::Create { superblock, view } | Order::Renew { superblock, view, .. } => {
            check_writer(connection, frame, &Superblock::parse(superblock)?, Some(view))
        }
        _ => {
            drive.trials.check_presence()?;
            let dir = drive.copies.dir(frame.volume);
            let superblock = superblock_of(&dir, frame.volume)?;
            check_writer(connection, frame, &superblock, recorded_view(&dir, frame.volume).unwrap_or_default().as_ref())
        }
    }
}

/// Fails unless a sender that may write the volume with the superblock `sent` may also write the present copy. Any node could
/// otherwise set a copy aside. A copy that is damaged or on a faulty drive is of no use as it is, and counts as none.
fn check_same_volume(
    state: &ServerState,
    connection: &Connection,
    frame: &OrderFrame,
    sent: &Superblock,
) -> Result<(), Denied> {
    let Ok(drive) = state.drives.sound(state.drives.links.drive_of(frame.volume)) else { return Ok(()) };
    let dir = drive.copies.dir(frame.volume);
    let own = match disk_format::read_superblock(&dir).map_err(Denied::from) {
        Err(denied) if denied.code() == RefusalCode::Damaged => return Ok(()),
        read => read?,
    };
    if own.writer_public_key != sent.writer_public_key {
        return Err(Denied::WrongProof);
    }
    match recorded_view(&dir, frame.volume) {
        Ok(Some(view)) if own.writer_public_key.is_none() => check_writer(connection, frame, &own, Some(&view)),
        _ => Ok(()),
    }
}

/// Fails unless a permit allows the order. It allows only what a repair needs.
fn authenticate_repair(
    drive: &Drive,
    connection: &Connection,
    frame: &OrderFrame,
    permit: &Permit,
) -> Result<(), Denied> {
    let superblock = match &frame.order {
        Order::Create { superblock, .. } | Order::Renew { superblock, .. } => Superblock::parse(superblock)?,
        Order::Lengthen(_) | Order::Mirror { .. } | Order::SwitchToMirror | Order::SetAside => {
            superblock_of(&drive.copies.dir(frame.volume), frame.volume)?
        }
        _ => return Err(Denied::WrongPermit),
    };
    check_permit(connection, &superblock, permit)
}

/// Fails unless the sender may write a volume with this superblock. `view` is the last one that the copy has accepted.
pub(super) fn check_writer(
    connection: &Connection,
    frame: &OrderFrame,
    superblock: &Superblock,
    view: Option<&View>,
) -> Result<(), Denied> {
    let place = ProofScope { view: frame.view, channel: 0, session: 0 };
    if check_proof(connection, superblock, place, frame.proof.as_ref())? {
        return Ok(());
    }
    let may_write = |node: &NodeName| view.is_some_and(|view| view.may_write(node, &superblock.writers));
    let names: Vec<NodeName> = connection.peer().iter().filter_map(|name| name.parse().ok()).collect();
    if names.iter().any(may_write) {
        return Ok(());
    }
    match names.into_iter().next() {
        Some(node) => Err(Denied::NotAWriter { node }),
        None => Err(Denied::Mismatch("the certificate has no name of a node")),
    }
}

/// Reports a volume's superblock, which contains its geometry and its key check, but neither key nor content.
///
/// The copy is not locked for this, so a process that holds it is not disturbed.
fn describe(drive: &Drive, volume: Uuid) -> Result<Report, Denied> {
    drive.trials.check_presence()?;
    let superblock = superblock_of(&drive.copies.dir(volume), volume)?.render();
    Ok(Report::Described { superblock })
}

/// Reads the next blocks of a copy against their checksums.
fn verify(drive: &Drive, volume: Uuid, offset: u64) -> Result<Report, Denied> {
    drive.trials.check_presence()?;
    let dir = drive.copies.dir(volume);
    superblock_of(&dir, volume)?;
    Ok(Report::Verified(Inspection::verify(&dir, offset, Instant::now() + VERIFY_TIME)?))
}

/// Reads a range of an old copy, for a sender that may write its volume.
fn remains(
    drive: &Drive,
    connection: &Connection,
    frame: &OrderFrame,
    permit: Option<&Permit>,
    request: &RemainsRequest,
) -> Result<Report, Denied> {
    let volume = frame.volume;
    if request.len > REMAINS_BYTES_MAX || request.former.is_some_and(|former| former.volume != volume) {
        return Err(Denied::Mismatch("the range is too long, or of another volume"));
    }
    let dir = match request.former {
        Some(former) => drive.copies.root().join(former_name(former)),
        None => drive.copies.dir(volume),
    };
    // A copy may have been set aside because of its damaged records.
    let present = copy_dir(drive.copies.node_root(), volume);
    let superblock = superblock_of(&dir, volume).or_else(|_| superblock_of(&present, volume))?;
    let view = [&dir, &present].into_iter().find_map(|dir| recorded_view(dir, volume).ok()?);
    match permit {
        Some(permit) => check_permit(connection, &superblock, permit)?,
        None => check_writer(connection, frame, &superblock, view.as_ref())?,
    }
    let layers = request.layer..request.above.unwrap_or(Layer(u64::MAX));
    Ok(Report::Remains {
        bytes: read_remains(&dir, superblock.sector_size, layers, request.offset, request.len as usize),
    })
}

/// Deletes a copy. `deleted`, the view that deleted the volume, must be higher than the one that the copy has accepted.
fn delete(
    state: &ServerState,
    drive: &Drive,
    volume: Uuid,
    deleted: ViewNumber,
    address: SocketAddr,
) -> Result<Report, Denied> {
    let dir = drive.copies.dir(volume);
    let accepted = match recorded_view(&dir, volume) {
        Ok(recorded) => recorded.map(|view| view.number),
        Err(error) if error.is_of_newer_version() => return Err(error.into()),
        Err(_) => Some(peek_accepted(&dir, volume)?),
    };
    if let Some(accepted) = accepted.filter(|accepted| *accepted >= deleted) {
        return Err(Refusal::Superseded(accepted).into());
    }
    state.delete_copy(volume, Instant::now() + PATIENCE)?;
    log::info!("deleted the copy of volume {volume}, which was deleted from {address}");
    Ok(Report::Done)
}

/// Gives a copy at least this length.
fn lengthen(drive: &Drive, volume: Uuid, length: NewLength) -> Result<Report, Denied> {
    drive.copies.lengthen(volume, length, Instant::now() + PATIENCE)?;
    Ok(Report::Done)
}

/// Makes the files for the next snapshot.
fn prepare_snapshot(drive: &Drive, volume: Uuid) -> Result<Report, Denied> {
    match prepare_copy(&drive.copies.dir(volume)) {
        Ok(()) => Ok(Report::Done),
        Err(SnapshotError::Store(error)) if !error.is_no_room() => Err(error.into()),
        Err(error) => Ok(Report::Unprepared(error.into())),
    }
}

const PATIENCE: Duration = Duration::from_secs(15);
/// How long one order reads a copy.
const VERIFY_TIME: Duration = Duration::from_millis(250);

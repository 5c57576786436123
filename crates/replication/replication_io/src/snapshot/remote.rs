//! Reads a snapshot through the replica of another node. The calling thread waits for the answers.

use std::time::{Duration, Instant};

use rustix::event::PollFlags;

use super::Reach;
use crate::own_drive::DriveHangs;
use crate::transport::{self, Connection, OpenError, OrderScope, TransportError};
use crate::wire::{Finding, Order, Query, READER_IDLE_TIME, Report, Role, Sought, WireError, Withheld};
use disk_format::layers::ChangeSearch;
use model::{Member, Snapshot, View};
use replication::message::PAYLOAD_BYTES_MAX;

/// A connection on which a replica serves a snapshot. It cannot be used after an error.
pub(super) struct RemoteSnapshot {
    connection: Connection,
    size_bytes: u64,
    timeout: Duration,
    used: Instant,
}

/// The reason why one copy could not serve a read.
#[derive(Debug, thiserror::Error)]
pub(super) enum CopyFailure {
    #[error(transparent)]
    Withheld(#[from] Withheld),
    #[error("the copy has another snapshot in its place")]
    OtherSnapshot,
    #[error(transparent)]
    Open(#[from] OpenError),
    #[error(transparent)]
    Transport(#[from] TransportError),
    #[error("the replica breaks the protocol: {0}")]
    Protocol(#[from] WireError),
    #[error("the replica took too long to answer")]
    Timeout,
    #[error(transparent)]
    DriveHangs(#[from] DriveHangs),
}

/// Returns true if a copy's record describes the stored snapshot, and is committed at the same checkpoint or a later
/// one.
///
/// The checkpoints can differ, because the end of a clone's fill commits its snapshots again.
pub(super) fn is_as_whole(theirs: &Snapshot, stored: &Snapshot) -> bool {
    theirs.is(stored) && theirs.committed >= stored.committed
}

impl RemoteSnapshot {
    /// Connects to the replica of `member`, and asks it to serve `snapshot`.
    pub(super) fn open(
        member: &Member,
        view: &View,
        snapshot: &Snapshot,
        reach: &Reach,
    ) -> Result<RemoteSnapshot, CopyFailure> {
        let Member { node, address, .. } = member;
        let Reach { tls, signer, timeout, .. } = reach;
        let order = Order::ReadSnapshot { node: node.clone(), layer: snapshot.layer };
        let scope = OrderScope::of(view);
        let deadline = Instant::now() + *timeout;
        match transport::order_and_stay(address, node, &tls.current(), scope, order, signer.as_ref(), deadline)? {
            (connection, Report::Reading { snapshot: theirs }) if is_as_whole(&theirs, snapshot) => {
                let size_bytes = snapshot.size_bytes;
                let used = Instant::now();
                Ok(RemoteSnapshot { connection, size_bytes, timeout: *timeout, used })
            }
            (_, Report::Reading { .. }) => Err(CopyFailure::OtherSnapshot),
            (_, Report::Withheld(why)) => Err(why.into()),
            _ => Err(WireError::WrongAnswer.into()),
        }
    }

    /// Returns true if the connection has been unused for so long that the replica may have closed it.
    pub(super) fn is_idle(&self) -> bool {
        self.used.elapsed() > READER_IDLE_TIME / 2
    }

    pub(super) fn read(&mut self, offset: u64, bytes: &mut [u8]) -> Result<(), CopyFailure> {
        self.read_by(offset, bytes, |offset, len| Query::Read { offset, len })
    }

    pub(super) fn read_unproven(&mut self, offset: u64, bytes: &mut [u8]) -> Result<(), CopyFailure> {
        self.read_by(offset, bytes, |offset, len| Query::ReadUnproven { offset, len })
    }

    fn read_by(&mut self, mut offset: u64, bytes: &mut [u8], query: fn(u64, u32) -> Query) -> Result<(), CopyFailure> {
        const PIECE_BYTES: usize = PAYLOAD_BYTES_MAX as usize;
        for batch in bytes.chunks_mut(QUERIES_MAX * PIECE_BYTES) {
            for piece in batch.chunks(PIECE_BYTES) {
                self.ask(query(offset, piece.len() as u32))?;
                offset += piece.len() as u64;
            }
            for piece in batch.chunks_mut(PIECE_BYTES) {
                match self.finding(piece)? {
                    Finding::Data { .. } => {}
                    Finding::Zeros => piece.fill(0),
                    _ => return Err(WireError::WrongAnswer.into()),
                }
            }
        }
        Ok(())
    }

    pub(super) fn seek(&mut self, offset: u64, sought: Sought) -> Result<u64, CopyFailure> {
        let possible = offset.min(self.size_bytes)..=self.size_bytes;
        self.ask(Query::Seek { offset, sought })?;
        match self.finding(&mut [])? {
            Finding::Found { offset } if possible.contains(&offset) => Ok(offset),
            _ => Err(WireError::WrongAnswer.into()),
        }
    }

    fn ask(&mut self, query: Query) -> Result<(), WireError> {
        let mut frame = Vec::new();
        query.encode(&mut frame)?;
        self.connection.queue(&frame, &[]);
        Ok(())
    }

    /// Waits for the replica's next answer. If the answer carries sectors, they go into `target`, and must fill it
    /// exactly.
    fn finding(&mut self, target: &mut [u8]) -> Result<Finding, CopyFailure> {
        let connection = &mut self.connection;
        let deadline = Instant::now() + self.timeout;
        let (header, body) = loop {
            if let Some(header) = connection.header()? {
                header.expect(Role::Finding)?;
                if header.is_payload() && header.body_bytes() as usize != target.len() {
                    return Err(WireError::WrongAnswer.into());
                }
                if header.is_payload() {
                    if connection.payload(target) {
                        break (header, Vec::new());
                    }
                } else if let Some(body) = connection.body() {
                    break (header, body);
                }
            }
            // If sending fails, keep reading: the replica may have sent the reason.
            let wanted = if connection.send().unwrap_or(true) { PollFlags::IN } else { PollFlags::IN | PollFlags::OUT };
            if !connection.receive()? && !connection.wait_until(wanted, deadline) {
                return Err(CopyFailure::Timeout);
            }
        };
        self.used = Instant::now();
        match Finding::decode(&header, &body)? {
            Finding::Withheld(why) => Err(why.into()),
            finding => Ok(finding),
        }
    }
}

/// Asks the replica of `member` where `snapshot` may differ from the earlier snapshot `base`.
///
/// Returns `None` if the copy lacks `base`, or if the replica is too old for this order.
pub(super) fn changes_since(
    member: &Member,
    view: &View,
    reach: &Reach,
    question: &ChangesQuestion<'_>,
) -> Result<Option<Vec<bool>>, CopyFailure> {
    let ChangesQuestion { snapshot, base, search } = *question;
    let node = member.node.clone();
    let layer = snapshot.layer;
    let order = match search {
        ChangeSearch::Page(page) => Order::FindChanges { node, layer, base: base.clone(), page },
        ChangeSearch::Part(part) => Order::FindChangedBlocks { node, layer, base: base.clone(), part },
    };
    let Some(units) = ask_for_units(member, view, reach, snapshot, order)? else { return Ok(None) };
    let mut changed = vec![false; search.unit_count(snapshot.size_bytes)];
    for unit in units {
        *changed.get_mut(unit as usize).ok_or(WireError::WrongAnswer)? = true;
    }
    Ok(Some(changed))
}

/// Gives the replica of `member` an order about `snapshot` that is answered with changes. `None` if it does not tell the units.
pub(super) fn ask_for_units(
    member: &Member,
    view: &View,
    reach: &Reach,
    snapshot: &Snapshot,
    order: Order,
) -> Result<Option<Vec<u32>>, CopyFailure> {
    let Member { node, address, .. } = member;
    let deadline = Instant::now() + reach.timeout;
    let configs = reach.tls.current();
    let report =
        match transport::order(address, node, &configs, OrderScope::of(view), order, reach.signer.as_ref(), deadline) {
            Err(error) if error.is_not_understood() => return Ok(None),
            report => report?,
        };
    match report {
        Report::Changes { snapshot: theirs, units } if is_as_whole(&theirs, snapshot) => Ok(units),
        Report::ChangedBlocks { snapshot: theirs, bitmap } if is_as_whole(&theirs, snapshot) => {
            Ok(bitmap.map(|bitmap| bitmap.set_bits().collect()))
        }
        Report::Changes { .. } | Report::ChangedBlocks { .. } => Err(CopyFailure::OtherSnapshot),
        Report::Withheld(why) => Err(why.into()),
        _ => Err(WireError::WrongAnswer.into()),
    }
}

/// The snapshots to compare, and the search in the later one.
#[derive(Clone, Copy)]
pub(super) struct ChangesQuestion<'a> {
    pub snapshot: &'a Snapshot,
    pub base: &'a Snapshot,
    pub search: ChangeSearch,
}

/// How many reads are sent before the first answer is awaited, so that the replica's disk and the network work in
/// parallel.
const QUERIES_MAX: usize = 16;

//! Reads a snapshot through the replica of another node. The calling thread waits for the answers.

use std::time::{Duration, Instant};

use rustix::event::PollFlags;

use super::Reach;
use crate::transport::{self, Connection, OpenError, TransportError};
use crate::wire::{Finding, Order, Query, READER_IDLE_TIME, Report, Role, Sought, WireError, Withheld};
use model::{Member, Snapshot, View};
use replication::message::PAYLOAD_BYTES_MAX;

/// A connection on which a replica serves a snapshot. It cannot be used after an error.
pub(super) struct RemoteSnapshot {
    connection: Connection,
    size_bytes: u64,
    timeout: Duration,
    used: Instant,
}

/// Why one copy has not served a read.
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
}

/// Whether a copy's record of a snapshot will do for the stored one. The end of a clone's fill commits it anew.
pub(super) fn is_as_whole(theirs: &Snapshot, stored: &Snapshot) -> bool {
    theirs.is(stored) && theirs.committed >= stored.committed
}

impl RemoteSnapshot {
    pub(super) fn open(
        member: &Member,
        view: &View,
        snapshot: &Snapshot,
        reach: &Reach,
    ) -> Result<RemoteSnapshot, CopyFailure> {
        let Member { node, address, .. } = member;
        let Reach { tls, signer, timeout, .. } = reach;
        let order = Order::ReadSnapshot { node: node.clone(), layer: snapshot.layer };
        let place = (view.volume, view.number);
        let deadline = Instant::now() + *timeout;
        match transport::order_and_stay(address, node, &tls.current(), place, order, signer.as_ref(), deadline)? {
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

    /// Whether the replica is about to close the connection, or has done so.
    pub(super) fn is_idle(&self) -> bool {
        self.used.elapsed() > READER_IDLE_TIME / 2
    }

    pub(super) fn read(&mut self, mut offset: u64, bytes: &mut [u8]) -> Result<(), CopyFailure> {
        const PIECE_BYTES: usize = PAYLOAD_BYTES_MAX as usize;
        for batch in bytes.chunks_mut(QUERIES_MAX * PIECE_BYTES) {
            for piece in batch.chunks(PIECE_BYTES) {
                self.ask(Query::Read { offset, len: piece.len() as u32 })?;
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

    /// Waits for the next finding. Sectors have to fill `target`.
    fn finding(&mut self, target: &mut [u8]) -> Result<Finding, CopyFailure> {
        let connection = &mut self.connection;
        let deadline = Instant::now() + self.timeout;
        let (header, body) = loop {
            if let Some(header) = connection.header()? {
                header.expect(Role::Finding)?;
                if header.is_payload() && header.body_bytes() as usize != target.len() {
                    return Err(WireError::WrongAnswer.into());
                }
                let body =
                    if header.is_payload() { connection.payload(target).then(Vec::new) } else { connection.body() };
                if let Some(body) = body {
                    break (header, body);
                }
            }
            // If sending fails, the replica may have sent the reason.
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

/// Reads that are sent before the first one is answered, so that the replica's disk works while the network does.
const QUERIES_MAX: usize = 16;

//! Writes that were answered before the disk had them.
//!
//! To the writer such a write is stored. So a later request that overlaps one waits until the disk has it, and a flush
//! waits for all that were answered before it. The bytes are in memory meanwhile, and delay a flush, so their number is
//! bounded.

use std::collections::VecDeque;

use super::{ConnectionId, FlightId};
use crate::message::Request;

pub(super) struct WriteBehind {
    /// While this is set, no write is answered early.
    pub(super) is_suspended: bool,
    bytes_max: u64,
    bytes: u64,
    /// The writes that are answered but still in flight on the disk.
    writes: Vec<AnsweredWrite>,
    held: VecDeque<HeldRequest>,
}

struct AnsweredWrite {
    flight: FlightId,
    span: Span,
}

/// A request that waits for earlier writes.
pub(super) struct HeldRequest {
    pub(super) flight: FlightId,
    pub(super) connection: ConnectionId,
    pub(super) id: u64,
    pub(super) request: Request,
}

impl WriteBehind {
    /// Allows up to `bytes_max` of early answered writes at a time. 0 turns write-behind off.
    pub(super) fn new(bytes_max: u64) -> WriteBehind {
        WriteBehind { is_suspended: false, bytes_max, bytes: 0, writes: Vec::new(), held: VecDeque::new() }
    }

    /// Notes that an operation begins. Returns whether it can be answered at once.
    pub(super) fn begin(&mut self, flight: FlightId, request: &Request) -> bool {
        let Request::Write { offset, len, durable: false, .. } = *request else { return false };
        let bytes = self.bytes + u64::from(len);
        if self.is_suspended || bytes > self.bytes_max {
            return false;
        }
        self.bytes = bytes;
        self.writes.push(AnsweredWrite { flight, span: Span { offset, len: len.into() } });
        true
    }

    /// Notes that an operation has ended. Returns whether it was answered early.
    pub(super) fn end(&mut self, flight: FlightId) -> bool {
        let Some(index) = self.writes.iter().position(|write| write.flight == flight) else { return false };
        self.bytes -= self.writes.swap_remove(index).span.len;
        true
    }

    /// Whether a request has to wait for earlier writes.
    pub(super) fn must_wait(&self, flight: FlightId, request: &Request) -> bool {
        let mut older = self.writes.iter().filter(|write| write.flight < flight).map(|write| write.span);
        let Some(range) = range(request) else { return older.next().is_some() };
        let mut held = self.held.iter().filter(|held| held.flight < flight);
        older.any(|write| overlap(write, range))
            || written_range(request).is_some()
                && held.any(|held| written_range(&held.request).is_some_and(|write| overlap(write, range)))
    }

    pub(super) fn has_held(&self) -> bool {
        !self.held.is_empty()
    }

    pub(super) fn hold(&mut self, held: HeldRequest) {
        self.held.push_back(held);
    }

    /// Takes out the first request that need not wait any more.
    pub(super) fn release(&mut self) -> Option<HeldRequest> {
        let free = self.held.iter().position(|held| !self.must_wait(held.flight, &held.request))?;
        self.held.remove(free)
    }

    pub(super) fn release_all(&mut self) -> VecDeque<HeldRequest> {
        std::mem::take(&mut self.held)
    }
}

/// A range of bytes of the volume.
#[derive(Clone, Copy, Debug)]
pub(super) struct Span {
    pub(super) offset: u64,
    pub(super) len: u64,
}

/// The range that a request reads or writes; `None` for a flush, which concerns the whole copy.
fn range(request: &Request) -> Option<Span> {
    match *request {
        Request::Read { offset, len, .. }
        | Request::Digest { offset, len, .. }
        | Request::Save { offset, len, .. }
        | Request::Prove { offset, len, .. }
        | Request::Recall { offset, len, .. } => Some(Span { offset, len: len.into() }),
        Request::Extents { offset, len } => Some(Span { offset, len }),
        ref request => written_range(request),
    }
}

/// The range that a request changes.
pub(super) fn written_range(request: &Request) -> Option<Span> {
    match *request {
        Request::Write { offset, len, .. } | Request::Lose { offset, len, .. } | Request::Hide { offset, len, .. } => {
            Some(Span { offset, len: len.into() })
        }
        Request::Zero { offset, len, .. } => Some(Span { offset, len }),
        _ => None,
    }
}

/// Whether two ranges have a byte in common.
fn overlap(one: Span, other: Span) -> bool {
    one.offset < other.offset.saturating_add(other.len) && other.offset < one.offset.saturating_add(one.len)
}

//! A channel's end of its connection with the copy in this process.
//!
//! It is the local counterpart of the channel's `PeerConnection`s. It copies the bytes of requests to and from buffers,
//! which travel to the connection's disk thread and back. Nothing here waits for the drive.

use std::collections::VecDeque;
use std::sync::Arc;

use rustc_hash::FxHashMap;

use super::disk_thread::{DiskReport, Job, LocalAnswer, LocalConnection, News};
use super::memory::{Memory, Outgoing, WriteData};
use block_io::buffer::{BUFFER_BYTES_MAX, Buffer, BufferPool};
use block_io::event_queue::EventQueue;
use replication::message::{Reply, Request};
use replication::writer::Payload;

/// A channel's end of its connection with the copy in this process.
pub(super) struct LocalChannel {
    /// The writer's number of the last session.
    number: u64,
    connection: Option<Arc<LocalConnection>>,
    /// The buffers of this connection. Those that a hung drive keeps do not count against the next connection.
    pool: BufferPool,
    /// Requests that wait for the connection or for a buffer, in order.
    unsent: VecDeque<Outgoing>,
    /// The requests that the disk thread has, by their tickets.
    sent: FxHashMap<u64, SentRequest>,
    /// Reused to avoid allocations. Empty between calls.
    reports: Vec<DiskReport>,
}

/// A request that the disk thread has not answered.
struct SentRequest {
    id: u64,
    /// Where the bytes of a read go. [`Payload::None`] for other requests, and after a read was abandoned.
    target: Payload,
    len: usize,
}

impl LocalChannel {
    /// Creates a channel that has no connection yet.
    pub(super) fn new() -> LocalChannel {
        LocalChannel {
            number: 0,
            connection: None,
            pool: BufferPool::new(POOL_BYTES_MAX),
            unsent: VecDeque::new(),
            sent: FxHashMap::default(),
            reports: Vec::new(),
        }
    }

    /// Adopts the channel's connection of a new session. `None` if that connection could not be made, or is over.
    pub(super) fn joined(&mut self, number: u64, connection: Option<Arc<LocalConnection>>) {
        self.number = number;
        self.connection = connection;
    }

    /// Forgets the connection and its requests. The disk thread may still be busy with them.
    pub(super) fn disconnect(&mut self) {
        *self = LocalChannel { number: self.number, ..LocalChannel::new() };
    }

    /// The number of the session.
    pub(super) fn number(&self) -> u64 {
        self.number
    }

    /// Takes a request, which [`send_queued`](Self::send_queued) passes on.
    pub(super) fn send(&mut self, outgoing: Outgoing) {
        self.unsent.push_back(outgoing);
    }

    /// Drops the bytes of a read that have yet to come.
    pub(super) fn abandon(&mut self, id: u64) {
        for request in self.sent.values_mut().filter(|request| request.id == id) {
            request.target = Payload::None;
        }
        for outgoing in self.unsent.iter_mut().filter(|outgoing| outgoing.id == id) {
            outgoing.payload = Payload::None;
        }
    }

    /// Passes requests to the disk thread, as far as there are buffers for them.
    pub(super) fn send_queued(&mut self, memory: &Memory) {
        let Some(connection) = &self.connection else { return };
        while let Some(outgoing) = self.unsent.pop_front() {
            let mut buffer = None;
            if let Request::Write { len, .. } | Request::Read { len, .. } = outgoing.request {
                buffer = self.pool.take(len as usize);
                if buffer.is_none() {
                    return self.unsent.push_front(outgoing);
                }
            }
            let Outgoing { id, view, request, payload, .. } = outgoing;
            let mut sent = SentRequest { id, target: Payload::None, len: 0 };
            match request {
                Request::Read { len, .. } => sent = SentRequest { id, target: payload, len: len as usize },
                Request::Write { len, .. } => {
                    // If the bytes are gone, the write fails for lack of a buffer.
                    if let Some(unfilled) = buffer.take_if(|buffer| !fill(buffer, memory, payload, len as usize)) {
                        self.pool.give(unfilled);
                    }
                }
                _ => {}
            }
            let ticket = connection.new_ticket();
            self.sent.insert(ticket, sent);
            connection.jobs.push(Job { ticket, id, view, request, buffer });
        }
    }

    /// Takes the reports of the disk thread, and appends its replies to `replies`. Returns the last thing that the copy
    /// has said about the session, if any.
    pub(super) fn receive(
        &mut self,
        queue: &EventQueue<DiskReport>,
        memory: &mut Memory,
        replies: &mut Vec<(u64, Reply)>,
    ) -> Option<LocalAnswer> {
        let mut last_answer = None;
        let mut reports = std::mem::take(&mut self.reports);
        queue.take(&mut reports);
        let own = self.connection.as_ref().map(|connection| connection.id);
        for report in reports.drain(..).filter(|report| Some(report.connection) == own) {
            match report.news {
                News::Answer(answer) => last_answer = Some(answer),
                News::Reply { ticket, reply, buffer } => {
                    // The request may be one of the queue that had the channel before.
                    let Some(request) = self.sent.remove(&ticket) else { continue };
                    replies.push((request.id, request.deliver(reply, buffer.as_ref(), memory)));
                    if let Some(buffer) = buffer {
                        self.pool.give(buffer);
                    }
                }
            }
        }
        self.reports = reports;
        last_answer
    }
}

impl SentRequest {
    /// Copies the bytes of a successful read to their target. Returns the reply for the writer.
    fn deliver(&self, reply: Reply, buffer: Option<&Buffer>, memory: &mut Memory) -> Reply {
        if self.target == Payload::None || !matches!(reply, Reply::Data | Reply::Zeros | Reply::Cleared) {
            return reply;
        }
        let Some(buffer) = buffer else { return Reply::Failed(libc::EINVAL) };
        let Some(target) = memory.target(self.target, self.len) else { return Reply::Failed(libc::EINVAL) };
        // SAFETY: both have that many bytes. No other member uses the target: a read is with one member at a time, and
        // is repeated only after its session has ended or it was abandoned.
        unsafe { target.base.copy_from_nonoverlapping(buffer.as_ptr(), self.len) };
        reply
    }
}

/// Copies the `len` bytes of a write to a buffer that was taken for them. Returns false if the bytes are gone.
fn fill(buffer: &mut Buffer, memory: &Memory, payload: Payload, len: usize) -> bool {
    let Some(data) = memory.source(payload, len) else { return false };
    let source = match &data {
        WriteData::Here(segment) => segment.base.cast_const(),
        WriteData::Kept(bytes, skip) => bytes[*skip..].as_ptr(),
    };
    // SAFETY: `Memory::source` has checked that there are that many bytes, and the buffer has room for them.
    unsafe { buffer.as_mut_ptr().copy_from_nonoverlapping(source, len) };
    true
}

/// The memory of a connection's buffers: enough for 64 requests of the largest size.
const POOL_BYTES_MAX: usize = 64 * BUFFER_BYTES_MAX;

#[cfg(test)]
mod tests;

//! The I/O engine of one queue of a replicated volume. The queue's own thread drives it.

use std::io;
use std::os::fd::BorrowedFd;
use std::sync::Arc;

use super::channel::Channel;
use super::shared::Shared;
use block_io::buffer::BUFFER_ALIGN;
use block_io::segments::{Segment, total};
use block_io::{Completion, Detached, Engine, Errno, LayerAccess, Operation};
use model::Layer;
use replication::message::PAYLOAD_BYTES_MAX;
use replication::writer;

/// An engine that runs each operation on the copies of a volume, as other engines run it on one file.
///
/// The memory of an operation must be one segment, aligned like a buffer, of at most [`PAYLOAD_BYTES_MAX`]. The bytes
/// of a write must not change until it has completed, because they are sent several times and all copies must get the
/// same.
pub(super) struct ReplicatedEngine {
    /// `None` only while the engine is dropped.
    channel: Option<Channel>,
    shared: Arc<Shared>,
    /// The operations that have not been passed to the writer yet, with the bytes of writes.
    submitted: Vec<(u64, writer::GuestOperation, Option<Segment>)>,
    refused: Vec<Completion>,
}

impl ReplicatedEngine {
    pub(super) fn new(shared: Arc<Shared>, channel: Channel) -> ReplicatedEngine {
        ReplicatedEngine { channel: Some(channel), shared, submitted: Vec::new(), refused: Vec::new() }
    }

    fn channel(&mut self) -> &mut Channel {
        self.channel.as_mut().expect("an engine has its channel until it is dropped")
    }

    /// Passes the submitted operations to the writer.
    fn pass_submitted(&mut self) {
        if !self.submitted.is_empty() {
            let channel = self.channel().id();
            let submitted = &mut self.submitted;
            self.shared.with_writer(Some(channel), |state, now| {
                for (token, operation, source) in submitted.drain(..) {
                    state.submit(now, channel, token, operation, source);
                }
            });
        }
    }

    /// Fails if the writer has stopped, because it then answers no request any more.
    fn check(&self) -> io::Result<()> {
        if self.shared.is_stopped() { Err(io::Error::other(Detached)) } else { Ok(()) }
    }
}

impl Engine for ReplicatedEngine {
    unsafe fn submit(&mut self, operation: Operation, segments: &[Segment], token: u64) {
        let bytes = total(segments);
        let segment = segments.first().copied().unwrap_or(Segment::new(std::ptr::null_mut(), 0));
        if segments.len() > 1 || bytes > PAYLOAD_BYTES_MAX as usize {
            self.refused.push(Completion { token, result: Err(Errno(libc::EINVAL)) });
            return;
        }
        let len = bytes as u32;
        let (operation, source) = match operation {
            Operation::Read { offset } => (writer::GuestOperation::Read { offset, len }, None),
            Operation::Write { offset, durable } => {
                (writer::GuestOperation::Write { offset, len, durable }, Some(segment))
            }
            Operation::Sync => (writer::GuestOperation::Flush, None),
            // Each copy finds out which method its disk has.
            Operation::Zero { offset, len, .. } => (writer::GuestOperation::Zero { offset, len, durable: false }, None),
            Operation::Layer { layer, offset, access: LayerAccess::Write, .. } if Layer(layer) == Layer::LOWEST => {
                (writer::GuestOperation::Fill { offset, len }, Some(segment))
            }
            Operation::Layer { layer, offset, access: LayerAccess::Read, .. } => {
                (writer::GuestOperation::ReadTop { offset, len, layer: Layer(layer) }, None)
            }
            Operation::Layer { layer, offset, len, access: LayerAccess::Remove } => {
                (writer::GuestOperation::RemoveTop { offset, len: len.into(), layer: Layer(layer) }, None)
            }
            Operation::Layer { .. } => {
                return self.refused.push(Completion { token, result: Err(Errno(libc::EINVAL)) });
            }
        };
        let number = self.channel().memory().keep(token, segment);
        self.submitted.push((number, operation, source));
    }

    fn drive(&mut self, completions: &mut Vec<Completion>) -> io::Result<()> {
        completions.append(&mut self.refused);
        self.pass_submitted();
        self.channel().drive()?;
        self.check()?;
        self.channel().memory().take_ended(completions);
        Ok(())
    }

    fn burst_max(&self) -> usize {
        BURST_MAX
    }

    fn reads_into(&self, memory: Segment) -> bool {
        memory.is_aligned(BUFFER_ALIGN, 1) && memory.len <= PAYLOAD_BYTES_MAX as usize
    }

    fn in_flight(&self) -> usize {
        self.channel.as_ref().map_or(0, Channel::requests) + self.refused.len()
    }

    fn wait(&mut self, wakers: &[BorrowedFd<'_>]) -> io::Result<()> {
        self.pass_submitted();
        self.channel().work();
        self.check()?;
        if self.channel().memory().has_ended() || !self.refused.is_empty() {
            return Ok(());
        }
        self.channel().wait(wakers)
    }
}

impl Drop for ReplicatedEngine {
    fn drop(&mut self) {
        if let Some(channel) = self.channel.take() {
            let id = channel.id();
            // Only when its connections are closed may another queue have the channel.
            drop(channel);
            self.shared.vacate(id);
        }
    }
}

/// How many writes are sent together before the queue takes more.
const BURST_MAX: usize = 16;

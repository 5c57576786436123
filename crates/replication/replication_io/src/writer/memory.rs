//! Tracks the memory of a channel's requests: those of the guest, and the pieces of a resync.
//!
//! Only the channel's own thread touches this memory. Sockets and the disk of the copy in this process get copies of it.

use std::collections::HashMap;
use std::sync::Arc;

use slab::Slab;

use super::shared::Shared;
use block_io::buffer::{Buffer, BufferPool};
use block_io::segments::Segment;
use block_io::{Completion, Errno};
use model::{MemberIndex, ViewNumber};
use replication::message::{PAYLOAD_BYTES_MAX, Request};
use replication::writer::Payload;

/// The memory of a channel's requests.
pub(super) struct Memory {
    shared: Arc<Shared>,
    guest: Slab<GuestRequest>,
    /// The pieces that are read from one copy and written to others.
    pieces: HashMap<u64, Buffer>,
    pool: BufferPool,
    ended: Vec<Completion>,
}

/// A request of the guest that has not been completed to it.
struct GuestRequest {
    /// The token of the engine's user.
    token: u64,
    segment: Segment,
}

/// A request to a member.
#[derive(Debug)]
pub(super) struct Outgoing {
    pub(super) member: MemberIndex,
    pub(super) id: u64,
    pub(super) view: ViewNumber,
    pub(super) request: Request,
    pub(super) payload: Payload,
}

/// The bytes of a write.
pub(super) enum WriteData {
    /// In memory that stays unchanged until the request has been answered.
    Here(Segment),
    /// The retained bytes of a write that has been completed to the guest, and the offset in them at which to start.
    Kept(Arc<[u8]>, usize),
}

impl Memory {
    /// Creates the memory of a channel, with buffers for `pieces_max` pieces at a time.
    pub(super) fn new(shared: Arc<Shared>, pieces_max: usize) -> Memory {
        let pool = BufferPool::new((pieces_max + 1) * PAYLOAD_BYTES_MAX as usize);
        Memory { shared, guest: Slab::new(), pieces: HashMap::new(), pool, ended: Vec::new() }
    }

    /// Adds a request of the guest and returns the number by which the writer knows it.
    pub(super) fn keep(&mut self, token: u64, segment: Segment) -> u64 {
        self.guest.insert(GuestRequest { token, segment }) as u64
    }

    /// The number of requests that have not been completed to the guest.
    pub(super) fn requests(&self) -> usize {
        self.guest.len() + self.ended.len()
    }

    /// Returns true if a completion is ready for the guest.
    pub(super) fn has_ended(&self) -> bool {
        !self.ended.is_empty()
    }

    /// Moves the requests that have ended for the guest to `completions`.
    pub(super) fn take_ended(&mut self, completions: &mut Vec<Completion>) {
        completions.append(&mut self.ended);
    }

    /// Ends a request of the guest.
    pub(super) fn end(&mut self, number: u64, result: Result<(), i32>) {
        if let Some(request) = self.guest.try_remove(number as usize) {
            self.ended.push(Completion { token: request.token, result: result.map_err(Errno) });
        }
    }

    /// Frees a piece.
    pub(super) fn end_piece(&mut self, copy: u64) {
        if let Some(piece) = self.pieces.remove(&copy) {
            self.pool.give(piece);
        }
    }

    /// Makes a piece of zeros, or of the pattern that hides lower layers.
    pub(super) fn make_zeros(&mut self, copy: u64, len: usize, hides: bool) {
        let mut bytes = vec![0; len];
        if hides {
            disk_format::layers::fill_cleared(&mut bytes);
        }
        self.make_block(copy, &bytes);
    }

    /// Makes a piece of these bytes. Without a free buffer, its writes fail.
    pub(super) fn make_block(&mut self, copy: u64, bytes: &[u8]) {
        let Some(piece) = self.piece(copy, bytes.len()) else { return };
        // SAFETY: the buffer was just taken for that many bytes.
        unsafe { piece.as_mut_ptr().copy_from_nonoverlapping(bytes.as_ptr(), bytes.len()) };
    }

    /// Returns the `len` bytes of a write, or `None` if they are gone.
    pub(super) fn source(&self, payload: Payload, len: usize) -> Option<WriteData> {
        let here = |segment: Segment| prefix(segment, len).map(WriteData::Here);
        match payload {
            Payload::None => None,
            Payload::Guest { token, .. } => here(self.guest.get(token as usize)?.segment),
            Payload::Copy(copy) => {
                let buffer = self.pieces.get(&copy)?;
                here(Segment::new(buffer.as_ptr(), buffer.capacity()))
            }
            Payload::UnflushedLog { entry, skip } => {
                let bytes = self.shared.retained(entry)?;
                let skip = skip as usize;
                if skip.checked_add(len)? > bytes.len() {
                    return None;
                }
                Some(WriteData::Kept(bytes, skip))
            }
        }
    }

    /// Returns the memory for the `len` bytes of a read, or `None` if they are no longer wanted.
    pub(super) fn target(&mut self, payload: Payload, len: usize) -> Option<Segment> {
        let segment = match payload {
            Payload::Guest { token, .. } => self.guest.get(token as usize)?.segment,
            Payload::Copy(copy) => {
                let buffer = self.piece(copy, len)?;
                Segment::new(buffer.as_ptr(), buffer.capacity())
            }
            Payload::None | Payload::UnflushedLog { .. } => return None,
        };
        prefix(segment, len)
    }

    /// Returns a piece, and allocates its buffer at the first call. `None` while there are too many pieces.
    fn piece(&mut self, copy: u64, len: usize) -> Option<&mut Buffer> {
        if !self.pieces.contains_key(&copy) {
            let buffer = self.pool.take(len)?;
            self.pieces.insert(copy, buffer);
        }
        self.pieces.get_mut(&copy)
    }
}

/// The first `len` bytes of a segment, or `None` if it is shorter.
fn prefix(segment: Segment, len: usize) -> Option<Segment> {
    if len > segment.len {
        return None;
    }
    Some(Segment::new(segment.base, len))
}

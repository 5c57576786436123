//! Which reads take large buffers, and when a queue frees those buffers.

use std::time::{Duration, Instant};

use super::{BUFFERED_BYTES_MAX, Kind, QueuedRequest, RequestQueue, Target};
use crate::buffer::LARGE_BUFFER_BYTES;

impl<D: Target, T> RequestQueue<D, T> {
    /// Frees the large buffers once they have been idle for some seconds. Returns the time for the next call, or `None`
    /// if the queue has no large buffers.
    pub fn free_idle_buffers(&mut self) -> Option<Instant> {
        self.buffers.free_idle(IDLE_TIME)
    }

    /// Whether a request is a read that is faster through buffers than straight into its memory.
    ///
    /// The drive fills a buffer in one segment, but a guest's memory page by page. Decryption moves the bytes anyway.
    #[inline]
    pub(super) fn prefers_buffers(&self, request: &QueuedRequest<T>) -> bool {
        request.bytes >= LARGE_BUFFER_BYTES
            && request.kind == Kind::Read
            && self.opens_reads
            && self.buffers.bytes_in_use() + request.bytes <= READ_BYTES_MAX
    }
}

/// Reads leave half of the buffer memory to writes, which cannot do without buffers.
const READ_BYTES_MAX: usize = BUFFERED_BYTES_MAX / 2;
/// How long large buffers are kept at least. The kernel may have to compact memory for a new huge page.
const IDLE_TIME: Duration = Duration::from_secs(5);

//! Where the requests of a queue meet the [storage](super::storage) of the disk, which seals and opens their sectors.

use std::io;
use std::sync::Arc;

use super::attachment::Attachment;
use super::storage::AttachedStorage;
use block_io::request_queue::RequestQueue;

pub use block_io::extent::Extent;

/// One queue's way to the disk: plaintext above, sealed sectors below.
pub type QueueIo = RequestQueue<Arc<AttachedStorage>>;

impl Attachment {
    /// A queue for the calling thread, with at most `depth` requests in flight.
    pub fn queue(&self, depth: usize) -> io::Result<QueueIo> {
        self.storage.queue(depth, None)
    }

    /// The same for a command: its reads do not wait long for the origin of a clone.
    pub fn impatient_queue(&self, depth: usize) -> io::Result<QueueIo> {
        self.storage.queue(depth, Some(super::origin::PATIENCE))
    }
}

#[cfg(test)]
mod tests;

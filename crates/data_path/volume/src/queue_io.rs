//! Creates the request queues of an attached volume. Their sectors are encrypted and decrypted by its
//! [storage](super::storage).

use std::io;
use std::sync::Arc;

use super::attachment::Attachment;
use super::storage::AttachedStorage;
use block_io::request_queue::RequestQueue;

pub use block_io::extent::Extent;

/// A queue of requests to one disk, for one thread. The caller sees plaintext, and the engine below it ciphertext.
pub type QueueIo = RequestQueue<Arc<AttachedStorage>>;

impl Attachment {
    /// Creates a queue for the calling thread, with at most `depth` requests in flight.
    pub fn queue(&self, depth: usize) -> io::Result<QueueIo> {
        self.storage.queue(depth, None)
    }

    /// Creates a queue for a command. Its reads fail if a clone's origin stays unreachable, where a guest's would wait.
    pub fn impatient_queue(&self, depth: usize) -> io::Result<QueueIo> {
        self.storage.queue(depth, Some(super::origin::PATIENCE))
    }
}

#[cfg(test)]
mod tests;

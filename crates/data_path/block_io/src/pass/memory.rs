//! The memory of pieces, which is used again: fresh memory costs a page fault for each 4 KiB.

use std::ops::Range;
use std::sync::{Arc, Mutex};

use crate::buffer::Scratch;
use process::locks::lock;

/// The spare memory of one job.
#[derive(Clone, Default)]
pub struct PieceBuffers(Arc<Mutex<Vec<Scratch>>>);

/// The bytes of a range of a volume. The memory returns to its [`PieceBuffers`] when this is dropped.
pub struct PieceBuffer {
    /// The range may be shortened without harm to the bytes.
    pub range: Range<u64>,
    memory: Scratch,
    home: PieceBuffers,
}

impl PieceBuffers {
    /// Memory for a range. It may hold the bytes of an earlier piece.
    pub fn take(&self, range: Range<u64>) -> PieceBuffer {
        PieceBuffer { range, memory: lock(&self.0).pop().unwrap_or_default(), home: self.clone() }
    }
}

impl PieceBuffer {
    pub fn length_bytes(&self) -> u64 {
        self.range.end - self.range.start
    }

    /// The bytes, aligned for direct I/O.
    pub fn bytes(&mut self) -> &mut [u8] {
        self.memory.bytes(self.length_bytes() as usize)
    }
}

impl Drop for PieceBuffer {
    fn drop(&mut self) {
        lock(&self.home.0).push(std::mem::take(&mut self.memory));
    }
}

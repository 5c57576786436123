//! The stored form of a pack: blocks of one part in the order of the disk, and then their numbers.

use bytes::Bytes;

use crate::lost::BLOCK_BYTES;

/// The most blocks in a pack.
pub const BLOCKS_MAX: usize = 2048;
pub const STORED_BYTES_MAX: u64 = (BLOCKS_MAX * STORED_BLOCK_BYTES) as u64;
pub const BLOCK: usize = BLOCK_BYTES as usize;

/// Blocks of one part.
pub struct Pack {
    /// The position of each block in the part, in ascending order.
    pub numbers: Vec<u32>,
    pub blocks: Bytes,
}

/// Collects the blocks of a new pack, in the order of the disk.
pub struct PackWriter {
    numbers: Vec<u32>,
    stored: Vec<u8>,
}

impl Pack {
    /// Returns `None` if `stored` is not the form of a pack.
    pub fn decode(mut stored: Bytes) -> Option<Pack> {
        if !is_stored_length(stored.len() as u64) {
            return None;
        }
        let blocks = stored.split_to(stored.len() / STORED_BLOCK_BYTES * BLOCK);
        let numbers: Vec<u32> = stored.as_chunks().0.iter().copied().map(u32::from_le_bytes).collect();
        numbers.is_sorted_by(|one, next| one < next).then_some(Pack { numbers, blocks })
    }
}

impl PackWriter {
    pub fn with_room_for(block_count: usize) -> PackWriter {
        PackWriter { numbers: Vec::new(), stored: Vec::with_capacity(block_count * STORED_BLOCK_BYTES) }
    }

    /// Adds a block. The short last block of a disk is filled with zeros.
    pub fn append(&mut self, number: u32, block: &[u8]) {
        self.numbers.push(number);
        self.stored.extend_from_slice(block);
        self.stored.resize(self.numbers.len() * BLOCK, 0);
    }

    pub fn block_count(&self) -> usize {
        self.numbers.len()
    }

    pub fn finish(mut self) -> Vec<u8> {
        self.stored.extend(self.numbers.into_iter().flat_map(u32::to_le_bytes));
        self.stored
    }
}

/// Whether the stored form of a pack can have this length.
pub fn is_stored_length(length_bytes: u64) -> bool {
    (1..=STORED_BYTES_MAX).contains(&length_bytes) && length_bytes.is_multiple_of(STORED_BLOCK_BYTES as u64)
}

/// A block and its number.
const STORED_BLOCK_BYTES: usize = BLOCK + size_of::<u32>();

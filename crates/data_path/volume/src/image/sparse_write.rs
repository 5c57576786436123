//! Divides a buffer into few requests that leave its blocks of zeros as holes.

use std::ops::Range;

use super::target::BLOCK_BYTES;
use block_io::holes::is_zero;

/// The requests that write one buffer: first one range is zeroed, and then the data is written.
///
/// Zeros that share a block with data are written as data, because the block takes its space anyway.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct SparseWrite {
    /// The range of the disk from the first hole to the last one, with the data between them.
    pub(super) zeroed: Option<Range<u64>>,
    /// The ranges of the buffer that have data.
    pub(super) data: Vec<Range<usize>>,
}

impl SparseWrite {
    /// Plans the write of `plain` at the offset `at` of a disk.
    pub(super) fn plan(at: u64, plain: &[u8]) -> SparseWrite {
        let mut write = SparseWrite::default();
        let mut start = 0;
        while start < plain.len() {
            let offset = at + start as u64;
            let rest_of_block = BLOCK_BYTES - (offset % BLOCK_BYTES as u64) as usize;
            let end = plain.len().min(start + rest_of_block);
            if is_zero(&plain[start..end]) {
                write.add_hole(offset..at + end as u64);
            } else {
                write.add_data(start..end);
            }
            start = end;
        }
        write
    }

    fn add_hole(&mut self, hole: Range<u64>) {
        match &mut self.zeroed {
            Some(zeroed) => zeroed.end = hole.end,
            None => self.zeroed = Some(hole),
        }
    }

    fn add_data(&mut self, block: Range<usize>) {
        match self.data.last_mut() {
            Some(run) if run.end == block.start => run.end = block.end,
            _ => self.data.push(block),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_holes_take_one_request_and_zeros_beside_data_take_none() {
        let mut plain = vec![0; 6 * 4096];
        for at in [0, 2 * 4096 + 600, 3 * 4096 + 4095, 5 * 4096] {
            plain[at] = 1;
        }
        let data = vec![0..4096, 2 * 4096..4 * 4096, 5 * 4096..6 * 4096];
        assert_eq!(SparseWrite::plan(4096, &plain), SparseWrite { zeroed: Some(2 * 4096..6 * 4096), data });
        assert_eq!(SparseWrite::plan(0, &[1; 8192]).zeroed, None);
    }

    /// The rest of such a block is in another buffer, and may be zeros too.
    #[test]
    fn zeros_in_a_part_of_a_block_at_either_end_are_a_hole() {
        let mut plain = vec![0; 8192];
        plain[4000] = 1;
        let write = SparseWrite::plan(512, &plain);
        assert_eq!(write.zeroed, Some(512..8704));
        assert_eq!(write.data, [Range { start: 3584, end: 7680 }]);
    }
}

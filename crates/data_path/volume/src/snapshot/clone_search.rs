//! Finds the data in a snapshot of a clone: its own data, and the origin's data that the guest has not discarded.

use std::ops::Range;
use std::sync::Mutex;

use super::Failure;
use crate::origin::OriginReader;
use block_io::buffer::Scratch;
use block_io::holes::is_zero;
use process::locks::lock;
use replication_io::snapshot::{SnapshotReader, Sought};

/// The search for data in one snapshot of a clone.
///
/// It remembers the last hole in each of the two places. Otherwise a long hole in one place would be searched again for
/// each piece of data in the other.
#[derive(Default)]
pub(super) struct CloneSearch {
    in_clone: LastHole,
    in_origin: LastHole,
}

impl CloneSearch {
    /// Returns the first offset from `at` on that may have data, or the size of the snapshot.
    ///
    /// The whole origin counts, because the copy that answers may be less filled than the record said.
    pub(super) fn next_data(&self, clone: &SnapshotReader, origin: &OriginReader, mut at: u64) -> Result<u64, Failure> {
        let own_data = self.in_clone.next_data(at, |at| clone.seek(at, Sought::Data)).map_err(Failure::Own)?;
        let end = own_data.min(origin.size_bytes());
        let mut probe_bytes = PROBE_BYTES_MIN;
        while at < end {
            let found = self.in_origin.next_data(at, |at| origin.seek(at, Sought::Data))?;
            if found >= end {
                break;
            }
            at = clone.skip_marked(found..end).map_err(Failure::Own)?;
            if at == found {
                at = skip_zeros(clone, found..end.min(found + probe_bytes));
                probe_bytes = PROBE_BYTES_MAX.min(2 * probe_bytes);
            }
            if at == found {
                return Ok(found);
            }
        }
        Ok(own_data)
    }
}

/// The last range in which a search has found no data.
#[derive(Default)]
struct LastHole(Mutex<Range<u64>>);

impl LastHole {
    /// Returns the end of the hole if `at` is in it, and otherwise the result of `search`.
    fn next_data<E>(&self, at: u64, search: impl FnOnce(u64) -> Result<u64, E>) -> Result<u64, E> {
        let hole = lock(&self.0).clone();
        if hole.contains(&at) {
            return Ok(hole.end);
        }
        let found = search(at)?;
        *lock(&self.0) = at..found;
        Ok(found)
    }
}

/// Returns the first offset of `range` that the clone's own layers do not read as zeros, or the end of `range`.
///
/// Sectors that are left to the origin read as a pattern. A range that cannot be read counts as data.
fn skip_zeros(clone: &SnapshotReader, range: Range<u64>) -> u64 {
    let start = range.start / BLOCK_BYTES * BLOCK_BYTES;
    let end = range.end.next_multiple_of(BLOCK_BYTES).min(clone.snapshot().size_bytes);
    let mut scratch = Scratch::default();
    let bytes = scratch.bytes((end - start) as usize);
    if clone.read(start, bytes).is_err() {
        return range.start;
    }
    let zero_blocks = bytes.chunks(BLOCK_BYTES as usize).take_while(|block| is_zero(block)).count();
    (start + zero_blocks as u64 * BLOCK_BYTES).clamp(range.start, range.end)
}

/// A multiple of every sector size.
const BLOCK_BYTES: u64 = 4096;
/// How much is read to see whether the clone hides the origin's data. Mostly it does not, so the first read is short.
const PROBE_BYTES_MIN: u64 = BLOCK_BYTES;
const PROBE_BYTES_MAX: u64 = 4 << 20;

#[cfg(test)]
mod tests;

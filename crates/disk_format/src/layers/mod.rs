//! Snapshots: a copy as a stack of files, of which a guest writes only the top one.
//!
//! A snapshot begins a new, empty file in the folder `layers`. `data` is the lowest file. Each is as long as the volume, and has
//! a sector in one of three ways:
//!
//! | the sector | means |
//! | --- | --- |
//! | is zeros, or a hole | the file lacks it: the files below decide. Below `data` there are zeros |
//! | has the [`CLEARED`] pattern, or is zeros in a block with a **mark** | the guest has zeroed or discarded it |
//! | is anything else | ciphertext |
//!
//! No ciphertext is zeros or that pattern, so only encrypted volumes have snapshots. Nothing here needs the key.
//!
//! A **layer** is what was written between two snapshots. That is one file, until a snapshot is deleted: then the file that it
//! began is **merged** into the one below, in the background. Copies merge on their own, so their files may differ while their
//! layers are equal.
//!
//! A clone has a file above `data` from its first moment, and `data` is filled from its [origin](model::Origin).
//!
//! | file | what it does |
//! | --- | --- |
//! | `list` | which files there are and which snapshots, as `volume.json` says |
//! | `folder` | makes, checks and removes the files |
//! | `file`, `marks`, `mark_record` | one file with its marks |
//! | `files` | reads through several files |
//! | `stack`, `write` | the files of the process that has the lock, and its changes |
//! | `chunks` | who uses which part of them, and which file to read first |
//! | `merge`, `piece`, `merger` | one step of a merge, a piece of that, and the thread that takes the steps |
//! | `engine` | the requests of one queue |
//! | `reader` | reads a snapshot without a lock |
//!
//! Invariants:
//!
//! - A file exists before the list names it, and is empty before the list drops it.
//! - A mark is durable before the sectors below it are punched. Otherwise a crash would bring older ones back.
//! - A merge makes the lower file have everything durably, then removes the upper one's marks durably, and then its sectors. So a
//!   read is right at any moment if it asks each file for the sector, then for the mark, and then goes on below.
//! - All files are opened in one way: with direct I/O, or through the page cache.

mod chunks;
mod engine;
mod error;
mod file;
mod files;
pub(crate) mod folder;
mod list;
mod mark_record;
pub(crate) mod marks;
mod merge;
mod merger;
mod piece;
mod reader;
mod stack;
#[cfg(test)]
mod tests;
mod write;

use std::ops::Range;

pub use engine::ServedStack;
pub use error::SnapshotError;
pub use folder::{LayerUsage, SnapshotUsage, needs_merge, read_list, usage};
pub use list::LayerList;
pub use merger::merge_at_rest;
pub use reader::SnapshotFiles;
pub use stack::Stack;

/// The feature that a `volume.json` with layers names, so that older programs refuse it.
pub const FEATURE: &str = "layers";

/// A sector that hides those below it consists of this, repeated.
pub const CLEARED: &[u8; 32] = b"sealblk: this sector is cleared\n";

/// A clone reads a sector that only its origin has as this, repeated. It is never stored.
pub const LACKING: &[u8; 32] = b"sealblk: the origin has this one";

/// What one mark covers.
const BLOCK_BYTES: u64 = 4096;
/// The unit of locks, maps and records of marks.
const CHUNK_BYTES: u64 = 4 << 20;
const CHUNK_BLOCKS: usize = (CHUNK_BYTES / BLOCK_BYTES) as usize;

/// The parts of a range that lie in one chunk each, with the number of that.
fn chunk_parts(range: Range<u64>) -> impl Iterator<Item = (u64, Range<u64>)> {
    let chunks = if range.is_empty() { 0..0 } else { range.start / CHUNK_BYTES..range.end.div_ceil(CHUNK_BYTES) };
    chunks.map(move |chunk| (chunk, range.start.max(chunk * CHUNK_BYTES)..range.end.min((chunk + 1) * CHUNK_BYTES)))
}

/// The blocks that a range within one chunk touches, counted from the start of that.
fn blocks(range: &Range<u64>) -> Range<usize> {
    let start = range.start / CHUNK_BYTES * CHUNK_BYTES;
    ((range.start - start) / BLOCK_BYTES) as usize..(range.end - start).div_ceil(BLOCK_BYTES) as usize
}

/// Whether a sector that was read has the [`LACKING`] pattern.
pub fn is_lacking(sector: &[u8]) -> bool {
    sector.chunks(LACKING.len()).all(|part| part == LACKING)
}

fn is_cleared(sector: &[u8]) -> bool {
    sector.chunks(CLEARED.len()).all(|part| part == CLEARED)
}

fn fill_cleared(sectors: &mut [u8]) {
    sectors.chunks_mut(CLEARED.len()).for_each(|part| part.copy_from_slice(CLEARED));
}

/// Neighbours of the same kind, as ranges of bytes. Each has `unit_bytes`.
fn runs<K: Copy + PartialEq>(kinds: &[K], unit_bytes: usize) -> impl Iterator<Item = (Range<usize>, K)> {
    let mut start = 0;
    kinds.chunk_by(|one, next| one == next).map(move |run| {
        let range = start..start + run.len() * unit_bytes;
        start = range.end;
        (range, run[0])
    })
}

/// The place in a file of these bytes of a buffer for `offset`.
fn placed(offset: u64, bytes: &Range<usize>) -> Range<u64> {
    offset + bytes.start as u64..offset + bytes.end as u64
}

//! Snapshots on disk: a copy is a stack of sparse files, of which the guest writes only the top one.
//!
//! `data` is the lowest file. Each snapshot begins a new, empty file in the folder `layers`. Every file is as long as
//! the volume, and each of its sectors is in one of three states:
//!
//! | the sector | means |
//! | --- | --- |
//! | is zeros, or a hole | the file lacks it: the files below decide. Below `data` there are zeros |
//! | has the [`CLEARED`] pattern, or is zeros in a block with a **mark** | the guest has zeroed or discarded it |
//! | is anything else | ciphertext |
//!
//! Ciphertext is never all zeros or that pattern, but plaintext may be. So only encrypted volumes can have snapshots.
//! Nothing here needs the key.
//!
//! A **layer** is the data written between two snapshots. It is one file until a snapshot is deleted. Then the file
//! that the snapshot began is **merged** into the file below, in the background. Each copy merges at its own pace, so
//! two copies may have different files while their layers are equal.
//!
//! A clone starts with one file above `data`, and `data` is filled from the clone's [origin](model::Origin).
//!
//! | file | what it does |
//! | --- | --- |
//! | `list` | which files there are and which snapshots, as `volume.json` says |
//! | `folder` | makes, checks and removes the files |
//! | `file`, `marks`, `mark_record` | one file with its marks |
//! | `mark_file`, `twin`, `mark_pair` | the two files that store the marks, and which of them counts |
//! | `files` | reads through several files |
//! | `stack`, `write` | the stack in the process that holds the lock: its snapshots, reads and writes |
//! | `chunks` | locks for each 4 MiB, and maps of which file to read first |
//! | `merge`, `piece`, `merger` | one step of a merge, a piece of that, and the thread that takes the steps |
//! | `loss`, `carry` | decides whether a block is lost, and takes such a block through a merge |
//! | `engine` | the requests of one queue |
//! | `patterns` | finds and writes patterns in the memory of a request |
//! | `reader`, `layout` | reads a snapshot without a lock, and says which of its files has a range |
//! | `inspection` | reads all layers without a lock, to find lost blocks |
//! | `remains` | reads the stored bytes of a copy that may not open |
//! | `extents` | lists where any layer stores something, for the writer |
//! | `search` | finds the data of a snapshot, without what the guest has discarded |
//!
//! Invariants:
//!
//! - A file exists before the list names it, and is empty before the list drops it.
//! - A mark is durable before the sectors of its block are punched. Otherwise a crash would bring older data back.
//! - A merge first makes all data durable in the lower file, then durably removes the upper file's marks, and then its
//!   sectors. So a read is correct at any moment if it checks each file for the sector, then for the mark, and then
//!   goes on to the file below.
//! - All files are opened in the same way: either with direct I/O, or through the page cache.

mod carry;
mod chunks;
mod engine;
mod error;
mod extents;
mod file;
mod files;
pub(crate) mod folder;
mod inspection;
mod layout;
mod list;
mod loss;
mod mark_file;
mod mark_pair;
mod mark_record;
pub(crate) mod marks;
mod merge;
mod merger;
mod patterns;
mod piece;
mod reader;
pub mod remains;
mod search;
mod stack;
#[cfg(test)]
mod tests;
mod twin;
pub mod twin_removal;
mod write;

use std::ops::Range;

pub use engine::ServedStack;
pub use error::SnapshotError;
pub use extents::extents_of_file;
pub use folder::{LayerUsage, SnapshotUsage, needs_merge, read_list, usage};
pub use inspection::{Inspection, Verified};
pub use layout::{FileRange, SnapshotLayout};
pub use list::LayerList;
pub use loss::may_be_loss;
pub use merger::merge_at_rest;
pub use patterns::{begins_lacking, is_ciphertext};
pub use reader::{CHANGE_PAGE_BYTES, CHANGE_PART_BYTES, CHANGE_UNIT_BYTES, ChangeSearch, SnapshotFiles};
pub use stack::Stack;

/// The feature flag of a `volume.json` that has layers. Programs that do not know snapshots refuse such a volume.
pub const FEATURE: &str = "layers";

/// The pattern that fills a sector which was zeroed or discarded, and hides the sectors below it.
pub const CLEARED: &[u8; 32] = b"sealblk: this sector is cleared\n";

/// The pattern that a read of a clone returns for a sector that only the origin contains. It is never stored.
pub const LACKING: &[u8; 32] = b"sealblk: the origin has this one";

/// The size of a block: the range that one mark covers.
const BLOCK_BYTES: u64 = 4096;
/// The size of a chunk: the range that one lock, one map and one record of marks cover.
const CHUNK_BYTES: u64 = 4 << 20;
const CHUNK_BLOCKS: usize = (CHUNK_BYTES / BLOCK_BYTES) as usize;

/// Splits a range at the borders of chunks. Each part comes with the number of its chunk.
fn chunk_parts(range: Range<u64>) -> impl Iterator<Item = (u64, Range<u64>)> {
    let chunks = if range.is_empty() { 0..0 } else { range.start / CHUNK_BYTES..range.end.div_ceil(CHUNK_BYTES) };
    chunks.map(move |chunk| (chunk, range.start.max(chunk * CHUNK_BYTES)..range.end.min((chunk + 1) * CHUNK_BYTES)))
}

/// Returns the blocks that a range within one chunk touches, counted from the start of that chunk.
fn blocks(range: &Range<u64>) -> Range<usize> {
    let start = range.start / CHUNK_BYTES * CHUNK_BYTES;
    ((range.start - start) / BLOCK_BYTES) as usize..(range.end - start).div_ceil(BLOCK_BYTES) as usize
}

/// Whether a sector that was read has the [`LACKING`] pattern.
pub fn is_lacking(sector: &[u8]) -> bool {
    sector.chunks(LACKING.len()).all(|part| part == LACKING)
}

/// Whether a read has failed because some block is damaged or unproven. File systems with checksums have errors of their
/// own.
pub(crate) fn is_unreadable(error: &std::io::Error) -> bool {
    let errno = error.raw_os_error();
    matches!(errno, Some(libc::EIO | libc::EBADMSG | libc::EILSEQ | libc::ENODATA | libc::EUCLEAN))
        || errno == Some(block_io::sums::UNPROVEN.0)
}

fn is_cleared(sector: &[u8]) -> bool {
    sector.chunks(CLEARED.len()).all(|part| part == CLEARED)
}

/// Fills whole sectors with the [`CLEARED`] pattern.
pub fn fill_cleared(sectors: &mut [u8]) {
    for part in sectors.chunks_mut(CLEARED.len()) {
        part.copy_from_slice(CLEARED);
    }
}

/// Groups equal neighbours in `kinds` into runs. Each element stands for `unit_bytes`, and each run is a range of
/// bytes.
fn runs<K: Copy + PartialEq>(kinds: &[K], unit_bytes: usize) -> impl Iterator<Item = (Range<usize>, K)> {
    let mut start = 0;
    kinds.chunk_by(|one, next| one == next).map(move |run| {
        let range = start..start + run.len() * unit_bytes;
        start = range.end;
        (range, run[0])
    })
}

/// Converts a range within a buffer to a range in the file, for a buffer that starts at `offset` in the file.
fn placed(offset: u64, bytes: &Range<usize>) -> Range<u64> {
    offset + bytes.start as u64..offset + bytes.end as u64
}

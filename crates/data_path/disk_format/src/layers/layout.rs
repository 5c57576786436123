//! Says which file of a snapshot has a range, for readers that do their own I/O and must not block.

use std::io;
use std::ops::Range;
use std::sync::Arc;

use super::chunks::{Chunks, PARTS_MAX, Part};
use super::files::Files;
use super::{CHUNK_BYTES, chunk_parts};
use block_io::file::BlockFile;

/// The open files of a snapshot, with the maps that say which of them to read first. Thread-safe.
///
/// The snapshot may be deleted at any time. So what was read from these files counts only if
/// [`SnapshotFiles::confirms`](super::SnapshotFiles::confirms) the layout afterwards.
pub struct SnapshotLayout {
    pub(super) files: Files,
    chunks: Chunks,
}

/// A range of a snapshot, and the file to read it from.
pub struct FileRange {
    pub file: Arc<BlockFile>,
    pub range: Range<u64>,
    /// True if the file may turn out to lack sectors of the range. What was read then counts only if it
    /// [is ciphertext](super::is_ciphertext).
    pub is_doubted: bool,
}

impl SnapshotLayout {
    pub(super) fn new(files: Files) -> SnapshotLayout {
        SnapshotLayout { files, chunks: Chunks::default() }
    }

    /// Splits a range of the snapshot by its files, without I/O.
    ///
    /// Returns `None` if the range needs a blocking read: its chunk has no [map](Self::make_maps), it is scattered, or
    /// only the origin of the snapshot's own volume has it.
    pub fn locate(&self, range: Range<u64>) -> Option<Vec<FileRange>> {
        let mut parts = Vec::new();
        if self.files.top() == 0 {
            parts.push(Part { range, file: 0 });
        } else {
            let is_within_chunk = range.start / CHUNK_BYTES == range.end.checked_sub(1)? / CHUNK_BYTES;
            if !is_within_chunk || !self.chunks.first_files(&self.files, &range, &mut parts) {
                return None;
            }
        }
        let unfilled = self.files.list.unfilled();
        if parts.len() > PARTS_MAX || parts.iter().any(|part| part.touches_origin(&unfilled)) {
            return None;
        }
        Some(parts.into_iter().map(|part| self.file_range(part)).collect())
    }

    /// Builds the maps of the chunks in `range`, so that later ranges there can be located. Blocks.
    pub fn make_maps(&self, range: Range<u64>) -> io::Result<()> {
        if self.files.top() > 0 {
            for (chunk, _) in chunk_parts(range) {
                self.chunks.make_map(&self.files, chunk)?;
            }
        }
        Ok(())
    }

    fn file_range(&self, part: Part) -> FileRange {
        FileRange { file: self.files.open[part.file].sectors.clone(), range: part.range, is_doubted: part.file > 0 }
    }
}

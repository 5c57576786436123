//! The smallest unit of a merge: a piece of the upper file, read into memory and applied to the lower file.

use std::io;
use std::ops::Range;

use super::file::LayerFile;
use super::files::Files;
use super::marks::Bits;
use super::{BLOCK_BYTES, CHUNK_BYTES, is_cleared, is_unreadable, placed, runs};
use block_io::buffer::Scratch;
use block_io::holes::{self, is_zero};
use block_io::sums::LOST_BLOCK;

/// Sectors that were read from the upper file, with the change that each means for the lower file.
///
/// The caller must hold their chunk, and must already have copied the upper file's marks into the lower file.
pub(super) struct Piece<'a> {
    lower: &'a LayerFile,
    start: u64,
    bytes: &'a [u8],
    sector_bytes: usize,
    /// The change for each sector of `bytes`.
    changes: Vec<Change>,
    /// The blocks that the merge [carries](super::carry), as ranges of the file.
    lost: Vec<Range<u64>>,
}

/// What a merge does with a sector of the lower file.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Change {
    None,
    Write,
    Punch,
}

impl<'a> Piece<'a> {
    /// Plans the changes for the `bytes` that the file with the index `upper` has from `start` on. `marks` are that
    /// file's marks in the chunk, and the `lost` blocks are zeros in `bytes`.
    pub(super) fn new(
        files: &'a Files,
        upper: usize,
        marks: &Bits,
        start: u64,
        bytes: &'a [u8],
        lost: Vec<Range<u64>>,
    ) -> Piece<'a> {
        let sector_bytes = files.sector_bytes;
        let mut changes = Vec::with_capacity(bytes.len() / sector_bytes);
        for (index, sector) in bytes.chunks(sector_bytes).enumerate() {
            let offset = start + (index * sector_bytes) as u64;
            let block = (offset % CHUNK_BYTES / BLOCK_BYTES) as usize;
            let change = if is_zero(sector) {
                if marks.has(block) { Change::Punch } else { Change::None }
            } else if upper == 1 && is_cleared(sector) {
                // The lower file is `data`, where a hole reads as zeros.
                Change::Punch
            } else {
                Change::Write
            };
            changes.push(change);
        }
        Piece { lower: &files.open[upper - 1], start, bytes, sector_bytes, changes, lost }
    }

    /// Applies the whole piece to the lower file. Returns the number of bytes copied.
    pub(super) fn copy(&self, scratch: &mut Scratch) -> io::Result<u64> {
        self.punch()?;
        let written = self.runs_of(Change::Write);
        if written.len() <= WRITES_MAX || !self.write_with_neighbours(&written, scratch)? {
            for run in &written {
                self.write(run)?;
            }
        }
        let mut copied_bytes = written.iter().map(|run| run.len() as u64).sum();
        for block in &self.lost {
            let pattern = scratch.bytes((block.end - block.start) as usize);
            pattern.copy_from_slice(&LOST_BLOCK[..pattern.len()]);
            self.lower.write(block.start, pattern)?;
            copied_bytes += pattern.len() as u64;
        }
        Ok(copied_bytes)
    }

    /// Applies only the changes that need no free space: punches, and writes over older sectors of the lower file.
    ///
    /// Returns the ranges that it wrote.
    pub(super) fn overwrite(mut self, scratch: &mut Scratch) -> io::Result<Vec<Range<u64>>> {
        self.punch()?;
        let below = scratch.bytes(self.bytes.len());
        match self.lower.read(self.start, below) {
            Err(error) if is_unreadable(&error) => return Ok(Vec::new()),
            read => read?,
        }
        for (change, older) in self.changes.iter_mut().zip(below.chunks(self.sector_bytes)) {
            if is_zero(older) {
                *change = Change::None;
            }
        }
        let written = self.runs_of(Change::Write);
        for run in &written {
            self.write(run)?;
        }
        Ok(written.iter().map(|run| placed(self.start, run)).collect())
    }

    /// Writes many short runs as a few long ones, by rewriting the lower file's sectors between them. That is faster.
    ///
    /// Returns false, and writes nothing, if the lower file is damaged there.
    fn write_with_neighbours(&self, written: &[Range<usize>], scratch: &mut Scratch) -> io::Result<bool> {
        let merged = scratch.bytes(self.bytes.len());
        match self.lower.read(self.start, merged) {
            Err(error) if is_unreadable(&error) => return Ok(false),
            read => read?,
        }
        for run in written {
            merged[run.clone()].copy_from_slice(&self.bytes[run.clone()]);
        }
        for holes::Run { range, .. } in holes::runs(merged, self.sector_bytes).filter(|run| !run.hole) {
            let sectors = range.start / self.sector_bytes..range.end / self.sector_bytes;
            if self.changes[sectors].contains(&Change::Write) {
                self.lower.write(self.start + range.start as u64, &merged[range])?;
            }
        }
        Ok(true)
    }

    fn punch(&self) -> io::Result<()> {
        for run in self.runs_of(Change::Punch) {
            self.lower.punch(&placed(self.start, &run))?;
        }
        Ok(())
    }

    fn write(&self, run: &Range<usize>) -> io::Result<()> {
        self.lower.write(self.start + run.start as u64, &self.bytes[run.clone()])
    }

    /// The ranges of `bytes` that need this change.
    fn runs_of(&self, wanted: Change) -> Vec<Range<usize>> {
        runs(&self.changes, self.sector_bytes).filter(|(_, change)| *change == wanted).map(|(run, _)| run).collect()
    }
}

/// Up to this many runs of sectors are written one by one.
const WRITES_MAX: usize = 4;

//! One piece of a merge: what the upper file has there, and how the lower file gets it.

use std::io;
use std::ops::Range;

use super::file::LayerFile;
use super::files::Files;
use super::marks::Bits;
use super::{BLOCK_BYTES, CHUNK_BYTES, is_cleared, placed, runs};
use block_io::buffer::Scratch;
use block_io::holes::{self, is_zero};

/// Sectors of the upper file, within a chunk that the caller holds. The lower file has the upper one's marks already.
pub(super) struct Piece<'a> {
    lower: &'a LayerFile,
    start: u64,
    bytes: &'a [u8],
    sector_bytes: usize,
    /// One for each sector.
    changes: Vec<Change>,
}

/// What a merge does with a sector of the lower file.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Change {
    None,
    Write,
    Punch,
}

impl<'a> Piece<'a> {
    /// Reads a range of the file with the index `upper`, which has these marks.
    pub(super) fn read(
        files: &'a Files,
        upper: usize,
        marks: &Bits,
        range: &Range<u64>,
        scratch: &'a mut Scratch,
    ) -> io::Result<Piece<'a>> {
        let file = &files.open[upper];
        let sector_bytes = files.sector_bytes;
        let bytes = scratch.bytes((range.end - range.start) as usize);
        match file.has_data(range)? {
            true => file.read(range.start, bytes)?,
            false => bytes.fill(0),
        }
        let change = |(sector, at): (&[u8], u64)| match is_zero(sector) {
            true if marks.has((at % CHUNK_BYTES / BLOCK_BYTES) as usize) => Change::Punch,
            true => Change::None,
            false if upper == 1 && is_cleared(sector) => Change::Punch,
            false => Change::Write,
        };
        let changes = bytes.chunks(sector_bytes).zip(range.clone().step_by(sector_bytes)).map(change).collect();
        Ok(Piece { lower: &files.open[upper - 1], start: range.start, bytes, sector_bytes, changes })
    }

    /// Makes the lower file have all of the piece. Returns how many bytes that has copied.
    pub(super) fn copy(&self, scratch: &mut Scratch) -> io::Result<u64> {
        self.punch()?;
        let written = self.runs_of(Change::Write);
        if written.len() <= WRITES_MAX {
            written.iter().try_for_each(|run| self.write(run))?;
        } else {
            self.write_with_neighbours(&written, scratch)?;
        }
        Ok(written.iter().map(|run| run.len() as u64).sum())
    }

    /// Does what needs no room: punches, and writes the sectors of which the lower file has an older version. Returns the ranges
    /// that it has written.
    pub(super) fn overwrite(mut self, scratch: &mut Scratch) -> io::Result<Vec<Range<u64>>> {
        self.punch()?;
        let below = scratch.bytes(self.bytes.len());
        self.lower.read(self.start, below)?;
        for (change, older) in self.changes.iter_mut().zip(below.chunks(self.sector_bytes)) {
            if is_zero(older) {
                *change = Change::None;
            }
        }
        let written = self.runs_of(Change::Write);
        written.iter().try_for_each(|run| self.write(run))?;
        Ok(written.iter().map(|run| placed(self.start, run)).collect())
    }

    /// To write the sectors between many runs as they are takes less time than a write for each run.
    fn write_with_neighbours(&self, written: &[Range<usize>], scratch: &mut Scratch) -> io::Result<()> {
        let merged = scratch.bytes(self.bytes.len());
        self.lower.read(self.start, merged)?;
        for run in written {
            merged[run.clone()].copy_from_slice(&self.bytes[run.clone()]);
        }
        for holes::Run { range, .. } in holes::runs(merged, self.sector_bytes).filter(|run| !run.hole) {
            let sectors = range.start / self.sector_bytes..range.end / self.sector_bytes;
            if self.changes[sectors].contains(&Change::Write) {
                self.lower.write(self.start + range.start as u64, &merged[range])?;
            }
        }
        Ok(())
    }

    fn punch(&self) -> io::Result<()> {
        self.runs_of(Change::Punch).iter().try_for_each(|run| self.lower.punch(&placed(self.start, run)))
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

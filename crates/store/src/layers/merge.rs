//! Merges the file of a deleted snapshot into the one below, a few chunks in each step.
//!
//! A step copies, syncs the lower file, removes the upper one's marks durably, and then its sectors. So a merge needs the room of
//! one step, and after a crash it simply begins again. When the upper file is empty, the list drops it.
//!
//! The guest may write the upper file meanwhile. Its writes go to both files in the chunks of the present step, and to the lower
//! one in those that are done. So a merge ends under any load.

use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::files::Files;
use super::marks::Bits;
use super::stack::{Current, Stack};
use super::{BLOCK_BYTES, CHUNK_BYTES, blocks, folder, is_cleared, placed, runs};
use crate::StoreError;
use block_io::buffer::Scratch;
use block_io::full_disk::is_no_room;
use block_io::holes::{self, is_zero};
use daemon::locks::{lock, unpoisoned};
use replication::view::Layer;

/// How far the present merge is, in chunks.
#[derive(Clone, Debug, Default)]
pub(super) struct Merge {
    /// The upper file.
    layer: Option<Layer>,
    /// It is empty below this chunk, and stays so.
    done: u64,
    /// The chunks of the present step.
    step: Range<u64>,
    /// Where the next step begins. That is beyond `done` if a chunk lacked room: later ones may free some.
    next: u64,
}

/// What a step has done.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Step {
    pub(super) copied_bytes: u64,
    /// It has looked at the last chunk, and some before are left for lack of room.
    pub(super) lacks_room: bool,
}

/// What a merge does with a sector of the lower file.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Change {
    None,
    Write,
    Punch,
}

impl Merge {
    /// The files that take a write to `file` in a chunk.
    pub(super) fn files_to_write(&self, files: &Files, file: usize, chunk: u64) -> Range<usize> {
        match self.layer == Some(files.open[file].layer) {
            true if chunk < self.done => file - 1..file,
            true if self.step.contains(&chunk) => file - 1..file + 1,
            _ => file..file + 1,
        }
    }

    /// Up to which byte the file below takes the writes to `file`.
    pub(super) fn merged_bytes(&self, files: &Files, file: usize) -> u64 {
        if self.layer == Some(files.open[file].layer) { self.done * CHUNK_BYTES } else { 0 }
    }
}

impl Stack {
    /// Takes the next step. None if there is nothing to merge. The step is short once `should_stop` says so.
    pub(super) fn merge_step(&self, should_stop: &dyn Fn() -> bool) -> Result<Option<Step>, StoreError> {
        let _alone = unpoisoned(self.merging.write());
        let Current { files, merge } = self.now();
        let next = || files.list.0.iter().find(|entry| entry.is_to_merge()).map(|entry| entry.layer);
        let Some(layer) = merge.layer.or_else(next) else { return Ok(None) };
        let upper = files.open.iter().position(|file| file.layer == layer).expect("only its merge drops a file");
        let chunks = files.length_bytes.div_ceil(CHUNK_BYTES);
        let first = if merge.next < chunks { merge.next } else { merge.done };
        lock(&self.current).merge = Merge { layer: Some(layer), step: first..first, next: first, ..merge };

        let moved = self.move_chunks(&files, upper, first..chunks, should_stop);
        let mut current = lock(&self.current);
        current.merge.step = 0..0;
        let Merge { done, next, .. } = current.merge;
        drop(current);
        let copied_bytes = moved.map_err(StoreError::io(files.open[upper].sectors.path(), "merge"))?;
        if done == chunks {
            self.drop_file(upper)?;
        }
        Ok(Some(Step { copied_bytes, lacks_room: next == chunks && done < chunks }))
    }

    /// Moves the first of some chunks down, and returns how many bytes that has copied.
    fn move_chunks(
        &self,
        files: &Files,
        upper: usize,
        chunks: Range<u64>,
        should_stop: &dyn Fn() -> bool,
    ) -> io::Result<u64> {
        let (began, mut copied, mut copied_bytes) = (Instant::now(), chunks.start..chunks.start, 0);
        let mut scratch = [Scratch::default(), Scratch::default()];
        for chunk in chunks {
            let mut current = lock(&self.current);
            (current.merge.step.end, current.merge.next) = (chunk + 1, chunk + 1);
            drop(current);
            match self.copy_chunk(files, upper, chunk, &mut scratch) {
                Ok(bytes) => (copied.end, copied_bytes) = (chunk + 1, copied_bytes + bytes),
                Err(error) if lacks_room(&error) => break,
                Err(error) => return Err(error),
            }
            if copied_bytes >= STEP_BYTES || began.elapsed() >= STEP_TIME || should_stop() {
                break;
            }
        }
        files.open[upper - 1].sync()?;
        let file = &files.open[upper];
        copied.clone().try_for_each(|chunk| file.change_marks(chunk, |marks| *marks = Bits::NONE))?;
        file.sync_marks()?;
        for chunk in copied {
            let _alone = self.chunks.hold(chunk);
            file.punch(&range_of(files, chunk))?;
            self.chunks.forget_map(chunk);
            let merge = &mut lock(&self.current).merge;
            merge.step.start = chunk + 1;
            merge.done += u64::from(merge.done == chunk);
        }
        Ok(copied_bytes)
    }

    /// Makes the lower file have what both have together in a chunk.
    fn copy_chunk(&self, files: &Files, upper: usize, chunk: u64, scratch: &mut [Scratch; 2]) -> io::Result<u64> {
        match self.copy_pieces(files, upper, chunk, scratch) {
            Err(error) if lacks_room(&error) => {
                let moved_bytes = self.move_what_fits(files, upper, chunk, scratch)?;
                Ok(moved_bytes + self.copy_pieces(files, upper, chunk, scratch)?)
            }
            copied => copied,
        }
    }

    /// On a full disk: takes each piece of a chunk through a step of its own. Those that need no room free some for the others.
    fn move_what_fits(&self, files: &Files, upper: usize, chunk: u64, scratch: &mut [Scratch; 2]) -> io::Result<u64> {
        let (file, lower) = (&files.open[upper], &files.open[upper - 1]);
        let (marks, mut moved_bytes) = (file.marks_of(chunk)?, 0);
        lower.change_marks(chunk, |own| own.add(&marks))?;
        lower.sync_marks()?;
        for piece in pieces(range_of(files, chunk)) {
            let _alone = self.chunks.hold(chunk);
            match copy_piece(files, upper, &marks, piece.clone(), scratch) {
                Err(error) if lacks_room(&error) => continue,
                copied => moved_bytes += copied?,
            }
            lower.sync()?;
            file.change_marks(chunk, |marks| marks.set(blocks(&piece), false))?;
            file.sync_marks()?;
            file.punch(&piece)?;
        }
        // A file system may hand blocks out again only after its next commit.
        file.sync()?;
        Ok(moved_bytes)
    }

    fn copy_pieces(&self, files: &Files, upper: usize, chunk: u64, scratch: &mut [Scratch; 2]) -> io::Result<u64> {
        let (file, lower, range) = (&files.open[upper], &files.open[upper - 1], range_of(files, chunk));
        // Waits for writes that go to the upper file alone.
        drop(self.chunks.hold(chunk));
        let marks = file.marks_of(chunk)?;
        if marks != Bits::NONE {
            lower.change_marks(chunk, |own| own.add(&marks))?;
            if lower.has_data(&range)? {
                lower.sync_marks()?;
            }
        } else if !file.has_data(&range)? {
            return Ok(0);
        }
        let copy = |piece| {
            let _alone = self.chunks.hold(chunk);
            copy_piece(files, upper, &marks, piece, scratch)
        };
        pieces(range).map(copy).sum()
    }

    /// Drops an empty file from the list, and deletes it.
    fn drop_file(&self, index: usize) -> Result<(), StoreError> {
        let _listing = lock(&self.listing);
        let mut files = Files::clone(&self.now().files);
        let file = files.open.remove(index);
        file.sync().map_err(StoreError::io(file.sectors.path(), "flush"))?;
        files.list.0.remove(index - 1);
        files.generation += 1;
        folder::store_list(&self.dir, &files.list)?;
        let list = files.list.clone();
        *lock(&self.current) = Current { files: Arc::new(files), merge: Merge::default() };
        folder::remove(&self.dir, file.layer)?;
        folder::tidy(&self.dir, &list)?;
        if !list.is_empty() {
            folder::renew_reserve(&self.dir);
        }
        Ok(())
    }
}

/// The caller holds the chunk. The lower file has the upper one's `marks` already.
fn copy_piece(
    files: &Files,
    upper: usize,
    marks: &Bits,
    piece: Range<u64>,
    [above, below]: &mut [Scratch; 2],
) -> io::Result<u64> {
    let (file, lower, unit) = (&files.open[upper], &files.open[upper - 1], files.sector_bytes);
    let bytes = above.bytes((piece.end - piece.start) as usize);
    match file.has_data(&piece)? {
        true => file.read(piece.start, bytes)?,
        false => bytes.fill(0),
    }
    let change = |(sector, at): (&[u8], u64)| match is_zero(sector) {
        true if marks.has((at % CHUNK_BYTES / BLOCK_BYTES) as usize) => Change::Punch,
        true => Change::None,
        false if upper == 1 && is_cleared(sector) => Change::Punch,
        false => Change::Write,
    };
    let changes: Vec<Change> = bytes.chunks(unit).zip(piece.clone().step_by(unit)).map(change).collect();
    let of_kind = |kind| runs(&changes, unit).filter(move |(_, change)| *change == kind).map(|(run, _)| run);
    of_kind(Change::Punch).try_for_each(|run| lower.punch(&placed(piece.start, &run)))?;
    if of_kind(Change::Write).count() <= WRITES_MAX {
        of_kind(Change::Write).try_for_each(|run| lower.write(piece.start + run.start as u64, &bytes[run]))?;
    } else {
        // To write the sectors between as they are takes less time than a write for each run.
        let merged = below.bytes(bytes.len());
        lower.read(piece.start, merged)?;
        of_kind(Change::Write).for_each(|run| merged[run.clone()].copy_from_slice(&bytes[run]));
        for holes::Run { range, .. } in holes::runs(merged, unit).filter(|run| !run.hole) {
            if changes[range.start / unit..range.end / unit].contains(&Change::Write) {
                lower.write(piece.start + range.start as u64, &merged[range])?;
            }
        }
    }
    Ok(of_kind(Change::Write).map(|run| run.len() as u64).sum())
}

fn lacks_room(error: &io::Error) -> bool {
    error.raw_os_error().is_some_and(|errno| is_no_room(block_io::Errno(errno)))
}

fn pieces(range: Range<u64>) -> impl Iterator<Item = Range<u64>> {
    range.clone().step_by(PIECE_BYTES).map(move |start| start..range.end.min(start + PIECE_BYTES as u64))
}

fn range_of(files: &Files, chunk: u64) -> Range<u64> {
    chunk * CHUNK_BYTES..files.length_bytes.min((chunk + 1) * CHUNK_BYTES)
}

/// A step takes no further chunk after so many bytes, or so long. Discards wait for its end.
const STEP_BYTES: u64 = 16 << 20;
const STEP_TIME: Duration = Duration::from_millis(50);
/// Requests to a chunk wait while so much of it is copied.
const PIECE_BYTES: usize = 256 << 10;
const WRITES_MAX: usize = 4;

//! Merges the file of a deleted snapshot into the one below, a few chunks in each step.
//!
//! A step copies, syncs the lower file, removes the upper one's marks durably, and then its sectors. So a merge needs the room of
//! one step, and after a crash it simply begins again. When the upper file is empty, the list drops it.
//!
//! The guest may write the upper file meanwhile. Its writes go to both files in the chunks of the present step, and to the lower
//! one in those that are done. So a merge ends under any load.
//!
//! A chunk that meets an [`Obstacle`] is left for later, and holds up neither the other chunks nor the merges of other files.

use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{fmt, io};

use super::files::Files;
use super::marks::{Bits, describe_damage};
use super::piece::Piece;
use super::stack::{Current, Stack};
use super::{CHUNK_BLOCKS, CHUNK_BYTES, blocks, folder};
use crate::StoreError;
use crate::reserve::{RoomError, Share};
use block_io::buffer::Scratch;
use model::Layer;
use process::locks::{lock, unpoisoned};

/// How far the present merge is, in chunks.
#[derive(Clone, Debug, Default)]
pub(super) struct Merge {
    /// The upper file.
    layer: Option<Layer>,
    /// It is empty below this chunk, and stays so.
    done: u64,
    /// The chunks of the present step.
    step: Range<u64>,
    /// Where the next step begins. That is beyond `done` if a chunk was left for later.
    next: u64,
    /// Why one was, since the merge last began at `done`.
    obstacle: Option<Obstacle>,
}

/// What a step has done.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Step {
    pub(super) copied_bytes: u64,
    /// Why chunks are left, although the step has looked at the last one.
    pub(super) obstacle: Option<Obstacle>,
}

/// Why a chunk cannot be merged now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Obstacle {
    NoRoom,
    /// Sectors of this chunk depend on marks that are unknown.
    DamagedMarks(u64),
}

impl fmt::Display for Obstacle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Obstacle::NoRoom => f.write_str("the disk is full"),
            Obstacle::DamagedMarks(chunk) => f.write_str(&describe_damage(*chunk)),
        }
    }
}

/// What has come of one chunk.
struct Copied {
    bytes: u64,
    /// None if the lower file has all of it.
    obstacle: Option<Obstacle>,
}

/// Memory for a piece of each of the two files.
#[derive(Default)]
struct Buffers {
    upper: Scratch,
    lower: Scratch,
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
        let is_stalled = next == chunks && done < chunks;
        let obstacle = if is_stalled { self.take_turns(&files, layer) } else { None };
        Ok(Some(Step { copied_bytes, obstacle }))
    }

    /// The merge of `layer` has left chunks for later. Gives the next file that is to be merged its turn, and returns the reason.
    fn take_turns(&self, files: &Files, layer: Layer) -> Option<Obstacle> {
        let to_merge = || files.list.0.iter().filter(|entry| entry.is_to_merge()).map(|entry| entry.layer);
        let following = to_merge().find(|other| *other > layer).or_else(|| to_merge().next());
        let merge = &mut lock(&self.current).merge;
        let obstacle = merge.obstacle.take();
        // Damage may have come to a chunk that is done. The guest's writes heal that only if they go to the upper file again.
        if following != Some(layer) || obstacle != Some(Obstacle::NoRoom) {
            *merge = Merge { layer: following, ..Merge::default() };
        }
        obstacle
    }

    /// Moves the first of some chunks down, and returns how many bytes that has copied.
    fn move_chunks(
        &self,
        files: &Files,
        upper: usize,
        chunks: Range<u64>,
        should_stop: &dyn Fn() -> bool,
    ) -> io::Result<u64> {
        let began = Instant::now();
        let mut copied = chunks.start..chunks.start;
        let mut copied_bytes = 0;
        let mut buffers = Buffers::default();
        for chunk in chunks {
            let mut current = lock(&self.current);
            current.merge.step.end = chunk + 1;
            current.merge.next = chunk + 1;
            drop(current);
            let Copied { bytes, obstacle } = self.copy_chunk(files, upper, chunk, &mut buffers)?;
            copied_bytes += bytes;
            if obstacle.is_some() {
                lock(&self.current).merge.obstacle = obstacle;
                break;
            }
            copied.end = chunk + 1;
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
    fn copy_chunk(&self, files: &Files, upper: usize, chunk: u64, buffers: &mut Buffers) -> io::Result<Copied> {
        let copied = self.copy_pieces(files, upper, chunk, buffers);
        if !copied.as_ref().is_err_and(RoomError::lacks_room) {
            return copied;
        }
        let mut moved_bytes = 0;
        let moved = self.move_what_fits(files, upper, chunk, buffers, &mut moved_bytes);
        match moved.and_then(|()| self.copy_pieces(files, upper, chunk, buffers)) {
            Ok(rest) => Ok(Copied { bytes: moved_bytes + rest.bytes, ..rest }),
            Err(error) if error.lacks_room() => Ok(Copied { bytes: moved_bytes, obstacle: Some(Obstacle::NoRoom) }),
            Err(error) => Err(error),
        }
    }

    fn copy_pieces(&self, files: &Files, upper: usize, chunk: u64, buffers: &mut Buffers) -> io::Result<Copied> {
        let file = &files.open[upper];
        let lower = &files.open[upper - 1];
        let range = range_of(files, chunk);
        // Waits for writes that go to the upper file alone.
        drop(self.chunks.hold(chunk));
        let Some(marks) = self.known_marks(files, upper, chunk, &mut buffers.upper)? else {
            return Ok(Copied { bytes: 0, obstacle: Some(Obstacle::DamagedMarks(chunk)) });
        };
        if marks != Bits::NONE {
            lower.change_marks(chunk, |own| own.add(&marks))?;
            if lower.has_data(&range)? {
                lower.sync_marks()?;
            }
        } else if !file.has_data(&range)? {
            return Ok(Copied { bytes: 0, obstacle: None });
        }
        let mut bytes = 0;
        for piece in pieces(range) {
            let _alone = self.chunks.hold(chunk);
            bytes += Piece::read(files, upper, &marks, &piece, &mut buffers.upper)?.copy(&mut buffers.lower)?;
        }
        Ok(Copied { bytes, obstacle: None })
    }

    /// The marks of the upper file in a chunk. Unknown ones are settled if no sector of the layer depends on them, as when the
    /// guest has written these sectors anew. Otherwise there is no result.
    fn known_marks(&self, files: &Files, upper: usize, chunk: u64, scratch: &mut Scratch) -> io::Result<Option<Bits>> {
        let file = &files.open[upper];
        let mut marks = file.marks_of(chunk)?;
        if !marks.has_unknown() {
            return Ok(Some(marks));
        }
        let _alone = self.chunks.hold(chunk);
        let own = files.layer_around(upper);
        for piece in pieces(range_of(files, chunk)) {
            let bytes = scratch.bytes((piece.end - piece.start) as usize);
            match files.read(own.clone(), piece.start, bytes, |_| ()) {
                Err(error) if error.raw_os_error() == Some(libc::EIO) => return Ok(None),
                read => read?,
            }
        }
        files.open[own].iter().try_for_each(|file| file.sync())?;
        marks.settle(0..CHUNK_BLOCKS);
        file.change_marks(chunk, |stored| *stored = marks)?;
        Ok(Some(marks))
    }

    /// On a full disk: takes each piece of a chunk through a step of its own, with room from the reserve. Without that room it
    /// still moves the sectors that replace older ones, which frees all that the deleted snapshot has kept.
    fn move_what_fits(
        &self,
        files: &Files,
        upper: usize,
        chunk: u64,
        buffers: &mut Buffers,
        moved_bytes: &mut u64,
    ) -> io::Result<()> {
        let file = &files.open[upper];
        let lower = &files.open[upper - 1];
        let Some(marks) = self.known_marks(files, upper, chunk, &mut buffers.upper)? else { return Ok(()) };
        lower.change_marks(chunk, |own| own.add(&marks))?;
        lower.sync_marks()?;
        for range in pieces(range_of(files, chunk)) {
            let _alone = self.chunks.hold(chunk);
            let piece = Piece::read(files, upper, &marks, &range, &mut buffers.upper)?;
            let moved = match self.reserve.lend(Share::Half, || piece.copy(&mut buffers.lower)) {
                Ok(bytes) => {
                    *moved_bytes += bytes;
                    vec![range.clone()]
                }
                Err(error) if error.lacks_room() => match piece.overwrite(&mut buffers.lower) {
                    Ok(written) => {
                        *moved_bytes += written.iter().map(|run| run.end - run.start).sum::<u64>();
                        written
                    }
                    // The file system copies these blocks on write.
                    Err(error) if error.lacks_room() => continue,
                    Err(error) => return Err(error),
                },
                Err(error) => return Err(error),
            };
            lower.sync()?;
            file.change_marks(chunk, |marks| marks.unmark(blocks(&range)))?;
            file.sync_marks()?;
            moved.iter().try_for_each(|run| file.punch(run))?;
            // A file system may hand blocks out again only after its next commit.
            file.sync()?;
            self.reserve.renew();
        }
        Ok(())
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
        folder::keep_room(&self.dir, &list);
        Ok(())
    }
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

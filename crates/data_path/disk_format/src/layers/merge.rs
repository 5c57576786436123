//! Merges the file of a deleted snapshot into the file below it, a few chunks in each step.
//!
//! A step copies the chunks, syncs the lower file, durably removes the upper file's marks, and then punches its
//! sectors. So a merge needs free space for one step only, and after a crash it simply starts again. When the upper
//! file is empty, it is dropped from the list.
//!
//! The guest may write to the upper file meanwhile. In the chunks of the present step its writes go to both files, and
//! in finished chunks to the lower file. So a merge ends under any load.
//!
//! Chunks in which the upper file is empty need none of that, and long runs of them are passed over.
//!
//! A chunk that meets an [`Obstacle`] is left for later. It delays neither the other chunks nor the merges of other
//! files.

use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{fmt, io};

use super::files::Files;
use super::marks::{Bits, describe_damage};
use super::piece::Piece;
use super::stack::{Current, Stack};
use super::{CHUNK_BLOCKS, CHUNK_BYTES, blocks, folder, is_unreadable};
use crate::reserve::{RoomError, Share};
use crate::{ScrubFile, StoreError, damage_notes};
use block_io::buffer::Scratch;
use model::Layer;
use process::locks::{lock, unpoisoned};

/// The progress of the present merge. Positions are chunk numbers.
#[derive(Clone, Debug, Default)]
pub(super) struct Merge {
    /// The upper file, which is being merged down. `None` between merges.
    layer: Option<Layer>,
    /// Below this chunk the upper file is empty, and stays empty.
    done: u64,
    /// The chunks of the present step.
    step: Range<u64>,
    /// Where the next step begins. That is beyond `done` if a chunk was left for later.
    next: u64,
    /// The reason why a chunk was left for later, since the merge last started from `done`.
    obstacle: Option<Obstacle>,
}

/// The result of one step of a merge.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Step {
    pub(super) moved: Moved,
    /// Set if the step reached the last chunk, but earlier chunks could not be merged.
    pub(super) obstacle: Option<Obstacle>,
}

/// How much one step has moved into the lower file.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Moved {
    pub(super) copied_bytes: u64,
    /// The size of the chunks that had sectors to copy. Scattered sectors cost the disk as much as their whole chunk.
    pub(super) chunk_bytes: u64,
    /// The part of `copied_bytes` that has left the upper file.
    pub(super) freed_bytes: u64,
}

/// Why a chunk cannot be merged now.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Obstacle {
    /// The file system is full.
    NoRoom,
    /// Sectors of this chunk depend on marks that are unknown.
    DamagedMarks(u64),
    /// Some block of the piece at this offset can be neither read nor [carried](super::carry). With copies, the volume's
    /// writer heals the block, or finds it lost.
    Unreadable(u64),
}

impl fmt::Display for Obstacle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Obstacle::NoRoom => f.write_str("the disk is full"),
            Obstacle::DamagedMarks(chunk) => f.write_str(&describe_damage(*chunk)),
            Obstacle::Unreadable(offset) => {
                write!(f, "a block cannot be read within {PIECE_BYTES} bytes from byte {offset} on")
            }
        }
    }
}

/// The result of copying one chunk.
struct Copied {
    bytes: u64,
    /// `None` if the whole chunk is now in the lower file.
    obstacle: Option<Obstacle>,
}

/// Memory for a piece of each of the two files.
#[derive(Default)]
struct Buffers {
    upper: Scratch,
    lower: Scratch,
}

impl Merge {
    /// Returns the indexes of the files to which a write for `file` in `chunk` must go: that file, the one below, or
    /// both.
    pub(super) fn files_to_write(&self, files: &Files, file: usize, chunk: u64) -> Range<usize> {
        if self.layer != Some(files.open[file].layer) {
            return file..file + 1;
        }
        if chunk < self.done {
            file - 1..file
        } else if self.step.contains(&chunk) {
            file - 1..file + 1
        } else {
            file..file + 1
        }
    }

    /// Returns the offset below which writes for `file` go to the file below. 0 if `file` is not being merged.
    pub(super) fn merged_bytes(&self, files: &Files, file: usize) -> u64 {
        if self.layer == Some(files.open[file].layer) { self.done * CHUNK_BYTES } else { 0 }
    }
}

impl Stack {
    /// Takes one step of a merge. Returns `None` if there is nothing to merge.
    ///
    /// The step ends after the present chunk once `should_stop` returns true.
    pub(super) fn merge_step(&self, should_stop: &dyn Fn() -> bool) -> Result<Option<Step>, StoreError> {
        let _alone = unpoisoned(self.merging.write());
        let Current { files, merge } = self.now();
        let next = || files.list.0.iter().find(|entry| entry.is_to_merge()).map(|entry| entry.layer);
        let Some(layer) = merge.layer.or_else(next) else { return Ok(None) };
        let upper = files.open.iter().position(|file| file.layer == layer).expect("only its merge drops a file");
        let chunks = files.length_bytes.div_ceil(CHUNK_BYTES);
        let first = if merge.next < chunks { merge.next } else { merge.done };
        lock(&self.current).merge = Merge { layer: Some(layer), step: first..first, next: first, ..merge };

        let moved =
            check_linked(&files, upper).and_then(|()| self.move_chunks(&files, upper, first..chunks, should_stop));
        let mut current = lock(&self.current);
        current.merge.step = 0..0;
        let Merge { done, next, .. } = current.merge;
        drop(current);
        if let Err(error) = &moved
            && !error.lacks_room()
        {
            self.note_obstacle(Some(error.to_string()));
        }
        let moved = moved.map_err(StoreError::io(files.open[upper].sectors.path(), "merge"))?;
        if done == chunks {
            files.forget_replaced(&self.dir, files.layer_around(upper));
            self.note_obstacle(None);
            self.drop_file(upper)?;
        }
        let is_stalled = next == chunks && done < chunks;
        let obstacle = if is_stalled { self.take_turns(&files, layer) } else { None };
        if let Some(obstacle) = obstacle {
            // A full disk needs no repair, so a command goes on waiting for the merge.
            self.note_obstacle((obstacle != Obstacle::NoRoom).then(|| obstacle.to_string()));
        }
        Ok(Some(Step { moved, obstacle }))
    }

    /// Tells other processes which damage keeps the merge from ending.
    fn note_obstacle(&self, obstacle: Option<String>) {
        if ScrubFile::read(&self.dir).unwrap_or_default().merge_obstacle != obstacle {
            ScrubFile::keep(&self.dir, |file| file.merge_obstacle = obstacle);
        }
    }

    /// Moves on to the next file that waits for a merge, because the merge of `layer` has stalled. Returns the reason
    /// for the stall.
    fn take_turns(&self, files: &Files, layer: Layer) -> Option<Obstacle> {
        let to_merge = || files.list.0.iter().filter(|entry| entry.is_to_merge()).map(|entry| entry.layer);
        let following = to_merge().find(|other| *other > layer).or_else(|| to_merge().next());
        let merge = &mut lock(&self.current).merge;
        let obstacle = merge.obstacle.take();
        // A chunk that was already merged may have been damaged since. The guest's writes repair it only if they go to
        // the upper file again, so the progress is kept only after a full disk.
        if following != Some(layer) || obstacle != Some(Obstacle::NoRoom) {
            *merge = Merge { layer: following, ..Merge::default() };
        }
        obstacle
    }

    /// Moves as many of `chunks` into the lower file as fit into one step.
    fn move_chunks(
        &self,
        files: &Files,
        upper: usize,
        chunks: Range<u64>,
        should_stop: &dyn Fn() -> bool,
    ) -> io::Result<Moved> {
        let began = Instant::now();
        let chunks = self.pass_empty_chunks(files, upper, chunks)?;
        let mut copied = chunks.start..chunks.start;
        let mut moved = Moved::default();
        let mut buffers = Buffers::default();
        for chunk in chunks {
            let mut current = lock(&self.current);
            current.merge.step.end = chunk + 1;
            current.merge.next = chunk + 1;
            drop(current);
            let Copied { bytes, obstacle } = self.copy_chunk(files, upper, chunk, &mut buffers)?;
            moved.copied_bytes += bytes;
            if !matches!(obstacle, Some(Obstacle::Unreadable(_))) {
                moved.freed_bytes += bytes;
            }
            if bytes > 0 {
                moved.chunk_bytes += CHUNK_BYTES;
            }
            if obstacle.is_some() {
                lock(&self.current).merge.obstacle = obstacle;
                break;
            }
            copied.end = chunk + 1;
            if moved.copied_bytes >= STEP_BYTES || began.elapsed() >= STEP_TIME || should_stop() {
                break;
            }
            let looks_ahead = copied.end.is_multiple_of(GAP_CHUNKS);
            if looks_ahead && next_stored_chunk(files, upper, copied.end)? == copied.end + GAP_CHUNKS {
                break;
            }
        }
        files.open[upper - 1].sync()?;
        let file = &files.open[upper];
        for chunk in copied.clone() {
            file.change_marks(chunk, |marks| *marks = Bits::NONE)?;
        }
        file.sync_marks()?;
        for chunk in copied {
            let _alone = self.chunks.hold(chunk);
            file.punch(&range_of(files, chunk))?;
            self.chunks.forget_map(chunk);
            let merge = &mut lock(&self.current).merge;
            merge.step.start = chunk + 1;
            if merge.done == chunk {
                merge.done += 1;
            }
        }
        Ok(moved)
    }

    /// Finishes the first of `chunks` as far as the upper file is empty there, and returns the rest.
    fn pass_empty_chunks(&self, files: &Files, upper: usize, mut chunks: Range<u64>) -> io::Result<Range<u64>> {
        let file = &files.open[upper];
        // The guest's writes will go to the lower file, and no crash may bring back a mark that hides them.
        file.sync_marks()?;
        let began = Instant::now();
        let mut seen_changes = None;
        let mut empty_end = chunks.start;
        while !chunks.is_empty() && began.elapsed() < STEP_TIME {
            let _alone = self.chunks.hold(chunks.start);
            // A write counts as a change before it leaves its chunk.
            let changes = Some(file.durability.changes());
            if changes != seen_changes || chunks.start >= empty_end {
                seen_changes = changes;
                empty_end = next_stored_chunk(files, upper, chunks.start)?;
            }
            if chunks.start >= empty_end {
                break;
            }
            self.chunks.forget_map(chunks.start);
            let merge = &mut lock(&self.current).merge;
            if merge.done == chunks.start {
                merge.done += 1;
            }
            chunks.start += 1;
            merge.next = chunks.start;
            merge.step = chunks.start..chunks.start;
        }
        Ok(chunks)
    }

    /// The space of the files that wait for a merge.
    pub(super) fn bytes_to_merge(&self) -> u64 {
        let files = self.now().files;
        let waiting = files.list.0.iter().zip(&files.open[1..]).filter(|(entry, _)| entry.is_to_merge());
        let statuses = waiting.filter_map(|(_, file)| rustix::fs::fstat(&file.sectors).ok());
        statuses.map(|status| status.st_blocks as u64 * 512).sum()
    }

    /// Copies one chunk into the lower file. On a full disk it first frees space with
    /// [`move_what_fits`](Self::move_what_fits).
    fn copy_chunk(&self, files: &Files, upper: usize, chunk: u64, buffers: &mut Buffers) -> io::Result<Copied> {
        match self.copy_pieces(files, upper, chunk, buffers) {
            Err(error) if error.lacks_room() => {}
            copied => return copied,
        }
        let mut moved_bytes = 0;
        let moved = self.move_what_fits(files, upper, chunk, buffers, &mut moved_bytes);
        match moved.and_then(|()| self.copy_pieces(files, upper, chunk, buffers)) {
            Ok(rest) => Ok(Copied { bytes: moved_bytes + rest.bytes, ..rest }),
            Err(error) if error.lacks_room() => Ok(Copied { bytes: moved_bytes, obstacle: Some(Obstacle::NoRoom) }),
            Err(error) => Err(error),
        }
    }

    /// Copies the marks of a chunk into the lower file, and then its sectors, piece by piece.
    fn copy_pieces(&self, files: &Files, upper: usize, chunk: u64, buffers: &mut Buffers) -> io::Result<Copied> {
        let file = &files.open[upper];
        let lower = &files.open[upper - 1];
        let range = range_of(files, chunk);
        // Wait for writes in flight that go to the upper file alone.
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
        let mut copied = Copied { bytes: 0, obstacle: None };
        for range in pieces(range) {
            let _alone = self.chunks.hold(chunk);
            match self.read_piece(files, upper, &marks, &range, &mut buffers.upper)? {
                Some(piece) => copied.bytes += piece.copy(&mut buffers.lower)?,
                None => copied.obstacle = Some(Obstacle::Unreadable(range.start)),
            }
        }
        Ok(copied)
    }

    /// Reads a piece of the upper file. Returns `None`, and makes a note for the writer, if the piece has to wait.
    fn read_piece<'a>(
        &self,
        files: &'a Files,
        upper: usize,
        marks: &Bits,
        range: &Range<u64>,
        scratch: &'a mut Scratch,
    ) -> io::Result<Option<Piece<'a>>> {
        let bytes = scratch.bytes((range.end - range.start) as usize);
        let Some(lost) = self.read_upper(files, upper, range, bytes)? else {
            damage_notes::note(&self.dir, range.clone());
            return Ok(None);
        };
        Ok(Some(Piece::new(files, upper, marks, range.start, bytes, lost)))
    }

    /// Returns the marks of the upper file in a chunk, or `None` if sectors depend on unknown marks.
    ///
    /// Unknown marks on which no sector depends, for example because the guest has rewritten those sectors, are
    /// settled.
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
                Err(error) if is_unreadable(&error) => {
                    files.record_lost(&self.dir, &files.lost_in_layer(own, piece.clone()));
                    damage_notes::note(&self.dir, piece);
                    return Ok(None);
                }
                read => read?,
            }
        }
        files.sync(own)?;
        marks.settle(0..CHUNK_BLOCKS);
        file.change_marks(chunk, |stored| *stored = marks)?;
        Ok(Some(marks))
    }

    /// Moves a chunk on a full disk. Each piece is copied with space from the reserve, synced and punched before the
    /// next.
    ///
    /// If even the reserve is not enough, it still moves the sectors that overwrite older ones. That frees all the
    /// space that the deleted snapshot has kept.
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
            let Some(piece) = self.read_piece(files, upper, &marks, &range, &mut buffers.upper)? else { continue };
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
            for run in &moved {
                file.punch(run)?;
            }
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

/// Fails if a file of a merge is deleted. Somebody may be rescuing that file, and would miss what is merged meanwhile.
fn check_linked(files: &Files, upper: usize) -> io::Result<()> {
    let Some(deleted) = files.open[upper - 1..=upper].iter().find(|file| file.is_deleted()) else { return Ok(()) };
    Err(io::Error::other(format!("{} or its marks were deleted or replaced", deleted.sectors.path().display())))
}

/// The first chunk from `chunk` on in which a file may have sectors or marks. The search ends after [`GAP_CHUNKS`].
fn next_stored_chunk(files: &Files, file: usize, chunk: u64) -> io::Result<u64> {
    let end = (chunk + GAP_CHUNKS) * CHUNK_BYTES;
    let searched = chunk * CHUNK_BYTES..files.length_bytes.min(end);
    let sectors = files.open[file].next_data(searched.clone())?.unwrap_or(end);
    let marks = files.open[file].next_marks(searched)?.unwrap_or(end);
    Ok(sectors.min(marks) / CHUNK_BYTES)
}

/// Splits a range into pieces of [`PIECE_BYTES`].
fn pieces(range: Range<u64>) -> impl Iterator<Item = Range<u64>> {
    range.clone().step_by(PIECE_BYTES).map(move |start| start..range.end.min(start + PIECE_BYTES as u64))
}

/// The byte range of a chunk. The last chunk may be short.
fn range_of(files: &Files, chunk: u64) -> Range<u64> {
    chunk * CHUNK_BYTES..files.length_bytes.min((chunk + 1) * CHUNK_BYTES)
}

/// A step takes no further chunk after this many bytes, or after [`STEP_TIME`]. Discards wait until the step ends.
const STEP_BYTES: u64 = 16 << 20;
const STEP_TIME: Duration = Duration::from_millis(50);
/// How much of a chunk is copied at once. Requests to the chunk wait for that long.
const PIECE_BYTES: usize = 256 << 10;
/// A step ends before so many empty chunks. Fewer of them cost less than the flush of another step.
const GAP_CHUNKS: u64 = 256;

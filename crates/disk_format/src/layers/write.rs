//! Changes a stack: for its guest at the top, and for a resync or a fill in any layer.

use std::io;
use std::ops::Range;

use rustix::io::Errno;

use super::file::LayerFile;
use super::files::Files;
use super::stack::{Current, Stack};
use super::{BLOCK_BYTES, CHUNK_BYTES, blocks, chunk_parts, fill_cleared, is_cleared, placed, runs};
use crate::reserve::Share;
use block_io::buffer::Scratch;
use block_io::holes::{self, is_zero};
use model::Layer;
use process::locks::unpoisoned;

/// What a sector of a layer needs in order to be as on another copy.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Change {
    None,
    Write,
    Clear,
    Remove,
}

impl Stack {
    /// Writes for the guest. Sectors of zeros read as zeros afterwards.
    ///
    /// # Errors
    ///
    /// The operating system's. So for all that follows.
    pub fn write(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        for holes::Run { range, hole } in holes::runs(bytes, self.now().files.sector_bytes) {
            if hole {
                self.zero(placed(offset, &range))?;
                continue;
            }
            for (chunk, part) in chunk_parts(placed(offset, &range)) {
                let _entered = self.chunks.enter(chunk);
                let Current { files, merge } = self.now();
                let bytes = &bytes[(part.start - offset) as usize..(part.end - offset) as usize];
                for file in merge.files_to_write(&files, files.top(), chunk).rev() {
                    self.write_file(&files, file, part.start, bytes)?;
                }
            }
        }
        Ok(())
    }

    /// Makes a range read as zeros for the guest, and frees what the top layer has there.
    pub fn zero(&self, range: Range<u64>) -> io::Result<()> {
        let _between_steps = unpoisoned(self.merging.read());
        let Current { files, merge } = self.now();
        let border = merge.merged_bytes(&files, files.top()).clamp(range.start, range.end);
        if range.start < border {
            self.clear(&files, files.top() - 1, range.start..border)?;
        }
        self.clear(&files, files.top(), border..range.end)
    }

    /// Makes a range of a layer read as `bytes` in [`read_layer`](Self::read_layer). After a crash each sector is as before or
    /// as wanted. This also repairs a range that cannot be read.
    ///
    /// # Errors
    ///
    /// `EINVAL` if there is no such layer.
    pub fn write_layer(&self, layer: Layer, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let _between_steps = unpoisoned(self.merging.read());
        let Current { files, merge } = self.now();
        let own = files.of_layer(layer).ok_or(Errno::INVAL)?;
        let unit = files.sector_bytes;
        let mut scratch = Scratch::default();
        let present = scratch.bytes(bytes.len());
        let is_readable = match files.read(own.clone(), offset, present, |_| ()) {
            Ok(()) => true,
            Err(error) if error.raw_os_error() == Some(libc::EIO) => false,
            Err(error) => return Err(error),
        };
        // What an earlier fill has written may be in a cache alone.
        let is_fill = own.start == 0 && files.list.unfilled().contains(&offset);
        let change = |(wanted, present): (&[u8], &[u8])| match wanted {
            _ if is_fill && !is_zero(wanted) && !is_cleared(wanted) => Change::Write,
            _ if is_readable && wanted == present => Change::None,
            _ if is_cleared(wanted) || is_zero(wanted) && own.start == 0 => Change::Clear,
            _ if is_zero(wanted) => Change::Remove,
            _ => Change::Write,
        };
        let changes: Vec<Change> = bytes.chunks(unit).zip(present.chunks(unit)).map(change).collect();
        for (run, change) in runs(&changes, unit) {
            for (chunk, part) in chunk_parts(placed(offset, &run)) {
                let file = merge.files_to_write(&files, own.end - 1, chunk).start;
                let bytes = &bytes[(part.start - offset) as usize..(part.end - offset) as usize];
                match change {
                    Change::None => {}
                    Change::Write => self.write_file(&files, file, part.start, bytes)?,
                    Change::Clear => self.clear(&files, file, part)?,
                    Change::Remove => self.remove(&files, own.clone(), &part)?,
                }
            }
        }
        let range = offset..offset + bytes.len() as u64;
        chunk_parts(range).try_for_each(|(_, part)| settle_marks(&files, own.clone(), &part))
    }

    /// Makes a layer have nothing in a range, so that lower ones show.
    ///
    /// # Errors
    ///
    /// `EINVAL` if there is no such layer.
    pub fn remove_from_layer(&self, layer: Layer, range: Range<u64>) -> io::Result<()> {
        let _between_steps = unpoisoned(self.merging.read());
        let files = self.now().files;
        let own = files.of_layer(layer).ok_or(Errno::INVAL)?;
        chunk_parts(range).try_for_each(|(_, part)| {
            self.remove(&files, own.clone(), &part)?;
            settle_marks(&files, own.clone(), &part)
        })
    }

    pub(super) fn write_file(&self, files: &Files, file: usize, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let written = files.open[file].write(offset, bytes);
        self.chunks.note(files, file, offset..offset + bytes.len() as u64);
        written
    }

    /// Has a file hide the files below in a range: whole blocks by marks, and the rest by the pattern.
    fn clear(&self, files: &Files, index: usize, range: Range<u64>) -> io::Result<()> {
        let file = &files.open[index];
        if index == 0 {
            return file.punch(&range);
        }
        let start = range.start.next_multiple_of(BLOCK_BYTES).min(range.end);
        let whole = start..(range.end / BLOCK_BYTES * BLOCK_BYTES).max(start);
        for (chunk, part) in chunk_parts(whole.clone()) {
            let marked = file.change_marks(chunk, |marks| marks.mark(blocks(&part)));
            self.chunks.note(files, index, part);
            marked?;
        }
        if file.has_data(&whole)? {
            file.sync_marks()?;
            file.punch(&whole)?;
            self.reserve.renew();
        }
        // These come last, as they may need the room that the whole blocks have freed.
        for rest in [range.start..whole.start, whole.end..range.end].into_iter().filter(|rest| !rest.is_empty()) {
            let mut scratch = Scratch::default();
            let pattern = scratch.bytes((rest.end - rest.start) as usize);
            fill_cleared(pattern);
            self.reserve.lend(Share::Half, || self.write_file(files, index, rest.start, pattern))?;
        }
        Ok(())
    }

    /// Removes the sectors and marks of some files in a range within one chunk. The lowest file comes first, and each is durable
    /// before the next: otherwise a crash would show what an upper one has hidden.
    fn remove(&self, files: &Files, own: Range<usize>, range: &Range<u64>) -> io::Result<()> {
        let chunk = range.start / CHUNK_BYTES;
        for index in own.clone() {
            let file = &files.open[index];
            let marks = file.marks_of(chunk)?;
            let is_marked = blocks(range).any(|block| marks.has(block));
            if is_marked {
                let _alone = self.chunks.hold(chunk);
                for edge in [range.start, range.end].into_iter().filter(|edge| !edge.is_multiple_of(BLOCK_BYTES)) {
                    spell_out_mark(files, file, edge / BLOCK_BYTES * BLOCK_BYTES)?;
                }
                file.change_marks(chunk, |marks| marks.unmark(blocks(range)))?;
                file.sync_marks()?;
            }
            if file.has_data(range)? {
                file.punch(range)?;
                if index + 1 < own.end {
                    file.sync()?;
                }
            }
        }
        Ok(())
    }
}

/// Settles the unknown marks of some files in the whole blocks of a range within one chunk. The caller has made sure that no
/// sector there needs a mark that it lacks.
fn settle_marks(files: &Files, own: Range<usize>, range: &Range<u64>) -> io::Result<()> {
    let chunk = range.start / CHUNK_BYTES;
    let mut whole = blocks(range);
    if !range.start.is_multiple_of(BLOCK_BYTES) {
        whole.start += 1;
    }
    if !range.end.is_multiple_of(BLOCK_BYTES) && range.end < files.length_bytes {
        whole.end -= 1;
    }
    for file in &files.open[own.clone()] {
        let marks = file.marks_of(chunk)?;
        if whole.clone().any(|block| marks.is_unknown(block)) {
            // Otherwise a crash could leave sectors readable, and not as wanted.
            files.open[own.clone()].iter().try_for_each(|file| file.sync())?;
            file.change_marks(chunk, |marks| marks.settle(whole.clone()))?;
        }
    }
    Ok(())
}

/// Writes the pattern durably into the sectors that a block hides by its mark, so that it can do without.
fn spell_out_mark(files: &Files, file: &LayerFile, start: u64) -> io::Result<()> {
    let block = start..start + BLOCK_BYTES;
    if !file.marks_of(start / CHUNK_BYTES)?.has(blocks(&block).start) {
        return Ok(());
    }
    let mut scratch = Scratch::default();
    let bytes = scratch.bytes(BLOCK_BYTES as usize);
    file.read(start, bytes)?;
    bytes.chunks_mut(files.sector_bytes).filter(|sector| is_zero(sector)).for_each(fill_cleared);
    file.write(start, bytes)?;
    file.sync()
}

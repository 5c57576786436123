//! Blocking writes to a stack: the guest's to the top layer, and those of a resync or a fill to any layer.

use std::io;
use std::ops::Range;

use rustix::io::Errno;

use super::file::LayerFile;
use super::files::Files;
use super::stack::{Current, Stack};
use super::{BLOCK_BYTES, CHUNK_BYTES, blocks, chunk_parts, fill_cleared, is_cleared, is_unreadable, placed, runs};
use crate::reserve::Share;
use block_io::buffer::Scratch;
use block_io::holes::{self, is_zero};
use model::Layer;
use process::locks::unpoisoned;

/// The change that makes one sector of a layer equal to the wanted content.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Change {
    None,
    Write,
    /// Make the sector read as zeros, and hide the lower layers.
    Clear,
    /// Take the sector out of the layer, so that the lower layers show through.
    Remove,
}

impl Stack {
    /// Writes the guest's data to the top layer. Sectors of all zeros are cleared, so that they hide lower layers.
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

    /// Makes a range read as zeros for the guest, and frees the top layer's space there.
    pub fn zero(&self, range: Range<u64>) -> io::Result<()> {
        let _between_steps = unpoisoned(self.merging.read());
        let Current { files, merge } = self.now();
        let border = merge.merged_bytes(&files, files.top()).clamp(range.start, range.end);
        if range.start < border {
            self.clear(&files, files.top() - 1, range.start..border)?;
        }
        self.clear(&files, files.top(), border..range.end)
    }

    /// Writes to any layer, so that [`read_layer`](Self::read_layer) returns `bytes` afterwards.
    ///
    /// After a crash each sector has either its old or its new content. The write also repairs a range that cannot be
    /// read. Fails with `EINVAL` if there is no such layer.
    pub fn write_layer(&self, layer: Layer, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let _between_steps = unpoisoned(self.merging.read());
        let Current { files, merge } = self.now();
        let own = files.of_layer(layer).ok_or(Errno::INVAL)?;
        let unit = files.sector_bytes;
        // A fill rewrites even equal sectors, because those of an earlier attempt may only be in the page cache.
        let is_fill = own.start == 0 && files.list.unfilled().contains(&offset);
        if is_fill && own == (0..1) && bytes.chunks(unit).all(|sector| !is_zero(sector) && !is_cleared(sector)) {
            for (_, part) in chunk_parts(offset..offset + bytes.len() as u64) {
                self.write_file(
                    &files,
                    0,
                    part.start,
                    &bytes[(part.start - offset) as usize..(part.end - offset) as usize],
                )?;
            }
            return Ok(());
        }
        let mut scratch = Scratch::default();
        let present = scratch.bytes(bytes.len());
        let is_readable = match files.read(own.clone(), offset, present, |_| ()) {
            Ok(()) => true,
            Err(error) if is_unreadable(&error) => false,
            Err(error) => return Err(error),
        };
        let mut changes = Vec::with_capacity(bytes.len() / unit);
        for (wanted, present) in bytes.chunks(unit).zip(present.chunks(unit)) {
            let change = if is_fill && !is_zero(wanted) && !is_cleared(wanted) {
                Change::Write
            } else if is_readable && wanted == present {
                Change::None
            } else if is_cleared(wanted) || (is_zero(wanted) && own.start == 0) {
                Change::Clear
            } else if is_zero(wanted) {
                Change::Remove
            } else {
                Change::Write
            };
            changes.push(change);
        }
        if !is_readable {
            // A damaged block has to be written as a whole, and the runs below would cut a block with several changes.
            let block_sectors = BLOCK_BYTES as usize / unit;
            let first = (offset.next_multiple_of(BLOCK_BYTES) - offset) as usize / unit;
            for start in (first..changes.len()).step_by(block_sectors) {
                let sectors = start..changes.len().min(start + block_sectors);
                let range = sectors.start * unit..sectors.end * unit;
                let block = placed(offset, &range);
                let is_whole = sectors.len() == block_sectors || block.end == files.length_bytes;
                let changes = &mut changes[sectors];
                if is_whole && changes.iter().any(|change| *change != changes[0]) {
                    let file = merge.files_to_write(&files, own.end - 1, block.start / CHUNK_BYTES).start;
                    self.replace_block(&files, own.start..file + 1, block, &bytes[range], changes)?;
                    changes.fill(Change::None);
                }
            }
        }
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
        for (_, part) in chunk_parts(offset..offset + bytes.len() as u64) {
            settle_marks(&files, own.clone(), &part)?;
        }
        Ok(())
    }

    /// Makes the `changes` to one block of the files `own` by a single write to the highest of them.
    fn replace_block(
        &self,
        files: &Files,
        own: Range<usize>,
        block: Range<u64>,
        wanted: &[u8],
        changes: &[Change],
    ) -> io::Result<()> {
        let highest = own.end - 1;
        let mut scratch = Scratch::default();
        let image = scratch.bytes(wanted.len());
        image.copy_from_slice(wanted);
        for (sector, change) in image.chunks_mut(files.sector_bytes).zip(changes) {
            match change {
                Change::Clear if highest == 0 => sector.fill(0),
                Change::Clear => fill_cleared(sector),
                Change::None | Change::Write | Change::Remove => {}
            }
        }
        self.write_file(files, highest, block.start, image)?;
        if !changes.contains(&Change::Remove) {
            return Ok(());
        }
        // The lower layers have to show through the sectors that are zeros now.
        let file = &files.open[highest];
        file.sync()?;
        self.remove(files, own.start..highest, &block)?;
        files.sync(own.start..highest)?;
        let chunk = block.start / CHUNK_BYTES;
        let _alone = self.chunks.hold(chunk);
        file.change_marks(chunk, |marks| marks.unmark(blocks(&block)))
    }

    /// Removes a range from a layer, so that the lower layers show through. Fails with `EINVAL` if there is no such
    /// layer.
    pub fn remove_from_layer(&self, layer: Layer, range: Range<u64>) -> io::Result<()> {
        let _between_steps = unpoisoned(self.merging.read());
        let Current { files, merge } = self.now();
        let own = files.of_layer(layer).ok_or(Errno::INVAL)?;
        if own.start == 0 && files.list.keeps_dropped_origin() {
            // The zeros have to hide the origin, too, in case a salvage brings it back.
            return self.clear_layer(&Current { files, merge }, own, range);
        }
        for (_, part) in chunk_parts(range) {
            self.remove(&files, own.clone(), &part)?;
            settle_marks(&files, own.clone(), &part)?;
        }
        Ok(())
    }

    /// Makes a range of a layer read as zeros, and hide the lower layers. Fails with `EINVAL` if there is no such layer.
    pub fn hide_in_layer(&self, layer: Layer, range: Range<u64>) -> io::Result<()> {
        let _between_steps = unpoisoned(self.merging.read());
        let current = self.now();
        let own = current.files.of_layer(layer).ok_or(Errno::INVAL)?;
        self.clear_layer(&current, own, range)
    }

    /// Clears a range of the layer that consists of the files `own`.
    fn clear_layer(&self, current: &Current, own: Range<usize>, range: Range<u64>) -> io::Result<()> {
        let Current { files, merge } = current;
        for (chunk, part) in chunk_parts(range) {
            self.clear(files, merge.files_to_write(files, own.end - 1, chunk).start, part.clone())?;
            settle_marks(files, own.clone(), &part)?;
        }
        Ok(())
    }

    /// Writes to one file, and updates the maps even if the write fails, because part of it may have arrived.
    pub(super) fn write_file(&self, files: &Files, file: usize, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let written = files.open[file].write(offset, bytes);
        self.chunks.note(files, file, offset..offset + bytes.len() as u64);
        written
    }

    /// Clears a range of one file, so that it hides the files below: whole blocks by marks, and partial blocks by the
    /// pattern.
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
        // Partial blocks come last, because they may need the space that the whole blocks have freed.
        for rest in [range.start..whole.start, whole.end..range.end] {
            if rest.is_empty() {
                continue;
            }
            let mut scratch = Scratch::default();
            let pattern = scratch.bytes((rest.end - rest.start) as usize);
            fill_cleared(pattern);
            self.reserve.lend(Share::Half, || self.write_file(files, index, rest.start, pattern))?;
        }
        Ok(())
    }

    /// Removes the sectors and marks of the files `own` in a range within one chunk.
    ///
    /// It works from the lowest file up, and syncs each before the next. Otherwise a crash could expose data that an
    /// upper file has hidden.
    fn remove(&self, files: &Files, own: Range<usize>, range: &Range<u64>) -> io::Result<()> {
        let chunk = range.start / CHUNK_BYTES;
        for index in own.clone() {
            let file = &files.open[index];
            let marks = file.marks_of(chunk)?;
            let is_marked = blocks(range).any(|block| marks.has(block));
            if is_marked {
                let _alone = self.chunks.hold(chunk);
                for edge in [range.start, range.end] {
                    if !edge.is_multiple_of(BLOCK_BYTES) {
                        spell_out_mark(files, file, edge / BLOCK_BYTES * BLOCK_BYTES)?;
                    }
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

/// Declares the unknown marks of the files `own` to be absent, in the whole blocks of a range within one chunk.
///
/// The caller must have rewritten the range, so that no sector there depends on such a mark.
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
            // Sync first: otherwise a crash could leave sectors readable with the wrong content.
            files.sync(own.clone())?;
            file.change_marks(chunk, |marks| marks.settle(whole.clone()))?;
        }
    }
    Ok(())
}

/// Durably writes the pattern into the empty sectors of the marked block at `start`, so that its mark can be removed.
fn spell_out_mark(files: &Files, file: &LayerFile, start: u64) -> io::Result<()> {
    let block = start..start + BLOCK_BYTES;
    if !file.marks_of(start / CHUNK_BYTES)?.has(blocks(&block).start) {
        return Ok(());
    }
    let mut scratch = Scratch::default();
    let bytes = scratch.bytes(BLOCK_BYTES as usize);
    file.read(start, bytes)?;
    for sector in bytes.chunks_mut(files.sector_bytes) {
        if is_zero(sector) {
            fill_cleared(sector);
        }
    }
    file.write(start, bytes)?;
    file.sync()
}

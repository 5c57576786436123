//! The open files of a stack, and reads that search them from the top down.

use std::io;
use std::ops::Range;
use std::sync::Arc;

use rustix::fs::SeekFrom;
use rustix::io::Errno;

use super::file::LayerFile;
use super::list::LayerList;
use super::marks::Bits;
use super::{BLOCK_BYTES, CHUNK_BYTES, LACKING, blocks, chunk_parts, fill_cleared, is_cleared, is_unreadable};
use block_io::buffer::{BUFFER_ALIGN, Scratch};
use block_io::holes::is_zero;
use model::Layer;

/// A [`LayerList`] with its files opened. Requests share it, and a change of the list replaces it as a whole.
#[derive(Clone)]
pub(super) struct Files {
    pub(super) list: LayerList,
    /// The file `data` at index 0, and then the files of the list. A reader of a snapshot opens only those below the
    /// snapshot.
    pub(super) open: Vec<Arc<LayerFile>>,
    pub(super) sector_bytes: usize,
    /// The length of each file.
    pub(super) length_bytes: u64,
    /// Grows when a merge drops a file, which changes the indexes of the files above it.
    pub(super) generation: u64,
    /// True if reads return unproven blocks, too.
    pub(super) reads_unproven: bool,
}

impl Files {
    /// The indexes of all open files.
    pub(super) fn all(&self) -> Range<usize> {
        0..self.open.len()
    }

    /// The index of the top file.
    pub(super) fn top(&self) -> usize {
        self.open.len() - 1
    }

    /// Makes the files with these indexes durable, from the lowest up.
    pub(super) fn sync(&self, files: Range<usize>) -> io::Result<()> {
        for file in &self.open[files] {
            file.sync()?;
        }
        Ok(())
    }

    /// The indexes of the files that make up `layer`. `None` if there is no such layer, or its snapshot was deleted.
    pub(super) fn of_layer(&self, layer: Layer) -> Option<Range<usize>> {
        let first = self.open.iter().position(|file| file.layer == layer)?;
        if !self.begins_layer(first) {
            return None;
        }
        if first == 0 && self.list.keeps_dropped_origin() {
            return Some(0..self.layer_around(1).end);
        }
        Some(self.layer_around(first))
    }

    /// The indexes of all files that belong to the same layer as `file`.
    pub(super) fn layer_around(&self, file: usize) -> Range<usize> {
        let first = (0..=file).rfind(|&index| self.begins_layer(index)).unwrap_or(0);
        let end = (file + 1..self.open.len()).find(|&index| self.begins_layer(index)).unwrap_or(self.open.len());
        first..end
    }

    /// Returns true if `file` is the lowest file of a layer, and false if it waits to be merged into the file below.
    fn begins_layer(&self, file: usize) -> bool {
        file == 0 || !self.list.0[file - 1].is_to_merge()
    }

    /// Reads the disk as its guest sees it. Sectors that only a clone's origin contains get the [`LACKING`] pattern.
    pub(super) fn read_disk(&self, offset: u64, bytes: &mut [u8]) -> io::Result<()> {
        let unfilled = self.list.unfilled();
        let index = |at: u64| at.saturating_sub(offset).min(bytes.len() as u64) as usize;
        let start = index(unfilled.start);
        let end = index(unfilled.end);
        self.read(self.all(), offset, &mut bytes[..start], |_| ())?;
        // In the unfilled range `data` is skipped: a crash may have torn what the fill wrote there.
        self.read(1..self.open.len(), offset + start as u64, &mut bytes[start..end], |_| ())?;
        for sector in bytes[start..end].chunks_mut(self.sector_bytes) {
            if is_zero(sector) {
                for part in sector.chunks_mut(LACKING.len()) {
                    part.copy_from_slice(LACKING);
                }
            } else if is_cleared(sector) {
                sector.fill(0);
            }
        }
        self.read(self.all(), offset + end as u64, &mut bytes[end..], |_| ())
    }

    /// Reads the combined content of the files with the indexes `files`: each sector comes from the highest file that
    /// has it.
    ///
    /// A sector that all of them lack reads as zeros. A cleared sector reads as the [`CLEARED`](super::CLEARED)
    /// pattern, or as zeros if `files` includes `data`. `enter` is called for each chunk, and the guard that it returns
    /// is kept while the chunk is read.
    ///
    /// Fails with `EIO` if a sector depends on a damaged mark.
    pub(super) fn read<G>(
        &self,
        files: Range<usize>,
        offset: u64,
        bytes: &mut [u8],
        enter: impl Fn(u64) -> G,
    ) -> io::Result<()> {
        let mut scratch = Scratch::default();
        for (chunk, part) in chunk_parts(offset..offset + bytes.len() as u64) {
            let _entered = enter(chunk);
            let bytes = &mut bytes[(part.start - offset) as usize..(part.end - offset) as usize];
            self.read_in_chunk(files.clone(), part.start, bytes, &mut scratch)?;
        }
        if files.start == 0 {
            for sector in bytes.chunks_mut(self.sector_bytes) {
                if is_cleared(sector) {
                    sector.fill(0);
                }
            }
        }
        Ok(())
    }

    /// Does the work of [`read`](Self::read) for a range within one chunk, and leaves cleared sectors as the pattern.
    fn read_in_chunk(
        &self,
        files: Range<usize>,
        offset: u64,
        bytes: &mut [u8],
        scratch: &mut Scratch,
    ) -> io::Result<()> {
        let unit = self.sector_bytes;
        let at = |sector: usize| offset + (sector * unit) as u64;
        // The sectors, as indexes into `bytes`, that no file has supplied yet.
        let mut lacking: Vec<usize> = (0..bytes.len() / unit).collect();
        let block = |sector: usize| (at(sector) % CHUNK_BYTES / BLOCK_BYTES) as usize;
        let chunk = offset / CHUNK_BYTES;
        // Sectors that a damaged mark may hide, each with the file of marks in question.
        let mut doubted = Vec::new();
        for file in self.open[files.clone()].iter().rev() {
            let (Some(&first), Some(&last)) = (lacking.first(), lacking.last()) else { break };
            let found = file.next_data(at(first)..at(last + 1))?;
            if found == Some(offset)
                && lacking.len() * unit == bytes.len()
                && bytes.as_ptr().addr().is_multiple_of(BUFFER_ALIGN)
            {
                self.read_file(file, offset, bytes)?;
                lacking.retain(|&sector| is_zero(&bytes[sector * unit..][..unit]));
            } else if let Some(found) = found {
                let first = (found - offset) as usize / unit;
                let read = scratch.bytes((last + 1 - first) * unit);
                if let Err(error) = self.read_file(file, at(first), read) {
                    let wanted = lacking.iter().filter(|&&sector| sector >= first).map(|&sector| at(sector));
                    self.read_around_damage(file, at(first), read, wanted, error)?;
                }
                lacking.retain(|&sector| {
                    if sector < first {
                        return true;
                    }
                    let stored = &read[(sector - first) * unit..][..unit];
                    if is_zero(stored) {
                        return true;
                    }
                    bytes[sector * unit..][..unit].copy_from_slice(stored);
                    false
                });
            }
            if !lacking.is_empty()
                && let Some(stored) = &file.marks
            {
                let marks = stored.read(chunk)?;
                if marks.has_unknown() {
                    for &sector in &lacking {
                        if marks.is_unknown(block(sector)) {
                            doubted.push((sector, stored));
                        }
                    }
                }
                lacking.retain(|&sector| {
                    let is_marked = marks.has(block(sector));
                    if is_marked {
                        fill_cleared(&mut bytes[sector * unit..][..unit]);
                    }
                    !is_marked
                });
            }
        }
        for sector in lacking {
            bytes[sector * unit..][..unit].fill(0);
        }
        for (sector, marks) in doubted {
            let below = &bytes[sector * unit..][..unit];
            let is_same_either_way = is_cleared(below) || (files.start == 0 && is_zero(below));
            if !is_same_either_way {
                return Err(marks.unknown_error(chunk));
            }
        }
        Ok(())
    }

    fn read_file(&self, file: &LayerFile, offset: u64, bytes: &mut [u8]) -> io::Result<()> {
        if self.reads_unproven { file.read_unproven(offset, bytes) } else { file.read(offset, bytes) }
    }

    /// Reads only the `wanted` sectors of a range whose read has failed with `error`. A higher file may hide the damage.
    fn read_around_damage(
        &self,
        file: &LayerFile,
        offset: u64,
        bytes: &mut [u8],
        wanted: impl Iterator<Item = u64>,
        error: io::Error,
    ) -> io::Result<()> {
        let sector_bytes = self.sector_bytes;
        let wanted: Vec<usize> = wanted.map(|at| (at - offset) as usize).collect();
        if !is_unreadable(&error) || wanted.len() * sector_bytes == bytes.len() {
            return Err(error);
        }
        let mut scratch = Scratch::default();
        for run in wanted.chunk_by(|one, next| one + sector_bytes == *next) {
            let read = scratch.bytes(run.len() * sector_bytes);
            self.read_file(file, offset + run[0] as u64, read)?;
            bytes[run[0]..][..read.len()].copy_from_slice(read);
        }
        Ok(())
    }

    /// The same files, for reads that return unproven blocks, too.
    pub(super) fn with_unproven(&self) -> Files {
        Files { reads_unproven: true, ..self.clone() }
    }

    /// For each `unit_bytes` of a range, whether a file from `layer` upwards has data or marks there. The range begins
    /// with a chunk.
    ///
    /// Each file is asked for its sectors and then for its marks, from the top down, so a merge cannot hide a change.
    pub(super) fn written_from(&self, layer: Layer, unit_bytes: u64, range: &Range<u64>) -> io::Result<Vec<bool>> {
        let unit_at = |offset: u64| (offset - range.start) / unit_bytes;
        let mut written = vec![false; (range.end - range.start).div_ceil(unit_bytes) as usize];
        for file in self.open.iter().rev().take_while(|file| file.layer >= layer) {
            let mut at = range.start;
            while let Some(found) = file.next_data(at..range.end)? {
                let unit = unit_at(found);
                written[unit as usize] = true;
                at = range.start + (unit + 1) * unit_bytes;
            }
            at = range.start;
            while let Some(found) = file.next_marks(at..range.end)? {
                at = range.end.min(found + CHUNK_BYTES);
                let part = found..at;
                let marks = file.marks_of(found / CHUNK_BYTES)?;
                if marks == Bits::NONE {
                    continue;
                }
                for block in blocks(&part).filter(|&block| marks.has(block) || marks.is_unknown(block)) {
                    let offset = part.start + block as u64 * BLOCK_BYTES;
                    written[unit_at(offset) as usize] = true;
                }
            }
        }
        Ok(written)
    }

    /// Finds the next data or hole, like `lseek` with `SEEK_DATA` or `SEEK_HOLE`. A hole is a range in which no file
    /// has data.
    ///
    /// The files are searched from the top down. A merge moves data in the same direction, so the search cannot miss
    /// it.
    pub(super) fn seek(&self, place: SeekFrom) -> io::Result<u64> {
        match place {
            SeekFrom::Data(at) => Ok(self.next_stored(at)?.ok_or(Errno::NXIO)?),
            SeekFrom::Hole(mut at) => loop {
                let start = at;
                for file in self.open.iter().rev() {
                    if at < self.length_bytes {
                        at = file.next_hole(at)?.min(self.length_bytes);
                    }
                }
                if at == start {
                    return Ok(at);
                }
            },
            _ => Err(Errno::INVAL.into()),
        }
    }

    /// Returns the first offset from `at` on at which any file may store something, even if a higher file hides it.
    pub(super) fn next_stored(&self, at: u64) -> io::Result<Option<u64>> {
        let mut starts = Vec::new();
        for file in self.open.iter().rev() {
            starts.extend(file.next_data(at..u64::MAX)?);
        }
        Ok(starts.into_iter().min())
    }
}

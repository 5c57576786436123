//! The open files of a list, and reads through them.

use std::io;
use std::ops::Range;
use std::sync::Arc;

use rustix::fs::SeekFrom;
use rustix::io::Errno;

use super::file::LayerFile;
use super::list::LayerList;
use super::{BLOCK_BYTES, CHUNK_BYTES, LACKING, chunk_parts, fill_cleared, is_cleared};
use block_io::buffer::Scratch;
use block_io::holes::is_zero;
use model::Layer;

#[derive(Clone)]
pub(super) struct Files {
    pub(super) list: LayerList,
    /// `data`, and then those of the list. A reader of a snapshot has only the lower ones.
    pub(super) open: Vec<Arc<LayerFile>>,
    pub(super) sector_bytes: usize,
    /// How long each file is.
    pub(super) length_bytes: u64,
    /// Changes when a file is dropped, and so others get another index.
    pub(super) generation: u64,
}

impl Files {
    pub(super) fn all(&self) -> Range<usize> {
        0..self.open.len()
    }

    pub(super) fn top(&self) -> usize {
        self.open.len() - 1
    }

    /// The files that make up a layer. None if it is no layer of its own.
    pub(super) fn of_layer(&self, layer: Layer) -> Option<Range<usize>> {
        let first = self.open.iter().position(|file| file.layer == layer)?;
        self.begins_layer(first).then(|| self.layer_around(first))
    }

    /// The files of the layer that a file is a part of.
    pub(super) fn layer_around(&self, file: usize) -> Range<usize> {
        let first = (0..=file).rfind(|&index| self.begins_layer(index)).unwrap_or(0);
        let end = (file + 1..self.open.len()).find(|&index| self.begins_layer(index)).unwrap_or(self.open.len());
        first..end
    }

    fn begins_layer(&self, file: usize) -> bool {
        file == 0 || !self.list.0[file - 1].is_to_merge()
    }

    /// Reads the disk that all files make up. Where a clone needs its origin, the sectors have the [`LACKING`] pattern.
    pub(super) fn read_disk(&self, offset: u64, bytes: &mut [u8]) -> io::Result<()> {
        let unfilled = self.list.unfilled();
        let index = |at: u64| at.saturating_sub(offset).min(bytes.len() as u64) as usize;
        let start = index(unfilled.start);
        let end = index(unfilled.end);
        self.read(self.all(), offset, &mut bytes[..start], |_| ())?;
        self.read(1..self.open.len(), offset + start as u64, &mut bytes[start..end], |_| ())?;
        for sector in bytes[start..end].chunks_mut(self.sector_bytes) {
            if is_zero(sector) {
                sector.chunks_mut(LACKING.len()).for_each(|part| part.copy_from_slice(LACKING));
            } else if is_cleared(sector) {
                sector.fill(0);
            }
        }
        self.read(self.all(), offset + end as u64, &mut bytes[end..], |_| ())
    }

    /// Reads what some of the files have together. A sector that they lack is zeros. One that they hide has the pattern, unless
    /// they include `data`. `enter` is called for each chunk, and its result is kept while that is read.
    ///
    /// Fails with `EIO` if a sector depends on a mark that is unknown.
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
            bytes.chunks_mut(self.sector_bytes).filter(|sector| is_cleared(sector)).for_each(|sector| sector.fill(0));
        }
        Ok(())
    }

    fn read_in_chunk(
        &self,
        files: Range<usize>,
        offset: u64,
        bytes: &mut [u8],
        scratch: &mut Scratch,
    ) -> io::Result<()> {
        let unit = self.sector_bytes;
        let at = |sector: usize| offset + (sector * unit) as u64;
        let mut lacking: Vec<usize> = (0..bytes.len() / unit).collect();
        let block = |sector: usize| (at(sector) % CHUNK_BYTES / BLOCK_BYTES) as usize;
        let chunk = offset / CHUNK_BYTES;
        // Sectors that may be hidden, each with the marks that do not tell.
        let mut doubted = Vec::new();
        for file in self.open[files.clone()].iter().rev() {
            let (Some(&first), Some(&last)) = (lacking.first(), lacking.last()) else { break };
            if let Some(found) = file.next_data(at(first))?.filter(|found| *found < at(last + 1)) {
                let first = (found - offset) as usize / unit;
                let read = scratch.bytes((last + 1 - first) * unit);
                file.read(at(first), read)?;
                lacking.retain(|&sector| {
                    let stored = sector.checked_sub(first).map(|index| &read[index * unit..][..unit]);
                    let stored = stored.filter(|stored| !is_zero(stored));
                    stored.inspect(|stored| bytes[sector * unit..][..unit].copy_from_slice(stored)).is_none()
                });
            }
            if !lacking.is_empty()
                && let Some(stored) = &file.marks
            {
                let marks = stored.read(chunk)?;
                if marks.has_unknown() {
                    let unknown = lacking.iter().filter(|&&sector| marks.is_unknown(block(sector)));
                    doubted.extend(unknown.map(|&sector| (sector, stored)));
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
        lacking.into_iter().for_each(|sector| bytes[sector * unit..][..unit].fill(0));
        for (sector, marks) in doubted {
            let below = &bytes[sector * unit..][..unit];
            let is_same_either_way = is_cleared(below) || files.start == 0 && is_zero(below);
            if !is_same_either_way {
                return Err(marks.unknown_error(chunk));
            }
        }
        Ok(())
    }

    /// Finds the data or the hole that follows a byte. A hole is where no file has data. Files are asked from the top down,
    /// which is the way that a merge moves data.
    pub(super) fn seek(&self, place: SeekFrom) -> io::Result<u64> {
        match place {
            SeekFrom::Data(at) => {
                let found = self.open.iter().rev().map(|file| file.next_data(at)).collect::<io::Result<Vec<_>>>()?;
                Ok(found.into_iter().flatten().min().ok_or(Errno::NXIO)?)
            }
            SeekFrom::Hole(mut at) => loop {
                let start = at;
                for file in self.open.iter().rev() {
                    at = if at < self.length_bytes { file.next_hole(at)?.min(self.length_bytes) } else { at };
                }
                if at == start {
                    return Ok(at);
                }
            },
            _ => Err(Errno::INVAL.into()),
        }
    }
}

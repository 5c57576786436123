//! The volume that an import or a revert writes. Both need to know which blocks take space there, and how much is free.

use std::io;
use std::ops::Range;

use rustix::fs::SeekFrom;
use rustix::io::Errno;

use super::content::{DataFile, Plaintext, Served, VolumeContent, ZEROED_BYTES_MAX};
use super::pieces;
use super::sparse_write::SparseWrite;
use crate::loss::CannotMarkLost;
use crate::queue_io::Extent;
use crate::room::Room;
use block_io::LayerAccess;
use block_io::buffer::{BUFFER_BYTES_MAX, Scratch};
use block_io::holes::is_zero;
use block_io::segments::Segment;
use disk_format::layers::{CLEARED, Stack};
use model::{Layer, LostRange};

/// A volume that only this process writes, with access to its top layer and its free space.
pub trait Target: VolumeContent {
    /// Measures the free space of the volume's folder, or of each copy.
    fn rooms(&self) -> Vec<Room>;

    /// The layer that writes go to. It is the lowest one if the volume has neither snapshots nor an origin.
    fn top_layer(&self) -> Layer;

    /// Reads whole sectors as the top layer stores them: ciphertext, zeros where it has nothing, and the [`CLEARED`]
    /// pattern where it hides lower layers.
    ///
    /// The volume must have more than one layer.
    fn read_top(&mut self, top: Layer, at: u64, stored: &mut [u8]) -> io::Result<()>;

    /// Removes a range from the top layer, so that the newest snapshot shows through. This frees space, and needs none.
    fn remove_top(&mut self, top: Layer, range: Range<u64>) -> io::Result<()>;

    /// Does what [`zero`](VolumeContent::zero) does, but passes over the ranges in which no layer has data.
    fn clear(&mut self, range: Range<u64>) -> io::Result<()> {
        zero_data(self, range)
    }

    /// Does what [`write`](VolumeContent::write) does for pieces in ascending order, with all of them in flight together.
    fn write_pieces(&mut self, pieces: Vec<Plaintext<'_>>) -> io::Result<()> {
        let (Some(first), Some(last)) = (pieces.first(), pieces.last()) else { return Ok(()) };
        let span = first.at..last.at + last.bytes.len() as u64;
        let mut runs = Vec::new();
        for piece in pieces {
            let SparseWrite { zeroed, data } = SparseWrite::plan(piece.at, piece.bytes);
            if let Some(range) = zeroed {
                self.clear(range)?;
            }
            runs.extend(piece.parts(data));
        }
        self.write_runs(runs)?;
        self.start_write_back(span)
    }

    /// Does what [`next_data`](VolumeContent::next_data) does, but may believe this node's copy alone. That finds holes beside
    /// replicas of release 0.8.0, too.
    fn next_stored(&mut self, at: u64, end: u64) -> io::Result<u64> {
        self.next_data(at, end)
    }

    /// Checks that the volume can be given [lost blocks](crate::loss).
    fn check_can_mark_lost(&self) -> Result<(), CannotMarkLost>;

    /// Adds a range to the lost blocks in the volume's status.
    fn note_lost(&self, range: LostRange);

    /// Makes each read of these whole blocks fail, until they are written again.
    fn mark_lost(&mut self, range: Range<u64>) -> io::Result<()> {
        self.check_can_mark_lost().map_err(io::Error::other)?;
        let mut plain = vec![0; (range.end - range.start) as usize];
        for (at, block) in range.clone().step_by(BLOCK_BYTES).zip(plain.chunks_mut(BLOCK_BYTES)) {
            self.volume().fill_as_lost(at, block);
        }
        self.write_data(range.start, &mut plain)?;
        // A copy may have connected meanwhile.
        self.check_can_mark_lost().map_err(io::Error::other)?;
        self.note_lost(LostRange { layer: self.top_layer(), offset: range.start, len: range.end - range.start });
        Ok(())
    }
}

fn zero_data(content: &mut (impl VolumeContent + ?Sized), mut range: Range<u64>) -> io::Result<()> {
    while !range.is_empty() {
        let start = content.next_data(range.start, range.end)?;
        range.start = range.end.min((start + 1).next_multiple_of(ZEROED_BYTES_MAX as u64));
        if start < range.end {
            content.zero(start..range.start)?;
        }
    }
    Ok(())
}

/// Returns true if a block that was [read from the top layer](Target::read_top) is allocated there, so that a write to
/// it needs no new space.
pub(super) fn is_allocated(stored: &[u8]) -> bool {
    stored.chunks(SECTOR_BYTES_MIN).any(|sector| !is_zero(sector) && !sector.starts_with(CLEARED))
}

impl Target for DataFile<'_> {
    fn rooms(&self) -> Vec<Room> {
        Room::of_folder(self.volume())
    }

    fn top_layer(&self) -> Layer {
        let Some(list) = self.stack().map(Stack::list) else { return Layer::LOWEST };
        if let Some(newest) = list.snapshots().last() {
            return newest.layer;
        }
        if list.origin().is_some() { Layer::ABOVE_ORIGIN } else { Layer::LOWEST }
    }

    fn read_top(&mut self, top: Layer, at: u64, stored: &mut [u8]) -> io::Result<()> {
        let mut scratch = Scratch::default();
        let aligned = scratch.bytes(stored.len());
        self.stack().ok_or(Errno::INVAL)?.read_layer(top, at, aligned)?;
        stored.copy_from_slice(aligned);
        Ok(())
    }

    fn remove_top(&mut self, top: Layer, range: Range<u64>) -> io::Result<()> {
        self.stack().ok_or(Errno::INVAL)?.remove_from_layer(top, range)
    }

    fn clear(&mut self, range: Range<u64>) -> io::Result<()> {
        // One file takes one hole, whatever its size.
        if self.stack().is_none() { self.zero(range) } else { zero_data(self, range) }
    }

    fn check_can_mark_lost(&self) -> Result<(), CannotMarkLost> {
        if self.has_checksums() { Ok(()) } else { Err(CannotMarkLost::NoChecksums) }
    }

    fn note_lost(&self, range: LostRange) {
        self.volume().note_lost(range);
    }
}

/// The target for a replicated volume.
impl Target for Served {
    fn rooms(&self) -> Vec<Room> {
        Room::of_attachment(self.attachment())
    }

    fn top_layer(&self) -> Layer {
        let Some(copies) = self.attachment().copies() else { return Layer::LOWEST };
        let view = copies.view();
        view.layers().next_back().unwrap_or(Layer::LOWEST)
    }

    fn read_top(&mut self, top: Layer, at: u64, stored: &mut [u8]) -> io::Result<()> {
        let mut scratch = Scratch::default();
        let aligned = scratch.bytes(stored.len());
        self.finish(|queue| {
            for (offset, part) in (at..).step_by(BUFFER_BYTES_MAX).zip(aligned.chunks_mut(BUFFER_BYTES_MAX)) {
                let extent = Extent { offset, len: part.len() as u64 };
                let memory = Segment::new(part.as_mut_ptr(), part.len());
                // SAFETY: the memory lives until `finish` returns, and by then the request has ended or the queue is
                // gone.
                unsafe { queue.use_layer(0, top.0, LayerAccess::Read, extent, Some(memory), false) };
            }
        })?;
        stored.copy_from_slice(aligned);
        Ok(())
    }

    fn remove_top(&mut self, top: Layer, range: Range<u64>) -> io::Result<()> {
        for (offset, length) in pieces(range, REMOVED_BYTES_MAX) {
            let extent = Extent { offset, len: length as u64 };
            // SAFETY: a removal uses no memory.
            self.finish(|queue| unsafe { queue.use_layer(0, top.0, LayerAccess::Remove, extent, None, false) })?;
        }
        Ok(())
    }

    fn next_stored(&mut self, at: u64, end: u64) -> io::Result<u64> {
        match self.seek(SeekFrom::Data(at)) {
            Ok(found) => self.next_data(found.clamp(at, end), end),
            Err(error) if Errno::from_io_error(&error) == Some(Errno::NXIO) => Ok(end),
            Err(error) => Err(error),
        }
    }

    fn check_can_mark_lost(&self) -> Result<(), CannotMarkLost> {
        self.attachment().check_can_mark_lost()
    }

    fn note_lost(&self, range: LostRange) {
        self.attachment().note_lost(range);
    }
}

/// The unit in which file systems allocate, and in which layers mark what is zeroed.
pub(super) const BLOCK_BYTES: usize = 4096;
const SECTOR_BYTES_MIN: usize = 512;
/// The most that one request removes, so that a copy still answers in time.
const REMOVED_BYTES_MAX: usize = 16 << 20;

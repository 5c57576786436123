//! Reads the disk in an image piece by piece, ahead of the import's writes.

use super::source::ImageDisk;
use super::target::BLOCK_BYTES;
use super::{HEAD_BYTES, Image, ImageError};
use crate::Volume;
use block_io::holes::is_zero;
use block_io::pass::{PieceBuffer, PieceBuffers, Pieces};

/// The pieces of an image that follow its head.
pub(super) struct ImageReading<'a> {
    image: &'a Image,
    disk: &'a mut dyn ImageDisk,
    pieces: Pieces,
    buffers: PieceBuffers,
    /// The size of the volume, and of its sectors.
    size_bytes: u64,
    sector_bytes: usize,
    /// The length of the disk. For a stream, how much of it was read.
    length_bytes: u64,
    read_bytes: u64,
    has_ended: bool,
}

/// A piece of an image, padded to whole sectors.
pub(super) struct ImagePiece {
    pub(super) sectors: PieceBuffer,
    /// The size of its blocks that are not zeros.
    pub(super) data_bytes: u64,
    /// How far the import is after this piece, out of [`ImageReading::total_bytes`].
    pub(super) position: u64,
}

impl<'a> ImageReading<'a> {
    /// Goes on after the first `head_bytes` of a disk, which is to fit into `volume`.
    pub(super) fn behind_head(
        image: &'a Image,
        disk: &'a mut dyn ImageDisk,
        head_bytes: usize,
        volume: &Volume,
    ) -> ImageReading<'a> {
        let read_bytes = head_bytes as u64;
        ImageReading {
            pieces: Pieces::of(read_bytes..disk.length_bytes().unwrap_or(u64::MAX)),
            length_bytes: disk.length_bytes().unwrap_or(read_bytes),
            image,
            disk,
            buffers: PieceBuffers::default(),
            size_bytes: volume.size_bytes(),
            sector_bytes: volume.sector_size_bytes() as usize,
            read_bytes,
            has_ended: head_bytes < HEAD_BYTES,
        }
    }

    /// The data in the image, or the size of a compressed file. `None` for a pipe, and for an image whose reading will fail.
    pub(super) fn total_bytes(&mut self) -> Option<u64> {
        if self.disk.length_bytes().is_none() {
            let file = self.image.file.metadata().ok()?;
            return file.is_file().then_some(file.len());
        }
        let rest = self.pieces.clone().total_bytes(|at| self.disk.next_data(at)).ok()?;
        Some(self.read_bytes + rest)
    }

    /// The length of the disk, once all pieces are read.
    pub(super) fn length_bytes(&self) -> u64 {
        self.length_bytes
    }

    fn read_piece(&mut self) -> Result<Option<ImagePiece>, ImageError> {
        let image = self.image;
        let read_error = |error| image.read_error(error);
        if image.is_stopped(false).map_err(read_error)? {
            return Err(ImageError::Stopped { path: image.name.clone() });
        }
        let Some(range) = self.pieces.next(1, |at| self.disk.next_data(at)).map_err(read_error)? else {
            return Ok(None);
        };
        let at = range.start;
        let wanted = (range.end - at) as usize;
        let mut sectors = self.buffers.take(at..at + wanted.next_multiple_of(self.sector_bytes) as u64);
        let length = self.disk.read(at, &mut sectors.bytes()[..wanted]).map_err(read_error)?;
        if length as u64 > self.size_bytes.saturating_sub(at) {
            return Err(ImageError::Overflow { path: image.name.clone(), size_bytes: self.size_bytes });
        }
        if length < wanted {
            self.has_ended = true;
            self.length_bytes = at + length as u64;
        }
        self.read_bytes += length as u64;
        sectors.range.end = at + length.next_multiple_of(self.sector_bytes) as u64;
        sectors.bytes()[length..].fill(0);
        let blocks = sectors.bytes().chunks(BLOCK_BYTES).filter(|block| !is_zero(block)).count();
        Ok(Some(ImagePiece { sectors, data_bytes: (blocks * BLOCK_BYTES) as u64, position: self.reached() }))
    }

    fn reached(&self) -> u64 {
        match self.disk.length_bytes() {
            Some(_) => self.read_bytes,
            None => rustix::fs::tell(&self.image.file).unwrap_or(self.read_bytes),
        }
    }
}

impl Iterator for ImageReading<'_> {
    type Item = Result<ImagePiece, ImageError>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.has_ended { None } else { self.read_piece().transpose() }
    }
}

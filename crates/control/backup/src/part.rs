//! Parts: the sections of a disk that a backup describes each by itself.

use std::ops::Range;

use crate::blob::{BlobKind, BlobName};
use crate::lost::BLOCK_BYTES;
use crate::map::{Map, SOURCES_MAX};
use crate::{PIECE_BYTES, piece};

/// How much of a disk one part covers. The last part of a disk may be shorter.
pub const PART_BYTES: u64 = 1 << 30;
pub const PART_PIECES: usize = (PART_BYTES / PIECE_BYTES) as usize;
pub const PIECE_BLOCKS: usize = (PIECE_BYTES / BLOCK_BYTES) as usize;

/// A blob in the list of a backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Entry {
    pub name: BlobName,
    /// For a piece, its position in the part. For a map, how many of its pieces have data. For a pack, how many blocks it has.
    pub detail: u16,
}

/// The blobs of one part.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Part {
    pub number: u32,
    /// The two twins of the map, or nothing if all sources are pieces, and each of those is used whole.
    pub maps: Vec<Entry>,
    /// The blobs with data: the pieces in the order of the disk, and then the packs.
    pub sources: Vec<Entry>,
}

/// The place of a part in a disk.
#[derive(Clone, Copy)]
pub struct Extent {
    pub part: u32,
    pub disk_bytes: u64,
}

impl Part {
    pub fn empty(number: u32) -> Part {
        Part { number, ..Part::default() }
    }

    pub fn entries(&self) -> impl Iterator<Item = &Entry> {
        self.maps.iter().chain(&self.sources)
    }

    /// Adds the next entry of a stored list. Returns false if the entry cannot follow the others.
    pub fn accept(&mut self, entry: Entry) -> bool {
        let follows_last_piece = |last: &Entry| last.name.kind == BlobKind::Piece && last.detail < entry.detail;
        let can_follow = match entry.name.kind {
            BlobKind::Map => self.sources.is_empty() && self.maps.len() < 2,
            BlobKind::Piece => self.sources.last().is_none_or(follows_last_piece),
            BlobKind::Pack => !self.maps.is_empty(),
        };
        match entry.name.kind {
            BlobKind::Map => self.maps.push(entry),
            BlobKind::Piece | BlobKind::Pack => self.sources.push(entry),
        }
        can_follow && self.sources.len() <= SOURCES_MAX
    }

    /// Whether the accepted entries make a part of a disk of this size.
    pub fn fits(&self, disk_bytes: u64) -> bool {
        let piece_count = Extent { part: self.number, disk_bytes }.piece_count();
        let mut pieces = self.sources.iter().filter(|source| source.name.kind == BlobKind::Piece);
        let are_pieces_inside = pieces.all(|piece| usize::from(piece.detail) < piece_count);
        piece_count > 0 && are_pieces_inside && self.maps.len() != 1 && !self.sources.is_empty()
    }

    /// How many pieces of the part have data.
    pub fn data_pieces(&self) -> u64 {
        self.maps.first().map_or(self.sources.len() as u64, |map| map.detail.into())
    }

    /// The map of a part that has none stored, in a disk of this size.
    pub fn implied_map(&self, disk_bytes: u64) -> Map {
        let extent = Extent { part: self.number, disk_bytes };
        let mut map = Map::default();
        for (source, entry) in self.sources.iter().enumerate() {
            let piece = entry.detail.into();
            map.piece_mut(piece).assign(0..extent.block_count(piece), Some(source));
        }
        map
    }
}

impl Extent {
    /// The indexes that the part's pieces have in the disk.
    pub fn piece_indexes(self) -> Range<u64> {
        let first = u64::from(self.part) * PART_PIECES as u64;
        first..self.disk_bytes.div_ceil(PIECE_BYTES).clamp(first, first + PART_PIECES as u64)
    }

    pub fn piece_count(self) -> usize {
        let indexes = self.piece_indexes();
        (indexes.end - indexes.start) as usize
    }

    /// The bytes of the disk that the part covers.
    pub fn range(self) -> Range<u64> {
        let start = u64::from(self.part) * PART_BYTES;
        start..self.disk_bytes.clamp(start, start + PART_BYTES)
    }

    /// The bytes of the disk that the piece at this position covers. The piece must be in the disk.
    pub fn piece_range(self, piece: usize) -> Range<u64> {
        piece::range(self.piece_indexes().start + piece as u64, self.disk_bytes)
    }

    /// How many blocks the piece at this position has. Its last block may be short.
    pub fn block_count(self, piece: usize) -> usize {
        let range = self.piece_range(piece);
        range.end.saturating_sub(range.start).div_ceil(BLOCK_BYTES) as usize
    }
}

//! Reads the blocks for one pack, and stores that pack.

use std::io;
use std::ops::Range;

use super::Source;
use super::plan::{Earlier, Reading};
use super::upload::Uploader;
use crate::blob::{BlobKind, BlobName};
use crate::map::{Fingerprint, Map, PieceMap};
use crate::pack::{BLOCK, PackWriter};
use crate::part::{Entry, Extent, PIECE_BLOCKS};
use crate::{BackupError, piece};
use block_io::holes::is_zero;
use block_io::pass::PieceBuffers;
use block_io::sums::LOST_BLOCK;

/// Makes the packs of one part.
pub struct Packer<'a> {
    pub source: &'a dyn Source,
    pub uploader: &'a Uploader<'a>,
    pub buffers: &'a PieceBuffers,
    pub extent: Extent,
    /// The blobs of the base in this part that are missing or damaged.
    pub damaged: &'a [BlobName],
}

/// What the readings for one pack have brought.
#[derive(Default)]
pub struct Packed {
    /// `None` if no block had to be stored.
    pub pack: Option<Entry>,
    updates: Vec<Update>,
    /// The blocks that the disk has lost, and that the backup lacks.
    pub lost: Vec<Range<u64>>,
    pub read_bytes: u64,
}

/// The changes of one piece in the map.
struct Update {
    piece: usize,
    places: [Place; PIECE_BLOCKS],
    content: Content,
}

/// Where a block is after its reading.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Place {
    AsBefore,
    Hole,
    InPack,
}

/// What a reading has shown of its piece as a whole.
#[derive(Clone, Copy)]
enum Content {
    AsBefore,
    /// Some blocks were stored without the others. Even a block that has not changed may have rotted on the disk.
    Uncompared,
    New(Fingerprint),
}

impl Packed {
    /// Enters the blocks in the map of their part, in which the pack has the position `source`.
    pub fn enter(&self, map: &mut Map, source: usize) {
        for update in &self.updates {
            let piece = map.piece_mut(update.piece);
            match update.content {
                Content::AsBefore => {}
                Content::Uncompared => piece.fingerprint = None,
                Content::New(fingerprint) => {
                    *piece = PieceMap::HOLE;
                    piece.fingerprint = Some(fingerprint);
                }
            }
            for (block, place) in update.places.iter().enumerate() {
                match place {
                    Place::AsBefore => {}
                    Place::Hole => piece.assign(block..block + 1, None),
                    Place::InPack => piece.assign(block..block + 1, Some(source)),
                }
            }
        }
    }
}

impl Packer<'_> {
    pub fn pack(&self, readings: &[Reading]) -> Result<Packed, BackupError> {
        let mut writer = PackWriter::with_room_for(readings.iter().map(Reading::blocks_max).sum());
        let mut packed = Packed::default();
        for reading in readings {
            self.add(reading, &mut writer, &mut packed)?;
        }
        let block_count = writer.block_count();
        if block_count > 0 {
            let name = self.uploader.provide(BlobKind::Pack, writer.finish(), self.damaged)?;
            packed.pack = Some(Entry { name, detail: block_count as u16 });
        }
        Ok(packed)
    }

    /// Reads the blocks of one piece, and appends those to the pack that have to be stored.
    fn add(&self, reading: &Reading, writer: &mut PackWriter, packed: &mut Packed) -> io::Result<()> {
        let range = self.extent.piece_range(reading.piece);
        let mut buffer = self.buffers.take(range.clone());
        let ciphertext = buffer.bytes();
        let block_count = self.extent.block_count(reading.piece);
        let wanted: Vec<usize> = match reading.comparison {
            Some(_) => (0..block_count).collect(),
            None => reading.lacking().filter(|&block| block < block_count).collect(),
        };
        let mut lost = Vec::new();
        for near in wanted.chunk_by(|one, next| next - one <= GAP_BLOCKS_MAX) {
            packed.read_bytes += self.read(range.start, near, ciphertext, &mut lost)?;
        }

        for bytes in lost.into_iter().map(|block| block_range(block, ciphertext.len())) {
            packed.lost.push(range.start + bytes.start as u64..range.start + bytes.end as u64);
        }

        let mut is_lacking = reading.is_lacking;
        let content = match reading.comparison {
            Some(earlier) => self.compare(ciphertext, earlier, &mut is_lacking),
            None if wanted.is_empty() => Content::AsBefore,
            None => Content::Uncompared,
        };
        let mut places = [Place::AsBefore; PIECE_BLOCKS];
        for block in wanted.into_iter().filter(|&block| is_lacking[block]) {
            let bytes = &ciphertext[block_range(block, ciphertext.len())];
            if is_zero(bytes) {
                places[block] = Place::Hole;
            } else {
                places[block] = Place::InPack;
                writer.append((reading.piece * PIECE_BLOCKS + block) as u32, bytes);
            }
        }
        packed.updates.push(Update { piece: reading.piece, places, content });
        Ok(())
    }

    /// Reads some `blocks` of the piece that begins at `start`, with those between them. Returns how many bytes that are.
    ///
    /// Each block that is `lost` gets a pattern, so that it is never a hole.
    fn read(&self, start: u64, blocks: &[usize], piece: &mut [u8], lost: &mut Vec<usize>) -> io::Result<u64> {
        let span = blocks[0] * BLOCK..block_range(blocks[blocks.len() - 1], piece.len()).end;
        let span_bytes = span.len() as u64;
        match self.source.read(start + span.start as u64, &mut piece[span]) {
            Err(error) if self.source.is_loss(&error) => {}
            read => return read.map(|()| span_bytes),
        }
        for &block in blocks {
            let range = block_range(block, piece.len());
            let offset = start + range.start as u64;
            let bytes = &mut piece[range];
            match self.source.read(offset, bytes) {
                Err(error) if self.source.is_loss(&error) => {
                    bytes.copy_from_slice(&LOST_BLOCK[..bytes.len()]);
                    lost.push(block);
                }
                read => read?,
            }
        }
        Ok(span_bytes)
    }

    /// Compares a whole piece with what the base has, and corrects which blocks the target lacks.
    fn compare(&self, ciphertext: &[u8], earlier: Earlier, is_lacking: &mut [bool; PIECE_BLOCKS]) -> Content {
        if let Earlier::Blob(name) = earlier
            && let Some(stored) = piece::encode(ciphertext)
            && name.kind.digest(&stored) == name.digest
        {
            if self.damaged.contains(&name) && self.uploader.mend(name, &stored.into()) {
                is_lacking.fill(false);
            }
            return Content::AsBefore;
        }
        let fingerprint = Fingerprint::of(ciphertext);
        if matches!(earlier, Earlier::Fingerprint(same) if same == fingerprint) {
            return Content::AsBefore;
        }
        is_lacking.fill(true);
        Content::New(fingerprint)
    }
}

/// The bytes of a block in a piece of this length.
fn block_range(block: usize, piece_bytes: usize) -> Range<usize> {
    block * BLOCK..piece_bytes.min((block + 1) * BLOCK)
}

/// Blocks that are at most so far apart share one read.
const GAP_BLOCKS_MAX: usize = 16;

//! The map of a part, which names the source of each block, and its stored form.

use std::io::{Read, Write};
use std::num::NonZeroU16;
use std::ops::Range;

use flate2::Compression;
use flate2::read::DeflateDecoder;
use flate2::write::DeflateEncoder;

use crate::digest::Digest;
use crate::part::{PART_PIECES, PIECE_BLOCKS};

/// The most sources of one part.
pub const SOURCES_MAX: usize = u16::MAX as usize;
/// Deflate adds a few bytes to what it cannot compress.
pub const STORED_BYTES_MAX: u64 = 1 << 20;

/// The pieces of a part, from the first one on. Those beyond its end are holes.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Map {
    pub pieces: Vec<PieceMap>,
}

/// What a map says of one piece.
#[derive(Clone, PartialEq, Eq)]
pub struct PieceMap {
    /// For each block, the position of its source in the part, counted from 1. `None` for a hole.
    slots: [Option<NonZeroU16>; PIECE_BLOCKS],
    /// `None` unless the piece was read whole after its last change.
    pub fingerprint: Option<Fingerprint>,
}

/// The beginning of the digest of a piece's ciphertext. It tells whether a piece has changed if the disk does not.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Fingerprint([u8; FINGERPRINT_BYTES]);

/// Blocks of one piece that follow each other, and have the same source.
pub struct Run {
    pub blocks: Range<usize>,
    /// The position of the source in the part.
    pub source: usize,
}

impl Fingerprint {
    pub fn of(ciphertext: &[u8]) -> Fingerprint {
        Fingerprint(*Digest::blake3(ciphertext).0.first_chunk().expect("a digest is longer than a fingerprint"))
    }
}

impl PieceMap {
    pub const HOLE: PieceMap = PieceMap { slots: [None; PIECE_BLOCKS], fingerprint: None };

    /// The position of a block's source in the part. `None` for a hole.
    pub fn source(&self, block: usize) -> Option<usize> {
        self.slots[block].map(|slot| usize::from(slot.get()) - 1)
    }

    /// Gives blocks a source, or makes them holes.
    pub fn assign(&mut self, blocks: Range<usize>, source: Option<usize>) {
        let slot_of = |source: usize| u16::try_from(source + 1).expect("a part has few sources");
        self.slots[blocks].fill(source.map(slot_of).and_then(NonZeroU16::new));
    }

    pub fn has_data(&self) -> bool {
        self.slots.iter().any(Option::is_some)
    }

    /// The runs of the blocks that are no holes.
    pub fn runs(&self) -> impl Iterator<Item = Run> {
        let mut end = 0;
        self.slots.chunk_by(PartialEq::eq).filter_map(move |equal| {
            let blocks = end..end + equal.len();
            end = blocks.end;
            Some(Run { source: self.source(blocks.start)?, blocks })
        })
    }
}

impl Map {
    pub fn piece(&self, piece: usize) -> &PieceMap {
        self.pieces.get(piece).unwrap_or(&PieceMap::HOLE)
    }

    pub fn piece_mut(&mut self, piece: usize) -> &mut PieceMap {
        if self.pieces.len() <= piece {
            self.pieces.resize(piece + 1, PieceMap::HOLE);
        }
        &mut self.pieces[piece]
    }

    pub fn data_pieces(&self) -> usize {
        self.pieces.iter().filter(|piece| piece.has_data()).count()
    }

    /// For each of so many sources, how many blocks it is the source of.
    pub fn usage(&self, source_count: usize) -> Vec<usize> {
        let mut usage = vec![0; source_count];
        for run in self.pieces.iter().flat_map(PieceMap::runs) {
            usage[run.source] += run.blocks.len();
        }
        usage
    }

    /// Takes the `sources` out that no block has, and the holes at the end.
    pub fn compact<T>(&mut self, sources: &mut Vec<T>) {
        let usage = self.usage(sources.len());
        let used: Vec<usize> = (0..usage.len()).filter(|&source| usage[source] > 0).collect();
        for piece in &mut self.pieces {
            for run in piece.runs().collect::<Vec<_>>() {
                piece.assign(run.blocks, used.binary_search(&run.source).ok());
            }
        }
        let mut usage = usage.into_iter();
        sources.retain(|_| usage.next() > Some(0));
        while self.pieces.pop_if(|piece| !piece.has_data()).is_some() {}
    }

    /// The stored forms of both twins. They differ only in their first byte, so that they have different names.
    pub fn encode(&self) -> [Vec<u8>; 2] {
        let mut plain = Vec::with_capacity(self.pieces.len() * STORED_PIECE_BYTES);
        for slot in self.pieces.iter().flat_map(|piece| piece.slots) {
            plain.extend_from_slice(&slot.map_or(0, NonZeroU16::get).to_le_bytes());
        }
        for piece in &self.pieces {
            plain.extend_from_slice(&piece.fingerprint.map_or(NO_FINGERPRINT, |fingerprint| fingerprint.0));
        }
        let mut encoder = DeflateEncoder::new(vec![0], Compression::default());
        let first = encoder.write_all(&plain).and_then(|()| encoder.finish()).expect("a vector takes all bytes");
        let mut second = first.clone();
        second[0] = 1;
        [first, second]
    }

    /// Returns `None` if `stored` is not the form of a map with at most so many sources.
    pub fn decode(stored: &[u8], source_count: usize) -> Option<Map> {
        const PLAIN_BYTES_MAX: usize = PART_PIECES * STORED_PIECE_BYTES;
        let mut plain = Vec::new();
        DeflateDecoder::new(stored.get(1..)?).take(PLAIN_BYTES_MAX as u64 + 1).read_to_end(&mut plain).ok()?;
        if !plain.len().is_multiple_of(STORED_PIECE_BYTES) {
            return None;
        }
        let (slots, fingerprints) = plain.split_at(plain.len() / STORED_PIECE_BYTES * SLOTS_BYTES);
        let decode_piece = |(slots, fingerprint): (&[u8; SLOTS_BYTES], &[u8; FINGERPRINT_BYTES])| PieceMap {
            slots: std::array::from_fn(|block| NonZeroU16::new(u16::from_le_bytes(slots.as_chunks().0[block]))),
            fingerprint: (*fingerprint != NO_FINGERPRINT).then_some(Fingerprint(*fingerprint)),
        };
        let pieces: Vec<PieceMap> =
            slots.as_chunks().0.iter().zip(fingerprints.as_chunks().0).map(decode_piece).collect();
        let are_sources_known = pieces.iter().flat_map(PieceMap::runs).all(|run| run.source < source_count);
        are_sources_known.then_some(Map { pieces })
    }
}

const FINGERPRINT_BYTES: usize = 16;
const NO_FINGERPRINT: [u8; FINGERPRINT_BYTES] = [0; FINGERPRINT_BYTES];
const SLOTS_BYTES: usize = PIECE_BLOCKS * size_of::<u16>();
const STORED_PIECE_BYTES: usize = SLOTS_BYTES + FINGERPRINT_BYTES;

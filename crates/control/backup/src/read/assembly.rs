//! Puts the pieces of one part together from its sources, which arrive in the order of their first use.

use std::fs::File;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::sync::Arc;

use bytes::Bytes;

use crate::map::{Map, PieceMap, Run};
use crate::pack::{BLOCK, Pack};
use crate::part::{Extent, PIECE_BLOCKS, Part};
use crate::spool::temporary_file;
use crate::{BackupError, LostRanges};

/// The order in which a part is restored.
pub struct Schedule {
    pub extent: Extent,
    pub part: Part,
    pub map: Map,
    /// The position of the first piece to restore.
    first_piece: usize,
    /// The sources of that piece and the later ones, in the order of their first use.
    pub uses: Vec<Use>,
}

/// The pieces that need one source.
#[derive(Clone, Copy)]
pub struct Use {
    /// The position of the source in the part.
    pub source: usize,
    first_piece: usize,
    last_piece: usize,
}

/// The sources of a part that have arrived, and that pieces still need.
pub struct Assembly {
    schedule: Arc<Schedule>,
    /// By the position of the source. `None` for one that is lost, is no longer needed, or has not arrived.
    held: Vec<Option<Held>>,
    arrived: usize,
    next_piece: usize,
    /// The blocks for which the memory had no room.
    overflow: Option<Overflow>,
}

struct Held {
    /// The position of each block in the part.
    numbers: Vec<u32>,
    blocks: Blocks,
    last_piece: usize,
}

enum Blocks {
    InMemory(Bytes),
    InOverflow { offset: u64 },
}

struct Overflow {
    file: File,
    length_bytes: u64,
}

/// A piece that is put together.
pub struct Assembled {
    pub range: Range<u64>,
    /// `None` if all its sources are lost.
    pub ciphertext: Option<Vec<u8>>,
}

impl Schedule {
    /// Leaves out the pieces that end at or before the offset `start`.
    pub fn new(extent: Extent, part: Part, map: Map, start: u64) -> Schedule {
        let piece_count = map.pieces.len().min(extent.piece_count());
        let first_piece = (0..piece_count).take_while(|&piece| extent.piece_range(piece).end <= start).count();
        let mut uses: Vec<Use> = Vec::new();
        let mut positions = vec![None; part.sources.len()];
        for piece in first_piece..piece_count {
            for Run { source, .. } in map.piece(piece).runs() {
                let position = *positions[source].get_or_insert_with(|| {
                    uses.push(Use { source, first_piece: piece, last_piece: piece });
                    uses.len() - 1
                });
                uses[position].last_piece = piece;
            }
        }
        Schedule { extent, part, map, first_piece, uses }
    }

    /// How many pieces with data are left out.
    pub fn skipped_pieces(&self) -> u64 {
        self.map.pieces[..self.first_piece].iter().filter(|piece| piece.has_data()).count() as u64
    }

    /// Whether a pack has all blocks of which it is the source.
    pub fn is_served_by(&self, used: Use, pack: &Pack) -> bool {
        self.runs_of(used).all(|blocks| position_of(&blocks, &pack.numbers).is_some())
    }

    /// The blocks that a source is needed for, by their positions in the part.
    fn runs_of(&self, used: Use) -> impl Iterator<Item = Range<usize>> {
        (used.first_piece..=used.last_piece).flat_map(move |piece| {
            let runs = self.map.piece(piece).runs().filter(move |run| run.source == used.source);
            runs.map(move |run| in_part(piece, run.blocks))
        })
    }
}

impl Assembly {
    pub fn new(schedule: Arc<Schedule>) -> Assembly {
        let held = schedule.part.sources.iter().map(|_| None).collect();
        Assembly { held, arrived: 0, next_piece: schedule.first_piece, overflow: None, schedule }
    }

    /// Takes the next source of the schedule, or `None` if that is lost. A pack must [serve](Schedule::is_served_by) its use.
    pub fn receive(&mut self, pack: Option<Pack>) -> Result<(), BackupError> {
        let used = self.schedule.uses[self.arrived];
        self.arrived += 1;
        let Some(pack) = pack else { return Ok(()) };
        if self.bytes_in_memory() + pack.blocks.len() > MEMORY_BYTES_MAX && self.overflow.is_none() {
            self.overflow = temporary_file().ok().map(|file| Overflow { file, length_bytes: 0 });
        }
        let has_room = self.bytes_in_memory() + pack.blocks.len() <= MEMORY_BYTES_MAX;
        let held = match &mut self.overflow {
            Some(overflow) if !has_room => overflow.hold(&pack, self.schedule.runs_of(used), used.last_piece)?,
            _ => Held { numbers: pack.numbers, blocks: Blocks::InMemory(pack.blocks), last_piece: used.last_piece },
        };
        self.held[used.source] = Some(held);
        Ok(())
    }

    /// The next piece with data, if its sources have arrived. The blocks of lost sources are zeros, and are added to `lost`.
    pub fn next_piece(&mut self, lost: &mut LostRanges) -> Result<Option<Assembled>, BackupError> {
        let schedule = self.schedule.clone();
        let end = match schedule.uses.get(self.arrived) {
            Some(awaited) => awaited.first_piece,
            None => schedule.map.pieces.len().min(schedule.extent.piece_count()),
        };
        let Some(piece) = (self.next_piece..end).find(|&piece| schedule.map.piece(piece).has_data()) else {
            return Ok(None);
        };
        self.next_piece = piece + 1;
        let piece_map = schedule.map.piece(piece);
        let assembled = self.assemble(piece, piece_map, lost)?;
        for run in piece_map.runs() {
            self.held[run.source].take_if(|held| held.last_piece == piece);
        }
        Ok(Some(assembled))
    }

    fn assemble(&self, piece: usize, piece_map: &PieceMap, lost: &mut LostRanges) -> Result<Assembled, BackupError> {
        let range = self.schedule.extent.piece_range(piece);
        let offset_of = |block: usize| range.end.min(range.start + (block * BLOCK) as u64);
        let mut ciphertext = Vec::with_capacity(PIECE_BLOCKS * BLOCK);
        for run in piece_map.runs() {
            let Some(held) = &self.held[run.source] else {
                lost.add(offset_of(run.blocks.start)..offset_of(run.blocks.end));
                continue;
            };
            let position = position_of(&in_part(piece, run.blocks.clone()), &held.numbers);
            let from = position.expect("the source serves its use") * BLOCK;
            let at = run.blocks.start * BLOCK;
            ciphertext.resize(at, 0);
            match held.blocks {
                Blocks::InMemory(ref blocks) => {
                    ciphertext.extend_from_slice(&blocks[from..][..run.blocks.len() * BLOCK])
                }
                Blocks::InOverflow { offset } => {
                    ciphertext.resize(run.blocks.end * BLOCK, 0);
                    let file = &self.overflow.as_ref().expect("blocks have overflowed").file;
                    file.read_exact_at(&mut ciphertext[at..], offset + from as u64).map_err(BackupError::Spool)?;
                }
            }
        }
        let has_data = !ciphertext.is_empty();
        ciphertext.resize((range.end - range.start) as usize, 0);
        Ok(Assembled { range, ciphertext: has_data.then_some(ciphertext) })
    }

    fn bytes_in_memory(&self) -> usize {
        let bytes_of = |held: &Held| if let Blocks::InMemory(blocks) = &held.blocks { blocks.len() } else { 0 };
        self.held.iter().flatten().map(bytes_of).sum()
    }
}

impl Overflow {
    /// Appends the blocks of a pack that are in these `runs`.
    fn hold(
        &mut self,
        pack: &Pack,
        runs: impl Iterator<Item = Range<usize>>,
        last_piece: usize,
    ) -> Result<Held, BackupError> {
        let mut numbers = Vec::new();
        let mut blocks = Vec::new();
        for run in runs {
            let position = position_of(&run, &pack.numbers).expect("the source serves its use");
            numbers.extend_from_slice(&pack.numbers[position..][..run.len()]);
            blocks.extend_from_slice(&pack.blocks[position * BLOCK..][..run.len() * BLOCK]);
        }
        let offset = self.length_bytes;
        self.file.write_all_at(&blocks, offset).map_err(BackupError::Spool)?;
        self.length_bytes += blocks.len() as u64;
        Ok(Held { numbers, blocks: Blocks::InOverflow { offset }, last_piece })
    }
}

/// The positions in the part of these blocks of a piece.
fn in_part(piece: usize, blocks: Range<usize>) -> Range<usize> {
    piece * PIECE_BLOCKS + blocks.start..piece * PIECE_BLOCKS + blocks.end
}

/// Where a run of `blocks` begins among ascending `numbers`. `None` unless all of its blocks are there.
fn position_of(blocks: &Range<usize>, numbers: &[u32]) -> Option<usize> {
    let first = numbers.binary_search(&(blocks.start as u32)).ok()?;
    let last = *numbers.get(first + blocks.len() - 1)?;
    (last as usize == blocks.end - 1).then_some(first)
}

/// How much of the sources that wait for their pieces stays in memory.
const MEMORY_BYTES_MAX: usize = 64 << 20;

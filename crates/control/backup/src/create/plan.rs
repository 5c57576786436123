//! Decides which blocks of a part a backup reads: those that have changed, and those whose source is damaged.

use std::io;

use super::Source;
use super::changes::{Changes, PieceRanges, has_hidden_change};
use super::upload::Stock;
use crate::blob::{BlobKind, BlobName};
use crate::map::{Fingerprint, Map, PieceMap};
use crate::part::{Extent, PIECE_BLOCKS, Part};
use crate::{Backup, BackupError, pack};

/// Makes the plans of one backup.
pub struct Planner<'a> {
    pub source: &'a dyn Source,
    pub changes: &'a Changes,
    pub base: Option<&'a Backup<'a>>,
    /// `None` for a full backup.
    pub stock: Option<&'a Stock>,
}

/// What a backup does for one part.
pub enum Step {
    /// The part stays as the base has it.
    Keep(Part),
    Change(Plan),
}

/// The changes of one part.
pub struct Plan {
    pub extent: Extent,
    /// The part in the base, without blobs if its map is lost.
    pub earlier: Part,
    /// The map of `earlier`, without the pieces that have become holes.
    pub map: Map,
    /// The blobs of the base in this part that are missing or damaged.
    pub damaged: Vec<BlobName>,
    /// How many of those the new backup needs.
    pub mended_blobs: u64,
    /// The readings for each new pack.
    pub packs: Vec<Vec<Reading>>,
}

/// The blocks of one piece that go into one pack, unless they turn out to be holes.
#[derive(Clone)]
pub struct Reading {
    /// The position of the piece in its part.
    pub piece: usize,
    /// For each block, whether it has changed or its source is damaged.
    pub is_lacking: [bool; PIECE_BLOCKS],
    /// Set if the piece is read whole. Then all its blocks have changed, unless it equals what the base has.
    pub comparison: Option<Earlier>,
    /// How much of the backup's progress the reading stands for.
    pub progress_bytes: u64,
}

/// What the base tells of the content of a whole piece.
#[derive(Clone, Copy)]
pub enum Earlier {
    Unknown,
    Fingerprint(Fingerprint),
    /// This blob is the whole piece.
    Blob(BlobName),
}

impl Planner<'_> {
    /// Plans the part that the base has as `earlier`.
    pub fn plan(&self, mut earlier: Part) -> Result<Step, BackupError> {
        let extent = Extent { part: earlier.number, disk_bytes: self.source.snapshot().size_bytes };
        let is_damaged = |name: &BlobName| self.stock.is_some_and(|stock| !stock.has(*name));
        let mut damaged: Vec<BlobName> = earlier.entries().map(|entry| entry.name).filter(is_damaged).collect();
        let has_shrunk = self.base.is_some_and(|base| base.manifest.snapshot.size_bytes > extent.disk_bytes);
        if damaged.is_empty() && !has_shrunk && self.changes.first_within(extent.piece_indexes()).is_none() {
            return Ok(Step::Keep(earlier));
        }

        let found = self.fetch_map(&earlier, &mut damaged)?;
        let damaged_maps = damaged.iter().filter(|name| name.kind == BlobKind::Map).count();
        let mut map;
        let mut readings;
        if let Some(found) = found {
            map = found;
            map.pieces.truncate(extent.piece_count());
            readings = self.read_changes(extent, &earlier, &mut map)?;
        } else {
            earlier = Part::empty(extent.part);
            map = Map::default();
            readings = self.read_all(extent)?;
        }

        let usage = map.usage(earlier.sources.len());
        let is_missed = |source: &usize| usage[*source] > 0 && damaged.contains(&earlier.sources[*source].name);
        let missed: Vec<usize> = (0..usage.len()).filter(is_missed).collect();
        let mended_blobs = (damaged_maps + missed.len()) as u64;
        let mut plan = Plan { extent, earlier, map, damaged, mended_blobs, packs: Vec::new() };
        for source in missed {
            if plan.can_repeat(source, &readings) {
                let repeated = readings_of(source, &plan.map);
                plan.packs.push(repeated);
            } else {
                plan.add_blocks_of(source, &mut readings);
            }
        }
        plan.packs.extend(divide(readings));
        Ok(Step::Change(plan))
    }

    /// Returns `None` if both twins of the map are lost. Adds those that fail to `damaged`.
    fn fetch_map(&self, earlier: &Part, damaged: &mut Vec<BlobName>) -> Result<Option<Map>, BackupError> {
        let Some(base) = self.base else { return Ok(Some(Map::default())) };
        if earlier.maps.is_empty() {
            return Ok(Some(earlier.implied_map(base.manifest.snapshot.size_bytes)));
        }
        for name in earlier.maps.iter().map(|entry| entry.name) {
            match base.archive.map(name, earlier) {
                Ok(map) => return Ok(Some(map)),
                Err(error) if !error.is_of_one_object() => return Err(error),
                Err(_) if damaged.contains(&name) => {}
                Err(_) => damaged.push(name),
            }
        }
        Ok(None)
    }

    /// For each piece of a part, the reading of its changes. Takes the pieces out of the `map` that have become holes.
    fn read_changes(&self, extent: Extent, earlier: &Part, map: &mut Map) -> io::Result<Vec<Option<Reading>>> {
        let changed_blocks = self.changed_blocks(extent)?;
        let mut readings = vec![None; extent.piece_count()];
        for (piece, index) in extent.piece_indexes().enumerate().filter(|(_, index)| self.changes.includes(*index)) {
            if !self.changes.data.contains(index) {
                if map.piece(piece).has_data() {
                    *map.piece_mut(piece) = PieceMap::HOLE;
                }
                continue;
            }
            let range = extent.piece_range(piece);
            let reading = readings[piece].insert(Reading::new(piece));
            reading.progress_bytes = range.end - range.start;
            let is_told = self.base.is_some_and(|base| !has_hidden_change(index, &base.manifest, extent.disk_bytes));
            let blocks = piece * PIECE_BLOCKS..piece * PIECE_BLOCKS + extent.block_count(piece);
            match changed_blocks.as_ref().and_then(|changed| changed.get(blocks)).filter(|_| is_told) {
                Some(changed) if changed.contains(&false) => {
                    reading.is_lacking[..changed.len()].copy_from_slice(changed)
                }
                _ => reading.comparison = Some(Earlier::of(piece, extent, earlier, map)),
            }
        }
        Ok(readings)
    }

    fn changed_blocks(&self, extent: Extent) -> io::Result<Option<Vec<bool>>> {
        let indexes = extent.piece_indexes();
        let has_data = self.changes.data.first_from(indexes.start).is_some_and(|index| index < indexes.end);
        match self.base {
            Some(base) if has_data && self.changes.are_known() => {
                self.source.changed_blocks(&base.manifest.snapshot, extent.part)
            }
            _ => Ok(None),
        }
    }

    /// For each piece of a part that has data, its whole reading.
    fn read_all(&self, extent: Extent) -> io::Result<Vec<Option<Reading>>> {
        let indexes = extent.piece_indexes();
        let data = PieceRanges::with_data(self.source, |from| (from.max(indexes.start)..indexes.end).next())?;
        let read_whole = |piece| {
            let range = extent.piece_range(piece);
            let progress_bytes = range.end - range.start;
            Reading { comparison: Some(Earlier::Unknown), progress_bytes, ..Reading::new(piece) }
        };
        Ok(indexes.enumerate().map(|(piece, index)| data.contains(index).then(|| read_whole(piece))).collect())
    }
}

impl Plan {
    /// Whether a pack has all its blocks in use, and none of them may have changed. Stored again, it mends the earlier backups.
    fn can_repeat(&self, source: usize, readings: &[Option<Reading>]) -> bool {
        let entry = self.earlier.sources[source];
        let is_unchanged = |reading: &Reading, block: usize| {
            readings[reading.piece].as_ref().is_none_or(|other| other.comparison.is_none() && !other.is_lacking[block])
        };
        let unchanged_in = |reading: &Reading| reading.lacking().filter(|&block| is_unchanged(reading, block)).count();
        let unchanged: usize = readings_of(source, &self.map).iter().map(unchanged_in).sum();
        entry.name.kind == BlobKind::Pack && unchanged == usize::from(entry.detail)
    }

    /// Adds the blocks of a damaged source to the `readings` of their pieces.
    fn add_blocks_of(&self, source: usize, readings: &mut [Option<Reading>]) {
        for of_source in readings_of(source, &self.map) {
            let piece = of_source.piece;
            let reading = readings[piece].get_or_insert_with(|| Reading::new(piece));
            of_source.lacking().for_each(|block| reading.is_lacking[block] = true);
            // A piece that has not changed gets its old name again.
            if let earlier @ Earlier::Blob(_) = Earlier::of(piece, self.extent, &self.earlier, &self.map) {
                reading.comparison = Some(earlier);
            }
        }
    }
}

impl Reading {
    fn new(piece: usize) -> Reading {
        Reading { piece, is_lacking: [false; PIECE_BLOCKS], comparison: None, progress_bytes: 0 }
    }

    /// The blocks that the target is known to lack.
    pub fn lacking(&self) -> impl Iterator<Item = usize> {
        (0..PIECE_BLOCKS).filter(|&block| self.is_lacking[block])
    }

    /// The most blocks that the reading adds to its pack.
    pub fn blocks_max(&self) -> usize {
        if self.comparison.is_some() { PIECE_BLOCKS } else { self.lacking().count() }
    }
}

impl Earlier {
    fn of(piece: usize, extent: Extent, earlier: &Part, map: &Map) -> Earlier {
        let piece_map = map.piece(piece);
        let mut runs = piece_map.runs();
        let whole = runs.next().filter(|run| run.blocks == (0..extent.block_count(piece)));
        let blob = whole.map(|run| earlier.sources[run.source].name).filter(|name| name.kind == BlobKind::Piece);
        match (blob, piece_map.fingerprint) {
            (Some(blob), _) => Earlier::Blob(blob),
            (None, Some(fingerprint)) => Earlier::Fingerprint(fingerprint),
            (None, None) => Earlier::Unknown,
        }
    }
}

/// The readings of all blocks that have this source in a map.
pub fn readings_of(source: usize, map: &Map) -> Vec<Reading> {
    let reading_in = |(piece, piece_map): (usize, &PieceMap)| {
        let is_lacking = std::array::from_fn(|block| piece_map.source(block) == Some(source));
        is_lacking.contains(&true).then(|| Reading { is_lacking, ..Reading::new(piece) })
    };
    map.pieces.iter().enumerate().filter_map(reading_in).collect()
}

/// Divides the readings of a part among packs.
///
/// The pieces of a window stay together. So a window that is stored whole has a pack of its own, which a repeated backup finds by its digest.
fn divide(readings: Vec<Option<Reading>>) -> Vec<Vec<Reading>> {
    let mut packs: Vec<Vec<Reading>> = Vec::new();
    let mut room = 0;
    for window in readings.chunks(pack::BLOCKS_MAX / PIECE_BLOCKS) {
        let window: Vec<Reading> = window.iter().flatten().cloned().collect();
        let block_count: usize = window.iter().map(Reading::blocks_max).sum();
        match packs.last_mut() {
            Some(last) if block_count <= room => last.extend(window),
            _ if window.is_empty() => {}
            _ => {
                packs.push(window);
                room = pack::BLOCKS_MAX;
            }
        }
        room -= block_count;
    }
    packs
}

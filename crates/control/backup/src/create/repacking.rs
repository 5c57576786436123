//! Moves the last used blocks of old sources into new packs, so that a restore fetches few blobs and little that it does not use.
//!
//! The blocks come from the target, which proves them by its digests. A disk without checksums could have let them rot.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;

use super::upload::Uploader;
use crate::blob::BlobKind;
use crate::map::Map;
use crate::pack::{self, BLOCK, Pack, PackWriter};
use crate::part::{Entry, PIECE_BLOCKS};
use crate::{Archive, BackupError};

/// Empties sources of one part.
pub struct Repacker<'a> {
    pub archive: Archive<'a>,
    pub uploader: &'a Uploader<'a>,
    /// Set when the backup has failed or was stopped.
    pub is_over: &'a AtomicBool,
}

impl Repacker<'_> {
    /// Empties those of the first `old_count` sources that are due. The new packs join the `sources`.
    ///
    /// Returns the positions of the sources that have turned out to be damaged. One that cannot be read may be good, and just stays.
    pub fn repack(&self, map: &mut Map, sources: &mut Vec<Entry>, old_count: usize) -> Result<Vec<usize>, BackupError> {
        let mut damaged = Vec::new();
        let usage = map.usage(sources.len());
        let mut blocks = BTreeMap::new();
        for source in choose(&sources[..old_count], &usage) {
            if self.is_over.load(Ordering::Relaxed) {
                return Err(BackupError::Stopped);
            }
            if blocks.len() + usage[source] > pack::BLOCKS_MAX {
                self.store(std::mem::take(&mut blocks), map, sources)?;
            }
            match self.archive.source(sources[source]) {
                Ok(pack) => blocks.extend(used_blocks(&pack, source, map)),
                Err(error) if error.is_damage() => {
                    self.archive.note_damage(sources[source].name, &error)?;
                    damaged.push(source);
                }
                Err(error) if error.is_of_one_object() => log::warn!("{error}"),
                Err(error) => return Err(error),
            }
        }
        self.store(blocks, map, sources)?;
        Ok(damaged)
    }

    /// Stores a pack, and makes it the source of its blocks.
    fn store(
        &self,
        blocks: BTreeMap<usize, Bytes>,
        map: &mut Map,
        sources: &mut Vec<Entry>,
    ) -> Result<(), BackupError> {
        if blocks.is_empty() {
            return Ok(());
        }
        let mut writer = PackWriter::with_room_for(blocks.len());
        for (number, content) in blocks {
            writer.append(number as u32, &content);
            let block = number % PIECE_BLOCKS;
            map.piece_mut(number / PIECE_BLOCKS).assign(block..block + 1, Some(sources.len()));
        }
        let detail = writer.block_count() as u16;
        sources.push(Entry { name: self.uploader.provide(BlobKind::Pack, writer.finish(), &[])?, detail });
        Ok(())
    }
}

/// The blocks of which a pack is the `source`, by their positions in the part.
fn used_blocks(pack: &Pack, source: usize, map: &Map) -> Vec<(usize, Bytes)> {
    let numbers = pack.numbers.iter().map(|&number| number as usize);
    let is_used = |number: usize| map.piece(number / PIECE_BLOCKS).source(number % PIECE_BLOCKS) == Some(source);
    let used = numbers.zip(pack.blocks.chunks(BLOCK)).filter(|(number, _)| is_used(*number));
    used.map(|(number, block)| (number, Bytes::copy_from_slice(block))).collect()
}

/// The positions of the `old` sources that are to be emptied. `usage` has the used blocks of all sources of the part.
fn choose(old: &[Entry], usage: &[usize]) -> Vec<usize> {
    let is_pack = |source: usize| old[source].name.kind == BlobKind::Pack;
    let size = |source: usize| if is_pack(source) { usize::from(old[source].detail).max(1) } else { PIECE_BLOCKS };
    let mut staying: Vec<usize> = (0..old.len()).filter(|&source| usage[source] > 0).collect();
    let mut chosen = Vec::new();

    let is_small = |source: &usize| is_pack(*source) && size(*source) < pack::BLOCKS_MAX / 2;
    if staying.iter().copied().filter(is_small).count() > SMALL_PACKS_MAX {
        chosen.extend(staying.extract_if(.., |source| is_small(source)));
    }

    let used_blocks: usize = usage.iter().sum();
    let unused_in = |source: usize| size(source).saturating_sub(usage[source]);
    let mut unused_blocks: usize = staying.iter().copied().map(unused_in).sum();
    staying.sort_by_key(|&source| usage[source] * pack::BLOCKS_MAX / size(source));
    for source in staying {
        if unused_blocks * 100 <= used_blocks * UNUSED_PERCENT_MAX {
            break;
        }
        chosen.push(source);
        unused_blocks -= unused_in(source);
    }
    chosen
}

/// With more packs of under half the full size, a part has all of them emptied.
const SMALL_PACKS_MAX: usize = 32;
/// How much a restore may fetch beyond the data of a part.
const UNUSED_PERCENT_MAX: usize = 75;

//! Finds the pieces of a snapshot that may differ from the backup before.

use std::io;
use std::ops::Range;

use super::{NewBackup, Source};
use crate::snapshot_name::is_of_backup;
use crate::{Manifest, PIECE_BYTES, piece};

/// What is known of a snapshot before any of it is read.
pub struct Changes {
    /// For each piece, whether it may differ from the base. `None` if all may.
    changed: Option<Vec<bool>>,
    /// Those among them that are not holes.
    pub data: PieceRanges,
}

/// Indexes of pieces, in order.
#[derive(Default)]
pub struct PieceRanges(Vec<Range<u64>>);

impl Changes {
    pub fn find(new: &NewBackup<'_>, base: Option<&Manifest>) -> io::Result<Changes> {
        let changed = match base {
            Some(base) => changed_pieces(new, base)?,
            None => None,
        };
        let mut changes = Changes { changed, data: PieceRanges::default() };
        let all = 0..new.source.snapshot().size_bytes.div_ceil(PIECE_BYTES);
        changes.data = PieceRanges::with_data(new.source, |from| changes.first_within(from..all.end))?;
        Ok(changes)
    }

    /// Whether the disk has told its changes.
    pub fn are_known(&self) -> bool {
        self.changed.is_some()
    }

    pub fn includes(&self, index: u64) -> bool {
        self.changed.as_ref().is_none_or(|changed| changed.get(index as usize) != Some(&false))
    }

    pub fn first_within(&self, mut indexes: Range<u64>) -> Option<u64> {
        indexes.find(|&index| self.includes(index))
    }
}

impl PieceRanges {
    /// The wanted pieces that are not holes. `next_wanted` finds the first wanted piece from an index on.
    pub fn with_data(source: &dyn Source, next_wanted: impl Fn(u64) -> Option<u64>) -> io::Result<PieceRanges> {
        let mut ranges: Vec<Range<u64>> = Vec::new();
        let mut from = 0;
        while let Some(wanted) = next_wanted(from) {
            let data = source.next_data(wanted * PIECE_BYTES)?;
            if data >= source.snapshot().size_bytes {
                break;
            }
            from = data / PIECE_BYTES;
            if from <= wanted {
                from = wanted + 1;
                match ranges.last_mut() {
                    Some(last) if last.end == wanted => last.end = from,
                    _ => ranges.push(wanted..from),
                }
            }
        }
        Ok(PieceRanges(ranges))
    }

    pub fn contains(&self, index: u64) -> bool {
        self.first_from(index) == Some(index)
    }

    pub fn first_from(&self, index: u64) -> Option<u64> {
        let range = self.0.get(self.0.partition_point(|range| range.end <= index))?;
        Some(range.start.max(index))
    }

    /// How many bytes the pieces have in a disk of this size.
    pub fn bytes(&self, size_bytes: u64) -> u64 {
        self.0.iter().map(|range| piece::range(range.end - 1, size_bytes).end - range.start * PIECE_BYTES).sum()
    }
}

/// Whether a piece may differ from the `base` in a way that the layers of a disk of this size do not show.
pub fn has_hidden_change(index: u64, base: &Manifest, size_bytes: u64) -> bool {
    let range = piece::range(index, size_bytes);
    let range_in_base = piece::range(index, base.snapshot.size_bytes);
    let is_resized = !range_in_base.is_empty() && range_in_base != range;
    // A block that the base lacks may have been healed, which is no change of the snapshot.
    is_resized || base.contents.lost.within(range).next().is_some()
}

/// For each piece, whether it may differ from `base`. `None` if that is not known.
fn changed_pieces(new: &NewBackup<'_>, base: &Manifest) -> io::Result<Option<Vec<bool>>> {
    // The base may have bytes that were corrected on the disk since.
    if base.provenance.edition != new.provenance.edition || !is_unmistakable(base) {
        return Ok(None);
    }
    let Some(mut changed) = new.source.changed_pieces(&base.snapshot)? else { return Ok(None) };
    let size_bytes = new.source.snapshot().size_bytes;
    for (index, is_changed) in (0..).zip(&mut changed) {
        *is_changed |= has_hidden_change(index, base, size_bytes);
    }
    Ok(Some(changed))
}

/// Whether no other snapshot can have the record of this backup's snapshot.
///
/// A user's snapshot that is deleted and taken again within one second has the same record as before.
fn is_unmistakable(base: &Manifest) -> bool {
    is_of_backup(&base.snapshot.name) || base.contents.read_s > base.snapshot.taken_s
}

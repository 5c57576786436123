//! Decides which pieces of a snapshot a backup reads, and which it takes from the backup before.

use std::io;
use std::ops::Range;

use super::storing::Stock;
use super::{NewBackup, Source};
use crate::list::{Entry, PieceName};
use crate::snapshot_name::is_of_backup;
use crate::{Backup, BackupError, Manifest, PIECE_BYTES, PieceList, piece};

/// The pieces of a new backup, before any is read.
pub struct Plan {
    base_list: Option<PieceList>,
    /// For each piece, whether the entry of the base does not serve. `None` if no entry serves.
    stale: Option<Vec<bool>>,
    /// The indexes of the pieces to read, in order.
    to_read: Vec<Range<u64>>,
    /// How many bytes those pieces have.
    pub read_bytes: u64,
}

/// What a backup does for one piece that is not known to be a hole.
#[derive(Clone, Copy)]
pub enum Step {
    Keep(Entry),
    Read(Reading),
}

/// A piece to read.
#[derive(Clone, Copy)]
pub struct Reading {
    pub index: u64,
    /// What the base has in this place.
    pub earlier: Option<PieceName>,
}

impl Plan {
    pub fn make(new: &NewBackup<'_>, base: Option<&Backup<'_>>, stock: Option<&Stock>) -> Result<Plan, BackupError> {
        let mut stale = None;
        if let (Some(base), Some(stock)) = (base, stock) {
            stale = stale_pieces(new, base, stock)?;
        }
        let base_list = base.map(|base| base.list.clone());
        let mut plan = Plan { base_list, stale, to_read: Vec::new(), read_bytes: 0 };
        plan.find_data(new.source)?;
        Ok(plan)
    }

    /// Finds the stale pieces that are not holes.
    fn find_data(&mut self, source: &dyn Source) -> io::Result<()> {
        let size_bytes = source.snapshot().size_bytes;
        let mut from = 0;
        while let Some(stale) = self.next_stale(from).filter(|&index| index < size_bytes.div_ceil(PIECE_BYTES)) {
            let data = source.next_data(stale * PIECE_BYTES)?;
            if data >= size_bytes {
                break;
            }
            let index = stale.max(data / PIECE_BYTES);
            from = index + 1;
            if self.is_stale(index) {
                let range = piece::range(index, size_bytes);
                self.read_bytes += range.end - range.start;
                match self.to_read.last_mut() {
                    Some(last) if last.end == index => last.end += 1,
                    _ => self.to_read.push(index..index + 1),
                }
            }
        }
        Ok(())
    }

    fn next_stale(&self, from: u64) -> Option<u64> {
        let Some(stale) = &self.stale else { return Some(from) };
        let distance = stale.get(from as usize..)?.iter().position(|&is_stale| is_stale)?;
        Some(from + distance as u64)
    }

    fn is_stale(&self, index: u64) -> bool {
        self.stale.as_ref().is_none_or(|stale| stale.get(index as usize) != Some(&false))
    }

    /// The steps, in the order of the disk.
    pub fn steps(&self) -> impl Iterator<Item = Result<Step, BackupError>> {
        let mut to_read = self.to_read.iter().cloned().flatten().peekable();
        let mut earlier = self.base_list.iter().flat_map(PieceList::entries).peekable();
        std::iter::from_fn(move || {
            loop {
                let next_read = to_read.peek().copied().unwrap_or(u64::MAX);
                let is_due = |entry: &Result<Entry, _>| !matches!(entry, Ok(entry) if entry.index > next_read);
                match earlier.next_if(is_due) {
                    Some(Err(error)) => return Some(Err(error)),
                    Some(Ok(entry)) if entry.index == next_read => {
                        return Some(Ok(Step::Read(Reading { index: to_read.next()?, earlier: Some(entry.name) })));
                    }
                    // The piece has become a hole.
                    Some(Ok(entry)) if self.is_stale(entry.index) => {}
                    Some(Ok(entry)) => return Some(Ok(Step::Keep(entry))),
                    None => return Some(Ok(Step::Read(Reading { index: to_read.next()?, earlier: None }))),
                }
            }
        })
    }
}

/// For each piece, whether it has changed since `base`, has lost blocks, or is not whole in the target.
/// `None` if the changes are unknown.
fn stale_pieces(new: &NewBackup<'_>, base: &Backup<'_>, stock: &Stock) -> Result<Option<Vec<bool>>, BackupError> {
    // The base may have bytes that were corrected on the disk since.
    if base.manifest.provenance.edition != new.provenance.edition || !is_unmistakable(&base.manifest) {
        return Ok(None);
    }
    let Some(mut stale) = new.source.changed_pieces(&base.manifest.snapshot)? else { return Ok(None) };
    let size_bytes = new.source.snapshot().size_bytes;
    for entry in base.list.entries() {
        let Entry { index, name } = entry?;
        let Some(is_stale) = stale.get_mut(index as usize) else { break };
        let has_grown = piece::range(index, size_bytes) != piece::range(index, base.manifest.snapshot.size_bytes);
        // A block that the base lacks may have been healed, which is no change of the snapshot.
        let has_loss = base.manifest.contents.lost.within(piece::range(index, size_bytes)).next().is_some();
        *is_stale |= has_grown || has_loss || !stock.has(name);
    }
    Ok(Some(stale))
}

/// Whether no other snapshot can have the record of this backup's snapshot.
///
/// A user's snapshot that is deleted and taken again within one second has the same record as before.
fn is_unmistakable(base: &Manifest) -> bool {
    is_of_backup(&base.snapshot.name) || base.contents.read_s > base.snapshot.taken_s
}

//! Reads pieces, and stores those that the target lacks.

use std::collections::BTreeSet;
use std::io;
use std::thread;

use super::Source;
use super::plan::{Plan, Reading, Step};
use crate::digest::Digest;
use crate::inventory::{Condition, Inventory};
use crate::list::{Entry, ListWriter, PieceName};
use crate::lost::{BLOCK_BYTES, RANGES_MAX};
use crate::{Archive, BackupError, BackupId, LostRanges, PIECE_BYTES, PieceList, Spool, Watcher, piece};
use block_io::pass::{Flight, JobKind, Pass, PieceBuffers};
use block_io::sums::LOST_BLOCK;

/// The stored pieces that a new backup may share, because no sweep deletes them while the backup has its claim.
pub struct Stock {
    /// The pieces of the base are counted in it.
    pub inventory: Inventory,
    /// The backups that had a claim after the new one had its own.
    pub owners: BTreeSet<BackupId>,
}

impl Stock {
    /// Whether a piece of the base is in the target, and not known to be damaged.
    pub fn has(&self, piece: PieceName) -> bool {
        self.inventory.condition(piece) == Some(Condition::Good)
    }
}

/// Stores the pieces of one backup.
pub struct Storing<'a> {
    pub archive: Archive<'a>,
    pub id: BackupId,
    pub source: &'a dyn Source,
    /// `None` for a full backup.
    pub stock: Option<&'a Stock>,
}

/// The result of [`Storing::store_all`].
pub struct Stored {
    pub list: PieceList,
    /// The blocks that the disk has lost.
    pub lost: LostRanges,
    pub totals: Totals,
}

#[derive(Default)]
pub struct Totals {
    pub read_bytes: u64,
    pub added_bytes: u64,
    pub mended_pieces: u64,
}

/// The outcome for one piece that was read.
struct StoredPiece {
    index: u64,
    /// `None` for a hole.
    name: Option<PieceName>,
    added_bytes: u64,
    is_mended: bool,
}

/// A piece that was read and stored, and the blocks that it lacks.
struct Outcome {
    piece: StoredPiece,
    lost: LostRanges,
}

impl Storing<'_> {
    pub fn store_all(&self, plan: &Plan, watcher: &mut dyn Watcher) -> Result<Stored, BackupError> {
        let mut list = ListWriter::default();
        let mut totals = Totals::default();
        let mut lost = LostRanges::default();
        let mut pass = Pass::new(JobKind::Backup, Some(plan.read_bytes), watcher);
        let buffers = PieceBuffers::default();
        let readings = plan.steps().filter_map(|step| step.map(reading_of).transpose());
        thread::scope(|scope| {
            let threads = self.archive.objects.concurrency();
            let flight = Flight::start(scope, threads, readings, |reading| self.read_and_store(&reading, &buffers))?;
            for step in plan.steps() {
                if let Step::Keep(entry) = step? {
                    list.append(entry)?;
                    continue;
                }
                let outcome = pass.next_piece(&flight)?.expect("the flight has each reading of the plan");
                let StoredPiece { index, name, added_bytes, is_mended } = outcome.piece;
                if let Some(name) = name {
                    list.append(Entry { index, name })?;
                }
                for range in outcome.lost.0 {
                    lost.add(range);
                }
                if lost.0.len() > RANGES_MAX {
                    return Err(BackupError::TooManyLosses);
                }
                totals.read_bytes += self.length(index);
                totals.added_bytes += added_bytes;
                totals.mended_pieces += u64::from(is_mended);
                pass.advance_by(self.length(index))?;
            }
            Ok(Stored { list: list.finish()?, lost, totals })
        })
    }

    fn read_and_store(&self, reading: &Reading, buffers: &PieceBuffers) -> Result<Outcome, BackupError> {
        let mut buffer = buffers.take(piece::range(reading.index, self.source.snapshot().size_bytes));
        let ciphertext = buffer.bytes();
        let lost = self.read(reading.index * PIECE_BYTES, ciphertext)?;
        Ok(Outcome { piece: self.store(reading, ciphertext)?, lost })
    }

    /// Reads a piece, and returns its lost blocks. Those get a pattern, so that the piece is never a hole.
    fn read(&self, start: u64, ciphertext: &mut [u8]) -> io::Result<LostRanges> {
        let mut lost = LostRanges::default();
        match self.source.read(start, ciphertext) {
            Err(error) if self.source.is_loss(&error) => {}
            read => return read.map(|()| lost),
        }
        for (offset, block) in (start..).step_by(BLOCK_BYTES as usize).zip(ciphertext.chunks_mut(BLOCK_BYTES as usize))
        {
            match self.source.read(offset, block) {
                Err(error) if self.source.is_loss(&error) => {
                    block.copy_from_slice(&LOST_BLOCK[..block.len()]);
                    lost.add(offset..offset + block.len() as u64);
                }
                read => read?,
            }
        }
        Ok(lost)
    }

    fn store(&self, reading: &Reading, ciphertext: &[u8]) -> Result<StoredPiece, BackupError> {
        let index = reading.index;
        let unstored = StoredPiece { index, name: None, added_bytes: 0, is_mended: false };
        let Some(content) = piece::encode(ciphertext) else { return Ok(unstored) };
        let digest = Digest::of(&content);
        let content = Spool::from(content);
        let added_bytes = content.length_bytes();

        let mut is_mended = false;
        if let Some(stock) = self.stock {
            if let Some(lost) = reading.earlier.filter(|&earlier| earlier.digest == digest && !stock.has(earlier)) {
                is_mended = true;
                if self.mend(lost, &content) {
                    return Ok(StoredPiece { index, name: Some(lost), added_bytes, is_mended });
                }
            }
            if let Some(name) = stock.inventory.find(digest, &stock.owners) {
                return Ok(StoredPiece { name: Some(name), ..unstored });
            }
        }
        let name = PieceName { owner: self.id, digest };
        self.archive.objects.put(&self.archive.piece_name(name), &content)?;
        Ok(StoredPiece { index, name: Some(name), added_bytes, is_mended })
    }

    /// Stores a lost piece under its old name, so that the earlier backups are whole again, too. Returns false if the
    /// piece needs a new name.
    fn mend(&self, piece: PieceName, content: &Spool) -> bool {
        let archive = self.archive;
        let stored = archive.objects.put(&archive.piece_name(piece), content);
        // What has damaged the piece may damage it again.
        let checked = stored.and_then(|()| archive.piece(piece));
        let mended = checked.and_then(|_| archive.objects.delete(&archive.note_name(piece)));
        mended.inspect_err(|error| log::debug!("a piece gets a new name: {error}")).is_ok()
    }

    fn length(&self, index: u64) -> u64 {
        let range = piece::range(index, self.source.snapshot().size_bytes);
        range.end - range.start
    }
}

fn reading_of(step: Step) -> Option<Reading> {
    match step {
        Step::Read(reading) => Some(reading),
        Step::Keep(_) => None,
    }
}

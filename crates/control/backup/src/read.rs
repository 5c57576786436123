//! Reads the pieces of a finished backup, and checks each against the signed list.

use std::ops::Range;
use std::thread;

use crate::list::Entry;
use crate::{Archive, BackupError, LostRanges, Manifest, PIECE_BYTES, PieceList, Watcher, piece};
use block_io::pass::{Flight, JobKind, Pass};

/// A finished backup whose manifest and list are checked.
pub struct Backup<'a> {
    pub archive: Archive<'a>,
    pub manifest: Manifest,
    pub(crate) list: PieceList,
}

/// A part of the disk that is not a hole.
pub struct Piece {
    pub offset: u64,
    pub ciphertext: Vec<u8>,
    /// The ranges of the disk within this piece that the disk had lost. Their bytes in `ciphertext` mean nothing.
    pub lost: Vec<Range<u64>>,
}

/// Receives the pieces of a backup.
pub trait Destination {
    /// Takes the next pieces.
    fn write(&mut self, pieces: Vec<Piece>) -> Result<(), BackupError>;

    /// All pieces before this offset have been written, and none of them is lost.
    fn reach(&mut self, offset: u64) -> Result<(), BackupError>;
}

/// What a read does about a piece that is missing, damaged or unreadable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OnDamage {
    Fail,
    /// The piece is left out, and counted among the [`LostRanges`].
    Skip,
}

/// The outcome for one entry. The piece is `None` if it is lost.
struct Fetched {
    index: u64,
    piece: Option<Piece>,
}

impl Backup<'_> {
    /// Gives the pieces from the offset `start` on to `destination`. Returns the ranges whose pieces the target lacks.
    pub fn read(
        &self,
        start: u64,
        on_damage: OnDamage,
        destination: &mut dyn Destination,
        watcher: &mut dyn Watcher,
    ) -> Result<LostRanges, BackupError> {
        let total_bytes = self.list.entry_count() * PIECE_BYTES;
        let is_written =
            |entry: &Result<Entry, _>| entry.as_ref().is_ok_and(|entry| self.range(entry.index).end <= start);
        let written_bytes = self.list.entries().take_while(is_written).count() as u64 * PIECE_BYTES;
        let mut pass = Pass::new(JobKind::Restore, Some(total_bytes), watcher).from(written_bytes);
        let mut lost = LostRanges::default();
        thread::scope(|scope| {
            let entries = self.list.entries().skip_while(is_written);
            let flight = Flight::start(scope, self.archive.objects.concurrency(), entries, |entry| {
                self.fetch(&entry, on_damage)
            })?;
            while let Some(fetched) = pass.next_pieces(&flight)? {
                let fetched_bytes = fetched.len() as u64 * PIECE_BYTES;
                let mut pieces = Vec::new();
                let mut end = start;
                for Fetched { index, piece } in fetched {
                    end = (index + 1) * PIECE_BYTES;
                    match piece {
                        Some(piece) => pieces.push(piece),
                        None => lost.add(self.range(index)),
                    }
                }
                destination.write(pieces)?;
                destination.reach(lost.0.first().map_or(end, |first| first.start))?;
                pass.advance_by(fetched_bytes)?;
            }
            Ok(lost)
        })
    }

    fn fetch(&self, entry: &Entry, on_damage: OnDamage) -> Result<Fetched, BackupError> {
        match self.fetch_piece(entry) {
            Ok(piece) => Ok(Fetched { index: entry.index, piece: Some(piece) }),
            Err(error) if error.is_of_one_object() && on_damage == OnDamage::Skip => {
                if !error.is_damage() {
                    // A target that refuses everything has lost nothing.
                    self.archive.manifest(self.manifest.id)?;
                    log::warn!("{error}");
                }
                Ok(Fetched { index: entry.index, piece: None })
            }
            Err(error) => Err(error),
        }
    }

    fn fetch_piece(&self, entry: &Entry) -> Result<Piece, BackupError> {
        let stored = self.archive.piece(entry.name)?;
        let range = self.range(entry.index);
        match piece::decode(&stored, (range.end - range.start) as usize) {
            Some(ciphertext) => {
                let lost = self.manifest.contents.lost.within(range.clone()).collect();
                Ok(Piece { offset: range.start, ciphertext, lost })
            }
            None => {
                let object = self.archive.piece_name(entry.name);
                Err(BackupError::damaged(&object, "it does not fit its place in the disk"))
            }
        }
    }

    fn range(&self, index: u64) -> Range<u64> {
        piece::range(index, self.manifest.snapshot.size_bytes)
    }
}

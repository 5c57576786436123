//! Reads the pieces of a finished backup, and checks each against the signed list.

use std::collections::HashSet;
use std::io;

use crate::archive::DataObject;
use crate::list::{PieceList, PieceName};
use crate::{Archive, BackupError, Manifest, PIECE_BYTES, Watcher, parallel, piece};

/// A finished backup whose manifest and list are checked.
pub struct Backup<'a> {
    pub(crate) archive: Archive<'a>,
    pub manifest: Manifest,
    pub(crate) list: PieceList,
}

/// A part of the disk that is not a hole.
pub struct Piece {
    pub offset: u64,
    pub ciphertext: Vec<u8>,
}

/// A piece, and its place in the disk.
struct Entry {
    index: u64,
    name: PieceName,
}

impl Backup<'_> {
    /// Gives all pieces to `write`, in any order.
    pub fn read(
        &self,
        watcher: &mut dyn Watcher,
        mut write: impl FnMut(Piece) -> io::Result<()>,
    ) -> Result<(), BackupError> {
        let entries: Vec<Entry> = self.entries().collect();
        self.fetch_all(&entries, watcher, |_, piece| Ok(write(piece)?))
    }

    fn entries(&self) -> impl Iterator<Item = Entry> {
        self.list.0.iter().map(|(&index, &name)| Entry { index, name })
    }

    fn fetch_all(
        &self,
        entries: &[Entry],
        watcher: &mut dyn Watcher,
        mut take: impl FnMut(PieceName, Piece) -> Result<(), BackupError>,
    ) -> Result<(), BackupError> {
        let total_bytes = entries.len() as u64 * PIECE_BYTES;
        let mut done_bytes = 0;
        let fetch = |entry: &Entry| Ok((entry.name, self.fetch(entry)?));
        let collect = |(name, piece)| {
            take(name, piece)?;
            done_bytes += PIECE_BYTES;
            if watcher.advance(done_bytes, total_bytes) { Ok(()) } else { Err(BackupError::Stopped) }
        };
        parallel::for_each(entries, self.archive.objects.concurrency(), fetch, collect)
    }

    fn fetch(&self, entry: &Entry) -> Result<Piece, BackupError> {
        let object = self.archive.data_name(DataObject::Piece(entry.name));
        let stored = self.archive.get_checked(&object, entry.name.digest)?;
        let range = piece::range(entry.index, self.manifest.snapshot.size_bytes);
        match piece::decode(&stored, (range.end - range.start) as usize) {
            Some(ciphertext) => Ok(Piece { offset: range.start, ciphertext }),
            None => Err(BackupError::damaged(&object, "it does not fit its place in the disk")),
        }
    }
}

/// Checks the backups of one archive, and reads each piece that they share once.
#[derive(Default)]
pub struct Verifier {
    good: HashSet<PieceName>,
}

impl Verifier {
    /// Fails at the first piece that is missing or damaged.
    pub fn verify(&mut self, backup: &Backup<'_>, watcher: &mut dyn Watcher) -> Result<(), BackupError> {
        let unchecked: Vec<Entry> = backup.entries().filter(|entry| !self.good.contains(&entry.name)).collect();
        backup.fetch_all(&unchecked, watcher, |name, _| {
            self.good.insert(name);
            Ok(())
        })
    }
}

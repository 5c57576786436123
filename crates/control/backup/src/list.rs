//! The list of a backup's pieces, and its stored form.

use sha2::{Digest as _, Sha256};

use crate::digest::Digest;
use crate::{BackupError, BackupId, Spool, SpoolWriter};

/// The name of a stored piece.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct PieceName {
    /// The backup that has stored the piece.
    pub owner: BackupId,
    pub digest: Digest,
}

impl PieceName {
    pub fn encode(self) -> [u8; NAME_BYTES] {
        let mut stored = [0; NAME_BYTES];
        stored[..8].copy_from_slice(&self.owner.begun_s().to_le_bytes());
        stored[8..12].copy_from_slice(&self.owner.random().to_le_bytes());
        stored[12..].copy_from_slice(&self.digest.0);
        stored
    }

    pub fn decode(stored: &[u8]) -> Option<PieceName> {
        let (begun_s, rest) = stored.split_first_chunk()?;
        let (random, digest) = rest.split_first_chunk()?;
        let owner = BackupId::new(u64::from_le_bytes(*begun_s), u32::from_le_bytes(*random))?;
        Some(PieceName { owner, digest: Digest(digest.try_into().ok()?) })
    }
}

/// A piece, and its place in the disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Entry {
    pub index: u64,
    pub name: PieceName,
}

impl Entry {
    fn decode(stored: &[u8]) -> Option<Entry> {
        let (index, name) = stored.split_first_chunk()?;
        Some(Entry { index: u64::from_le_bytes(*index), name: PieceName::decode(name)? })
    }
}

/// The pieces of a backup, in the order of the disk. Pieces that are not listed are holes.
#[derive(Clone)]
pub struct PieceList {
    stored: Spool,
    sha256: Digest,
}

impl PieceList {
    /// Fails unless the stored `object` is a list for a disk of `piece_count` pieces.
    pub(crate) fn decode(object: &str, stored: Spool, piece_count: u64) -> Result<PieceList, BackupError> {
        let mut hasher = Sha256::new();
        let mut next_index = 0;
        for part in stored.parts(ENTRY_BYTES * ENTRIES_IN_PART) {
            let part = part?;
            hasher.update(&part);
            for entry in part.chunks(ENTRY_BYTES) {
                match Entry::decode(entry) {
                    Some(entry) if (next_index..piece_count).contains(&entry.index) => next_index = entry.index + 1,
                    _ => return Err(BackupError::damaged(object, "it is not a list of this disk's pieces")),
                }
            }
        }
        Ok(PieceList { stored, sha256: Digest(hasher.finalize().into()) })
    }

    pub fn entry_count(&self) -> u64 {
        self.stored.length_bytes() / ENTRY_BYTES as u64
    }

    pub(crate) fn sha256(&self) -> Digest {
        self.sha256
    }

    pub(crate) fn stored(&self) -> &Spool {
        &self.stored
    }

    pub(crate) fn entries(&self) -> impl Iterator<Item = Result<Entry, BackupError>> + use<> {
        self.stored.records(ENTRY_BYTES, Entry::decode)
    }
}

/// Collects the entries of a new list, in the order of the disk.
#[derive(Default)]
pub struct ListWriter {
    stored: SpoolWriter,
    hasher: Sha256,
}

impl ListWriter {
    pub fn append(&mut self, entry: Entry) -> Result<(), BackupError> {
        for field in [&entry.index.to_le_bytes()[..], &entry.name.encode()] {
            self.hasher.update(field);
            self.stored.append(field)?;
        }
        Ok(())
    }

    pub fn finish(self) -> Result<PieceList, BackupError> {
        Ok(PieceList { stored: self.stored.finish()?, sha256: Digest(self.hasher.finalize().into()) })
    }
}

pub const NAME_BYTES: usize = 44;
pub const ENTRY_BYTES: usize = 8 + NAME_BYTES;
const ENTRIES_IN_PART: usize = 4096;

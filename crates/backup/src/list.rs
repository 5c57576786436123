//! The list of a backup's pieces, and its stored form.

use std::collections::BTreeMap;

use crate::BackupId;
use crate::digest::Digest;

/// The name of a stored piece.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct PieceName {
    /// The backup that has stored the piece.
    pub owner: BackupId,
    pub digest: Digest,
}

/// The pieces of a backup, by their index in the disk. Pieces that are not listed are holes.
#[derive(Clone, Debug, Default)]
pub struct PieceList(pub BTreeMap<u64, PieceName>);

impl PieceList {
    pub fn encode(&self) -> Vec<u8> {
        let mut stored = Vec::with_capacity(self.0.len() * ENTRY_BYTES);
        for (index, name) in &self.0 {
            stored.extend(index.to_le_bytes());
            stored.extend(name.owner.begun_s().to_le_bytes());
            stored.extend(name.owner.random().to_le_bytes());
            stored.extend(name.digest.0);
        }
        stored
    }

    /// Returns `None` unless `stored` is a list for a disk of `piece_count` pieces.
    pub fn decode(stored: &[u8], piece_count: u64) -> Option<PieceList> {
        let mut pieces = BTreeMap::new();
        for entry in stored.chunks(ENTRY_BYTES) {
            let (index, rest) = entry.split_first_chunk()?;
            let (begun_s, rest) = rest.split_first_chunk()?;
            let (random, digest) = rest.split_first_chunk()?;
            let index = u64::from_le_bytes(*index);
            let owner = BackupId::new(u64::from_le_bytes(*begun_s), u32::from_le_bytes(*random))?;
            let name = PieceName { owner, digest: Digest(digest.try_into().ok()?) };
            if index >= piece_count || pieces.insert(index, name).is_some() {
                return None;
            }
        }
        Some(PieceList(pieces))
    }
}

const ENTRY_BYTES: usize = 52;

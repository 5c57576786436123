//! Blobs: the objects that hold the data of backups, and are named by their digests.

use std::fmt;

use crate::digest::Digest;
use crate::{BackupId, map, pack, piece};

/// What a blob contains.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum BlobKind {
    /// One whole [piece](crate::piece), as releases up to 0.9.0 have stored it.
    Piece = 0,
    /// The [map](crate::map) of a part.
    Map = 1,
    /// Some [blocks](crate::pack) of a part.
    Pack = 2,
}

/// The name of a blob.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct BlobName {
    /// The backup that has stored the blob.
    pub owner: BackupId,
    pub digest: Digest,
    pub kind: BlobKind,
}

impl BlobKind {
    const ALL: [BlobKind; 3] = [BlobKind::Piece, BlobKind::Map, BlobKind::Pack];

    pub fn of_number(number: u16) -> Option<BlobKind> {
        BlobKind::ALL.into_iter().find(|kind| *kind as u16 == number)
    }

    /// The digest that names a blob of this kind.
    pub fn digest(self, content: &[u8]) -> Digest {
        match self {
            BlobKind::Piece => Digest::sha256(content),
            BlobKind::Map | BlobKind::Pack => Digest::blake3(content),
        }
    }

    pub fn bytes_max(self) -> u64 {
        match self {
            BlobKind::Piece => piece::STORED_BYTES_MAX,
            BlobKind::Map => map::STORED_BYTES_MAX,
            BlobKind::Pack => pack::STORED_BYTES_MAX,
        }
    }

    /// Whether a blob of this kind can have this length.
    pub fn is_stored_length(self, length_bytes: u64) -> bool {
        match self {
            BlobKind::Piece => piece::is_stored_length(length_bytes),
            BlobKind::Map => (2..=map::STORED_BYTES_MAX).contains(&length_bytes),
            BlobKind::Pack => pack::is_stored_length(length_bytes),
        }
    }

    /// The end of a blob's name. Earlier releases would take a blob without one for a damaged piece.
    fn suffix(self) -> &'static str {
        match self {
            BlobKind::Piece => "",
            BlobKind::Map => ".map",
            BlobKind::Pack => ".pack",
        }
    }
}

impl BlobName {
    /// Parses the name of a `file` in the directory of its `owner`.
    pub fn parse(owner: BackupId, file: &str) -> Option<BlobName> {
        let (digits, suffix) = file.split_at_checked(Digest::DIGITS)?;
        let kind = BlobKind::ALL.into_iter().find(|kind| kind.suffix() == suffix)?;
        Some(BlobName { owner, digest: Digest::parse(digits)?, kind })
    }

    pub fn encode(self) -> [u8; NAME_BYTES] {
        let mut stored = [0; NAME_BYTES];
        stored[..2].copy_from_slice(&(self.kind as u16).to_le_bytes());
        stored[2..10].copy_from_slice(&self.owner.begun_s().to_le_bytes());
        stored[10..14].copy_from_slice(&self.owner.random().to_le_bytes());
        stored[14..].copy_from_slice(&self.digest.0);
        stored
    }

    pub fn decode(stored: &[u8]) -> Option<BlobName> {
        let (kind, rest) = stored.split_first_chunk()?;
        let (begun_s, rest) = rest.split_first_chunk()?;
        let (random, digest) = rest.split_first_chunk()?;
        Some(BlobName {
            owner: BackupId::new(u64::from_le_bytes(*begun_s), u32::from_le_bytes(*random))?,
            digest: Digest(digest.try_into().ok()?),
            kind: BlobKind::of_number(u16::from_le_bytes(*kind))?,
        })
    }
}

impl fmt::Display for BlobName {
    /// Writes `OWNER/FILE`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}{}", self.owner, self.digest, self.kind.suffix())
    }
}

pub const NAME_BYTES: usize = 46;

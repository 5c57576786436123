//! The list of a backup's blobs, and its stored form.

use std::iter;

use sha2::{Digest as _, Sha256};

use crate::blob::{BlobKind, BlobName, NAME_BYTES};
use crate::digest::Digest;
use crate::part::{Entry, PART_PIECES, Part};
use crate::{BackupError, Spool, SpoolWriter};

/// The blobs of a backup, part by part. Parts that are not listed are holes.
#[derive(Clone)]
pub struct BlobList {
    stored: Spool,
    sha256: Digest,
}

/// An entry, and the number of its part.
#[derive(Clone, Copy)]
struct Record {
    part: u32,
    entry: Entry,
}

impl Record {
    /// The record of a piece begins with the piece's index in the disk, as in format 1.
    fn encode(self) -> [u8; ENTRY_BYTES] {
        let Entry { name, detail } = self.entry;
        let place = match name.kind {
            BlobKind::Piece => u64::from(self.part) * PART_PIECES as u64 + u64::from(detail),
            BlobKind::Map | BlobKind::Pack => u64::from(self.part) | u64::from(detail) << u32::BITS,
        };
        let mut stored = [0; ENTRY_BYTES];
        stored[..PLACE_BYTES].copy_from_slice(&place.to_le_bytes()[..PLACE_BYTES]);
        stored[PLACE_BYTES..].copy_from_slice(&name.encode());
        stored
    }

    fn decode(stored: &[u8]) -> Option<Record> {
        let (place_bytes, name) = stored.split_at_checked(PLACE_BYTES)?;
        let name = BlobName::decode(name)?;
        let mut place = [0; 8];
        place[..PLACE_BYTES].copy_from_slice(place_bytes);
        let place = u64::from_le_bytes(place);
        let per_part = PART_PIECES as u64;
        let (part, detail) = match name.kind {
            BlobKind::Piece => (u32::try_from(place / per_part).ok()?, place % per_part),
            BlobKind::Map | BlobKind::Pack => (place as u32, place >> u32::BITS),
        };
        Some(Record { part, entry: Entry { name, detail: detail as u16 } })
    }
}

impl BlobList {
    /// Fails unless the stored `object` is a list for a disk of this size.
    pub(crate) fn decode(object: &str, stored: Spool, disk_bytes: u64) -> Result<BlobList, BackupError> {
        let wrong = || BackupError::damaged(object, "it is not a list of this disk's pieces");
        let mut hasher = Sha256::new();
        let mut current: Option<Part> = None;
        for bytes in stored.parts(ENTRY_BYTES * ENTRIES_AT_ONCE) {
            let bytes = bytes?;
            hasher.update(&bytes);
            for record in bytes.chunks(ENTRY_BYTES) {
                let record = Record::decode(record).ok_or_else(wrong)?;
                let ended = current.take_if(|part| part.number != record.part);
                if ended.is_some_and(|ended| ended.number > record.part || !ended.fits(disk_bytes)) {
                    return Err(wrong());
                }
                if !current.get_or_insert_with(|| Part::empty(record.part)).accept(record.entry) {
                    return Err(wrong());
                }
            }
        }
        if current.is_some_and(|last| !last.fits(disk_bytes)) {
            return Err(wrong());
        }
        Ok(BlobList { stored, sha256: Digest(hasher.finalize().into()) })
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

    pub(crate) fn blobs(&self) -> impl Iterator<Item = Result<BlobName, BackupError>> + use<> {
        self.stored.records(ENTRY_BYTES, |stored| Some(Record::decode(stored)?.entry.name))
    }

    /// The parts that have data, in the order of the disk.
    pub(crate) fn parts(&self) -> impl Iterator<Item = Result<Part, BackupError>> + use<> {
        let mut records = self.stored.records(ENTRY_BYTES, Record::decode).peekable();
        iter::from_fn(move || {
            let mut part = match records.peek()? {
                Ok(first) => Part::empty(first.part),
                Err(_) => return records.next()?.err().map(Err),
            };
            let number = part.number;
            while let Some(record) = records.next_if(|next| !matches!(next, Ok(next) if next.part != number)) {
                match record {
                    Ok(record) => _ = part.accept(record.entry),
                    Err(error) => return Some(Err(error)),
                }
            }
            Some(Ok(part))
        })
    }
}

/// Collects the parts of a new list, in the order of the disk.
#[derive(Default)]
pub struct ListWriter {
    stored: SpoolWriter,
    hasher: Sha256,
}

impl ListWriter {
    pub fn append(&mut self, part: &Part) -> Result<(), BackupError> {
        for &entry in part.entries() {
            let record = Record { part: part.number, entry }.encode();
            self.hasher.update(record);
            self.stored.append(&record)?;
        }
        Ok(())
    }

    pub fn finish(self) -> Result<BlobList, BackupError> {
        Ok(BlobList { stored: self.stored.finish()?, sha256: Digest(self.hasher.finalize().into()) })
    }
}

const PLACE_BYTES: usize = 6;
pub const ENTRY_BYTES: usize = PLACE_BYTES + NAME_BYTES;
const ENTRIES_AT_ONCE: usize = 4096;

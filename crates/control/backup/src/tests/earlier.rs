//! Backups as releases up to 0.9.0 have stored them.

use super::*;
use crate::blob::{BlobKind, BlobName};
use crate::list::ListWriter;
use crate::part::{Entry, PART_PIECES, Part};
use crate::piece;

/// Stores the pieces of a restore as blobs of the same backup.
struct PieceWriter<'a> {
    archive: Archive<'a>,
    owner: BackupId,
    parts: BTreeMap<u32, Part>,
}

/// Rewrites a backup with one blob for each piece. Its packs and maps stay until the next sweep.
pub fn turn_into_pieces(target: &Memory, id: BackupId) -> Result<(), BackupError> {
    let archive = target.archive();
    let backup = archive.open(id)?;
    let mut writer = PieceWriter { archive, owner: id, parts: BTreeMap::new() };
    backup.read(0, OnDamage::Fail, &mut writer, &mut Unwatched)?;
    let mut list = ListWriter::default();
    writer.parts.values().try_for_each(|part| list.append(part))?;
    let list = list.finish()?;
    target.put(&archive.list_name(id), list.stored())?;
    let permit = permit(&key(0));
    let manifest = backup.manifest.for_pieces(&list, &permit);
    target.put(&archive.manifest_name(id), &manifest.encode(&permit).into())
}

/// Makes a backup in format 1 in an empty target.
pub fn back_up_pieces(target: &Memory, image: &Image) -> BackupId {
    let id = back_up(target, image).unwrap().manifest.id;
    turn_into_pieces(target, id).unwrap();
    prune(target, "all").unwrap();
    id
}

impl Destination for PieceWriter<'_> {
    fn write(&mut self, pieces: Vec<Piece>) -> Result<(), BackupError> {
        for Piece { offset, ciphertext, .. } in pieces {
            let stored = piece::encode(&ciphertext).expect("a piece with data");
            let name = BlobName { owner: self.owner, digest: BlobKind::Piece.digest(&stored), kind: BlobKind::Piece };
            self.archive.objects.put(&self.archive.blob_name(name), &stored.into())?;
            let index = (offset / PIECE_BYTES) as usize;
            let number = (index / PART_PIECES) as u32;
            let part = self.parts.entry(number).or_insert_with(|| Part::empty(number));
            part.sources.push(Entry { name, detail: (index % PART_PIECES) as u16 });
        }
        Ok(())
    }

    fn reach(&mut self, _offset: u64) -> Result<(), BackupError> {
        Ok(())
    }
}

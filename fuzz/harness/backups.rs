//! Untrusted bytes as each kind of object in a target of backups.

use uuid::Uuid;

use crate::list::ListWriter;
use crate::map::{Map, SOURCES_MAX};
use crate::mark::Mark;
use crate::pack::{BLOCK, Pack, PackWriter};
use crate::retention::Quota;
use crate::review::CheckRecord;
use crate::{BackupId, BackupPermit, BlobList, Lines, Manifest, PIECE_BYTES, Retention, piece};
use crypto::derive::{WriterKey, writer_public_key};
use crypto::xts::XtsKey;

/// Decodes `bytes` as a manifest, a list, a piece, a pack, a map, the record of a check, and the name of a mark.
pub fn decode(bytes: &[u8]) -> bool {
    manifest(bytes) | list(bytes) | stored_piece(bytes) | pack(bytes) | map(bytes) | record(bytes) | mark(bytes)
}

/// Anybody can sign a manifest, so the first line is also tried with a valid signature.
fn manifest(bytes: &[u8]) -> bool {
    let is_accepted = Manifest::decode("fuzz", bytes).is_ok();
    let line = bytes.split(|&byte| byte == b'\n').next().unwrap_or_default();
    let Ok(parsed) = serde_json::from_slice::<Manifest>(line) else { return is_accepted };
    if !parsed.contents.lost.are_blocks_of(parsed.snapshot.size_bytes) {
        return is_accepted;
    }
    let volume = parsed.disk.volume;
    let permit = permit(volume);
    let mut manifest = Manifest::new(parsed.id, parsed.disk, parsed.snapshot, parsed.contents, &permit);
    manifest.provenance = parsed.provenance;
    manifest.disk.writer_public_key = writer_public_key(&key(), volume);
    let stored = manifest.encode(&permit);
    let decoded = Manifest::decode("fuzz", &stored).expect("a manifest that was signed rightly");
    assert!(decoded.encode(&permit) == stored);

    Lines::default().of(&decoded);
    assert!(Quota::new(Retention::ALL).admit(decoded.begun_s()));
    assert!(decoded.list_bytes_max() / 52 <= decoded.snapshot.size_bytes.saturating_mul(3));
    if let Some(last) = decoded.snapshot.size_bytes.div_ceil(PIECE_BYTES).checked_sub(1) {
        assert_eq!(piece::range(last, decoded.snapshot.size_bytes).end, decoded.snapshot.size_bytes);
    }
    true
}

fn list(bytes: &[u8]) -> bool {
    let Ok(list) = BlobList::decode("fuzz", bytes.to_vec().into(), u64::MAX) else { return false };
    let mut writer = ListWriter::default();
    list.parts().for_each(|part| writer.append(&part.expect("a checked part")).expect("memory"));
    assert_eq!(writer.finish().expect("memory").sha256(), list.sha256());
    true
}

fn stored_piece(bytes: &[u8]) -> bool {
    let Some(ciphertext) = piece::decode(bytes, PIECE_LENGTH) else { return false };
    assert_eq!(ciphertext.len(), PIECE_LENGTH);
    if let Some(stored) = piece::encode(&ciphertext) {
        assert!(piece::decode(&stored, PIECE_LENGTH) == Some(ciphertext));
    }
    true
}

fn pack(bytes: &[u8]) -> bool {
    let Some(pack) = Pack::decode(bytes.to_vec().into()) else { return false };
    let mut writer = PackWriter::with_room_for(pack.numbers.len());
    pack.numbers.iter().zip(pack.blocks.chunks(BLOCK)).for_each(|(number, block)| writer.append(*number, block));
    assert!(writer.finish() == bytes);
    true
}

fn map(bytes: &[u8]) -> bool {
    let Some(map) = Map::decode(bytes, SOURCES_MAX) else { return false };
    assert!(map.encode().iter().all(|twin| Map::decode(twin, SOURCES_MAX).as_ref() == Some(&map)));
    true
}

fn record(bytes: &[u8]) -> bool {
    let Ok(mut record) = CheckRecord::decode("fuzz", bytes) else { return false };
    record.take_turn(
        crate::review::Check::InTurns { period_s: 1000 },
        &BackupId::new(1, 1).into_iter().collect(),
        1 << 31,
    );
    true
}

fn mark(bytes: &[u8]) -> bool {
    let Some((id, kind)) = str::from_utf8(bytes).ok().and_then(|text| text.split_once('.')) else { return false };
    let Some(mark) = id.parse().ok().and_then(|id| Mark::parse(id, kind)) else { return false };
    assert_eq!(format!("{}.{}", mark.backup, mark.kind).as_bytes(), bytes);
    true
}

fn key() -> XtsKey {
    XtsKey::from_bytes(&std::array::from_fn::<u8, 64, _>(|index| index as u8)).expect("two different halves")
}

fn permit(volume: Uuid) -> BackupPermit {
    BackupPermit::issue(&WriterKey::derive(&key(), volume).expect("a key"), volume).expect("randomness")
}

/// The last piece of a disk may be as short.
const PIECE_LENGTH: usize = 4096;

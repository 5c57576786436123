//! Backups of a disk that has lost blocks.

use super::*;

/// Backs up a disk that has not changed since the backup before, and that has lost these blocks.
fn back_up_without(target: &Memory, lost: &[u64], changed: Option<Vec<bool>>) -> Created {
    let image = Image { lost: lost.to_vec(), changed, ..image() };
    back_up(target, &image).unwrap()
}

fn image() -> Image {
    Image::of_marks(&[1, 2, 3])
}

fn stored_manifest(target: &Memory, created: &Created) -> String {
    String::from_utf8(target.content(&target.archive().manifest_name(created.manifest.id)).unwrap()).unwrap()
}

#[test]
fn backup_names_its_lost_blocks_in_a_format_that_earlier_releases_refuse() {
    let target = Memory::default();
    let created = back_up_without(&target, &[PIECE_BYTES - 4096, PIECE_BYTES], None);
    assert_eq!(created.manifest.contents.lost.bytes(), 8192);
    assert!(stored_manifest(&target, &created).starts_with(r#"{"format":3,"#));

    let mut restored = Restored::for_bytes(image().bytes.len());
    let backup = target.archive().open(created.manifest.id).unwrap();
    backup.read(0, OnDamage::Fail, &mut restored, &mut Unwatched).unwrap();
    restored.lost.sort_by_key(|range| range.start);
    assert_eq!(restored.lost, [PIECE_BYTES - 4096..PIECE_BYTES, PIECE_BYTES..PIECE_BYTES + 4096]);
    assert!(restored.bytes[..PIECE - 4096] == image().bytes[..PIECE - 4096]);
    assert!(restored.bytes[PIECE + 4096..] == image().bytes[PIECE + 4096..]);
}

#[test]
fn block_stays_lost_in_later_backups_until_it_is_healed() {
    let target = Memory::default();
    back_up_without(&target, &[PIECE_BYTES], None);
    let second = back_up_without(&target, &[PIECE_BYTES], Some(vec![false; 3]));
    let contents = &second.manifest.contents;
    assert_eq!((contents.lost.bytes(), contents.added_bytes, second.read_bytes), (4096, 0, PIECE_BYTES));

    let healed = back_up_without(&target, &[], Some(vec![false; 3]));
    assert!(restore(&target, healed.manifest.id).unwrap() == image().bytes);
    let stored = stored_manifest(&target, &healed);
    assert!(!stored.contains("lost"), "{stored}");
}

#[test]
fn prune_keeps_the_last_backup_that_has_each_lost_block() {
    let target = Memory::default();
    let losses: [&[u64]; 5] = [&[], &[], &[0], &[0, 8192], &[0, 8192]];
    let ids = losses.map(|lost| back_up_without(&target, lost, None).manifest.id);
    prune(&target, "last=1").unwrap();
    assert_eq!(target.finished(), [ids[1], ids[2], ids[4]]);
    assert!(restore(&target, ids[1]).unwrap() == image().bytes);

    let healed = back_up_without(&target, &[], None).manifest.id;
    prune(&target, "last=1").unwrap();
    assert_eq!(target.finished(), [healed]);
}

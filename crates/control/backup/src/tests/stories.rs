//! What one host stores, shares and notices.

use super::earlier::back_up_pieces;
use super::*;
use crate::review::{Swept, sweep};

#[test]
fn holes_and_equal_pieces_take_nothing() {
    let target = Memory::default();
    let first = back_up(&target, &Image::of_marks(&[1, 0, 2, 3, 5])).unwrap();
    assert_eq!(target.blocks_stored_by(&first), 4);

    let image = Image::of_marks(&[1, 0, 4, 0, 5]);
    let second = back_up(&target, &image).unwrap();
    assert_eq!((second.manifest.contents.pieces, target.blocks_stored_by(&second)), (3, 1));
    assert!(restore(&target, second.manifest.id).unwrap() == image.bytes);

    assert_eq!(back_up(&target, &image).unwrap().manifest.contents.added_bytes, 0);
}

#[test]
fn only_changed_pieces_and_a_last_piece_that_has_grown_are_read() {
    let target = Memory::default();
    back_up(&target, &Image::of_marks(&[1, 2, 3])).unwrap();
    let mut image = Image::of_marks(&[1, 0, 3, 0, 0]);
    image.changed = Some(vec![false, true, false, false, false]);
    let created = back_up(&target, &image).unwrap();
    assert_eq!(created.read_bytes, 2 * PIECE_BYTES);
    assert!(restore(&target, created.manifest.id).unwrap() == image.bytes);
}

#[test]
fn every_changed_swapped_or_missing_object_fails_the_restore() {
    let target = Memory::default();
    let other = back_up(&target, &Image::of_marks(&[5, 6])).unwrap().manifest.id;
    let id = back_up(&target, &Image::of_marks(&[1, 2])).unwrap().manifest.id;
    // Its twin would stand in for the other map.
    target.delete(&target.pieces_of(id).unwrap()[1]).unwrap();
    let is_read = |name: &String| !name.ends_with(".claim") && !name.ends_with(".sound");
    let all: Vec<String> = target.names().into_iter().filter(is_read).collect();
    let own: Vec<&String> = all.iter().filter(|name| !name.contains(&other.to_string())).collect();
    assert_eq!(own.len(), 4);
    for name in own {
        let content = target.content(name).unwrap();
        let mut wrong_contents: Vec<Vec<u8>> =
            all.iter().filter(|n| *n != name).map(|n| target.content(n).unwrap()).collect();
        wrong_contents.push(content[..content.len().saturating_sub(52)].to_vec());
        for position in (0..content.len() - 1).step_by(content.len() / 60 + 1) {
            let mut changed = content.clone();
            changed[position] ^= 1;
            wrong_contents.push(changed);
        }
        for wrong in wrong_contents {
            target.set(name, wrong);
            assert!(restore(&target, id).is_err(), "{name}");
        }
        target.delete(name).unwrap();
        assert!(matches!(restore(&target, id), Err(BackupError::Missing { .. })), "{name}");
        target.set(name, content);
    }
    restore(&target, id).unwrap();
}

#[test]
fn backup_that_a_stranger_has_signed_is_neither_restored_nor_built_on() {
    let target = Memory::default();
    let stranger = key(1);
    let forged = Image::of_marks(&[9, 9]);
    let forged = create(&target, request(&forged, &stranger, &permit(&stranger)), &mut Unwatched).unwrap();
    assert!(matches!(restore(&target, forged.manifest.id), Err(BackupError::WrongKey { .. })));

    let mut image = Image::of_marks(&[1, 2]);
    image.changed = Some(vec![false, false]);
    let id = back_up(&target, &image).unwrap().manifest.id;
    assert!(restore(&target, id).unwrap() == image.bytes);

    let refused = create(&target, request(&image, &key(0), &permit(&stranger)), &mut Unwatched);
    assert!(matches!(refused, Err(BackupError::WrongPermit { .. })));
}

#[test]
fn full_backup_ends_the_damage_that_no_check_has_found() {
    let target = Memory::default();
    let image = Image::of_marks(&[1]);
    let first = back_up(&target, &image).unwrap().manifest.id;
    target.flip_bit(target.pieces_of(first).unwrap().last().unwrap());
    let permit = permit(&key(0));
    create(&target, NewBackup { is_full: true, ..request(&image, &key(0), &permit) }, &mut Unwatched).unwrap();
    let next = back_up(&target, &image).unwrap().manifest.id;
    assert!(restore(&target, next).unwrap() == image.bytes);
}

/// A target that has room for so many objects.
struct Small {
    target: Memory,
    objects_max: usize,
    refusal: fn() -> BackupError,
}

impl Objects for Small {
    fn put(&self, name: &str, content: &Spool) -> Result<(), BackupError> {
        if self.target.names().len() >= self.objects_max && !name.ends_with(".claim") {
            return Err((self.refusal)());
        }
        self.target.put(name, content)
    }

    fn get(&self, name: &str, bytes_max: u64) -> Result<Spool, BackupError> {
        self.target.get(name, bytes_max)
    }

    fn list(&self, directory: &str, visit: &mut Visitor<'_>) -> Result<(), BackupError> {
        self.target.list(directory, visit)
    }

    fn directories(&self) -> Result<Vec<String>, BackupError> {
        self.target.directories()
    }

    fn delete(&self, name: &str) -> Result<(), BackupError> {
        self.target.delete(name)
    }

    fn concurrency(&self) -> usize {
        1
    }
}

#[test]
fn prune_makes_room_after_a_target_is_full_or_has_refused_two_backups() {
    let full = || BackupError::Full { target: "small".to_owned() };
    let refused = || BackupError::Refused { target: "small".to_owned(), source: "no reason".into() };
    for (refusal, failures) in [(full as fn() -> BackupError, 1), (refused, 2)] {
        let target = Small { target: Memory::default(), objects_max: 16, refusal };
        back_up(&target, &Image::of_marks(&[1, 2])).unwrap();
        back_up(&target, &Image::of_marks(&[3, 4])).unwrap();
        let image = Image::of_marks(&[5, 6]);
        for _ in 0..failures {
            assert!(back_up(&target, &image).is_err());
        }
        assert_eq!(prune(&target, "last=1").unwrap().swept, Some(Swept::Deleted { pieces: 4 }));
        let id = back_up(&target, &image).unwrap().manifest.id;
        assert!(restore(&target, id).unwrap() == image.bytes);
    }
}

#[test]
fn damage_that_a_full_target_takes_no_note_of_is_found_again_before_the_next_prune() {
    let refusal = || BackupError::Full { target: "small".to_owned() };
    let mut target = Small { target: Memory::default(), objects_max: usize::MAX, refusal };
    let [_, whole, damaged] = [1, 2, 3].map(|mark| back_up(&target, &Image::of_marks(&[mark])).unwrap().manifest.id);
    let packs = target.target.names_with(".pack");
    target.target.flip_bit(packs.iter().find(|pack| pack.contains(&damaged.to_string())).unwrap());
    target.objects_max = target.target.names().len();

    for check in [Check::Everything, Check::InTurns { period_s: 30 * DAY_S }] {
        let retention = Some("last=1".parse().unwrap());
        let given_up = GivenUp::default();
        let request = Review { check, retention, is_dry_run: false, now_s: NOW_S, known_list: None, given_up };
        review(Archive::new(&target, VOLUME), request, &mut Unwatched).unwrap();
    }

    assert!(restore(&target, whole).unwrap() == Image::of_marks(&[2]).bytes);
}

#[test]
fn full_target_loses_no_wrapped_key_of_a_pvc() {
    let refusal = || BackupError::Full { target: "small".to_owned() };
    let mut target = Small { target: Memory::default(), objects_max: usize::MAX, refusal };
    let ids = [1, 2].map(|mark| {
        let image = Image::of_marks(&[mark]);
        let permit = permit(&key(0));
        let mut request = request(&image, &key(0), &permit);
        request.disk.pvc = Some(crate::Pvc {
            storage_class: None,
            access_modes: Vec::new(),
            volume_mode: None,
            labels: BTreeMap::new(),
            kind: "disk".to_owned(),
            wrapped_key: Some(crate::WrappedKey { iv: [mark; 32], vuk: Vec::new(), hmac: [0; 32] }),
            key_proof: None,
            is_key_kept_apart: false,
            redundancy: None,
        });
        create(&target, request, &mut Unwatched).unwrap().manifest.id
    });
    target.objects_max = target.target.names().len();
    assert!(prune(&target, "last=1").unwrap().deleted.is_empty());

    let archive = Archive::new(&target, VOLUME);
    crate::delete::delete(archive, ids[0]).unwrap();
    assert_eq!(Vec::from_iter(archive.earlier_keys().unwrap().iter().map(|key| key.iv)), [[1; 32]]);

    crate::delete::delete(archive, ids[1]).unwrap();
    sweep(archive, &ids).unwrap();
    assert!(archive.earlier_keys().unwrap().is_empty());
}

#[test]
fn prune_deletes_no_good_backup_in_favour_of_a_damaged_one() {
    let target = Memory::default();
    let archive = target.archive();
    let good = back_up(&target, &Image::of_marks(&[1])).unwrap().manifest.id;
    let lacking = back_up(&target, &Image::of_marks(&[2])).unwrap().manifest.id;
    let newest = back_up(&target, &Image::of_marks(&[3])).unwrap().manifest.id;
    target.delete(target.pieces_of(lacking).unwrap().last().unwrap()).unwrap();
    target.set(&archive.manifest_name(newest), b"{}\n".to_vec());
    assert_eq!(prune(&target, "last=1").unwrap().swept, Some(Swept::UnsureOf(newest)));
    assert_eq!(target.finished(), [good, lacking, newest]);

    crate::delete::delete(archive, newest).unwrap();
    assert_eq!(sweep(archive, &[]).unwrap(), Swept::Deleted { pieces: 3 });
}

#[test]
fn target_without_its_claims_keeps_its_backups() {
    let target = Memory::default();
    let images = [Image::of_marks(&[1, 2]), Image::of_marks(&[1, 3])];
    let ids = images.each_ref().map(|image| back_up(&target, image).unwrap().manifest.id);
    target.names_with(".claim").iter().for_each(|claim| target.delete(claim).unwrap());
    assert_eq!(prune(&target, "last=7").unwrap().swept, Some(Swept::Deleted { pieces: 0 }));
    for (id, image) in ids.into_iter().zip(images) {
        assert!(restore(&target, id).unwrap() == image.bytes);
    }
    // Release 0.7.0 may be about to delete their pieces.
    assert_eq!(target.blocks_stored_by(&back_up(&target, &Image::of_marks(&[1, 3])).unwrap()), 2);
}

#[test]
fn damaged_backup_gives_all_that_is_whole_and_a_read_goes_on() {
    let target = Memory::default();
    let image = Image::of_marks(&[1, 2, 3, 4, 0, 5]);
    let id = back_up_pieces(&target, &image);
    let pieces = target.pieces_of(id).unwrap();
    target.flip_bit(&pieces[1]);
    target.delete(&pieces[2]).unwrap();
    target.set(&pieces[4], vec![0; 2 * PIECE]);

    let backup = target.archive().open(id).unwrap();
    let mut restored = Restored::for_bytes(image.bytes.len());
    let lost = backup.read(0, OnDamage::Skip, &mut restored, &mut Unwatched).unwrap();
    assert_eq!(lost.0, [PIECE_BYTES..3 * PIECE_BYTES, 5 * PIECE_BYTES..5 * PIECE_BYTES + 512]);
    assert!(restored.bytes == Image::of_marks(&[1, 0, 0, 4, 0, 0]).bytes);
    assert_eq!(restored.reached, PIECE_BYTES, "a later attempt tries the lost pieces again");

    back_up(&target, &image).unwrap();
    target.fetched.lock().unwrap().clear();
    let lost = backup.read(3 * PIECE_BYTES, OnDamage::Fail, &mut restored, &mut Unwatched).unwrap();
    assert_eq!((lost.bytes(), target.fetched.lock().unwrap().len()), (0, 2));
}

#[test]
fn object_that_is_garbled_on_its_way_is_fetched_once_more() {
    let target = Memory::default();
    let image = Image::of_marks(&[1, 2]);
    let id = back_up(&target, &image).unwrap().manifest.id;
    target.garbled.lock().unwrap().extend(target.names());
    assert!(restore(&target, id).unwrap() == image.bytes);
}

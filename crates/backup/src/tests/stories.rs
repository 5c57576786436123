//! What one host stores, shares and notices.

use super::*;
use crate::Retention;
use crate::prune::{Choice, Swept, sweep};

#[test]
fn holes_and_equal_pieces_take_nothing() {
    let target = Memory::default();
    let first = back_up(&target, &Image::of_marks(&[1, 0, 2, 3])).unwrap().manifest;
    assert_eq!(first.contents.added_bytes, 3 * (256 + 512));

    let image = Image::of_marks(&[1, 0, 4, 0]);
    let second = back_up(&target, &image).unwrap().manifest;
    assert_eq!((second.contents.pieces, second.contents.added_bytes), (2, 256 + 512));
    assert!(restore(&target, second.id).unwrap() == image.bytes);

    let as_the_first = back_up(&target, &Image::of_marks(&[1, 0, 2, 3])).unwrap().manifest;
    assert_eq!(as_the_first.contents.added_bytes, 0);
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
    let all: Vec<String> = target.names().into_iter().filter(|name| !name.ends_with(".claim")).collect();
    let own: Vec<&String> = all.iter().filter(|name| !name.contains(&other.to_string())).collect();
    assert_eq!(own.len(), 4);
    for name in own {
        let content = target.get(name).unwrap();
        let mut wrong_contents: Vec<Vec<u8>> =
            all.iter().filter(|n| *n != name).map(|n| target.get(n).unwrap()).collect();
        wrong_contents.push(content[..content.len() - 52].to_vec());
        for position in (0..content.len() - 1).step_by(7) {
            let mut changed = content.clone();
            changed[position] ^= 1;
            wrong_contents.push(changed);
        }
        for wrong in wrong_contents {
            target.put(name, wrong).unwrap();
            assert!(restore(&target, id).is_err(), "{name}");
        }
        target.delete(name).unwrap();
        assert!(matches!(restore(&target, id), Err(BackupError::Missing { .. })), "{name}");
        target.put(name, content).unwrap();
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
fn full_backup_ends_the_damage_that_backups_inherit() {
    let target = Memory::default();
    let image = Image::of_marks(&[1]);
    back_up(&target, &image).unwrap();
    let piece = target.names().into_iter().find(|name| name.contains("/pieces/") && !name.ends_with("list")).unwrap();
    target.delete(&piece).unwrap();
    let permit = permit(&key(0));
    create(&target, NewBackup { is_full: true, ..request(&image, &key(0), &permit) }, &mut Unwatched).unwrap();
    let next = back_up(&target, &image).unwrap().manifest.id;
    assert!(restore(&target, next).unwrap() == image.bytes);
}

/// A target that has room for so many objects.
struct Small(Memory, usize);

impl Objects for Small {
    fn put(&self, name: &str, content: Vec<u8>) -> Result<(), BackupError> {
        if self.0.names().len() >= self.1 {
            return Err(BackupError::Full { target: "small".to_owned() });
        }
        self.0.put(name, content)
    }

    fn get(&self, name: &str) -> Result<Vec<u8>, BackupError> {
        self.0.get(name)
    }

    fn list(&self, directory: &str) -> Result<Vec<String>, BackupError> {
        self.0.list(directory)
    }

    fn directories(&self) -> Result<Vec<String>, BackupError> {
        self.0.directories()
    }

    fn delete(&self, name: &str) -> Result<(), BackupError> {
        self.0.delete(name)
    }

    fn concurrency(&self) -> usize {
        1
    }
}

#[test]
fn prune_makes_room_after_a_backup_has_filled_the_target() {
    let target = Small(Memory::default(), 12);
    back_up(&target, &Image::of_marks(&[1, 2])).unwrap();
    back_up(&target, &Image::of_marks(&[3, 4])).unwrap();
    let image = Image::of_marks(&[5, 6]);
    assert!(matches!(back_up(&target, &image), Err(BackupError::Full { .. })));

    let archive = Archive::new(&target, VOLUME);
    Choice::make(archive, &Retention::default()).unwrap().carry_out(archive).unwrap();
    assert_eq!(sweep(archive).unwrap(), Swept::Deleted { pieces: 3 });
    let id = back_up(&target, &image).unwrap().manifest.id;
    assert!(restore(&target, id).unwrap() == image.bytes);
}

#[test]
fn prune_deletes_no_good_backup_in_favour_of_a_damaged_one() {
    let target = Memory::default();
    let archive = Archive::new(&target, VOLUME);
    back_up(&target, &Image::of_marks(&[1])).unwrap();
    let newest = back_up(&target, &Image::of_marks(&[2])).unwrap().manifest.id;
    target.put(&archive.manifest_name(newest), b"{}\n".to_vec()).unwrap();
    assert!(Choice::make(archive, &Retention::default()).is_err_and(|error| error.is_damage()));
    assert!(sweep(archive).is_err());

    crate::prune::forget(archive, newest).unwrap();
    assert_eq!(sweep(archive).unwrap(), Swept::Deleted { pieces: 1 });
    assert_eq!(target.names().len(), 4);
}

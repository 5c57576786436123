//! Records of marks that have rotted on the disk.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;

use super::*;
use crate::layers::twin_removal;

/// A disk with the number 1 in its first 32 sectors and in its second chunk, and a snapshot. Block 1 was discarded
/// after that.
fn discarded_over_a_snapshot() -> (Disk, Stack) {
    let disk = Disk::in_memory();
    let stack = disk.stack();
    stack.put(0..32, 1);
    stack.put(CHUNK..CHUNK + 8, 1);
    stack.snap("a");
    stack.discard(8..16);
    (disk, stack)
}

/// Damages the marks of a layer and their twin alike.
fn overwrite_marks(disk: &Disk, layer: u64, bytes: &[u8]) {
    overwrite(disk, &format!("{layer}.marks"), bytes);
    overwrite(disk, &format!("{layer}.marks.twin"), bytes);
}

fn overwrite(disk: &Disk, name: &str, bytes: &[u8]) {
    let file = File::options().write(true).open(disk.dir.join("layers").join(name)).unwrap();
    file.write_all_at(bytes, 0).unwrap();
}

/// Runs `work` on the stack as release 0.8.0 would, which leaves the twin of layer 1 as it is.
fn without_twin(disk: &Disk, work: impl FnOnce(&Stack)) {
    let twin = disk.dir.join("layers/1.marks.twin");
    let before = fs::read(&twin).unwrap();
    work(&disk.stack());
    fs::write(&twin, before).unwrap();
    File::open(twin).unwrap().set_modified(std::time::SystemTime::UNIX_EPOCH).unwrap();
}

fn is_unreadable(stack: &Stack, sector: u64) -> bool {
    let read = stack.read(sector * SECTOR, Scratch::default().bytes(SECTOR as usize));
    read.is_err_and(|error| error.raw_os_error() == Some(libc::EIO))
}

/// Takes steps for as long as any merge can need, and returns whether all have ended.
fn try_to_merge(stack: &Stack) -> bool {
    (0..50).any(|_| stack.merge_step(&|| false).unwrap().is_none())
}

#[test]
fn twins_are_removed_beside_a_writer_that_goes_on() {
    let (disk, stack) = discarded_over_a_snapshot();
    twin_removal::remove_unneeded(&disk.dir).unwrap();
    for name in ["0.marks", "1.marks.twin", "1.marks.changing"] {
        assert!(!disk.dir.join("layers").join(name).exists(), "{name}");
    }
    stack.discard(16..24);
    stack.snap("b");
    assert_eq!(disk.snapshot("b", 8..24), [0; 16]);
    drop(stack);
    assert_eq!(disk.stack().numbers(8..24), [0; 16]);
}

#[test]
fn twin_with_the_only_good_record_is_not_removed() {
    let (disk, stack) = discarded_over_a_snapshot();
    drop(stack);
    let marks = disk.dir.join("layers/1.marks");
    let zeros = vec![0; fs::read(&marks).unwrap().len()];
    for damage in [RUBBISH, &zeros] {
        overwrite(&disk, "1.marks", damage);
        assert_eq!(twin_removal::marks_that_need_twin(&disk.dir).unwrap().as_ref(), Some(&marks));
        twin_removal::remove_unneeded(&disk.dir).unwrap();
        assert_eq!(disk.stack().numbers(8..16), [0; 8]);
        assert_eq!(twin_removal::marks_that_need_twin(&disk.dir).unwrap(), None, "the writer has mended the marks");
    }
}

#[test]
fn one_wrong_bit_is_corrected_on_the_disk() {
    let (disk, stack) = discarded_over_a_snapshot();
    stack.snap("b");
    let path = disk.dir.join("layers/1.marks");
    let (good, wanted) = (fs::read(&path).unwrap(), stack.numbers(0..32));
    for rotten in [0b00, 0b11] {
        overwrite_marks(&disk, 1, &[rotten]);
        assert_eq!(disk.snapshot("b", 0..32), wanted);
        assert_eq!(stack.numbers(0..32), wanted);
        assert_eq!(fs::read(&path).unwrap(), good);
    }
}

#[test]
fn damaged_marks_are_an_error_and_never_old_data() {
    let (disk, stack) = discarded_over_a_snapshot();
    stack.put(16..17, 2);
    stack.snap("b");
    overwrite_marks(&disk, 1, RUBBISH);
    let reader = SnapshotFiles::open(&disk.dir, &named("b")).unwrap();
    assert!(reader.read(8 * SECTOR, Scratch::default().bytes(512)).is_err());
    assert!([0, 8, 17].into_iter().all(|sector| is_unreadable(&stack, sector)));
    assert_eq!(stack.numbers(16..17), [2]);
    assert_eq!(stack.numbers(32..40), [0; 8], "nothing is below these");
    assert_eq!(disk.snapshot("a", 0..32), [1; 32]);
}

#[test]
fn writes_and_discards_heal_their_sectors_for_good_and_no_others() {
    let (disk, stack) = discarded_over_a_snapshot();
    overwrite_marks(&disk, 1, RUBBISH);
    stack.discard(0..9);
    stack.put(9..12, 2);
    drop(stack);
    let stack = disk.stack();
    assert_eq!(stack.numbers(0..12), [vec![0; 9], vec![2; 3]].concat());
    assert!((12..32).all(|sector| is_unreadable(&stack, sector)));
}

#[test]
fn repair_of_a_layer_heals_block_by_block() {
    let (disk, stack) = discarded_over_a_snapshot();
    overwrite_marks(&disk, 1, RUBBISH);
    let mixed = [0, 0, 5, HIDES, 0, 0, 0, 0];
    stack.write_layer(Layer(1), 0, sectors_of(&mixed, &mut Scratch::default())).unwrap();
    stack.write_layer(Layer(1), 8 * SECTOR, sectors_of(&[HIDES; 8], &mut Scratch::default())).unwrap();
    stack.remove_from_layer(Layer(1), 16 * SECTOR..25 * SECTOR).unwrap();
    assert_eq!(stack.numbers(0..24), [vec![1, 1, 5, 0, 1, 1, 1, 1], vec![0; 8], vec![1; 8]].concat());
    assert!(is_unreadable(&stack, 25), "only a part of its block was repaired");

    stack.remove_from_layer(Layer(1), 24 * SECTOR..CHUNK_BYTES).unwrap();
    assert_eq!(stack.numbers(24..32), [1; 8]);
    let record = fs::read(disk.dir.join("layers/1.marks")).unwrap();
    assert_eq!((record[0], &record[160..256]), (0b10, &[0; 96][..]), "the record has its usual form again");
}

#[test]
fn merge_leaves_damaged_sectors_until_they_are_written_and_frees_all_others() {
    let (disk, stack) = discarded_over_a_snapshot();
    stack.put(CHUNK..CHUNK + 8, 2);
    stack.snap("b");
    stack.put(CHUNK..CHUNK + 8, 3);
    stack.snap("c");
    stack.put(CHUNK..CHUNK + 8, 4);
    overwrite_marks(&disk, 1, RUBBISH);
    stack.delete(&named("a")).unwrap();
    stack.delete(&named("c")).unwrap();
    assert!(!try_to_merge(&stack));
    assert!(is_unreadable(&stack, 8));
    assert!(!disk.dir.join("layers/3").exists(), "the other merge has ended");
    assert_eq!(usage(&disk.dir).unwrap().merging_bytes, Some(0));

    // The snapshot still needs the damaged sectors.
    stack.put(0..32, 5);
    assert!(!try_to_merge(&stack));
    drop(stack);
    let error = merge_at_rest(&disk.store, &|| false).unwrap_err().to_string();
    assert!(error.contains("the marks for the 4 MiB from byte 0 on are damaged"), "{error}");

    let stack = disk.stack();
    stack.delete(&named("b")).unwrap();
    assert!(try_to_merge(&stack));
    assert_eq!((stack.numbers(0..32), stack.numbers(CHUNK..CHUNK + 8)), (vec![5; 32], vec![4; 8]));
}

#[test]
fn merge_into_a_file_with_damaged_marks_keeps_the_error() {
    let (disk, stack) = discarded_over_a_snapshot();
    stack.snap("b");
    stack.discard(0..8);
    stack.put(16..24, 2);
    overwrite_marks(&disk, 1, RUBBISH);
    stack.delete(&named("b")).unwrap();
    assert!(try_to_merge(&stack));
    assert_eq!((stack.numbers(0..8), stack.numbers(16..24)), (vec![0; 8], vec![2; 8]));
    assert!(is_unreadable(&stack, 8) && is_unreadable(&stack, 24));
}

#[test]
fn marks_that_are_lost_to_zeros_beside_a_guest_or_after_a_kill_bring_no_old_data() {
    let (disk, stack) = discarded_over_a_snapshot();
    overwrite(&disk, "1.marks", &[0; 512]);
    assert_eq!(stack.numbers(8..16), [0; 8]);
    assert_eq!(crate::DamageNotes::read(&disk.dir).files[0].name, "layers/1.marks");

    drop(stack);
    fs::write(disk.dir.join("layers/1.marks.changing"), "").unwrap();
    overwrite(&disk, "1.marks", &[0; 512]);
    assert_eq!(disk.stack().numbers(8..16), [0; 8]);
}

#[test]
fn lost_write_of_marks_fails_only_the_blocks_that_it_has_changed() {
    let (disk, stack) = discarded_over_a_snapshot();
    let earlier = fs::read(disk.dir.join("layers/1.marks")).unwrap();
    stack.discard(16..24);
    drop(stack);
    overwrite(&disk, "1.marks", &earlier);
    let stack = disk.stack();
    assert!(is_unreadable(&stack, 16));
    assert_eq!((stack.numbers(0..16), stack.numbers(24..32)), ([[1; 8], [0; 8]].concat(), vec![1; 8]));
}

#[test]
fn twin_does_not_undo_what_an_earlier_release_has_written() {
    let (disk, stack) = discarded_over_a_snapshot();
    drop(stack);
    without_twin(&disk, |stack| {
        stack.remove_from_layer(Layer(1), 0..CHUNK_BYTES).unwrap();
        stack.snap("b");
    });
    fs::remove_file(disk.dir.join("layers/0.marks")).unwrap();
    assert_eq!((disk.snapshot("b", 8..16), disk.stack().numbers(8..16)), (vec![1; 8], vec![1; 8]));
    assert!(crate::DamageNotes::read(&disk.dir).is_empty());
}

#[test]
fn twin_does_not_undo_an_unfinished_merge_of_an_earlier_release() {
    let (disk, stack) = discarded_over_a_snapshot();
    stack.put(8..16, 2);
    stack.delete(&named("a")).unwrap();
    drop(stack);
    without_twin(&disk, |stack| _ = stack.merge_step(&|| true).unwrap());
    assert_eq!(disk.stack().numbers(8..16), [2; 8]);
    assert!(crate::DamageNotes::read(&disk.dir).is_empty());
}

const RUBBISH: &[u8] = &[0x5a; 200];

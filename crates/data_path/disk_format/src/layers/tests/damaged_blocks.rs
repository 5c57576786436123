//! Blocks of layers that fail their sums.

use std::fs::File;
use std::os::unix::fs::FileExt;

use super::*;
use crate::{ScrubFile, checksum, replace_view_record};
use model::{Incarnation, LostRange, Member, MemberState, View};

/// A disk with the number 1 in its first 32 sectors and in its second chunk, a snapshot, and then 2 in the same places.
fn written_over_a_snapshot() -> (Disk, Stack) {
    let disk = Disk::in_memory();
    let stack = disk.stack();
    for number in [1, 2] {
        stack.put(0..32, number);
        stack.put(CHUNK..CHUNK + 8, number);
        if number == 1 {
            stack.snap("a");
        }
    }
    (disk, stack)
}

/// Damages the second block of a file.
fn damage(disk: &Disk, file: &str) {
    let file = File::options().write(true).open(disk.dir.join(file)).unwrap();
    file.write_all_at(b"rot", BLOCK_BYTES + 100).unwrap();
}

fn lost_blocks(disk: &Disk) -> Vec<LostRange> {
    Inspection::open(&disk.dir).unwrap().find_lost(0..CHUNK_BYTES).unwrap()
}

/// The lost blocks that the status shows.
fn listed(disk: &Disk) -> Vec<LostRange> {
    ScrubFile::read(&disk.dir).unwrap_or_default().lost.iter().collect()
}

/// Makes the disk a copy, whose view lists these blocks as lost and has another copy in the state `other`.
fn record_view(disk: &Disk, lost: &[LostRange], other: MemberState) {
    let mut view = View::example([Member::example("a", IN_SYNC), Member::example("b", other)]);
    lost.iter().for_each(|&range| view.upkeep.lost.add(range));
    replace_view_record(&disk.dir, &checksum::render(&serde_json::json!({ "view": view }))).unwrap();
}

fn assert_merge_waits(disk: &Disk, stack: &Stack) {
    assert!((0..20).all(|_| stack.merge_step(&|| false).unwrap().is_some()), "the merge has ended");
    assert!(stack.read(BLOCK_BYTES, Scratch::default().bytes(BLOCK_BYTES as usize)).is_err());
    assert!(ScrubFile::read(&disk.dir).unwrap().merge_obstacle.is_some());
}

fn assert_merge_ends(stack: &Stack) {
    assert!((0..20).any(|_| stack.merge_step(&|| false).unwrap().is_none()), "the merge waits");
}

#[test]
fn damage_below_newer_data_fails_only_the_snapshot() {
    let (disk, stack) = written_over_a_snapshot();
    damage(&disk, "data");
    assert_eq!(stack.numbers(0..32), vec![2; 32]);
    assert_eq!(lost_blocks(&disk), [LostRange { layer: Layer::LOWEST, offset: BLOCK_BYTES, len: BLOCK_BYTES }]);
    stack.delete(&named("a")).unwrap();
    stack.merge_all();
    assert_eq!((stack.numbers(0..32), lost_blocks(&disk)), (vec![2; 32], vec![]));
}

#[test]
fn merge_ends_and_keeps_a_lost_block_lost_until_it_is_written() {
    let (disk, stack) = written_over_a_snapshot();
    damage(&disk, "layers/1");
    assert_eq!(Inspection::first_lost(&disk.dir, 0..CHUNK_BYTES), Some(BLOCK_BYTES));
    stack.delete(&named("a")).unwrap();
    assert_merge_ends(&stack);
    drop(stack);

    let stack = disk.stack();
    assert_eq!((lost_blocks(&disk), listed(&disk)), (vec![SECOND_BLOCK], vec![SECOND_BLOCK]));
    assert_eq!((stack.numbers(0..8), stack.numbers(16..32)), (vec![2; 8], vec![2; 16]));
    assert!(std::fs::read(disk.dir.join("overwritten")).unwrap().windows(3).any(|bytes| bytes == b"rot"));
    stack.put(8..16, 3);
    assert_eq!(stack.numbers(8..16), [3; 8]);
}

#[test]
fn lost_block_that_a_later_layer_covers_is_gone_after_the_merges() {
    let (disk, stack) = written_over_a_snapshot();
    stack.snap("b");
    stack.put(8..16, 3);
    damage(&disk, "layers/1");
    stack.delete(&named("a")).unwrap();
    assert_merge_ends(&stack);
    assert_eq!(listed(&disk), [SECOND_BLOCK]);
    stack.delete(&named("b")).unwrap();
    assert_merge_ends(&stack);
    assert_eq!((stack.numbers(8..16), lost_blocks(&disk), listed(&disk)), (vec![3; 8], vec![], vec![]));
}

#[test]
fn merge_of_a_copy_carries_a_block_only_when_no_other_copy_can_have_it() {
    let (disk, stack) = written_over_a_snapshot();
    damage(&disk, "layers/1");
    stack.delete(&named("a")).unwrap();
    record_view(&disk, &[SECOND_BLOCK], MemberState::Behind);
    assert_merge_waits(&disk, &stack);
    let good = block_io::sums::sum_of(sectors_of(&[2; 8], &mut Scratch::default()));
    assert_eq!(stack.kept_sum(Layer::LOWEST, BLOCK_BYTES), Some(good), "the absent copy cannot prove its block");
    record_view(&disk, &[SECOND_BLOCK], IN_SYNC);
    assert_merge_ends(&stack);
    assert_eq!(lost_blocks(&disk), [SECOND_BLOCK]);
    assert_eq!(ScrubFile::read(&disk.dir).unwrap().merge_obstacle, None);
}

#[test]
fn stray_write_above_data_does_not_pass_for_a_hole_of_the_merged_layer() {
    let disk = Disk::in_memory();
    let stack = disk.stack();
    stack.put(0..32, 1);
    stack.snap("a");
    stack.put(0..8, 2);
    let upper = File::options().write(true).open(disk.dir.join("layers/1")).unwrap();
    upper.write_all_at(&[7; BLOCK_BYTES as usize], BLOCK_BYTES).unwrap();
    assert_eq!(stack.kept_sum(Layer(1), BLOCK_BYTES), Some(0));
    stack.delete(&named("a")).unwrap();
    assert_eq!(stack.kept_sum(Layer::LOWEST, BLOCK_BYTES), None, "a copy that lacks the block would heal it");
}

#[test]
fn merge_of_a_copy_waits_at_a_damaged_block_until_the_block_is_repaired() {
    let (disk, stack) = written_over_a_snapshot();
    damage(&disk, "layers/1");
    stack.delete(&named("a")).unwrap();
    record_view(&disk, &[], IN_SYNC);
    assert_merge_waits(&disk, &stack);

    stack.write_layer(Layer::LOWEST, BLOCK_BYTES, sectors_of(&[2; 8], &mut Scratch::default())).unwrap();
    stack.merge_all();
    assert_eq!((stack.numbers(0..32), stack.numbers(CHUNK..CHUNK + 8)), (vec![2; 32], vec![2; 8]));
}

#[test]
fn repair_replaces_a_block_whose_sectors_are_of_several_kinds() {
    let (disk, stack) = written_over_a_snapshot();
    damage(&disk, "layers/1");
    let top = stack.list().snapshots()[0].layer;
    let numbers = [5, 5, 0, 0, HIDES, HIDES, 5, 0];
    stack.write_layer(top, BLOCK_BYTES, sectors_of(&numbers, &mut Scratch::default())).unwrap();
    assert_eq!((stack.numbers(8..16), lost_blocks(&disk)), (vec![5, 5, 1, 1, 0, 0, 5, 1], vec![]));
}

const SECOND_BLOCK: LostRange = LostRange { layer: Layer::LOWEST, offset: BLOCK_BYTES, len: BLOCK_BYTES };
const IN_SYNC: MemberState = MemberState::InSync(Incarnation(Uuid::from_u128(1)));

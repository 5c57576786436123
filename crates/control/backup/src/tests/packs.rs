//! What backups of changed blocks cost, and that they restore whatever a disk and its target go through.

use std::ops::Range;

use fastrand::Rng;

use super::blocks::{BlockDisk, Telling};
use super::earlier::turn_into_pieces;
use super::*;
use crate::PART_BYTES;
use crate::pack::BLOCK;

const PART_BLOCKS: u64 = PART_BYTES / BLOCK as u64;
const MIB_BLOCKS: u64 = PIECE_BYTES / BLOCK as u64;

/// A disk of one part, with so many MiB of data at its start.
fn disk_with(mebibytes: u64) -> BlockDisk {
    let mut disk = BlockDisk::new(PART_BYTES);
    disk.write(0..mebibytes * MIB_BLOCKS);
    disk
}

#[test]
fn one_changed_block_of_twenty_parts_costs_a_pack_and_two_maps() {
    let target = Memory::default();
    let mut disk = BlockDisk::new(20 * PART_BYTES);
    (0..20).for_each(|part| disk.write(part * PART_BLOCKS..part * PART_BLOCKS + 300));
    disk.back_up(&target);
    disk.write(7 * PART_BLOCKS + 5..7 * PART_BLOCKS + 6);
    target.requests.store(0, Ordering::Relaxed);

    let created = disk.back_up(&target);

    assert!(target.requests.load(Ordering::Relaxed) < 40);
    assert_eq!(created.read_bytes, 4096);
    assert!(created.manifest.contents.added_bytes < 2 * 4096);
    assert_eq!(target.names_with(&format!("/pieces/{}/", created.manifest.id)).len(), 3 + 1);
    disk.compare(&target, created.manifest.id).unwrap();
}

#[test]
fn upgrade_stores_only_the_changed_blocks_of_old_pieces() {
    let target = Memory::default();
    let mut disk = disk_with(3);
    let old = disk.back_up(&target).manifest.id;
    turn_into_pieces(&target, old).unwrap();
    prune(&target, "all").unwrap();
    let before = disk.clone();
    for tells in [Telling::Blocks, Telling::Nothing] {
        disk.tells = tells;
        assert_eq!(disk.back_up(&target).manifest.contents.added_bytes, 0);
    }

    disk.tells = Telling::Blocks;
    disk.write(300..301);
    let created = disk.back_up(&target);

    assert!(created.manifest.contents.added_bytes < 2 * 4096);
    disk.compare(&target, created.manifest.id).unwrap();
    before.compare(&target, old).unwrap();
}

#[test]
fn lost_map_costs_nothing_and_the_next_backup_mends_it() {
    for twin in 0..2 {
        let target = Memory::default();
        let mut disk = disk_with(2);
        let first = disk.back_up(&target).manifest.id;
        let maps = target.names_with(".map");
        target.delete(&maps[twin]).unwrap();
        disk.compare(&target, first).unwrap();
        assert!(prune(&target, "all").unwrap().has_whole(first));

        let created = disk.back_up(&target);

        assert_eq!((created.read_bytes, created.mended_pieces), (0, 1));
        assert_eq!(target.names_with(".map"), maps);
    }
}

#[test]
fn loss_of_both_maps_loses_only_their_part_and_the_next_backup_is_whole() {
    let target = Memory::default();
    let mut disk = BlockDisk::new(2 * PART_BYTES);
    disk.write(PART_BLOCKS - 300..PART_BLOCKS + 300);
    let first = disk.back_up(&target).manifest.id;
    target.pieces_of(first).unwrap()[..2].iter().for_each(|map| target.delete(map).unwrap());
    assert!(!prune(&target, "all").unwrap().has_whole(first));
    let mut restored = Discarding::default();
    let lost = target.archive().open(first).unwrap().read(0, OnDamage::Skip, &mut restored, &mut Unwatched).unwrap();
    assert_eq!((lost.bytes(), restored.pieces), (PART_BYTES, 2));

    let second = disk.back_up(&target).manifest.id;

    [first, second].into_iter().for_each(|id| disk.compare(&target, id).unwrap());
}

#[test]
fn lost_pack_with_overwritten_blocks_is_replaced_from_the_disk() {
    let target = Memory::default();
    let mut disk = disk_with(1);
    disk.back_up(&target);
    let pack = target.names_with(".pack").remove(0);
    disk.write(3..9);
    let second = disk.back_up(&target).manifest.id;
    target.delete(&pack).unwrap();
    let lost =
        target.archive().open(second).unwrap().read(0, OnDamage::Skip, &mut Discarding::default(), &mut Unwatched);
    assert_eq!(lost.unwrap().0, [0..3 * 4096, 9 * 4096..PIECE_BYTES]);

    let third = disk.back_up(&target);

    assert_eq!(third.mended_pieces, 1);
    disk.compare(&target, third.manifest.id).unwrap();
}

#[test]
fn emptied_pack_brings_neither_the_rot_nor_the_losses_of_the_disk_into_the_backup() {
    let target = Memory::default();
    let mut disk = disk_with(1);
    disk.back_up(&target);
    let pack = target.names_with(".pack").remove(0);
    disk.write(2..MIB_BLOCKS);
    let sound = disk.clone();
    disk.lost.insert(0);
    disk.rot(1);

    let created = disk.back_up(&target);

    assert!(created.manifest.contents.lost.is_empty());
    assert!(!target.pieces_of(created.manifest.id).unwrap().contains(&pack));
    sound.compare(&target, created.manifest.id).unwrap();
}

#[test]
fn pack_that_turns_out_damaged_when_it_is_emptied_is_replaced_from_the_disk() {
    let target = Memory::default();
    let mut disk = disk_with(1);
    disk.back_up(&target);
    target.flip_bit(&target.names_with(".pack")[0]);
    disk.write(2..MIB_BLOCKS);
    let second = disk.back_up(&target);
    assert_eq!(second.mended_pieces, 1);
    disk.compare(&target, second.manifest.id).unwrap();
}

#[test]
fn damaged_pack_whose_blocks_are_all_in_use_is_mended_when_it_is_emptied() {
    let target = Memory::default();
    let mut disk = disk_with(1);
    let first = disk.clone();
    let first_id = disk.back_up(&target).manifest.id;
    target.flip_bit(&target.names_with(".pack")[0]);
    let mending = (MIB_BLOCKS..MIB_BLOCKS + 40).find_map(|block| {
        disk.write(block..block + 1);
        Some(disk.back_up(&target)).filter(|created| created.mended_pieces == 1)
    });
    disk.compare(&target, mending.unwrap().manifest.id).unwrap();
    first.compare(&target, first_id).unwrap();
}

#[test]
fn pack_that_cannot_be_read_when_it_is_to_be_emptied_stays() {
    let target = Memory::default();
    let mut disk = disk_with(1);
    disk.back_up(&target);
    target.unreadable.lock().unwrap().extend(target.names_with(".pack"));
    disk.write(2..MIB_BLOCKS);
    let sound = disk.clone();
    disk.rot(1);
    disk.back_up(&target);
    target.unreadable.lock().unwrap().clear();
    sound.compare(&target, disk.back_up(&target).manifest.id).unwrap();
}

#[test]
fn rot_that_has_replaced_a_lost_pack_leaves_with_the_next_comparison() {
    let target = Memory::default();
    let mut repaired = disk_with(1);
    repaired.back_up(&target);
    target.delete(&target.names_with(".pack")[0]).unwrap();
    let mut rotten = repaired.clone();
    rotten.rot(1);
    rotten.back_up(&target);

    repaired.tells = Telling::Nothing;
    let id = repaired.back_up(&target).manifest.id;

    repaired.compare(&target, id).unwrap();
}

#[test]
fn interrupted_first_backup_finds_its_packs_again() {
    let target = Memory::default();
    let mut disk = disk_with(24);
    let first = disk.back_up(&target).manifest.id;
    target.delete(&target.archive().manifest_name(first)).unwrap();
    disk.write(0..1);
    let added_bytes = disk.back_up(&target).manifest.contents.added_bytes;
    assert_eq!(added_bytes / PIECE_BYTES, 8);
}

#[test]
fn restore_of_packs_that_outgrow_the_memory_is_whole() {
    let target = Memory::default();
    let mut disk = BlockDisk::new(PART_BYTES);
    let mut last = None;
    for stripe in 0..10 {
        (0..1000).for_each(|row| disk.write(row * 20 + stripe * 2..row * 20 + stripe * 2 + 2));
        last = Some(disk.back_up(&target).manifest.id);
    }
    disk.compare(&target, last.unwrap()).unwrap();
}

#[test]
fn restore_after_many_scattered_backups_fetches_less_than_twice_the_data() {
    let target = Memory::default();
    let mut random = Rng::with_seed(1);
    let mut disk = disk_with(16);
    disk.back_up(&target);
    for _ in 0..seeds::count("BACKUPS", 1000) {
        for _ in 0..100 {
            let block = random.u64(..16 * MIB_BLOCKS);
            disk.write(block..block + 1);
        }
        let id = disk.back_up(&target).manifest.id;
        prune(&target, "last=1").unwrap();
        let blobs = target.pieces_of(id).unwrap();
        let stored_bytes: usize = blobs.iter().map(|blob| target.length(blob)).sum();
        assert!((stored_bytes as u64) < 2 * disk.data_bytes() && blobs.len() < 50, "{stored_bytes} in {}", blobs.len());
    }
    disk.compare(&target, target.finished()[0]).unwrap();
}

#[test]
fn backups_of_any_changes_restore_in_both_formats() {
    for seed in seeds(SEEDS) {
        println!("seed {seed}");
        run_backups(&mut Rng::with_seed(seed));
    }
}

fn run_backups(random: &mut Rng) {
    let target = Memory::default();
    let mut disk = BlockDisk::new(PART_BYTES + 3 * PIECE_BYTES + 512);
    let mut made: Vec<(BackupId, BlockDisk)> = Vec::new();
    for _ in 0..BACKUPS {
        (0..random.usize(..5)).for_each(|_| change(&mut disk, random));
        disk.tells = random.choice([Telling::Blocks, Telling::Blocks, Telling::Pieces, Telling::Nothing]).unwrap();
        let id = disk.back_up(&target).manifest.id;
        disk.compare(&target, id).unwrap();
        made.push((id, disk.clone()));
        let packs = target.pieces_of(id).unwrap().into_iter().filter(|blob| blob.ends_with(".pack"));
        let has_pieces = target.pieces_of(id).unwrap().iter().any(|blob| !blob.contains('.'));
        let packed_bytes: usize = packs.map(|pack| target.length(&pack)).sum();
        assert!(has_pieces || packed_bytes as u64 <= 2 * disk.data_bytes());
        match random.usize(..8) {
            0 => turn_into_pieces(&target, id).unwrap(),
            1 | 2 => target.pieces_of(id).unwrap().iter().filter(|_| random.usize(..3) == 0).for_each(|blob| {
                target.delete(blob).unwrap();
            }),
            _ => {}
        }
        let reviewed = prune(&target, "last=2").unwrap();
        made.retain(|(id, _)| !reviewed.deleted.contains(id));
        let (id, content) = random.choice(&made).unwrap();
        let verdict = reviewed.kept.iter().find(|verdict| verdict.id == *id).unwrap();
        assert_eq!(content.compare(&target, *id).is_ok(), verdict.problem.is_none());
    }
}

fn change(disk: &mut BlockDisk, random: &mut Rng) {
    match random.usize(..12) {
        0 => disk.resize(PART_BYTES - PIECE_BYTES + 512 * random.u64(..12 * 2048)),
        1 => disk.resize(disk.snapshot.size_bytes + 512),
        2 => disk.discard(some_blocks(random, 3000)),
        3 => disk.discard(some_blocks(random, 9)),
        4 | 5 => disk.write(some_blocks(random, 3000)),
        _ => (0..random.usize(..60)).for_each(|_| disk.write(some_blocks(random, 4))),
    }
}

/// A range of blocks near the border of two parts.
fn some_blocks(random: &mut Rng, count_max: u64) -> Range<u64> {
    let first = PART_BLOCKS - 10 * MIB_BLOCKS + random.u64(..14 * MIB_BLOCKS);
    first..first + random.u64(1..=count_max)
}

/// Counts the pieces of a restore.
#[derive(Default)]
struct Discarding {
    pieces: usize,
}

impl Destination for Discarding {
    fn write(&mut self, pieces: Vec<Piece>) -> Result<(), BackupError> {
        self.pieces += pieces.len();
        Ok(())
    }

    fn reach(&mut self, _offset: u64) -> Result<(), BackupError> {
        Ok(())
    }
}

const SEEDS: u64 = 20;
const BACKUPS: usize = 25;

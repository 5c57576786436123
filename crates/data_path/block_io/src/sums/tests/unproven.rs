//! Tests of what kills, power cuts and wrong reads make of a block.

use super::*;

/// A filled file of a copy after a power cut. Block 2 has rotted, and block 5 has a write that its sum lacks.
fn after_power_cut(on_unproven: OnUnproven) -> Folder {
    let mut folder = Folder::filled();
    folder.on_unproven = on_unproven;
    folder.flip("data", block(2).start);
    let sums = fs::read(folder.path("sums")).unwrap();
    let mut held = folder.hold(EngineKind::Inline);
    held.write(block(5).start, &[77; BLOCK]).unwrap();
    folder.kill(held);
    folder.reboot();
    fs::write(folder.path("sums"), sums).unwrap();
    folder
}

#[test]
fn kill_hides_no_rot_and_doubts_no_write_that_has_ended() {
    for kind in KINDS {
        let folder = Folder::filled();
        folder.flip("data", block(2).start);
        folder.flip("data", block(20).start);
        for round in 0..2 {
            let mut held = folder.hold(kind);
            held.write(block(3).start, &[round; BLOCK]).unwrap();
            folder.kill(held);
        }
        assert_eq!(folder.unchecked_bytes(), 0, "{kind}");
        assert_eq!(folder.reader(kind).blocks_that_fail_with(DAMAGED), [2, 20], "{kind}");
        let mut held = folder.hold(kind);
        held.await_learning();
        assert_eq!(held.blocks_that_fail_with(DAMAGED), [2, 20], "{kind}");
        assert_eq!(folder.take_accepted(), [0u64; 0], "{kind}");
    }
}

#[test]
fn copy_refuses_unproven_blocks_until_they_are_proved_or_written() {
    for kind in KINDS {
        let folder = after_power_cut(OnUnproven::Refuse);
        assert_eq!(folder.reader(kind).blocks_that_fail_with(UNPROVEN), [2, 5], "{kind}");
        // A further kill changes nothing.
        let held = folder.hold(kind);
        held.await_learning();
        folder.kill(held);
        let mut held = folder.hold(kind);
        held.await_learning();
        assert_eq!(held.blocks_that_fail_with(UNPROVEN), [2, 5], "{kind}");
        assert_eq!(folder.unchecked_bytes(), ZONE_BYTES, "{kind}");
        folder.flip("data", block(7).start);
        assert_eq!(held.read(block(7)), Err(DAMAGED), "{kind}: the scan has seen the block match");

        let mut scratch = Scratch::default();
        let bytes = scratch.bytes(BLOCK);
        held.file().read_unproven(block(5).start, bytes).unwrap();
        assert_eq!(bytes, [77; BLOCK]);
        held.file().prove(block(5)).unwrap();
        held.write(block(2).start, &filling(block(2))).unwrap();
        assert_eq!(held.damaged_blocks(), [7], "{kind}");
        assert_eq!(folder.unchecked_bytes(), 0, "{kind}");
        assert_eq!(folder.take_accepted(), [0u64; 0], "{kind}");
    }
}

#[test]
fn write_to_a_part_of_an_unproven_block_proves_nothing() {
    let folder = after_power_cut(OnUnproven::Refuse);
    let mut held = folder.hold(EngineKind::Uring);
    assert!(!held.file().may_be_recent(block(2)));
    held.write(block(2).start + 512, &[9; 512]).unwrap();
    assert_eq!(held.read(block(2)), Err(UNPROVEN));
    assert!(held.file().may_be_recent(block(2)));
}

#[test]
fn file_without_copies_records_the_unproven_blocks_that_it_accepts() {
    let folder = after_power_cut(OnUnproven::Accept);
    let mut held = folder.hold(EngineKind::Uring);
    assert_eq!(held.read(block(5)), Ok(vec![77; BLOCK]));
    held.await_learning();
    assert_eq!(folder.take_accepted(), [2, 5]);
    assert_eq!(folder.unchecked_bytes(), 0);
}

#[test]
fn one_wrong_read_loses_no_block_in_a_write_or_a_read_of_a_sector() {
    for kind in KINDS {
        let folder = Folder::filled();
        let mut held = folder.hold(kind);
        let sector = block(3).start..block(3).start + 512;
        lock(&MISREADING).push(folder.path("data"));
        assert_eq!(held.read(sector.clone()), Ok(filling(sector.clone())), "{kind}");
        lock(&MISREADING).push(folder.path("data"));
        held.write(sector.start, &filling(sector)).unwrap();
        assert_eq!(held.read(0..LENGTH), Ok(filling(0..LENGTH)), "{kind}");
    }
}

#[test]
fn one_wrong_read_loses_no_block_while_sums_are_computed() {
    let folder = Folder::filled();
    folder.sum_files().format(LENGTH, Content::Unknown).unwrap();
    lock(&MISREADING).push(folder.path("data"));
    let mut held = folder.hold(EngineKind::Inline);
    held.await_learning();
    assert_eq!(held.read(0..LENGTH), Ok(filling(0..LENGTH)));
}

#[test]
fn no_damage_of_the_sums_or_the_table_fails_a_good_block_or_hides_rot() {
    let filled = Folder::filled();
    for name in ["sums", "zones"] {
        let good = fs::read(filled.path(name)).unwrap();
        let flipped = (0..good.len()).step_by(3).map(|index| {
            let mut bytes = good.clone();
            bytes[index] ^= 1 << (index % 8);
            bytes
        });
        let cut_short = good[..good.len() / 2].to_vec();
        for (case, bytes) in flipped.chain([cut_short]).enumerate() {
            let folder = Folder::in_dir(tempfile::tempdir_in("/dev/shm").unwrap());
            for file in ["data", "sums", "zones"] {
                fs::copy(filled.path(file), folder.path(file)).unwrap();
            }
            fs::write(folder.path(name), bytes).unwrap();
            folder.flip("data", block(1).start);
            let mut held = folder.hold(EngineKind::Inline);
            let failed = held.damaged_blocks();
            held.await_learning();
            assert!(failed == [1] || (failed.is_empty() && folder.take_accepted().contains(&1)), "{name}, case {case}");
        }
    }
}

#[test]
fn lost_block_stays_lost_through_a_power_cut_until_it_is_written() {
    let folder = Folder::new();
    let sums = fs::read(folder.path("sums")).unwrap();
    let mut held = folder.hold(EngineKind::Uring);
    held.write(block(4).start, &LOST_BLOCK).unwrap();
    folder.kill(held);
    folder.reboot();
    fs::write(folder.path("sums"), sums).unwrap();
    assert_eq!(folder.reader(EngineKind::Uring).blocks_that_fail_with(DAMAGED), [4]);
    let mut held = folder.hold(EngineKind::Uring);
    held.await_learning();
    assert_eq!(held.blocks_that_fail_with(DAMAGED), [4]);
    assert_eq!(held.file().kept_sum(block(4).start), None);
    held.write(block(4).start, &filling(block(4))).unwrap();
    assert_eq!(held.damaged_blocks(), [0u64; 0]);
}

#[test]
fn plain_text_is_lost_only_if_it_is_marked() {
    let folder = Folder::new();
    let file = BlockFile::open(&folder.path("data"), false, 512).unwrap();
    let rules = Rules { is_ciphertext: false, ..folder.rules() };
    file.hold_sums(folder.sum_files(), Holding { rules, ..folder.holding(Content::Zeros) }).unwrap();
    let mut held = Opened::new(file, EngineKind::Uring);
    held.write(block(4).start, &LOST_BLOCK).unwrap();
    assert_eq!(held.read(block(4)), Ok(LOST_BLOCK.to_vec()));
    held.file().mark_lost(block(4).start).unwrap();
    assert_eq!(held.read(block(4)), Err(DAMAGED));
}

#[test]
fn first_write_opens_the_zones_around_it() {
    let folder = Folder::filled();
    let mut held = folder.hold(EngineKind::Inline);
    let Checks::Held(sums) = &*held.file().checks() else { unreachable!() };
    sums.0.keeper.stop();
    held.write(0, &[7; BLOCK]).unwrap();
    assert!(matches!(folder.records()[1], table::Record::Open { .. }));
}

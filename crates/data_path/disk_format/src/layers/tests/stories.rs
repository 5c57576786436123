//! One rule in each test.

use std::fs;
use std::thread;

use rustix::fs::SeekFrom;

use super::*;
use crate::StoreError;
use model::{Layer, SNAPSHOTS_MAX};

fn layer(stack: &Stack, layer: u64, sectors: Range<u64>) -> Vec<u64> {
    numbers_by(sectors, |offset, bytes| stack.read_layer(Layer(layer), offset, bytes).unwrap())
}

#[test]
fn snapshot_copies_nothing_and_discards_take_no_space() {
    let disk = Disk::on_disk();
    let stack = disk.stack();
    stack.put(0..2 * CHUNK, 1);
    let before = disk.store.allocated_bytes().unwrap();
    stack.snap("a");
    stack.put(8..16, 2);
    stack.discard(16..2 * CHUNK - 1);
    assert!(disk.store.allocated_bytes().unwrap() <= before + 4 * BLOCK_BYTES);
    assert_eq!(stack.numbers(7..17), [1, 2, 2, 2, 2, 2, 2, 2, 2, 0]);
    assert_eq!(stack.numbers(2 * CHUNK - 2..2 * CHUNK), [0, 1]);
    assert_eq!(disk.snapshot("a", 0..2 * CHUNK), vec![1; 2 * CHUNK as usize]);
    let changed = usage(&disk.dir).unwrap();
    assert_eq!((changed.snapshots[0].changed_bytes, changed.merging_bytes), (2 * BLOCK_BYTES, None));

    stack.delete(&named("a")).unwrap();
    assert_eq!(usage(&disk.dir).unwrap(), LayerUsage { snapshots: vec![], merging_bytes: Some(2 * BLOCK_BYTES) });
    stack.merge_all();
    assert_eq!(disk.store.allocated_bytes().unwrap(), 3 * BLOCK_BYTES, "the discarded space is free");
}

#[test]
fn layers_read_the_same_before_and_after_a_merge() {
    let disk = Disk::in_memory();
    let stack = disk.stack();
    stack.put(0..32, 1);
    for (name, written, discarded) in [("a", 0..1, 1..2), ("b", 4..12, 16..24), ("c", 20..21, 8..16)] {
        stack.snap(name);
        stack.put(written, 2);
        stack.discard(discarded);
    }
    stack.delete(&named("a")).unwrap();
    stack.delete(&named("c")).unwrap();
    let read = || (layer(&stack, 0, 0..3), layer(&stack, 2, 3..25));
    let upper = [vec![0], vec![2; 4], vec![HIDES; 12], vec![2], vec![HIDES; 3], vec![0]].concat();
    assert_eq!(read(), (vec![2, 0, 1], upper.clone()));
    stack.merge_all();
    assert_eq!(read(), (vec![2, 0, 1], upper));
    for deleted in [1, 3, 4] {
        let error = stack.read_layer(Layer(deleted), 0, &mut []).unwrap_err();
        assert_eq!(error.raw_os_error(), Some(libc::EINVAL));
    }
}

#[test]
fn nothing_is_merged_into_a_deleted_file() {
    for (snapshot, files) in [("a", &["data"][..]), ("b", &["layers/1.marks", "layers/1.marks.twin"])] {
        let disk = Disk::on_disk();
        let stack = disk.stack();
        for name in ["a", "b"] {
            stack.snap(name);
            stack.put(0..8, 1);
        }
        stack.delete(&named(snapshot)).unwrap();
        files.iter().for_each(|file| std::fs::remove_file(disk.dir.join(file)).unwrap());
        let error = stack.merge_step(&|| false).unwrap_err();
        assert!(error.to_string().contains("were deleted or replaced"), "{error}");
        assert_eq!(stack.bytes_to_merge(), BLOCK_BYTES);
    }
}

#[test]
fn removal_from_a_layer_keeps_the_rest_of_a_marked_block() {
    let disk = Disk::in_memory();
    let stack = disk.stack();
    stack.put(0..24, 1);
    stack.snap("a");
    stack.discard(0..24);
    stack.put(1..2, 2);
    stack.remove_from_layer(Layer(1), 6 * SECTOR..18 * SECTOR).unwrap();
    assert_eq!(stack.numbers(0..24), [vec![0, 2, 0, 0, 0, 0], vec![1; 12], vec![0; 6]].concat());
}

#[test]
fn layer_that_was_copied_without_its_holes_still_works() {
    let disk = Disk::on_disk();
    let stack = disk.stack();
    stack.put(0..32, 1);
    stack.snap("a");
    stack.put(9..10, 2);
    stack.discard(16..24);
    let wanted = stack.numbers(0..40);
    drop(stack);
    for name in ["data", "layers/1", "layers/1.marks"] {
        fs::write(disk.dir.join(name), fs::read(disk.dir.join(name)).unwrap()).unwrap();
    }
    let stack = disk.stack();
    assert_eq!(stack.numbers(0..40), wanted);
    stack.delete(&named("a")).unwrap();
    stack.merge_all();
    assert_eq!(stack.numbers(0..40), wanted);
}

#[test]
fn holes_are_only_where_no_file_has_data() {
    let disk = Disk::in_memory();
    let stack = disk.stack();
    stack.put(8..16, 1);
    stack.put(24..32, 1);
    stack.snap("a");
    stack.put(16..24, 2);
    stack.put(64..72, 2);
    let seek = |place| stack.seek(place).map(|at| at / SECTOR).ok();
    assert_eq!((seek(SeekFrom::Data(0)), seek(SeekFrom::Hole(8 * SECTOR))), (Some(8), Some(32)));
    assert_eq!((seek(SeekFrom::Data(32 * SECTOR)), seek(SeekFrom::Data(72 * SECTOR))), (Some(64), None));
    stack.discard(2 * CHUNK..2 * CHUNK + 8);
    assert_eq!(disk.store.parts_with_data(CHUNK_BYTES, SIZE_BYTES).unwrap(), [0, 2], "marks count as data");
}

#[test]
fn missing_short_and_unlisted_files_are_named() {
    let Disk { store, dir, _parent } = Disk::in_memory();
    let old_record = fs::read(dir.join("volume.json")).unwrap();
    let stack = Stack::open(&store, false).unwrap();
    stack.snap("a");
    stack.put(0..1, 1);
    drop((stack, store));
    let error = || {
        once_free(|| match Store::open(&dir, LockMode::Shared) {
            Err(error @ StoreError::InUse { .. }) => Err(error),
            opened => Ok(opened.unwrap_err().to_string()),
        })
    };
    fs::remove_file(dir.join("layers/1.marks.twin")).unwrap();
    for name in ["layers/1", "layers/1.marks"] {
        let (path, away) = (dir.join(name), dir.join("away"));
        fs::rename(&path, &away).unwrap();
        assert!(error().contains(&format!("{name} does not exist")), "{}", error());
        fs::write(&path, [0; 16]).unwrap();
        assert!(error().contains(&format!("{name} is shorter")), "{}", error());
        fs::rename(&away, &path).unwrap();
    }
    fs::write(dir.join("volume.json"), old_record).unwrap();
    assert!(error().contains("layers/1 has a part of the volume"), "{}", error());
}

#[test]
fn snapshot_keeps_its_size_when_the_volume_grows() {
    let disk = Disk::in_memory();
    disk.stack().snap("a");
    disk.store.grow(5 * CHUNK_BYTES).unwrap();
    let stack = disk.stack();
    stack.put(4 * CHUNK..4 * CHUNK + 9, 1);
    stack.discard(4 * CHUNK..4 * CHUNK + 8);
    assert_eq!(stack.numbers(4 * CHUNK + 7..4 * CHUNK + 10), [0, 1, 0]);
    let files = SnapshotFiles::open(&disk.dir, &named("a")).unwrap();
    assert_eq!(files.read(SIZE_BYTES, Scratch::default().bytes(512)).unwrap_err().raw_os_error(), Some(libc::EINVAL));
}

#[test]
fn reader_does_not_take_a_later_snapshot_of_the_same_name_for_its_own() {
    let disk = Disk::in_memory();
    let stack = disk.stack();
    stack.snap("a");
    let files = SnapshotFiles::open(&disk.dir, &named("a")).unwrap();
    stack.put(0..1, 1);
    stack.delete(&named("a")).unwrap();
    stack.merge_all();
    stack.snap("a");
    assert_eq!(files.read(0, Scratch::default().bytes(512)).unwrap_err().raw_os_error(), Some(libc::ESTALE));
}

#[test]
fn volume_has_64_snapshots_and_is_deleted_with_them() {
    let Disk { store, dir, _parent } = Disk::in_memory();
    let stack = Stack::open(&store, false).unwrap();
    let name = |number: u64| format!("{number:063}");
    for number in 1..=SNAPSHOTS_MAX as u64 {
        stack.put(number..number + 1, number);
        stack.snap(&name(number));
    }
    assert!(matches!(stack.take(&named("more"), 1, SIZE_BYTES), Err(SnapshotError::TooMany)));
    let files = SnapshotFiles::open(&dir, &named(&name(40))).unwrap();
    assert_eq!(numbers_by(39..42, |offset, bytes| files.read(offset, bytes).unwrap()), [39, 40, 0]);
    drop((stack, store));
    once_free(|| crate::mark_deleted(&dir));
    assert!(once_free(|| crate::finish_deletion(&dir)), "the directory is gone");
    assert_eq!(files.read(0, Scratch::default().bytes(512)).unwrap_err().raw_os_error(), Some(libc::ESTALE));
}

#[test]
fn snapshot_that_a_copy_has_given_up_is_not_taken_back() {
    let disk = Disk::in_memory();
    let stack = disk.stack();
    stack.snap("a");
    stack.snap("b");
    let both = stack.list().snapshots();
    stack.delete(&named("a")).unwrap();
    assert!(matches!(stack.adopt(&both), Err(SnapshotError::GivenUp { .. })));
    stack.merge_all();
    assert!(matches!(stack.adopt(&both), Err(SnapshotError::GivenUp { .. })));
}

#[test]
fn merge_at_rest_ends_when_another_process_wants_the_lock() {
    let disk = Disk::in_memory();
    let stack = disk.stack();
    stack.snap("a");
    stack.delete(&named("a")).unwrap();
    drop(stack);
    thread::scope(|scope| {
        let other = scope.spawn(|| once_free(|| Store::open(&disk.dir, LockMode::Shared)));
        while !folder::is_lock_wanted(&disk.dir) {
            thread::yield_now();
        }
        assert!(!merge_at_rest(&disk.store, &|| false).unwrap());
        disk.store.unlock();
        other.join().unwrap();
    });
    once_free(|| disk.store.lock(LockMode::Exclusive));
    assert!(once_free(|| merge_at_rest(&disk.store, &|| false).unwrap().then_some(true).ok_or("not merged")));
}

#[test]
fn copy_that_keeps_a_dropped_origin_can_be_salvaged_at_any_point_of_its_resync() {
    let disk = Disk::clone_in_memory();
    let stack = disk.stack();
    let follow = |origin: Option<Origin>| {
        stack.follow(&model::View { origin: origin.map(Box::new), ..model::View::example([]) }).unwrap();
        stack.merge_all();
    };
    stack.put(0..24, 1);
    follow(Some(Origin { is_dropped: true, ..Origin::example(SIZE_BYTES) }));
    stack.write_layer(Layer::LOWEST, 0, sectors_of(&[2, 0], &mut Scratch::default())).unwrap();
    stack.remove_from_layer(Layer::LOWEST, 8 * SECTOR..16 * SECTOR).unwrap();
    let resynced = [vec![2, 0], vec![1; 6], vec![0; 8], vec![1; 8]].concat();
    assert_eq!(layer(&stack, 0, 0..24), resynced);

    follow(Some(Origin::example(SIZE_BYTES)));
    assert_eq!(stack.numbers(0..24), resynced, "the origin shows in none of these sectors");
    assert_eq!(layer(&stack, 1, 24..25), [0], "and in all others");
    follow(None);
    assert_eq!(stack.numbers(0..24), resynced);
}

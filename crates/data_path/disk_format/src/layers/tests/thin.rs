//! Extents and merges of a large stack that is nearly empty.

use std::thread;

use super::*;
use model::{ExtentKind, StoredExtent};

const GIB: u64 = 1 << 30;
const THIN_BYTES: u64 = 64 * GIB;

fn thin_disk() -> Disk {
    let parent = tempfile::tempdir_in("/dev/shm").unwrap();
    let dir = parent.path().join("disk");
    let superblock = Superblock::encrypted(Uuid::new_v4(), THIN_BYTES, SectorSize::Bytes512, [1; 32], [2; 32]);
    Disk { store: Store::create(&dir, &superblock.unwrap(), None).unwrap(), dir, _parent: parent }
}

fn sectors(offset: u64, bytes: u64) -> Range<u64> {
    offset / SECTOR..(offset + bytes) / SECTOR
}

fn all_extents(stack: &Stack) -> Vec<StoredExtent> {
    let mut extents = Vec::new();
    let mut at = 0;
    while at < THIN_BYTES {
        let list = stack.extents(at..THIN_BYTES).unwrap();
        extents.extend(list.extents);
        at = list.end;
    }
    extents
}

/// How many times this thread has called read(2) and its relatives.
fn read_calls() -> u64 {
    let counts = std::fs::read_to_string("/proc/thread-self/io").unwrap();
    counts.lines().find_map(|line| line.strip_prefix("syscr: ")).unwrap().parse().unwrap()
}

#[test]
fn extents_have_the_sectors_and_marks_of_all_layers() {
    let disk = thin_disk();
    let stack = disk.stack();
    stack.put(sectors(GIB, 512), 1);
    stack.take(&named("monday"), 1, THIN_BYTES).unwrap();
    stack.put(sectors(2 * GIB, 512), 2);
    stack.discard(sectors(3 * GIB, CHUNK_BYTES + 4096));
    let extent = |start, bytes, kind| StoredExtent { range: start..start + bytes, kind };
    let expected = [
        extent(GIB, 64 << 10, ExtentKind::Data),
        extent(2 * GIB, 64 << 10, ExtentKind::Data),
        extent(3 * GIB, CHUNK_BYTES, ExtentKind::Cleared(stack.list().top())),
        extent(3 * GIB + CHUNK_BYTES, CHUNK_BYTES, ExtentKind::Data),
    ];
    assert_eq!(all_extents(&stack), expected);

    // Copies merge at their own pace, and have to list the same before and after.
    stack.delete(&named("monday")).unwrap();
    assert_eq!(all_extents(&stack), expected[..2]);
    let before = read_calls();
    stack.merge_all();
    let calls = read_calls() - before;
    assert!(calls < THIN_BYTES / CHUNK_BYTES / 2, "the merge has read {calls} times");
    assert_eq!(all_extents(&stack), expected[..2]);
}

#[test]
fn merge_keeps_what_is_written_into_the_holes_that_it_passes_over() {
    let disk = thin_disk();
    let stack = disk.stack();
    stack.take(&named("monday"), 1, THIN_BYTES).unwrap();
    stack.delete(&named("monday")).unwrap();
    let written = sectors(5 * CHUNK_BYTES, 512);
    let merged_bytes = || {
        let now = stack.now();
        now.merge.merged_bytes(&now.files, now.files.top())
    };
    thread::scope(|scope| {
        // The merge stops here, after it has found the following chunks empty.
        let _held = stack.chunks.hold(2);
        scope.spawn(|| stack.merge_all());
        while merged_bytes() < 2 * CHUNK_BYTES {
            thread::yield_now();
        }
        stack.put(written.clone(), 7);
    });
    assert_eq!(stack.numbers(written), [7]);
}

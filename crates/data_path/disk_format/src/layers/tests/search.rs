//! The search for data in a snapshot.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use rustix::fs::SeekFrom;

use super::*;

const SECTORS: u64 = SIZE_BYTES / SECTOR;
const BLOCK: u64 = BLOCK_BYTES / SECTOR;

fn open(disk: &Disk, name: &str) -> SnapshotFiles {
    SnapshotFiles::open(&disk.dir, &named(name)).unwrap()
}

/// The first sector from `sector` on that the search reports as data, or [`SECTORS`].
fn next_data(files: &SnapshotFiles, sector: u64) -> u64 {
    let found = match files.seek(SeekFrom::Data(sector * SECTOR)) {
        Ok(offset) => offset / SECTOR,
        Err(error) if error.raw_os_error() == Some(libc::ENXIO) => return SECTORS,
        Err(error) => panic!("{error}"),
    };
    // A search on a busy host may have been broken off.
    if found == sector { found } else { next_data(files, found) }
}

/// Widens a range to whole blocks.
fn whole_blocks(sectors: Range<u64>) -> Range<u64> {
    sectors.start / BLOCK * BLOCK..sectors.end.next_multiple_of(BLOCK).min(SECTORS)
}

/// Searches from every sector of the areas. With `is_exact`, no whole block of zeros may count as data.
fn assert_search_fits(files: &SnapshotFiles, model: &Model, is_exact: bool, seed: u64) {
    for start in AREAS.into_iter().flatten() {
        let data = model.0.range(start..).next().map_or(SECTORS, |(sector, _)| *sector);
        let found = next_data(files, start);
        assert!((start..=data).contains(&found), "seed {seed}: from {start}, data is at {data}, not at {found}");
        if is_exact && found < SECTORS / BLOCK * BLOCK {
            assert_eq!(found, data, "seed {seed}: from {start}");
        }
    }
}

#[test]
fn search_finds_all_data_and_no_discarded_block() {
    for seed in seeds(24) {
        let mut random = Random::new(seed);
        let is_aligned = seed % 2 == 0;
        let disk = Disk::in_memory();
        let stack = disk.stack();
        let mut model = Model::default();
        let mut snapshots: Vec<(String, Model)> = Vec::new();
        for step in 1..=60 {
            let mut sectors = random.sectors();
            if is_aligned {
                sectors = whole_blocks(sectors);
            }
            match random.below(12) {
                0..=3 => {
                    stack.put(sectors.clone(), step);
                    model.put(sectors, step);
                }
                action @ 4..=7 => {
                    if action == 7 {
                        sectors.end = SECTORS.min(sectors.end + random.below(3) * CHUNK);
                    }
                    stack.discard(sectors.clone());
                    model.0.retain(|sector, _| !sectors.contains(sector));
                }
                8 | 9 => {
                    let name = format!("s{step}");
                    stack.snap(&name);
                    snapshots.push((name, model.clone()));
                }
                10 if !snapshots.is_empty() => {
                    let (name, _) = snapshots.remove(random.below(snapshots.len() as u64) as usize);
                    stack.delete(&named(&name)).unwrap();
                }
                _ => _ = stack.merge_step(&|| true).unwrap(),
            }
        }
        for (name, model) in &snapshots {
            assert_search_fits(&open(&disk, name), model, is_aligned, seed);
        }
    }
}

#[test]
fn search_beside_a_merge_misses_no_data() {
    for seed in seeds(4) {
        let mut random = Random::new(seed);
        let disk = Disk::in_memory();
        let stack = disk.stack();
        let mut model = Model::default();
        let names = ["a", "b", "c", "d", "e", "f", "kept"];
        for name in names {
            for _ in 0..4 {
                let discarded = whole_blocks(random.sectors());
                stack.discard(discarded.clone());
                model.0.retain(|sector, _| !discarded.contains(sector));
                let written = random.sectors();
                stack.put(written.clone(), 1);
                model.put(written, 1);
            }
            stack.snap(name);
        }
        let files = open(&disk, "kept");
        let is_merged = AtomicBool::new(false);
        thread::scope(|scope| {
            scope.spawn(|| {
                while !is_merged.load(Ordering::Relaxed) {
                    assert_search_fits(&files, &model, false, seed);
                }
            });
            for name in names[..6].iter().rev() {
                stack.delete(&named(name)).unwrap();
                stack.merge_all();
            }
            is_merged.store(true, Ordering::Relaxed);
        });
    }
}

#[test]
fn discards_that_meet_within_a_block_leave_no_data() {
    let disk = Disk::on_disk();
    let stack = disk.stack();
    stack.put(0..64, 1);
    stack.snap("a");
    stack.discard(0..11);
    stack.discard(11..43);
    stack.snap("b");
    assert_eq!(next_data(&open(&disk, "b"), 0), 40, "the block that still has sectors of the lower file");
}

#[test]
fn block_with_a_damaged_mark_counts_as_data() {
    let disk = Disk::in_memory();
    let stack = disk.stack();
    stack.put(8..16, 1);
    stack.snap("a");
    stack.discard(8..16);
    stack.snap("b");
    assert_eq!(next_data(&open(&disk, "b"), 0), SECTORS);
    for name in ["layers/1.marks", "layers/1.marks.twin"] {
        File::options().write(true).open(disk.dir.join(name)).unwrap().write_all_at(&[0xff; 8], 0).unwrap();
    }
    assert_eq!(next_data(&open(&disk, "b"), 0), 8);
}

//! Tests of a file with sums, on each engine. Zones have 16 blocks here.

pub(super) mod crashes;
mod unproven;

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::{Duration, Instant};

use rustix::fs::FallocateFlags;

use super::*;
use crate::{Engine, EngineKind, Engines, ZeroMethod};
use process::locks::lock;

const BLOCK: usize = BLOCK_BYTES as usize;
/// Three zones and a half. The last block is short.
const LENGTH: u64 = 3 * ZONE_BYTES + 8 * BLOCK_BYTES + 1024;
const KINDS: [EngineKind; 3] = [EngineKind::Uring, EngineKind::Threads, EngineKind::Inline];

/// A folder with a file and its sums.
struct Folder {
    dir: tempfile::TempDir,
    on_unproven: OnUnproven,
    /// The blocks that holders have recorded as accepted.
    accepted: Arc<Mutex<Vec<u64>>>,
}

/// The files whose next read returns zeros.
static MISREADING: Mutex<Vec<PathBuf>> = Mutex::new(Vec::new());

/// Fills `bytes` with zeros in place of a read, if a test has asked for that.
pub(super) fn misreads(file: &BlockFile, bytes: &mut [u8]) -> bool {
    let mut files = lock(&MISREADING);
    let Some(index) = files.iter().position(|path| path == file.path()) else { return false };
    files.remove(index);
    bytes.fill(0);
    true
}

/// A file with an engine.
struct Opened {
    engine: Box<dyn Engine>,
    engines: Engines,
}

impl Folder {
    fn new() -> Folder {
        Folder::in_dir(tempfile::tempdir().unwrap())
    }

    fn in_dir(dir: tempfile::TempDir) -> Folder {
        let folder = Folder { dir, on_unproven: OnUnproven::Accept, accepted: Arc::default() };
        folder.open_file("data").set_len(LENGTH).unwrap();
        folder.sum_files().format(LENGTH, Content::Zeros).unwrap();
        folder
    }

    /// A file in which block *n* is filled with the byte *n* + 1, and whose zones are closed.
    fn filled() -> Folder {
        let folder = Folder::new();
        folder.hold(EngineKind::Inline).write(0, &filling(0..LENGTH)).unwrap();
        folder
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn open_file(&self, name: &str) -> File {
        File::options().read(true).write(true).create(true).truncate(false).open(self.path(name)).unwrap()
    }

    fn sum_files(&self) -> SumFiles {
        SumFiles { map: self.open_file("sums"), table: self.open_file("zones"), flight_log: self.path("flight") }
    }

    fn rules(&self) -> Rules {
        Rules { is_ciphertext: true, on_unproven: self.on_unproven }
    }

    fn holding(&self, growth: Content) -> Holding {
        let accepted = self.accepted.clone();
        let record_accepted =
            Box::new(move |ranges: &[Range<u64>]| lock(&accepted).extend(ranges.iter().flat_map(blocks_of)));
        Holding { length_bytes: length_of(&self.path("data")), growth, rules: self.rules(), record_accepted }
    }

    fn take_accepted(&self) -> Vec<u64> {
        let mut accepted = std::mem::take(&mut *lock(&self.accepted));
        accepted.sort_unstable();
        accepted
    }

    /// Ends a holder as a kill does: no zone is closed, and the flight log stays.
    fn kill(&self, held: Opened) {
        if let Checks::Held(sums) = &*held.file().checks() {
            sums.0.keeper.stop();
        }
        let has_log = fs::hard_link(self.path("flight"), self.path("kept")).is_ok();
        held.file().drop_sums();
        drop(held);
        if has_log {
            fs::rename(self.path("kept"), self.path("flight")).unwrap();
        }
    }

    /// Keeps the content of the flight log and drops its seal, as a reboot does.
    fn reboot(&self) {
        if fs::copy(self.path("flight"), self.path("kept")).is_ok() {
            fs::rename(self.path("kept"), self.path("flight")).unwrap();
        }
    }

    fn hold(&self, kind: EngineKind) -> Opened {
        self.hold_grown(kind, Content::Unknown)
    }

    fn hold_grown(&self, kind: EngineKind, growth: Content) -> Opened {
        let file = BlockFile::open(&self.path("data"), false, 512).unwrap();
        file.hold_sums(self.sum_files(), self.holding(growth)).unwrap();
        Opened::new(file, kind)
    }

    fn reader(&self, kind: EngineKind) -> Opened {
        let file = BlockFile::open(&self.path("data"), true, 512).unwrap();
        file.read_sums(self.sum_files(), self.rules()).unwrap();
        Opened::new(file, kind)
    }

    fn flip(&self, name: &str, offset: u64) {
        let file = self.open_file(name);
        let mut byte = [0];
        file.read_exact_at(&mut byte, offset).unwrap();
        file.write_all_at(&[byte[0] ^ 4], offset).unwrap();
        file.sync_all().unwrap();
    }

    fn unchecked_bytes(&self) -> u64 {
        unchecked_bytes(self.open_file("zones"), &self.path("flight"), length_of(&self.path("data"))).unwrap()
    }

    fn records(&self) -> Vec<table::Record> {
        ZoneTable::new(self.open_file("zones")).records(LENGTH.div_ceil(ZONE_BYTES)).unwrap()
    }
}

impl Opened {
    fn new(file: BlockFile, kind: EngineKind) -> Opened {
        let kind = if kind == EngineKind::Uring && crate::uring::probe().is_err() { EngineKind::Threads } else { kind };
        let engines = Engines::new(kind, Arc::new(file)).unwrap();
        Opened { engine: engines.engine(32).unwrap(), engines }
    }

    fn file(&self) -> &BlockFile {
        self.engines.file()
    }

    fn run(&mut self, operation: Operation, memory: &mut [u8]) -> Result<(), Errno> {
        let segment = [Segment::new(memory.as_mut_ptr(), memory.len())];
        // SAFETY: the memory is borrowed until the completion has come.
        unsafe { self.engine.submit(operation, if memory.is_empty() { &[] } else { &segment }, 0) };
        let mut completions = Vec::new();
        loop {
            self.engine.drive(&mut completions).unwrap();
            match completions.pop() {
                Some(completion) => return completion.result,
                None => self.engine.wait(&[]).unwrap(),
            }
        }
    }

    fn read(&mut self, range: Range<u64>) -> Result<Vec<u8>, Errno> {
        let mut scratch = Scratch::default();
        let memory = scratch.bytes((range.end - range.start) as usize);
        self.run(Operation::Read { offset: range.start }, memory).map(|()| memory.to_vec())
    }

    fn write(&mut self, offset: u64, bytes: &[u8]) -> Result<(), Errno> {
        let mut scratch = Scratch::default();
        let memory = scratch.bytes(bytes.len());
        memory.copy_from_slice(bytes);
        self.run(Operation::Write { offset, durable: false }, memory)
    }

    fn punch(&mut self, range: Range<u64>) -> Result<(), Errno> {
        let len = range.end - range.start;
        self.run(Operation::Zero { offset: range.start, len, method: ZeroMethod::PunchHole }, &mut [])
    }

    fn damaged_blocks(&mut self) -> Vec<u64> {
        let blocks = blocks_of(&(0..LENGTH));
        blocks.filter(|&number| self.read(block(number)).is_err()).collect()
    }

    fn blocks_that_fail_with(&mut self, error: Errno) -> Vec<u64> {
        let blocks = blocks_of(&(0..LENGTH));
        blocks.filter(|&number| self.read(block(number)).err() == Some(error)).collect()
    }

    fn await_learning(&self) {
        until(|| !self.file().is_learning());
    }
}

fn block(number: u64) -> Range<u64> {
    bytes_of(&(number..number + 1), LENGTH)
}

fn filling(range: Range<u64>) -> Vec<u8> {
    range.map(|offset| (offset / BLOCK_BYTES + 1) as u8).collect()
}

fn length_of(path: &Path) -> u64 {
    fs::metadata(path).unwrap().len()
}

fn until(is_so: impl Fn() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(60);
    while !is_so() {
        assert!(Instant::now() < deadline, "the wait has not ended");
        std::thread::sleep(Duration::from_millis(2));
    }
}

#[test]
fn flipped_bit_fails_its_block_alone_until_the_block_is_written() {
    let last = LENGTH / BLOCK_BYTES;
    for kind in KINDS {
        let folder = Folder::filled();
        folder.flip("data", block(17).start + 700);
        folder.flip("data", LENGTH - 1);
        assert_eq!(folder.reader(kind).damaged_blocks(), [17, last], "{kind}");
        let mut held = folder.hold(kind);
        assert_eq!(held.damaged_blocks(), [17, last], "{kind}");
        assert_eq!(held.read(0..LENGTH), Err(DAMAGED));
        assert_eq!(held.read(block(17).start..block(17).start + 512), Err(DAMAGED), "a good sector of the block");
        held.write(block(18).start, &filling(block(18))).unwrap();
        assert_eq!(held.damaged_blocks(), [17, last], "{kind}: an open zone is checked, too");
        assert_eq!(folder.reader(kind).damaged_blocks(), [17, last], "{kind}");
        held.write(block(17).start, &filling(block(17))).unwrap();
        held.write(block(last).start, &filling(block(last))).unwrap();
        assert_eq!(held.read(0..LENGTH), Ok(filling(0..LENGTH)), "{kind}");
    }
}

#[test]
fn damaged_block_is_good_again_when_each_sector_was_written() {
    for kind in KINDS {
        let folder = Folder::filled();
        folder.flip("data", block(3).end - 1);
        let mut held = folder.hold(kind);
        let old_sum = Some(sum_of(&filling(block(3))));
        for sector in 0..8 {
            assert_eq!(held.file().kept_sum(block(3).start) == old_sum, sector == 0, "{kind}");
            assert_eq!(held.damaged_blocks(), [3], "{kind}: before sector {sector}");
            held.write(block(3).start + sector * 512, &[9; 512]).unwrap();
        }
        assert_eq!(held.read(block(3)), Ok(vec![9; BLOCK]), "{kind}");
    }
}

#[test]
fn damage_that_was_found_outlives_a_crash_until_the_block_is_written() {
    for kind in KINDS {
        let folder = Folder::filled();
        folder.flip("data", block(3).start);
        folder.flip("data", block(4).start);
        let mut held = folder.hold(kind);
        assert_eq!(held.damaged_blocks(), [3, 4], "{kind}");
        let mut flipped = filling(block(4));
        folder.open_file("data").read_exact_at(&mut flipped, block(4).start).unwrap();
        held.write(block(4).start, &flipped).unwrap();
        // Its zone stays open.
        held.file().note_failed_sync();
        drop(held);

        assert_eq!(folder.reader(kind).damaged_blocks(), [3], "{kind}");
        let mut held = folder.hold(kind);
        assert_eq!(held.damaged_blocks(), [3], "{kind}");
        held.await_learning();
        assert_eq!(held.damaged_blocks(), [3], "{kind}");
        assert_eq!(held.file().kept_sum(block(3).start), Some(sum_of(&filling(block(3)))), "{kind}");
    }
}

#[test]
fn block_that_was_lost_to_a_hole_is_damaged_and_counts_as_data() {
    let folder = Folder::new();
    folder.hold(EngineKind::Inline).write(block(20).start, &[1; 2 * BLOCK]).unwrap();
    let punch = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
    rustix::fs::fallocate(folder.open_file("data"), punch, 0, LENGTH).unwrap();
    for mut opened in [folder.reader(EngineKind::Uring), folder.hold(EngineKind::Uring)] {
        assert_eq!(opened.damaged_blocks(), [20, 21]);
        assert_eq!(opened.file().seek(SeekFrom::Data(0)), Ok(block(20).start));
        assert_eq!(opened.file().seek(SeekFrom::Hole(block(20).start)), Ok(block(22).start));
        assert_eq!(opened.file().next_data(block(22).start..LENGTH), Ok(None));
    }
}

#[test]
fn stray_write_into_a_hole_is_damage() {
    let folder = Folder::new();
    folder.flip("data", block(5).start);
    assert_eq!(folder.reader(EngineKind::Threads).damaged_blocks(), [5]);
    assert_eq!(folder.hold(EngineKind::Threads).damaged_blocks(), [5]);
}

#[test]
fn damage_of_the_sums_or_the_table_fails_no_read_and_is_mended() {
    for (name, offset) in [("sums", 17 * 4), ("zones", 3), ("zones", 32 + 7 * 16 + 2)] {
        let folder = Folder::filled();
        folder.flip(name, offset);
        assert_eq!(folder.reader(EngineKind::Uring).read(0..LENGTH), Ok(filling(0..LENGTH)), "{name} {offset}");
        let mut held = folder.hold(EngineKind::Uring);
        assert_eq!(held.read(0..LENGTH), Ok(filling(0..LENGTH)), "{name} {offset}");
        held.await_learning();
        folder.flip("data", block(17).start);
        assert_eq!(held.damaged_blocks(), [17], "{name} {offset}");
    }
}

#[test]
fn map_that_vanishes_ends_the_checks_and_not_the_process() {
    let folder = Folder::filled();
    let mut held = folder.hold(EngineKind::Uring);
    held.write(0, &[7; BLOCK]).unwrap();
    folder.open_file("sums").set_len(0).unwrap();
    held.write(0, &filling(block(0))).unwrap();
    held.write(block(40).start, &filling(block(40))).unwrap();
    assert_eq!(held.read(0..LENGTH), Ok(filling(0..LENGTH)));
    drop(held);
    assert_eq!(folder.hold(EngineKind::Uring).read(0..LENGTH), Ok(filling(0..LENGTH)));
}

#[test]
fn quiet_zones_are_closed_and_none_after_a_failed_sync() {
    let is_closed = |record: &table::Record| matches!(record, table::Record::Closed { .. });
    let folder = Folder::filled();
    let mut held = folder.hold(EngineKind::Inline);
    held.write(0, &[7; BLOCK]).unwrap();
    until(|| folder.records().iter().all(is_closed));
    held.file().note_failed_sync();
    held.write(0, &[8; BLOCK]).unwrap();
    drop(held);
    assert!(!is_closed(&folder.records()[0]));
    assert!(folder.unchecked_bytes() >= ZONE_BYTES);
}

#[test]
fn discard_of_empty_zones_opens_none() {
    let folder = Folder::new();
    let before = folder.records();
    let mut held = folder.hold(EngineKind::Uring);
    held.punch(0..LENGTH).unwrap();
    assert_eq!(folder.records(), before);
}

#[test]
fn sums_are_learned_under_writes_and_can_be_dropped() {
    for kind in KINDS {
        let folder = Folder::new();
        folder.open_file("data").write_all_at(&filling(0..LENGTH), 0).unwrap();
        let mut opened = Opened::new(BlockFile::open(&folder.path("data"), false, 512).unwrap(), kind);
        folder.open_file("zones").set_len(0).unwrap();
        assert_eq!(folder.unchecked_bytes(), LENGTH);
        opened.file().hold_sums(folder.sum_files(), folder.holding(Content::Unknown)).unwrap();
        let mut content = filling(0..LENGTH);
        for step in 0.. {
            let offset = step * 7 * 512 % (LENGTH as usize - BLOCK);
            content[offset..][..BLOCK].fill(step as u8);
            opened.write(offset as u64, &content[offset..][..BLOCK]).unwrap();
            if !opened.file().is_learning() {
                break;
            }
        }
        assert_eq!(folder.unchecked_bytes(), 0, "{kind}");
        assert_eq!(opened.read(0..LENGTH), Ok(content), "{kind}");
        folder.flip("data", 0);
        assert_eq!(opened.damaged_blocks(), [0], "{kind}");
        opened.file().drop_sums();
        assert_eq!(opened.damaged_blocks(), [0u64; 0], "{kind}");
    }
}

#[test]
fn file_that_grows_keeps_its_checks_only_if_it_grows_by_zeros() {
    let last = LENGTH / BLOCK_BYTES;
    for (growth, damaged) in [(Content::Zeros, &[1, last - 1][..]), (Content::Unknown, &[1])] {
        let folder = Folder::filled();
        let data = folder.open_file("data");
        data.set_len(6 * ZONE_BYTES).unwrap();
        if growth == Content::Unknown {
            data.write_all_at(&vec![5; (6 * ZONE_BYTES - LENGTH) as usize], LENGTH).unwrap();
        }
        folder.flip("data", block(1).start);
        folder.flip("data", block(last - 1).start);
        let mut held = folder.hold_grown(EngineKind::Uring, growth);
        held.await_learning();
        assert_eq!(held.damaged_blocks(), damaged);
        assert!(held.read(last * BLOCK_BYTES..6 * ZONE_BYTES).is_ok());
        assert_eq!(folder.unchecked_bytes(), 0);
    }
}

#[test]
fn read_into_the_same_memory_twice_is_no_damage() {
    let folder = Folder::filled();
    let held = folder.hold(EngineKind::Inline);
    let mut scratch = Scratch::default();
    let page = Segment::new(scratch.bytes(BLOCK).as_mut_ptr(), BLOCK);
    // SAFETY: the page is borrowed for the call. Windows guests read unwanted pages into one dummy page like this.
    assert_eq!(unsafe { held.file().perform_checked(Operation::Read { offset: 0 }, &[page, page]) }, Ok(()));
}

#[test]
fn write_that_fails_halfway_leaves_right_sums_and_heals_nothing() {
    for kind in KINDS {
        let folder = Folder::filled();
        folder.flip("data", block(2).start);
        let mut held = folder.hold(kind);
        held.write(0, &filling(block(0))).unwrap();
        // The kernel stores the first block, and has no room for the damaged one and for the good one behind it.
        let mut scratch = Scratch::default();
        let memory = scratch.bytes(3 * BLOCK);
        memory.fill(99);
        folder.open_file("data").write_all_at(&memory[..BLOCK], block(1).start).unwrap();
        let Checks::Held(sums) = &*held.file().checks() else { unreachable!() };
        let segments = [Segment::new(memory.as_mut_ptr(), memory.len())];
        let change = loop {
            held.write(0, &filling(block(0))).unwrap();
            // SAFETY: the memory is borrowed.
            if let Some(change) = unsafe { sums.0.try_begin(block(1).start, &segments, &mut Vec::new()) } {
                break change;
            }
        };
        sums.0.end_failed(held.file(), change, write::NewBytes::In(&segments), Errno(libc::ENOSPC));
        assert_eq!(held.read(block(1)), Ok(vec![99; BLOCK]), "{kind}");
        assert_eq!(held.damaged_blocks(), [2], "{kind}");
    }
}

#[test]
fn racing_writes_and_reads_of_the_same_blocks_raise_no_alarm() {
    let folder = Folder::filled();
    let held = folder.hold(EngineKind::Uring);
    let deadline = Instant::now() + Duration::from_millis(600);
    std::thread::scope(|threads| {
        for number in 0..3u64 {
            let engines = &held.engines;
            threads.spawn(move || {
                let mut engine = engines.engine(8).unwrap();
                let mut scratch = Scratch::default();
                let memory = scratch.bytes(8 * 2 * BLOCK);
                let mut round = number;
                while Instant::now() < deadline {
                    for (index, buffer) in (0u64..).zip(memory.chunks_mut(2 * BLOCK)) {
                        round += 1;
                        buffer.fill(round as u8);
                        let offset = ZONE_BYTES - BLOCK_BYTES + round % 3 * 2048;
                        let operation = match (round + index) % 4 {
                            0 | 1 => Operation::Read { offset },
                            _ => Operation::Write { offset, durable: false },
                        };
                        let len = [BLOCK, 2 * BLOCK, 512][(round / 3 % 3) as usize];
                        // SAFETY: the memory is borrowed until all completions have come.
                        unsafe { engine.submit(operation, &[Segment::new(buffer.as_mut_ptr(), len)], index) };
                    }
                    let mut completions = Vec::new();
                    while engine.drive(&mut completions).is_ok() && engine.in_flight() > 0 {
                        engine.wait(&[]).unwrap();
                    }
                    assert!(completions.iter().all(|completion| completion.result.is_ok()), "{completions:?}");
                }
            });
        }
    });
    drop(held);
    assert_eq!(folder.unchecked_bytes(), 0);
    folder.flip("data", ZONE_BYTES);
    assert_eq!(folder.reader(EngineKind::Uring).damaged_blocks(), [ZONE_BLOCKS], "the sums are right");
}

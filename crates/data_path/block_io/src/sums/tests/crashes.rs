//! Kills and power cuts at random moments, with rot in between.
//!
//! The test keeps the versions that each sector of the three files has had since the file's last sync. After a power
//! cut, each sector has any of them.

use std::collections::BTreeSet;

use super::*;

/// The versions of one file since its last sync, the durable one first.
struct Versions {
    path: PathBuf,
    versions: Vec<Vec<u8>>,
}

/// The files of the running test, each with its versions.
static DRIVE: Mutex<Vec<Versions>> = Mutex::new(Vec::new());

/// Held by the test that uses [`DRIVE`].
static ONE_TEST: Mutex<()> = Mutex::new(());

/// Runs a sync of `file`. What the file had before that is durable afterwards.
pub(in crate::sums) fn sync<T>(file: impl std::os::fd::AsRawFd, sync: impl FnOnce() -> T) -> T {
    let path = fs::read_link(format!("/proc/self/fd/{}", file.as_raw_fd())).unwrap();
    let mut drive = lock(&DRIVE);
    let Some(file) = drive.iter_mut().find(|file| file.path == path) else {
        drop(drive);
        return sync();
    };
    file.versions = vec![fs::read(&path).unwrap()];
    sync()
}

struct Random(u64);

impl Random {
    fn below(&mut self, bound: u64) -> u64 {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.0 >> 33) % bound
    }

    /// A range of up to three blocks, mostly whole ones.
    fn range(&mut self) -> Range<u64> {
        let unit = if self.below(4) == 0 { 512 } else { BLOCK_BYTES };
        let start = self.below(LENGTH / unit) * unit;
        start..LENGTH.min(start + (1 + self.below(3 * BLOCK_BYTES / unit)) * unit)
    }
}

/// Notes the present content of all files as a version that the drive may have.
fn note_versions() {
    for file in lock(&DRIVE).iter_mut() {
        file.versions.push(fs::read(&file.path).unwrap());
    }
}

fn cut_power(random: &mut Random) {
    for file in lock(&DRIVE).iter_mut() {
        let mut content = file.versions[0].clone();
        for (index, sector) in content.chunks_mut(512).enumerate() {
            let version = &file.versions[random.below(file.versions.len() as u64) as usize];
            sector.copy_from_slice(&version[index * 512..][..sector.len()]);
        }
        fs::write(&file.path, &content).unwrap();
        file.versions = vec![content];
    }
}

/// Flips a bit in a block, on the drive: each version of the block has the flip.
fn rot(folder: &Folder, number: u64, random: &mut Random) {
    let offset = block(number).start + random.below(BLOCK_BYTES);
    // A sync in between would note a version that has the flip already.
    let mut drive = lock(&DRIVE);
    let file = folder.open_file("data");
    let mut byte = [0];
    file.read_exact_at(&mut byte, offset).unwrap();
    file.write_all_at(&[byte[0] ^ 4], offset).unwrap();
    for version in &mut drive[0].versions {
        version[offset as usize] ^= 4;
    }
}

/// Begins a write of whole blocks, of which only a first part reaches the file.
fn leave_in_flight(folder: &Folder, held: &Opened, range: Range<u64>, random: &mut Random) {
    let Checks::Held(sums) = &*held.file().checks() else { unreachable!() };
    let mut bytes = vec![3; range.clone().count()];
    let memory = [Segment::new(bytes.as_mut_ptr(), bytes.len())];
    // SAFETY: the memory is borrowed.
    if unsafe { sums.0.try_begin(range.start, &memory, &mut Vec::new()) }.is_some() {
        let reached = random.below(bytes.len() as u64 / BLOCK_BYTES + 1) as usize * BLOCK;
        folder.open_file("data").write_all_at(&bytes[..reached], range.start).unwrap();
    }
}

/// The blocks in which a file may differ from its sums without being damaged.
#[derive(Default)]
struct Excuses {
    /// True if the power was cut since the last holder has settled all blocks.
    was_cut: bool,
    in_flight: BTreeSet<u64>,
}

/// Checks that no good block is called damaged, and that no rotten one is called good. Then settles the good ones.
fn check(folder: &Folder, held: &mut Opened, rotten: &mut BTreeSet<u64>, excuses: &Excuses, at: &str) {
    // A closed zone whose sums were lost comes into doubt only when a read meets it.
    held.damaged_blocks();
    held.await_learning();
    let damaged = held.blocks_that_fail_with(DAMAGED);
    let unproven = held.blocks_that_fail_with(UNPROVEN);
    let accepted = folder.take_accepted();
    assert!(damaged.iter().all(|number| rotten.contains(number)), "{at}: a false alarm in {damaged:?}");
    for number in unproven.iter().chain(&accepted) {
        assert!(excuses.was_cut || excuses.in_flight.contains(number), "{at}: a kill has put block {number} in doubt");
    }
    // What was accepted is on record, and counts as good from now on.
    rotten.retain(|number| !accepted.contains(number));
    for number in rotten.iter() {
        assert!(damaged.contains(number) || unproven.contains(number), "{at}: the rot in block {number} is hidden");
    }
    for number in unproven {
        if rotten.remove(&number) {
            held.write(block(number).start, &filling(block(number))).unwrap();
        } else {
            held.file().prove(block(number)).unwrap();
        }
    }
    assert_eq!(held.damaged_blocks(), Vec::from_iter(rotten.iter().copied()), "{at}");
}

fn run(seed: u64) {
    let mut random = Random(seed);
    let mut folder = Folder::in_dir(tempfile::tempdir_in("/dev/shm").unwrap());
    folder.on_unproven = if seed.is_multiple_of(2) { OnUnproven::Accept } else { OnUnproven::Refuse };
    let paths = ["data", "sums", "zones"].map(|name| folder.path(name));
    *lock(&DRIVE) = paths.map(|path| Versions { versions: vec![fs::read(&path).unwrap()], path }).into();
    let mut rotten = BTreeSet::new();
    let mut ever_rotten = BTreeSet::new();
    let mut excuses = Excuses::default();
    for round in 0..6 {
        let at = format!("seed {seed}, round {round}");
        let mut held = folder.hold(EngineKind::Inline);
        check(&folder, &mut held, &mut rotten, &excuses, &at);
        excuses = Excuses::default();
        // A power cut could bring back the rot in a block that was written since.
        held.file().close_zones();
        let is_sound = |range: &Range<u64>, rotten: &BTreeSet<u64>| rotten.range(blocks_of(range)).next().is_none();
        for _ in 0..random.below(12) {
            let range = random.range();
            let number = range.start / BLOCK_BYTES;
            match random.below(9) {
                0 => held.file().close_zones(),
                // Two flips could undo each other.
                1 if number < LENGTH / BLOCK_BYTES && ever_rotten.insert(number) => {
                    rot(&folder, number, &mut random);
                    rotten.insert(number);
                }
                _ if !is_sound(&range, &rotten) => {}
                2 | 3 => held.punch(range).unwrap(),
                // Few different contents, so that old sums come back.
                _ => held.write(range.start, &vec![1 + random.below(2) as u8; range.count()]).unwrap(),
            }
            note_versions();
        }
        if random.below(2) == 0 {
            let range = random.range();
            if is_sound(&range, &rotten) {
                excuses.in_flight.extend(blocks_of(&range));
                leave_in_flight(&folder, &held, range, &mut random);
            }
            folder.kill(held);
        } else {
            drop(held);
        }
        note_versions();
        if random.below(2) == 0 {
            cut_power(&mut random);
            folder.reboot();
            excuses.was_cut = true;
        }
        let mut reader = folder.reader(EngineKind::Inline);
        let damaged = reader.blocks_that_fail_with(DAMAGED);
        assert!(damaged.iter().all(|number| rotten.contains(number)), "{at}: a reader's false alarm in {damaged:?}");
        if !excuses.was_cut || folder.on_unproven == OnUnproven::Refuse {
            let failed = reader.damaged_blocks();
            assert!(rotten.iter().all(|number| failed.contains(number)), "{at}: a reader misses rot in {rotten:?}");
        }
    }
}

#[test]
fn sums_become_durable_soon_after_a_flush() {
    let folder = Folder::new();
    let path = folder.path("sums");
    let _alone = lock(&ONE_TEST);
    *lock(&DRIVE) = vec![Versions { versions: vec![fs::read(&path).unwrap()], path: path.clone() }];
    let mut held = folder.hold(EngineKind::Uring);
    for content in [1, 2] {
        held.write(0, &[content; BLOCK]).unwrap();
        held.run(Operation::Sync, &mut []).unwrap();
        until(|| lock(&DRIVE)[0].versions[0] == fs::read(&path).unwrap());
    }
}

#[test]
fn no_crash_causes_a_false_alarm_or_hides_rot() {
    let seeds = seeds::count("SEEDS", 150);
    let _alone = lock(&ONE_TEST);
    for seed in 1..=seeds {
        run(seed);
    }
}

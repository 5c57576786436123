//! Reverts of real volumes in a folder, from random histories and with interruptions.

use std::path::PathBuf;

use tempfile::TempDir;

use super::*;
use crate::image::content::DataFile;
use crate::snapshot::SnapshotContent;
use crate::{Creation, Volume};
use block_io::pass::{Progress, Unwatched};
use crypto::xts::XtsKey;
use disk_format::layers::Stack;
use disk_format::{LockMode, SectorSize};

const MIB: usize = 1 << 20;
/// The last block is not whole.
const SIZE: usize = 4 * MIB + 1536;

struct Disk {
    volume: Volume,
    key: XtsKey,
    dir: PathBuf,
    /// The names of the snapshots, oldest first.
    snapshots: Vec<&'static str>,
    random: u64,
    _parent: TempDir,
}

impl Disk {
    fn new(seed: u64) -> Disk {
        let parent = tempfile::tempdir().unwrap();
        let dir = parent.path().join("disk");
        let key = XtsKey::generate().unwrap();
        let creation = Creation { size_bytes: SIZE as u64, sector_size: SectorSize::Bytes512, device: None };
        Volume::create(&dir, creation, Some(&key)).unwrap();
        let volume = disk_format::once_free(|| Volume::open(&dir, Some(&key), LockMode::Exclusive));
        Disk { volume, key, dir, snapshots: Vec::new(), random: seed, _parent: parent }
    }

    fn random(&mut self, below: usize) -> usize {
        self.random = self.random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.random >> 33) as usize % below
    }

    /// Writes and zeroes random sectors, among them the first and the last one.
    fn use_as_guest(&mut self) {
        let mut changes = vec![(0..512, 1 + self.random(255)), (SIZE - 512..SIZE, self.random(256))];
        for _ in 0..40 {
            let start = self.random(SIZE / 512) * 512;
            let end = SIZE.min(start + 512 + self.random(200) * 512);
            changes.push((start..end, self.random(4)));
        }
        let mut target = DataFile::writable(&self.volume).unwrap();
        for (range, byte) in changes {
            target.write(range.start as u64, &mut vec![byte as u8; range.len()]).unwrap();
        }
        target.sync().unwrap();
    }

    fn take_snapshot(&mut self, name: &'static str) -> Vec<u8> {
        let stack = Stack::open(self.volume.store().unwrap(), false).unwrap();
        stack.take(&name.parse().unwrap(), 0, SIZE as u64).unwrap();
        self.snapshots.push(name);
        self.content()
    }

    fn content(&self) -> Vec<u8> {
        let mut content = vec![0; SIZE];
        DataFile::read_only(&self.volume).unwrap().read(0, &mut content).unwrap();
        content
    }

    /// The blocks of the top layer that take room.
    fn allocated_blocks(&self) -> Vec<bool> {
        let mut stored = vec![0; SIZE];
        let mut target = DataFile::read_only(&self.volume).unwrap();
        target.read_top(target.top_layer(), 0, &mut stored).unwrap();
        stored.chunks(4096).map(crate::image::target::is_allocated).collect()
    }

    /// Runs a stage of a revert to the first snapshot.
    fn stage<T>(&self, run: impl FnOnce(&mut dyn Target, &mut Sources<'_>) -> T) -> T {
        let open = |name: &str| SnapshotContent::in_folder(&self.dir, &name.parse().unwrap(), Some(&self.key)).unwrap();
        let mut wanted = open(self.snapshots[0]);
        let mut newest = self.snapshots[1..].last().map(|name| open(name));
        let mut target = DataFile::writable(&self.volume).unwrap();
        let newest = newest.as_mut().map(|newest| newest as &mut (dyn VolumeContent + Send));
        let mut sources = Sources { wanted: &mut wanted, newest, top: target.top_layer() };
        run(&mut target, &mut sources)
    }

    /// The pieces that were written since the first snapshot.
    fn written(&self) -> Option<BTreeSet<u64>> {
        let wanted = SnapshotContent::in_folder(&self.dir, &self.snapshots[0].parse().unwrap(), Some(&self.key));
        wanted.unwrap().reader().later_writes(SIZE as u64)
    }

    /// Also checks that a comparison of all data finds the same.
    fn compare(&self) -> Comparison {
        let [of_written, of_all] = [self.written(), None]
            .map(|written| self.stage(|target, sources| compare(target, sources, written, &mut Unwatched).unwrap()));
        assert_eq!(of_written, of_all);
        of_written
    }

    fn revert(&self) {
        let comparison = self.compare();
        self.stage(|target, sources| reserve(target, sources, &comparison, &mut Unwatched).unwrap());
        self.stage(|target, sources| apply(target, sources, &comparison, &mut Unwatched).unwrap());
    }
}

/// Stops a stage after its third piece.
#[derive(Default)]
struct StopHalfway {
    done_bytes: u64,
}

impl Watcher for StopHalfway {
    fn advanced(&mut self, progress: Progress) {
        self.done_bytes = progress.done_bytes;
    }

    fn goes_on(&mut self) -> bool {
        self.done_bytes < 3 * MIB as u64
    }
}

#[test]
fn interrupted_revert_has_no_head_and_is_finished_without_room_or_snapshot() {
    for seed in 0..4 {
        let mut disk = Disk::new(seed);
        disk.use_as_guest();
        let wanted = disk.take_snapshot("monday");
        disk.use_as_guest();
        let comparison = disk.compare();
        assert!(!comparison.is_on_its_way());
        let before = disk.take_snapshot("kept");
        let comparison = comparison.above_new_snapshot();

        disk.stage(|target, sources| reserve(target, sources, &comparison, &mut Unwatched).unwrap());
        assert!(disk.content() == before, "reserving has changed the disk");
        let reserved = disk.allocated_blocks();
        let reserved_blocks = reserved.iter().filter(|is_allocated| **is_allocated).count() as u64;
        assert_eq!(reserved_blocks, comparison.needed_bytes.div_ceil(4096));

        let stopped = disk.stage(|target, sources| apply(target, sources, &comparison, &mut StopHalfway::default()));
        assert!(matches!(stopped, Err(RevertError::Stopped)));
        assert!(is_zero(&disk.content()[..MIB]), "half a revert looks like a disk");
        let rest = disk.compare();
        assert!(rest.is_on_its_way() && rest.needed_bytes == 0, "{rest:?}");
        disk.revert();
        assert!(disk.content() == wanted);
        assert_eq!(disk.allocated_blocks(), reserved);
    }
}

#[test]
fn guest_that_ran_on_half_a_revert_has_unsaved_data() {
    let mut disk = Disk::new(1);
    disk.use_as_guest();
    disk.take_snapshot("monday");
    disk.use_as_guest();
    disk.take_snapshot("kept");
    let comparison = disk.compare();
    disk.stage(|target, sources| apply(target, sources, &comparison, &mut StopHalfway::default()).unwrap_err());
    DataFile::writable(&disk.volume).unwrap().write(2 * MIB as u64, &mut [0x77; 512]).unwrap();
    assert!(!disk.compare().is_on_its_way());
}

#[test]
fn interrupted_reservation_gives_its_room_back() {
    let mut disk = Disk::new(2);
    disk.use_as_guest();
    disk.take_snapshot("monday");
    disk.use_as_guest();
    let before = disk.take_snapshot("kept");
    let comparison = disk.compare();
    disk.stage(|target, sources| reserve(target, sources, &comparison, &mut StopHalfway::default()).unwrap_err());
    assert!(disk.content() == before);
    assert!(!disk.allocated_blocks().contains(&true));
}

#[test]
fn repeated_revert_without_snapshots_leaves_the_same_blocks() {
    for has_later_snapshot in [false, true] {
        let mut disk = Disk::new(3);
        disk.use_as_guest();
        let wanted = disk.take_snapshot("monday");
        if has_later_snapshot {
            disk.use_as_guest();
            disk.take_snapshot("tuesday");
        }
        disk.revert();
        let first_night = disk.allocated_blocks();
        assert_eq!(first_night.contains(&true), has_later_snapshot);
        for _ in 0..3 {
            disk.use_as_guest();
            disk.revert();
            assert!(disk.content() == wanted);
            assert_eq!(disk.allocated_blocks(), first_night);
        }
    }
}

#[test]
fn only_the_pieces_are_compared_that_were_written_or_zeroed_since_the_snapshot() {
    let mut disk = Disk::new(4);
    DataFile::writable(&disk.volume).unwrap().write(0, &mut vec![1; SIZE]).unwrap();
    let wanted = disk.take_snapshot("monday");
    assert_eq!(disk.written(), Some(BTreeSet::new()));
    DataFile::writable(&disk.volume).unwrap().zero(MIB as u64 + 4096..MIB as u64 + 8192).unwrap();
    disk.take_snapshot("tuesday");
    DataFile::writable(&disk.volume).unwrap().write(SIZE as u64 - 512, &mut [2; 512]).unwrap();

    assert_eq!(disk.written(), Some([MIB as u64, 4 * MIB as u64].into()));
    disk.revert();
    assert!(disk.content() == wanted);
}

//! Stacks of real files beside a model. A sector of these tests has one number, repeated; 0 is a sector of zeros.

mod damaged_blocks;
mod damaged_marks;
mod engines;
pub(super) mod journal;
mod power_loss;
mod search;
mod stories;
mod thin;

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::PathBuf;

use uuid::Uuid;

use super::*;
use crate::{LockMode, SectorSize, Store, Superblock, once_free};
use block_io::buffer::Scratch;
use model::{Layer, Origin, SnapshotName};

/// A volume of three chunks and a part of a block.
struct Disk {
    store: Store,
    dir: PathBuf,
    _parent: tempfile::TempDir,
}

impl Disk {
    fn in_memory() -> Disk {
        Disk::new(tempfile::tempdir_in("/dev/shm").unwrap())
    }

    /// On a file system with direct I/O.
    fn on_disk() -> Disk {
        Disk::new(tempfile::tempdir().unwrap())
    }

    fn new(parent: tempfile::TempDir) -> Disk {
        let dir = parent.path().join("disk");
        let superblock = Superblock::encrypted(Uuid::new_v4(), SIZE_BYTES, SectorSize::Bytes512, [1; 32], [2; 32]);
        Disk { store: Store::create(&dir, &superblock.unwrap(), None).unwrap(), dir, _parent: parent }
    }

    fn clone_in_memory() -> Disk {
        let parent = tempfile::tempdir_in("/dev/shm").unwrap();
        let (dir, origin) = (parent.path().join("disk"), Origin::example(SIZE_BYTES));
        let superblock = Superblock::encrypted(Uuid::new_v4(), SIZE_BYTES, SectorSize::Bytes512, [1; 32], [2; 32]);
        let store = Store::create_clone(&dir, &superblock.unwrap(), &origin, "/none".as_ref()).unwrap();
        Disk { store, dir, _parent: parent }
    }

    fn stack(&self) -> Stack {
        Stack::open(&self.store, false).unwrap()
    }

    fn snapshot(&self, name: &str, sectors: Range<u64>) -> Vec<u64> {
        let files = SnapshotFiles::open(&self.dir, &named(name)).unwrap();
        numbers_by(sectors, |offset, bytes| files.read(offset, bytes).unwrap())
    }
}

impl Stack {
    fn put(&self, sectors: Range<u64>, number: u64) {
        let mut scratch = Scratch::default();
        let numbers = vec![number; sectors.clone().count()];
        self.write(sectors.start * SECTOR, sectors_of(&numbers, &mut scratch)).unwrap();
    }

    fn discard(&self, sectors: Range<u64>) {
        self.zero(sectors.start * SECTOR..sectors.end * SECTOR).unwrap();
    }

    fn numbers(&self, sectors: Range<u64>) -> Vec<u64> {
        numbers_by(sectors, |offset, bytes| self.read(offset, bytes).unwrap())
    }

    fn snap(&self, name: &str) {
        self.take(&named(name), 1, SIZE_BYTES).unwrap();
    }

    /// Fills a clone within [`AREAS`] up to a sector, and leaves rubbish beyond. The origin goes at the end.
    fn fill(&self, end: u64) {
        let Some(start) = self.list().origin().map(|origin| origin.filled_bytes / SECTOR) else { return };
        for sector in AREAS.into_iter().flatten().filter(|sector| *sector >= start) {
            let number = if sector < end { ORIGINAL + sector } else { ORIGINAL - 1 };
            self.write_layer(Layer::LOWEST, sector * SECTOR, sectors_of(&[number], &mut Scratch::default())).unwrap();
        }
        self.note_filled(end * SECTOR).unwrap();
        self.drop_origin().unwrap();
    }

    fn merge_all(&self) {
        while self.merge_step(&|| false).unwrap().is_some() {}
    }
}

/// The numbers of a disk's sectors.
#[derive(Clone, Default)]
struct Model(BTreeMap<u64, u64>);

impl Model {
    fn of_clone() -> Model {
        Model(AREAS.into_iter().flatten().map(|sector| (sector, ORIGINAL + sector)).collect())
    }

    fn put(&mut self, sectors: Range<u64>, number: u64) {
        self.0.extend(sectors.map(|sector| (sector, number)));
    }

    fn numbers(&self, sectors: Range<u64>) -> Vec<u64> {
        sectors.map(|sector| self.0.get(&sector).copied().unwrap_or(0)).collect()
    }
}

/// xorshift64*.
struct Random(u64);

impl Random {
    fn new(seed: u64) -> Random {
        Random(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1)
    }

    fn below(&mut self, end: u64) -> u64 {
        self.0 ^= self.0 >> 12;
        self.0 ^= self.0 << 25;
        self.0 ^= self.0 >> 27;
        (self.0.wrapping_mul(0x2545_f491_4f6c_dd1d) >> 32) % end
    }

    /// Some sectors of an area: whole blocks as often as not.
    fn within(&mut self, area: &Range<u64>) -> Range<u64> {
        let unit = [1, 8][self.below(2) as usize];
        let start = (area.start + self.below(area.end - area.start)) / unit * unit;
        start..area.end.min(start + (1 + self.below(3)) * unit)
    }

    fn sectors(&mut self) -> Range<u64> {
        let area = &AREAS[self.below(AREAS.len() as u64) as usize];
        self.within(area)
    }
}

fn named(name: &str) -> SnapshotName {
    name.parse().unwrap()
}

fn sectors_of<'a>(numbers: &[u64], scratch: &'a mut Scratch) -> &'a mut [u8] {
    let bytes = scratch.bytes(numbers.len() * SECTOR as usize);
    for (sector, number) in bytes.chunks_mut(SECTOR as usize).zip(numbers) {
        match *number {
            HIDES => fill_cleared(sector),
            number => sector.copy_from_slice(&number.to_le_bytes().repeat(SECTOR as usize / 8)),
        }
    }
    bytes
}

fn numbers_by(sectors: Range<u64>, read: impl FnOnce(u64, &mut [u8])) -> Vec<u64> {
    let mut scratch = Scratch::default();
    let bytes = scratch.bytes(sectors.clone().count() * SECTOR as usize);
    bytes.fill(0xee);
    read(sectors.start * SECTOR, bytes);
    let number = |(sector, at): (&[u8], u64)| {
        if is_lacking(sector) {
            return ORIGINAL + at;
        }
        if is_cleared(sector) {
            return HIDES;
        }
        assert_eq!(sector[8..], sector[..sector.len() - 8], "a sector is torn");
        u64::from_le_bytes(*sector.first_chunk().unwrap())
    };
    bytes.chunks(SECTOR as usize).zip(sectors).map(number).collect()
}

/// How many seeds a random test takes, unless `SEEDS` asks for more.
fn seeds(default: u64) -> Range<u64> {
    0..seeds::count("SEEDS", default)
}

const SECTOR: u64 = 512;
const CHUNK: u64 = CHUNK_BYTES / SECTOR;
const SIZE_BYTES: u64 = 3 * CHUNK_BYTES + 3 * SECTOR;
/// Where random tests write: the start, across the border of two chunks, and the end.
const AREAS: [Range<u64>; 3] = [0..24, CHUNK - 16..CHUNK + 16, 3 * CHUNK - 16..3 * CHUNK + 3];
/// The origin of a clone has this number in its first sector, and so on. A sector that the clone lacks counts as that.
const ORIGINAL: u64 = 1 << 40;
/// The number of a sector with the pattern.
const HIDES: u64 = u64::MAX;

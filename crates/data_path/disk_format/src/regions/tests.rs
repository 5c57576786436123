//! A region table after crashes, failed writes and damage.

use std::sync::{Arc, Mutex};

use super::*;

const VOLUME: Uuid = Uuid::from_bytes([7; 16]);
const REGION_BYTES: u64 = 4 << 20;
const COUNT: u32 = 200;

/// A disk in memory: the content that readers see, the durable content, and the blocks that were written since the last
/// sync. A power loss keeps any of those.
#[derive(Clone, Debug)]
struct Disk {
    seen: Vec<u8>,
    durable: Vec<u8>,
    unsynced: Vec<(usize, Block)>,
    /// The number of writes and syncs that succeed before one fails.
    work_left: usize,
}

impl Disk {
    fn of(image: Vec<u8>) -> Disk {
        Disk { seen: image.clone(), durable: image, unsynced: Vec::new(), work_left: usize::MAX }
    }

    fn created() -> Disk {
        let dir = tempfile::tempdir().unwrap();
        RegionTableFile::create(dir.path(), VOLUME, REGION_BYTES, COUNT).unwrap();
        Disk::of(std::fs::read(dir.path().join(REGIONS_FILE)).unwrap())
    }

    fn load(self) -> (Arc<Mutex<Disk>>, Result<RegionTableFile, RegionTableError>) {
        self.load_with(COUNT)
    }

    fn load_with(self, count: u32) -> (Arc<Mutex<Disk>>, Result<RegionTableFile, RegionTableError>) {
        let disk = Arc::new(Mutex::new(self));
        let expected = first_header(VOLUME, REGION_BYTES, count).unwrap();
        (Arc::clone(&disk), RegionTableFile::load(Box::new(Shared(disk)), PathBuf::from("regions"), expected))
    }

    /// Every content that a power loss may leave.
    fn after_power_loss(&self) -> impl Iterator<Item = Disk> {
        self.with_some_unsynced(BLOCK_BYTES)
    }

    /// The same, for a power loss that tears the blocks it does not lose.
    fn torn(&self) -> impl Iterator<Item = Disk> {
        self.with_some_unsynced(BLOCK_BYTES / 2)
    }

    /// For every subset of the unsynced blocks: the disk with the first bytes of each of them.
    fn with_some_unsynced(&self, bytes: usize) -> impl Iterator<Item = Disk> {
        assert!(self.unsynced.len() <= 10, "too many to try all");
        (0..1_u32 << self.unsynced.len()).map(move |chosen| {
            let mut image = self.durable.clone();
            for (bit, (place, block)) in self.unsynced.iter().enumerate() {
                if chosen & 1 << bit != 0 {
                    image.resize(image.len().max((place + 1) * BLOCK_BYTES), 0);
                    image[place * BLOCK_BYTES..][..bytes].copy_from_slice(&block[..bytes]);
                }
            }
            Disk::of(image)
        })
    }

    fn spend(&mut self) -> io::Result<()> {
        self.work_left = self.work_left.checked_sub(1).ok_or(io::ErrorKind::StorageFull)?;
        Ok(())
    }
}

#[derive(Debug)]
struct Shared(Arc<Mutex<Disk>>);

impl Medium for Shared {
    fn length_bytes(&self) -> io::Result<u64> {
        Ok(self.0.lock().unwrap().seen.len() as u64)
    }

    fn read(&self, bytes: &mut [u8], offset: u64) -> io::Result<()> {
        bytes.copy_from_slice(&self.0.lock().unwrap().seen[offset as usize..][..bytes.len()]);
        Ok(())
    }

    fn write(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        let mut disk = self.0.lock().unwrap();
        let start = offset as usize;
        let length = disk.seen.len().max(start + bytes.len());
        disk.seen.resize(length, 0);
        disk.seen[start..][..bytes.len()].copy_from_slice(bytes);
        let (blocks, rest) = bytes.as_chunks::<BLOCK_BYTES>();
        assert!(start.is_multiple_of(BLOCK_BYTES) && rest.is_empty(), "only whole blocks are written");
        disk.unsynced.extend((start / BLOCK_BYTES..).zip(blocks.iter().copied()));
        // A write that fails may have written a part.
        disk.spend()
    }

    fn sync(&self) -> io::Result<()> {
        let mut disk = self.0.lock().unwrap();
        disk.spend()?;
        let written = std::mem::take(&mut disk.unsynced);
        let length = disk.seen.len();
        disk.durable.resize(length, 0);
        for (place, block) in written {
            disk.durable[place * BLOCK_BYTES..][..BLOCK_BYTES].copy_from_slice(&block);
        }
        Ok(())
    }
}

#[derive(Clone, Debug, PartialEq)]
struct Content {
    accepted: u64,
    rows: Vec<u64>,
}

impl Content {
    fn of(table: &RegionTableFile) -> Content {
        Content { accepted: table.accepted(), rows: table.rows().to_vec() }
    }

    fn after(&self, step: &Step) -> Content {
        let mut next = self.clone();
        for &(region, row) in &step.rows {
            next.rows[region as usize] = row;
        }
        next.accepted = step.accept.unwrap_or(self.accepted);
        next
    }
}

struct Step {
    accept: Option<u64>,
    rows: Vec<(u32, u64)>,
}

impl Step {
    fn take(&self, table: &mut RegionTableFile) -> Result<(), RegionTableError> {
        match self.accept {
            Some(view) => table.set_accepted(view, &self.rows),
            None => table.set_rows(&self.rows).map_err(RegionTableError::io(Path::new("regions"), "change")),
        }
    }
}

fn story() -> Vec<Step> {
    vec![
        Step { accept: Some(1), rows: vec![(0, 3), (1, 3)] },
        Step { accept: None, rows: vec![(0, 2), (62, 3), (63, 3), (199, 3)] },
        Step { accept: Some(4), rows: vec![(1, 9), (130, 9)] },
        Step { accept: None, rows: vec![(1, 8), (1, 9), (1, 8)] },
        Step { accept: Some(5), rows: vec![] },
        Step { accept: None, rows: (0..COUNT).map(|region| (region, 11)).collect() },
        Step { accept: Some(5), rows: vec![(77, 10)] },
    ]
}

/// Plays the story until a write or sync fails. Returns the disk, the content before the failed step, and the content
/// after it if it had succeeded. `None` if no step fails.
fn played_until_failure(work: usize) -> Option<(Disk, Content, Content)> {
    let (disk, table) = Disk::created().load();
    let mut table = table.unwrap();
    disk.lock().unwrap().work_left = work;
    for step in story() {
        let before = Content::of(&table);
        let after = before.after(&step);
        if step.take(&mut table).is_err() {
            assert!(table.set_rows(&[(0, 0)]).is_err(), "a failure is final");
            assert!(table.set_accepted(99, &[]).is_err(), "a failure is final");
            let disk = disk.lock().unwrap().clone();
            return Some((disk, before, after));
        }
        assert_eq!(Content::of(&table), after);
    }
    None
}

fn assert_between(found: &Content, before: &Content, after: &Content, may_be: Option<u64>) {
    assert!((before.accepted..=after.accepted).contains(&found.accepted), "{}", found.accepted);
    for (region, row) in found.rows.iter().enumerate() {
        let expected = [before.rows[region], after.rows[region]];
        assert!(expected.contains(row) || may_be == Some(*row), "row {row} of region {region}, not of {expected:?}");
    }
    if found.accepted > before.accepted {
        assert_eq!(found.rows, after.rows, "the rows come before the view");
    }
}

#[test]
fn a_power_loss_leaves_each_row_old_or_new_and_never_lowers_the_view() {
    let mut work = 0;
    let mut states = 0;
    while let Some((disk, before, after)) = played_until_failure(work) {
        for left in disk.after_power_loss() {
            let found = Content::of(&left.clone().load().1.unwrap());
            assert_between(&found, &before, &after, None);
            states += 1;
            // A second power loss while the table is being opened changes nothing.
            for work in 0..4 {
                let opening = Disk { work_left: work, ..left.clone() };
                let disk = opening.load().0.lock().unwrap().clone();
                for left in disk.after_power_loss() {
                    assert_eq!(Content::of(&left.load().1.unwrap()), found);
                }
                for left in disk.torn() {
                    assert_between(&Content::of(&left.load().1.unwrap()), &found, &found, None);
                }
            }
        }
        for left in disk.torn() {
            let table = left.load().1.unwrap();
            assert_between(&Content::of(&table), &before, &after, Some(table.accepted() << VIEW_SHIFT | 1));
        }
        work += 1;
    }
    assert!(work > 15 && states > 40, "{states} states at {work} moments are not the whole story");
}

#[test]
fn opening_makes_rows_durable_after_a_failed_sync() {
    let mut work = 0;
    while let Some((mut disk, before, after)) = played_until_failure(work) {
        // After a failed sync, the kernel counts the blocks as clean, and readers see them.
        disk.unsynced.clear();
        disk.work_left = usize::MAX;
        let (disk, table) = disk.load();
        let found = Content::of(&table.unwrap());
        assert_between(&found, &before, &after, None);
        for left in disk.lock().unwrap().after_power_loss() {
            assert_eq!(Content::of(&left.load().1.unwrap()), found);
        }
        work += 1;
    }
}

#[test]
fn one_damaged_header_does_not_lower_the_accepted_view() {
    let (disk, table) = Disk::created().load();
    table.unwrap().set_accepted(3, &[(5, 7)]).unwrap();
    let good = disk.lock().unwrap().durable.clone();
    for bit in 0..2 * BLOCK_BYTES * 8 {
        let mut bad = good.clone();
        bad[bit / 8] ^= 1 << (bit % 8);
        let (disk, table) = Disk::of(bad).load();
        let table = table.unwrap();
        assert_eq!((table.accepted(), table.rows()[5]), (3, 7), "bit {bit}");
        assert_eq!(disk.lock().unwrap().durable, good, "opening repairs it");
    }
    let mut bad = good;
    bad[100] ^= 1;
    bad[BLOCK_BYTES + 100] ^= 1;
    assert!(matches!(Disk::of(bad).load().1, Err(RegionTableError::Damaged { .. })));
}

#[test]
fn checkpoint_that_is_taken_back_has_no_time() {
    let mut table = Disk::created().load().1.unwrap();
    for (checkpoint, has_time) in [(9, true), (8, true), (3, false), (4, true)] {
        table.set_checkpoint(checkpoint, &[]).unwrap();
        assert_eq!(table.header.noted_s > 0, has_time, "checkpoint {checkpoint}");
    }
}

#[test]
fn a_checkpoint_survives_every_later_crash() {
    let (disk, table) = Disk::created().load();
    let mut table = table.unwrap();
    table.set_accepted(3, &[(0, 7)]).unwrap();
    for checkpoint in 1..6 {
        let change = [(checkpoint as u32, 6)];
        disk.lock().unwrap().work_left = 1;
        assert!(table.set_checkpoint(checkpoint, &change).is_err(), "there is one sync");
        let left = disk.lock().unwrap().clone();
        for crashed in left.after_power_loss().chain(left.torn()) {
            let (_, table) = crashed.load();
            let found = table.unwrap();
            assert!((checkpoint - 1..=checkpoint).contains(&found.checkpoint()) && found.accepted() >= 3);
        }
        disk.lock().unwrap().work_left = usize::MAX;
        table.has_failed = false;
        table.set_checkpoint(checkpoint, &change).unwrap();
        assert_eq!(table.rows()[checkpoint as usize], 6);

        // A crash at any moment of the next change keeps it.
        for work in 0..4 {
            disk.lock().unwrap().work_left = work;
            let _ = table.set_accepted(10 * checkpoint, &[]);
            let left = disk.lock().unwrap().clone();
            for crashed in left.after_power_loss().chain(left.torn()) {
                assert_eq!(crashed.load().1.unwrap().checkpoint(), checkpoint, "after {work} writes and syncs");
            }
            disk.lock().unwrap().work_left = usize::MAX;
            table.has_failed = false;
        }
        // Have the next header go to either place.
        for more in 0..=checkpoint % 2 {
            table.set_accepted(10 * checkpoint + more, &[]).unwrap();
        }
    }
}

#[test]
fn a_header_with_the_last_generation_takes_no_change() {
    let mut disk = Disk::created();
    let (blocks, _) = disk.seen.as_chunks_mut::<BLOCK_BYTES>();
    let header =
        TableHeader { generation: u64::MAX, accepted: 4, ..first_header(VOLUME, REGION_BYTES, COUNT).unwrap() };
    for place in HEADER_PLACES {
        blocks[place as usize] = header.to_block(place);
    }
    let (disk, table) = disk.load();
    let mut table = table.unwrap();
    let before = Content::of(&table);
    let error = table.set_accepted(5, &[(0, 11)]).unwrap_err();
    assert!(matches!(error, RegionTableError::Damaged { .. }), "{error}");
    assert_eq!(Content::of(&table), before);
    let left = disk.lock().unwrap().clone();
    assert_eq!(Content::of(&left.load().1.unwrap()), before);
}

#[test]
fn damaged_rows_count_as_written_in_the_accepted_view() {
    let (disk, table) = Disk::created().load();
    let rows: Vec<_> = (0..COUNT).map(|region| (region, 2)).collect();
    table.unwrap().set_accepted(6, &rows).unwrap();
    let good = disk.lock().unwrap().durable.clone();
    for bit in 0..BLOCK_BYTES * 8 {
        let mut bad = good.clone();
        bad[3 * BLOCK_BYTES + bit / 8] ^= 1 << (bit % 8);
        let table = Disk::of(bad).load().1.unwrap();
        for (region, row) in table.rows().iter().enumerate() {
            let expected = if (63..126).contains(&region) { 6 << VIEW_SHIFT | 1 } else { 2 };
            assert_eq!(*row, expected, "region {region}, bit {bit}");
        }
    }
}

#[test]
fn merged_table_keeps_the_header_and_replaces_nothing_until_it_is_installed() {
    let dir = tempfile::tempdir().unwrap();
    let mut table = RegionTableFile::create(dir.path(), VOLUME, REGION_BYTES, COUNT).unwrap();
    table.set_accepted(2, &[(0, 2), (3, 4), (199, 8)]).unwrap();
    table.set_checkpoint(9, &[]).unwrap();
    drop(table);
    let prepare = || MergedTable::prepare(dir.path(), VOLUME, 4 * REGION_BYTES, 70, |rows| rows.iter().sum()).unwrap();

    drop(prepare());
    assert_eq!(RegionTableFile::open(dir.path(), VOLUME, REGION_BYTES, COUNT).unwrap().rows()[3], 4);
    prepare().unwrap().install().unwrap();
    assert!(prepare().is_none());

    let merged = RegionTableFile::open(dir.path(), VOLUME, 4 * REGION_BYTES, 70).unwrap();
    let mut rows = [0; 70];
    rows[0] = 6;
    rows[49] = 8;
    assert_eq!((merged.accepted(), merged.checkpoint(), merged.rows()), (2, 9, rows.as_slice()));
    assert!(!merged.was_damaged && !merged.is_overwritten());
}

#[test]
fn a_table_is_created_changed_and_opened_again() {
    let dir = tempfile::tempdir().unwrap();
    let open = |volume, region_bytes, count| RegionTableFile::open(dir.path(), volume, region_bytes, count);
    assert!(matches!(open(VOLUME, REGION_BYTES, COUNT), Err(RegionTableError::Missing { .. })));

    std::fs::write(dir.path().join("regions.new"), b"left over by a crash").unwrap();
    let mut table = RegionTableFile::create(dir.path(), VOLUME, REGION_BYTES, COUNT).unwrap();
    assert_eq!((table.accepted(), table.rows()), (0, [0; COUNT as usize].as_slice()));
    table.set_accepted(2, &[(0, 5), (199, 5)]).unwrap();
    table.set_rows(&[(64, 4)]).unwrap();
    assert!(matches!(table.set_accepted(1, &[(3, 1)]), Err(RegionTableError::Lower { accepted: 2, view: 1, .. })));
    assert!(matches!(table.set_accepted(1 << 63, &[]), Err(RegionTableError::ViewTooLarge { .. })));
    assert_eq!(table.set_rows(&[(1, 1), (COUNT, 1)]).unwrap_err().kind(), io::ErrorKind::InvalidInput);
    let content = Content::of(&table);
    drop(table);
    assert_eq!(Content::of(&open(VOLUME, REGION_BYTES, COUNT).unwrap()), content);
    assert_eq!((content.accepted, content.rows[1], content.rows[3], content.rows[64]), (2, 0, 0, 4));

    let again = RegionTableFile::create(dir.path(), VOLUME, REGION_BYTES, COUNT);
    assert!(matches!(again, Err(RegionTableError::Exists { .. })));
    assert!(matches!(open(Uuid::nil(), REGION_BYTES, COUNT), Err(RegionTableError::OtherVolume { .. })));
    assert!(matches!(open(VOLUME, REGION_BYTES * 2, COUNT), Err(RegionTableError::OtherDivision { .. })));
    assert!(matches!(open(VOLUME, REGION_BYTES, COUNT - 1), Err(RegionTableError::OtherDivision { .. })));
    assert_eq!(Content::of(&open(VOLUME, REGION_BYTES, COUNT).unwrap()), content, "a refused call changes nothing");
}

#[test]
fn a_power_loss_while_a_table_grows_costs_no_row() {
    let (disk, table) = Disk::created().load();
    let mut table = table.unwrap();
    table.set_accepted(2, &[(0, 5), (199, 5)]).unwrap();
    let image = disk.lock().unwrap().durable.clone();
    let mut wanted = table.rows().to_vec();
    wanted.resize(2 * COUNT as usize, 0);
    let mut failures = 0;
    for work_left in 0..12 {
        let (disk, table) = Disk { work_left, ..Disk::of(image.clone()) }.load_with(2 * COUNT);
        failures += u32::from(table.is_err());
        for lost in disk.lock().unwrap().after_power_loss() {
            let (_, table) = lost.load_with(2 * COUNT);
            let table = table.unwrap();
            assert_eq!((table.accepted(), table.rows()), (2, wanted.as_slice()), "after {work_left} steps");
        }
    }
    assert!((1..12).contains(&failures), "{failures}");
}

#[test]
fn a_file_without_both_headers_is_refused() {
    let image = Disk::created().durable;
    for length in [0, 1, 1023] {
        let (_, table) = Disk::of(image[..length].to_vec()).load();
        assert!(matches!(table, Err(RegionTableError::TooShort { .. })), "{length} bytes");
    }
}

#[test]
fn blocks_of_zeros_are_no_damage_in_the_table_of_an_earlier_release() {
    let mut image = Disk::created().durable;
    let header = TableHeader { accepted: 4, ..first_header(VOLUME, REGION_BYTES, COUNT).unwrap() };
    image.fill(0);
    image[..HEADERS_BYTES].copy_from_slice(HEADER_PLACES.map(|place| header.to_block(place)).as_flattened());
    for work_left in 0..8 {
        let (disk, _) = Disk { work_left, ..Disk::of(image.clone()) }.load();
        for lost in disk.lock().unwrap().after_power_loss() {
            let table = lost.load().1.unwrap();
            assert!(table.header.is_dense && !table.was_damaged && table.rows() == [0; COUNT as usize]);
        }
    }
}

#[test]
fn a_huge_table_keeps_its_rows() {
    let dir = tempfile::tempdir().unwrap();
    let mut table = RegionTableFile::create(dir.path(), VOLUME, REGION_BYTES, REGIONS_MAX).unwrap();
    table.set_rows(&[(REGIONS_MAX - 1, 9), (500_000, 9)]).unwrap();
    drop(table);
    let table = RegionTableFile::open(dir.path(), VOLUME, REGION_BYTES, REGIONS_MAX).unwrap();
    assert_eq!(table.rows().len(), REGIONS_MAX as usize);
    assert_eq!(table.rows().iter().sum::<u64>(), 18);
    assert_eq!(table.rows()[REGIONS_MAX as usize - 1], 9);

    let error = RegionTableFile::create(dir.path(), VOLUME, REGION_BYTES, REGIONS_MAX + 1).unwrap_err();
    assert!(matches!(error, RegionTableError::TooManyRegions { .. }), "{error}");
}

#[test]
fn blocks_near_each_other_are_written_in_one_piece() {
    let (disk, table) = Disk::created().load();
    let mut table = table.unwrap();
    disk.lock().unwrap().work_left = 2;
    table.set_rows(&[(190, 2), (0, 2), (63, 2)]).unwrap();
    assert_eq!(disk.lock().unwrap().work_left, 0, "one write and one sync");
    table.set_rows(&[]).unwrap();
}

#[test]
fn rows_survive_in_a_file_whether_their_blocks_are_joined_or_not() {
    let dir = tempfile::tempdir().unwrap();
    let (volume, count) = (Uuid::from_u128(1), 100_000);
    let mut table = RegionTableFile::create(dir.path(), volume, 4 << 20, count).unwrap();
    table.set_rows(&[(100, 2)]).unwrap();
    table.set_rows(&[(0, 4), (200, 6), (count - 1, 8)]).unwrap();
    drop(table);
    let table = RegionTableFile::open(dir.path(), volume, 4 << 20, count).unwrap();
    let set: Vec<u64> = table.rows().iter().copied().filter(|&row| row != 0).collect();
    assert_eq!(set, [4, 2, 6, 8]);
}

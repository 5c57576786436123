//! Each file of a copy, damaged in each way. `docs/format.md` has the same table for people.

pub(crate) mod bad_sector;

use std::collections::BTreeSet;
use std::error::Error;
use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use rustix::fs::FallocateFlags;
use uuid::Uuid;

use crate::holds::{Hold, HoldFolder};
use crate::layers::{Inspection, SnapshotFiles, Stack};
use crate::*;
use block_io::buffer::Scratch;
use model::{Layer, Member, MemberState, SnapshotName, View, ViewNumber};

/// What has to follow from damage in a file. In no case may a read return wrong data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Outcome {
    /// All data is read, the notes name the file, and the file is whole again.
    Mended,
    /// The copy does not open, and the error names the file.
    Refused,
    /// The blocks from the damaged place on fail, and a scrub lists them.
    BlocksLost,
    /// All data is read. The file means nothing, or is made anew.
    Harmless,
    /// All data is read, and no snapshot can be dropped, as the holds cannot be listed.
    KeepsSnapshots,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Way {
    FlippedBit,
    SectorOfZeros,
    PageOfZeros,
    Hole,
    MisplacedSector,
    Unreadable,
    Truncated,
    Missing,
}

/// The offset of the sector of a file that matters most, and the outcome of damage there. `None` for a way that is not
/// tried here: `block_io` tests the sectors that cannot be read, and the files of checksums.
fn expected(name: &str, way: Way) -> Option<(u64, Outcome)> {
    use {Outcome::*, Way::*};
    let is_table = name.contains(".marks") || name == "regions";
    if way == Unreadable && (!is_table || name.contains("next") || name == "layers/0.marks") {
        return None;
    }
    Some(match (name, way) {
        ("data" | "layers/1" | "layers/2", Truncated | Missing) => (0, Refused),
        ("data", _) => (0, BlocksLost),
        ("layers/1", _) => (4096, BlocksLost),
        ("layers/2", _) => (8192, BlocksLost),
        ("layers/1.marks.twin" | "layers/2.marks.twin", Missing) => (0, Harmless),
        ("layers/1.marks" | "layers/2.marks" | "layers/1.marks.twin" | "layers/2.marks.twin", _) => (0, Mended),
        ("regions", PageOfZeros | Hole | Missing) => (0, Refused),
        ("regions", _) => (1024, Mended),
        ("volume.json" | "view.json", Missing) => (0, Refused),
        ("volume.json" | "view.json", _) => (0, Mended),
        (HOLD, Missing) => (0, Harmless),
        (HOLD, _) => (0, KeepsSnapshots),
        ("volume.json.spare" | "view.json.spare" | "claims" | "holder" | "overwritten", _) => (0, Harmless),
        ("scrub.json" | "damage.json", _) => (0, Harmless),
        ("layers/0.marks" | "layers/next" | "layers/next.marks" | "layers/reserve", _) => (0, Harmless),
        _ if [".sums", ".zones", ".flight"].iter().any(|end| name.ends_with(end)) => return None,
        _ => panic!("{name} is a new file of a copy: say here and in docs/format.md what follows from its damage"),
    })
}

#[test]
fn damage_in_any_file_is_noticed_and_yields_no_wrong_data() {
    use Way::*;
    let original = Copy::new();
    assert_eq!(original.use_and_judge("", 0), Outcome::Harmless);
    for name in Copy::new().names() {
        for way in [FlippedBit, SectorOfZeros, PageOfZeros, Hole, MisplacedSector, Unreadable, Truncated, Missing] {
            let Some((offset, outcome)) = expected(&name, way) else { continue };
            let copy = Copy::new();
            let path = copy.dir.join(&name);
            let modified = path.metadata().unwrap().modified().unwrap();
            damage(&path, offset, way);
            // Rot leaves the time as it is.
            if name == "volume.json" && way != Missing {
                fs::File::open(&path).unwrap().set_modified(modified).unwrap();
            }
            println!("{name}, {way:?}");
            assert_eq!(copy.use_and_judge(&name, offset), outcome, "{name}, {way:?}");
            assert!(!bad_sector::take(), "{name} still cannot be read");
        }
    }
}

#[test]
fn outdated_spare_does_not_stand_in_for_a_damaged_record() {
    let copy = Copy::new();
    let record = crate::superblock_file(&copy.dir);
    let (superblock, list) = crate::read_record(&copy.dir).unwrap();
    // Release 0.8.0 deletes the snapshots, and leaves the spare as it is.
    let later = list.changed(&copy.dir, &[], None).unwrap();
    fs::write(record.path(), superblock.render_with(&later, true)).unwrap();
    fs::File::open(record.spare_path()).unwrap().set_modified(std::time::UNIX_EPOCH).unwrap();
    damage(&record.path(), 0, Way::FlippedBit);
    let error = read_superblock(&copy.dir).unwrap_err();
    assert!(error.to_string().contains("restore it from volume.json.spare"), "{error}");
}

#[test]
fn no_flipped_bit_changes_a_hold_or_puts_off_a_scrub() {
    let copy = Copy::new();
    let each_flip = |name: &str, check: &dyn Fn()| {
        let path = copy.dir.join(name);
        let good = fs::read(&path).unwrap();
        for bit in 0..good.len() * 8 {
            let mut bad = good.clone();
            bad[bit / 8] ^= 1 << (bit % 8);
            fs::write(&path, bad).unwrap();
            check();
        }
    };
    each_flip(HOLD, &|| assert!(HoldFolder::of(&copy.dir).list().iter().all(|holds| *holds == [hold()])));
    let good = ScrubFile::read(&copy.dir).unwrap();
    each_flip("scrub.json", &|| {
        assert!([&good, &ScrubFile::default()].contains(&&ScrubFile::read(&copy.dir).unwrap()))
    });
}

fn damage(path: &Path, offset: u64, way: Way) {
    let file = File::options().read(true).write(true).open(path).unwrap();
    let length = file.metadata().unwrap().len();
    let page = offset / 4096 * 4096;
    let within = |start: u64, len: u64| len.min(length.saturating_sub(start)) as usize;
    let mut sector = vec![0; within(offset, 512)];
    file.read_exact_at(&mut sector, offset).unwrap();
    match way {
        Way::FlippedBit => {
            if let Some(byte) = sector.get_mut(12) {
                *byte ^= 1;
            }
            file.write_all_at(&sector, offset).unwrap();
        }
        Way::SectorOfZeros => file.write_all_at(&vec![0; sector.len()], offset).unwrap(),
        Way::PageOfZeros => file.write_all_at(&vec![0; within(page, 4096)], page).unwrap(),
        Way::Hole => {
            rustix::fs::fallocate(&file, FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, page, 4096).unwrap()
        }
        Way::MisplacedSector => {
            // What a short file lacks comes from some other file.
            sector.fill(b'x');
            file.read_at(&mut sector, offset + 512).unwrap();
            file.write_all_at(&sector, offset).unwrap();
        }
        // The marks are read through the page cache.
        Way::Unreadable if path.ends_with("regions") => bad_sector::set(path, offset, 512),
        Way::Unreadable => bad_sector::set(path, page, 4096),
        Way::Truncated => file.set_len(offset + length.min(20) / 2).unwrap(),
        Way::Missing => fs::remove_file(path).unwrap(),
    }
}

/// A closed copy with all files that a folder can have, but for those of a device or a clone.
///
/// Each of the three files has one block of data that the guest sees. In two chunks, each layer has a mark over data.
struct Copy {
    dir: PathBuf,
    _parent: tempfile::TempDir,
}

impl Copy {
    fn new() -> Copy {
        let parent = tempfile::tempdir_in("/dev/shm").unwrap();
        let dir = parent.path().join("disk");
        let superblock = Superblock::encrypted(VOLUME, SIZE_BYTES, SectorSize::Bytes512, [1; 32], [2; 32]).unwrap();
        let store = Store::create(&dir, &superblock, None).unwrap();
        let stack = Stack::open(&store, false).unwrap();
        for layer in 0..3 {
            if layer > 0 {
                stack.take(&snapshot(layer), 1, SIZE_BYTES).unwrap();
            }
            for start in CHUNKS {
                let blocks = if layer == 0 { 0..BLOCKS } else { layer..layer + 1 };
                for offset in blocks.map(|block| start + block * 4096) {
                    let mut scratch = Scratch::default();
                    scratch.bytes(4096).copy_from_slice(&content(layer, offset));
                    stack.write(offset, scratch.bytes(4096)).unwrap();
                }
                if layer > 0 {
                    let discarded = start + (2 + layer) * 4096;
                    stack.zero(discarded..discarded + 4096).unwrap();
                }
            }
        }
        stack.sync().unwrap();
        stack.close_zones();
        store.prepare_layer().unwrap();
        let member = Member::example("a", MemberState::Behind);
        let view = View { volume: VOLUME, number: ViewNumber(1), ..View::example([member]) };
        let record = format!("{{\n  \"format\": 1,\n  \"view\": {},\n", serde_json::to_string(&view).unwrap());
        replace_view_record(&dir, &checksum::append(record.into_bytes())).unwrap();
        let mut table = RegionTableFile::create(&dir, VOLUME, 4 << 20, REGIONS).unwrap();
        table.set_accepted(1, &[(0, WRITTEN), (70, WRITTEN)]).unwrap();
        HoldFolder::of(&dir).add(&hold()).unwrap();
        Claims::default().note_claim(&store, VOLUME, None);
        ScrubFile::create(&dir).unwrap();
        damage_notes::note(&dir, 0..512);
        store.save_overwritten(Layer::LOWEST, 0, &[1; 512]).unwrap();
        std::mem::forget(LockHolder::record(&dir).unwrap());
        Copy { dir, _parent: parent }
    }

    /// The paths of all files, within the folder.
    fn names(&self) -> BTreeSet<String> {
        let folders = ["", "layers", "holds"].map(|folder| fs::read_dir(self.dir.join(folder)).unwrap());
        let paths = folders.into_iter().flatten().map(|entry| entry.unwrap().path()).filter(|path| path.is_file());
        paths.map(|path| path.strip_prefix(&self.dir).unwrap().display().to_string()).collect()
    }

    /// Uses the copy, and tells what has followed from damage at `offset` of the file `name`.
    fn use_and_judge(&self, name: &str, offset: u64) -> Outcome {
        let failed = match self.use_all() {
            Ok(failed) => failed,
            Err(error) => {
                assert!(error.to_string().contains(name), "{error}");
                return Outcome::Refused;
            }
        };
        if !failed.is_empty() {
            let lost = Inspection::open(&self.dir).unwrap().find_lost(0..BLOCKS * 4096).unwrap();
            assert_eq!((failed, lost.len(), lost[0].offset, lost[0].len), ([offset].into(), 1, offset, 4096));
            return Outcome::BlocksLost;
        }
        let noted: Vec<String> = DamageNotes::read(&self.dir).files.into_iter().map(|note| note.name).collect();
        if noted.is_empty() {
            return Outcome::Harmless;
        }
        assert_eq!(noted, [name]);
        if HoldFolder::of(&self.dir).list().is_err() {
            return Outcome::KeepsSnapshots;
        }
        fs::remove_file(self.dir.join(damage_notes::DAMAGE_FILE)).unwrap();
        assert!(self.use_all().unwrap().is_empty() && DamageNotes::read(&self.dir).is_empty(), "it is not mended");
        Outcome::Mended
    }

    /// Scrubs and reads the copy without a lock, then opens it and takes a snapshot. Returns the blocks that fail.
    fn use_all(&self) -> Result<BTreeSet<u64>, Box<dyn Error>> {
        Inspection::open(&self.dir)?.note_damaged_files()?;
        let reader = SnapshotFiles::open(&self.dir, &snapshot(2))?;
        let mut failed = read_all(1, |offset, bytes| reader.read(offset, bytes));

        let store = once_free(|| match Store::open(&self.dir, LockMode::Exclusive) {
            Err(error @ StoreError::InUse { .. }) => Err(error),
            opened => Ok(opened),
        })?;
        // As the opening of a replicated copy does.
        let view = read_view_record(&self.dir)?.filter(|view| checksum::verify(view).is_ok());
        view.ok_or("view.json is damaged")?;
        let table = RegionTableFile::open(&self.dir, VOLUME, 4 << 20, REGIONS)?;
        assert!([0, 70].iter().all(|&region| table.rows()[region] >= WRITTEN), "a written region is forgotten");
        LockHolder::read(&self.dir)?;
        Claims::read(&store).note_claim(&store, VOLUME, None);
        ScrubFile::create(&self.dir)?;
        store.tidy_layers()?;
        let stack = Stack::open(&store, false)?;
        stack.take(&snapshot(3), 1, SIZE_BYTES)?;
        failed.extend(read_all(2, |offset, bytes| stack.read(offset, bytes)));
        Ok(failed)
    }
}

/// Reads the blocks of the disk as it was while `top` was its top layer. Returns the offsets of those that fail.
fn read_all(top: u64, read: impl Fn(u64, &mut [u8]) -> std::io::Result<()>) -> BTreeSet<u64> {
    let mut failed = BTreeSet::new();
    let mut scratch = Scratch::default();
    for start in CHUNKS {
        for block in 0..BLOCKS {
            let offset = start + block * 4096;
            let wanted = match block {
                1 | 2 if block <= top => content(block, offset),
                3 | 4 if block - 2 <= top => vec![0; 4096],
                _ => content(0, offset),
            };
            let bytes = scratch.bytes(4096);
            match read(offset, bytes) {
                Ok(()) => assert!(*bytes == *wanted, "wrong data at {offset}"),
                Err(_) => _ = failed.insert(offset),
            }
        }
    }
    failed
}

/// A block whose sectors differ from all others.
fn content(layer: u64, offset: u64) -> Vec<u8> {
    (0..512).flat_map(|word| (1 << 63 | layer << 48 | (offset + word * 8)).to_le_bytes()).collect()
}

fn snapshot(layer: u64) -> SnapshotName {
    format!("s{layer}").parse().unwrap()
}

fn hold() -> Hold {
    Hold { clone: VOLUME, layer: Layer(1), place: Some("/clone".to_owned()) }
}

const VOLUME: Uuid = Uuid::from_bytes([0x11; 16]);
const HOLD: &str = "holds/11111111-1111-1111-1111-111111111111";
const SIZE_BYTES: u64 = 16 << 20;
/// The offsets of two chunks whose records of marks lie in neighbouring sectors.
const CHUNKS: [u64; 2] = [0, 8 << 20];
const BLOCKS: u64 = 6;
const REGIONS: u32 = 200;
/// The row of a region that was written in view 1.
const WRITTEN: u64 = 1 << 24;

//! Random lives of a stack, cut by power losses: of what was not synced, any part is lost.

use std::cell::RefCell;
use std::fs::{self, File};
use std::os::unix::fs::FileExt;

use rustix::fs::FallocateFlags;

use super::journal::{self, Event};
use super::*;
use crate::layers::marks::Marks;

/// What a guest may expect from some event of the journal on.
#[derive(Clone, Default)]
struct Promise {
    from: usize,
    /// The disk at the last flush, and what each sector was given since.
    flushed: Model,
    since: BTreeMap<u64, Vec<u64>>,
}

struct Life<'a> {
    stack: &'a Stack,
    random: Random,
    model: Model,
    promises: Vec<Promise>,
    snapshots: BTreeMap<String, Model>,
    count: u64,
    is_clone: bool,
}

impl Life<'_> {
    /// Notes that sectors may have this number from now on.
    fn announce(&mut self, sectors: Range<u64>, number: u64) {
        let mut promise = Promise { from: journal::len(), ..self.promises.last().unwrap().clone() };
        sectors.clone().for_each(|sector| promise.since.entry(sector).or_default().push(number));
        self.promises.push(promise);
        self.model.put(sectors, number);
    }

    fn write(&mut self) {
        let sectors = self.random.sectors();
        self.count += 1;
        self.announce(sectors.clone(), self.count);
        self.stack.put(sectors, self.count);
    }

    fn discard(&mut self) {
        let sectors = self.random.sectors();
        self.announce(sectors.clone(), 0);
        self.stack.discard(sectors);
    }

    fn flush(&mut self) {
        self.stack.sync().unwrap();
        self.flushed();
    }

    fn flushed(&mut self) {
        self.promises.push(Promise { from: journal::len(), flushed: self.model.clone(), since: BTreeMap::new() });
    }

    fn snapshot(&mut self) {
        self.count += 1;
        let name = format!("s{}", self.count);
        self.stack.snap(&name);
        self.flushed();
        self.snapshots.insert(name, self.model.clone());
    }

    fn delete(&mut self) {
        let snapshots = self.stack.list().snapshots();
        if let Some(snapshot) = snapshots.get(self.random.below(snapshots.len() as u64 + 1) as usize) {
            self.stack.delete(&snapshot.name).unwrap();
        }
    }

    /// As a resync does: gives the top layer other sectors, or takes some out, so that older ones show.
    fn rewrite_top(&mut self) {
        let (sectors, top) = (self.random.sectors(), self.stack.list().snapshots().pop());
        let below = top.as_ref().map(|top| self.snapshots[top.name.as_str()].clone()).unwrap_or_default();
        self.count += 1;
        let all = [0, HIDES, self.count][self.random.below(3) as usize];
        let mut numbers = Vec::new();
        for sector in sectors.clone() {
            let number = if self.random.below(4) == 0 { self.count } else { all };
            let seen = if number == 0 { below.numbers(sector..sector + 1)[0] } else { number };
            self.announce(sector..sector + 1, if seen == HIDES { 0 } else { seen });
            numbers.push(number);
        }
        let (layer, mut scratch) = (top.map_or(Layer::LOWEST, |top| top.layer), Scratch::default());
        self.stack.write_layer(layer, sectors.start * SECTOR, sectors_of(&numbers, &mut scratch)).unwrap();
    }

    /// A step of a merge, in the middle of which the guest writes and snapshots come and go.
    fn merge(&mut self) {
        let (stack, life) = (self.stack, RefCell::new(self));
        let meanwhile = || {
            let mut life = life.borrow_mut();
            for _ in 0..life.random.below(4) {
                match life.random.below(12) {
                    0 => life.snapshot(),
                    1 => life.delete(),
                    2..=4 => life.flush(),
                    _ => life.write(),
                }
            }
            life.random.below(2) == 0
        };
        stack.merge_step(&meanwhile).unwrap();
    }

    fn live(&mut self, seed: u64) {
        for _ in 0..STEPS {
            match self.random.below(24) {
                0..=6 => self.write(),
                7..=10 => self.discard(),
                11..=12 => self.flush(),
                13..=14 => self.snapshot(),
                15..=17 => self.delete(),
                18..=19 if self.is_clone => self.stack.fill(self.random.sectors().end),
                18..=19 => self.rewrite_top(),
                _ => self.merge(),
            }
            for area in AREAS {
                assert_eq!(self.stack.numbers(area.clone()), self.model.numbers(area), "seed {seed}");
            }
        }
    }
}

/// The folder as a power loss after `events` may leave it.
fn crashed(first_record: &[u8], events: &[Event], random: &mut Random) -> Disk {
    let parent = tempfile::tempdir_in("/dev/shm").unwrap();
    let dir = parent.path().join("disk");
    fs::create_dir_all(dir.join("layers")).unwrap();
    let record =
        events.iter().rev().find_map(|event| if let Event::List(list) = event { Some(&list[..]) } else { None });
    fs::write(dir.join("volume.json"), record.unwrap_or(first_record)).unwrap();
    let open = |file: &str| {
        let path = if file == "data" { dir.join(file) } else { dir.join("layers").join(file) };
        let opened = File::options().write(true).create(true).truncate(false).open(path).unwrap();
        opened.set_len(if file.contains("marks") { Marks::file_bytes(SIZE_BYTES) } else { SIZE_BYTES }).unwrap();
        opened
    };
    open("data");
    let list = crate::read_record(&dir).unwrap().1;
    for entry in &list.0 {
        open(&entry.layer.to_string());
        open(&format!("{}.marks", entry.layer));
    }
    for (index, event) in events.iter().enumerate() {
        match event {
            Event::Flag { file, is_raised: true } => fs::write(dir.join("layers").join(file), "").unwrap(),
            Event::Flag { file, is_raised: false } => _ = fs::remove_file(dir.join("layers").join(file)),
            _ => {}
        }
        let (Event::Write { file, .. } | Event::Punch { file, .. }) = event else { continue };
        let is_synced = events[index..].iter().any(|later| matches!(later, Event::Sync { file: it } if it == file));
        match event {
            _ if !is_synced && random.below(2) == 0 => {}
            Event::Write { offset, bytes, .. } => open(file).write_all_at(bytes, *offset).unwrap(),
            Event::Punch { offset, len, .. } => {
                let punch = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
                rustix::fs::fallocate(open(file), punch, *offset, *len).unwrap();
            }
            Event::Sync { .. } | Event::List(_) | Event::Flag { .. } => {}
        }
    }
    for entry in &list.0 {
        open(&format!("{}.marks.twin", entry.layer)).set_modified(std::time::SystemTime::now()).unwrap();
    }
    fs::write(dir.join("layers/0.marks"), "").unwrap();
    Disk { store: Store::open(&dir, LockMode::Exclusive).unwrap(), dir, _parent: parent }
}

#[test]
fn power_loss_keeps_flushed_writes_and_snapshots() {
    lose_power(Disk::in_memory, &Model::default());
}

#[test]
fn power_loss_keeps_the_same_of_a_clone_that_is_being_filled() {
    lose_power(Disk::clone_in_memory, &Model::of_clone());
}

/// Random lives seldom lose power just then, and the mark alone would make the block read as zeros.
#[test]
fn mark_is_durably_gone_before_a_resync_removes_the_data_of_its_block() {
    let disk = Disk::in_memory();
    let stack = disk.stack();
    let block = 0..crate::layers::BLOCK_BYTES / SECTOR;
    stack.put(block.clone(), 1);
    stack.snap("below");
    stack.discard(block.clone());
    stack.put(block.clone(), 2);
    stack.sync().unwrap();
    let top = stack.list().snapshots()[0].layer;
    journal::start();
    stack.write_layer(top, 0, sectors_of(&vec![0; block.count()], &mut Scratch::default())).unwrap();
    assert_marks_are_synced_before_punch(&journal::stop(), top);
}

#[test]
fn mark_is_durable_before_a_merge_removes_the_data_that_it_hides() {
    let disk = Disk::in_memory();
    let stack = disk.stack();
    let block = 0..crate::layers::BLOCK_BYTES / SECTOR;
    stack.put(block.clone(), 1);
    stack.snap("kept");
    stack.put(block.clone(), 2);
    stack.snap("deleted");
    stack.discard(block);
    let snapshots = stack.list().snapshots();
    stack.delete(&snapshots[1].name).unwrap();
    journal::start();
    stack.merge_all();
    assert_marks_are_synced_before_punch(&journal::stop(), snapshots[0].layer);
}

fn assert_marks_are_synced_before_punch(events: &[Event], layer: Layer) {
    let sectors = layer.to_string();
    let marks = format!("{layer}.marks");
    let punched = events.iter().position(|event| matches!(event, Event::Punch { file, .. } if *file == sectors));
    assert!(events[..punched.unwrap()].iter().any(|event| matches!(event, Event::Sync { file } if *file == marks)));
}

fn lose_power(make: fn() -> Disk, first: &Model) {
    for seed in seeds(40) {
        let disk = make();
        let (stack, first_record) = (disk.stack(), fs::read(disk.dir.join("volume.json")).unwrap());
        let (model, snapshots, is_clone) = (first.clone(), BTreeMap::new(), stack.list().origin().is_some());
        let promises = vec![Promise { flushed: first.clone(), ..Promise::default() }];
        let mut life =
            Life { stack: &stack, random: Random::new(seed), model, promises, snapshots, count: 0, is_clone };
        journal::start();
        life.live(seed);
        let events = journal::stop();
        for _ in 0..LOSSES {
            let cut = life.random.below(events.len() as u64 + 1) as usize;
            let promise = life.promises.iter().rfind(|promise| promise.from <= cut).unwrap();
            let disk = crashed(&first_record, &events[..cut], &mut life.random);
            let stack = disk.stack();
            let found = AREAS.map(|area| stack.numbers(area));
            for (sector, number) in AREAS.into_iter().flatten().zip(found.concat()) {
                let is_later = promise.since.get(&sector).is_some_and(|since| since.contains(&number));
                let flushed = promise.flushed.numbers(sector..sector + 1)[0];
                assert!(number == flushed || is_later, "seed {seed}, event {cut}: sector {sector} has {number}");
            }
            let check_snapshots = || {
                for (snapshot, area) in stack.list().snapshots().iter().flat_map(|one| AREAS.map(|area| (one, area))) {
                    let (name, wanted) = (snapshot.name.as_str(), &life.snapshots[snapshot.name.as_str()]);
                    assert_eq!(disk.snapshot(name, area.clone()), wanted.numbers(area), "seed {seed}, event {cut}");
                }
            };
            check_snapshots();
            stack.fill(AREAS[2].end);
            stack.merge_all();
            check_snapshots();
            stack.adopt(&[]).unwrap();
            stack.merge_all();
            disk.store.tidy_layers().unwrap();
            assert_eq!(AREAS.map(|area| stack.numbers(area)), found, "seed {seed}, event {cut}: after the merges");
            let plain_record = disk.store.superblock().render_with(&LayerList::default(), true);
            assert_eq!(fs::read(disk.dir.join("volume.json")).unwrap(), plain_record);
            assert!(crate::DamageNotes::read(&disk.dir).is_empty(), "seed {seed}, event {cut}: a false alarm");
            assert!(is_clone || plain_record == first_record);
            assert!(!disk.dir.join("layers").exists(), "seed {seed}, event {cut}");
        }
    }
}

const STEPS: usize = 60;
const LOSSES: usize = 25;

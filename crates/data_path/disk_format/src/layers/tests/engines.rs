//! Several queues with real engines, while snapshots are taken, read, deleted and merged.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, RwLock};
use std::thread;
use std::time::{Duration, Instant};

use super::*;
use block_io::segments::Segment;
use block_io::{Engine, EngineKind, Engines, Operation, ZeroMethod};
use model::Snapshot;

fn finish(engine: &mut dyn Engine, operation: Operation, bytes: &mut [u8]) {
    // In two segments, as a guest's memory may be.
    let halves = bytes.split_at_mut(bytes.len() / 1024 * 512);
    let segments = [halves.0, halves.1].map(|half| Segment::new(half.as_mut_ptr(), half.len()));
    let mut completions = Vec::new();
    // SAFETY: the memory is borrowed until the completion has come.
    unsafe { engine.submit(operation, &segments, 7) };
    while engine.drive(&mut completions).map(|()| completions.is_empty()).unwrap() {
        engine.wait(&[]).unwrap();
    }
    assert_eq!((completions[0].token, completions[0].result, engine.in_flight()), (7, Ok(()), 0), "{operation:?}");
}

/// Writes, discards and reads its own area.
fn guest(engine: &mut dyn Engine, area: &Range<u64>, random: &mut Random, model: &mut Model) {
    let (sectors, mut scratch) = (random.within(area), Scratch::default());
    let (offset, count) = (sectors.start * SECTOR, sectors.end - sectors.start);
    match random.below(8) {
        0 => {
            finish(engine, Operation::Zero { offset, len: count * SECTOR, method: ZeroMethod::PunchHole }, &mut []);
            model.put(sectors, 0);
        }
        1..=3 => {
            let (number, durable) = (random.below(8) * random.below(1 << 30), random.below(16) == 0);
            finish(
                engine,
                Operation::Write { offset, durable },
                sectors_of(&vec![number; count as usize], &mut scratch),
            );
            model.put(sectors, number);
        }
        kind => {
            let sectors = if kind == 4 { area.clone() } else { sectors };
            let found = numbers_by(sectors.clone(), |offset, bytes| finish(engine, Operation::Read { offset }, bytes));
            assert_eq!(found, model.numbers(sectors.clone()), "sectors {sectors:?}");
        }
    }
}

/// Fails if a snapshot has other content than it had, unless the reader is told that it was deleted.
fn check_snapshot(disk: &Disk, name: &SnapshotName, models: &[Model]) {
    let Ok(files) = SnapshotFiles::open(&disk.dir, name) else { return };
    for (area, model) in QUEUE_AREAS.iter().zip(models).cycle().take(12) {
        let mut scratch = Scratch::default();
        let bytes = scratch.bytes(area.clone().count() * SECTOR as usize);
        match files.read(area.start * SECTOR, bytes) {
            Ok(()) => {
                assert_eq!(numbers_by(area.clone(), |_, out| out.copy_from_slice(bytes)), model.numbers(area.clone()))
            }
            Err(error) => assert_eq!(error.raw_os_error(), Some(libc::ESTALE)),
        }
    }
}

fn run(disk: Disk, kind: EngineKind) {
    let engines = Engines::new(kind, Arc::new(disk.store.sector_file().open(false, 512).unwrap())).unwrap();
    let served = ServedStack::new(Stack::above(engines.file(), &disk.store, false).unwrap(), false).unwrap();
    let (pause, is_done) = (RwLock::new(()), AtomicBool::new(false));
    let models = QUEUE_AREAS.map(|_| Mutex::new(Model::default()));
    let taken: Mutex<Vec<(Snapshot, Vec<Model>)>> = Mutex::default();
    let adopt = || {
        let snapshots: Vec<Snapshot> = taken.lock().unwrap().iter().map(|(snapshot, _)| snapshot.clone()).collect();
        served.stack().adopt(&snapshots).unwrap();
        served.merge();
    };
    thread::scope(|scope| {
        for (seed, (area, model)) in (0..).zip(QUEUE_AREAS.iter().zip(&models)) {
            let (served, engines, pause, is_done) = (&served, &engines, &pause, &is_done);
            scope.spawn(move || {
                let (mut engine, mut random) = (served.engine(engines, 8).unwrap(), Random::new(seed));
                while !is_done.load(Ordering::Relaxed) {
                    let _running = pause.read().unwrap();
                    guest(&mut *engine, area, &mut random, &mut model.lock().unwrap());
                }
            });
        }
        scope.spawn(|| {
            let mut random = Random::new(8);
            while !is_done.load(Ordering::Relaxed) {
                let chosen = taken.lock().unwrap().get(random.below(3) as usize).cloned();
                chosen.inspect(|(snapshot, models)| check_snapshot(&disk, &snapshot.name, models));
                thread::sleep(Duration::from_millis(1));
            }
        });
        let changes = scope.spawn(|| {
            let mut random = Random::new(9);
            for number in 1..=seeds(30).end {
                let paused = pause.write().unwrap();
                let (layer, name) = (Layer(number), named(&format!("s{number}")));
                let models = models.iter().map(|model| model.lock().unwrap().clone()).collect();
                taken
                    .lock()
                    .unwrap()
                    .push((Snapshot { layer, name, taken_s: 1, size_bytes: SIZE_BYTES, committed: None }, models));
                adopt();
                drop(paused);
                thread::sleep(Duration::from_millis(20));
                taken.lock().unwrap().retain(|_| random.below(2) == 0);
                adopt();
                thread::sleep(Duration::from_millis(random.below(30)));
            }
            served.stack().adopt(&[]).unwrap();
            served.merge();
            let deadline = Instant::now() + Duration::from_secs(60);
            while !served.stack().list().is_empty() {
                assert!(Instant::now() < deadline, "the merges do not end under load");
                thread::sleep(Duration::from_millis(5));
            }
        });
        let changed = changes.join();
        is_done.store(true, Ordering::Relaxed);
        changed.unwrap();
    });
    drop(served);
    let data = std::fs::read(disk.dir.join("data")).unwrap();
    for (area, model) in QUEUE_AREAS.into_iter().zip(models) {
        let found = numbers_by(area.clone(), |offset, out| out.copy_from_slice(&data[offset as usize..][..out.len()]));
        assert_eq!(found, model.into_inner().unwrap().numbers(area), "`data` is the whole disk again");
    }
    assert!(!disk.dir.join("layers").exists());
}

#[test]
fn queues_and_readers_are_right_beside_merges_with_io_uring() {
    run(Disk::on_disk(), EngineKind::Uring);
}

#[test]
fn queues_and_readers_are_right_beside_merges_with_threads() {
    run(Disk::on_disk(), EngineKind::Threads);
}

#[test]
fn queues_and_readers_are_right_beside_merges_in_memory() {
    run(Disk::in_memory(), EngineKind::Inline);
}

/// Two queues share a chunk, and one goes across a border.
const QUEUE_AREAS: [Range<u64>; 3] = [0..320, CHUNK - 32..CHUNK + 32, 3 * CHUNK - 64..3 * CHUNK];

#[test]
fn engine_reads_of_a_clone_only_what_is_filled() {
    let disk = Disk::clone_in_memory();
    let file = Arc::new(disk.store.sector_file().open(false, 512).unwrap());
    let served = ServedStack::new(Stack::above(&file, &disk.store, false).unwrap(), false).unwrap();
    let engines = Engines::new(EngineKind::Inline, file).unwrap();
    let (mut engine, mut random, mut model) = (served.engine(&engines, 8).unwrap(), Random::new(1), Model::of_clone());
    for end in [0, 5, 16, CHUNK + 3, AREAS[2].end] {
        served.stack().fill(end);
        AREAS.iter().cycle().take(12).for_each(|area| guest(&mut *engine, area, &mut random, &mut model));
        for area in AREAS {
            let found =
                numbers_by(area.clone(), |offset, bytes| finish(&mut *engine, Operation::Read { offset }, bytes));
            assert_eq!(found, model.numbers(area), "filled to {end}");
        }
    }
}

//! What snapshots cost a disk that was full before: writes in the first seconds after one, and reads through its layers.
//!
//! Beside them stand the same disk without a snapshot, a new thin disk, and `qemu-storage-daemon` with its `copy-before-write`
//! filter on a raw image. Then the same for a clone, before and during its fill. `DIR`, `ROUNDS`, `SECONDS` and `MIB` in the
//! environment change where and how long it measures.

mod disk;
#[path = "../harness/mod.rs"]
mod harness;

use std::path::PathBuf;
use std::sync::Mutex;

use disk::{Disk, State};
use harness::comparison::Comparison;
use harness::scratch::{self, Scratch};
use harness::statistics::Spread;
use harness::workload::Workload;
use harness::{Outcome, setting};

fn main() {
    if let Err(error) = run() {
        eprintln!("snapshots: {error}");
        std::process::exit(1);
    }
}

fn run() -> Outcome<()> {
    let place = setting::text("DIR")?.map_or(PathBuf::from(env!("CARGO_TARGET_TMPDIR")), PathBuf::from);
    let rounds = setting::number("ROUNDS", 3.0, 1.0, 100.0)? as usize;
    let seconds = setting::number("SECONDS", 10.0, 0.1, 600.0)?;
    let size = (setting::number("MIB", 2048.0, 64.0, 1e6)? as u64) << 20;
    scratch::remove_on_signals()?;
    let scratch = Scratch::create(&place, 7 * size)?;
    let comparison = |title, states: &[State], workloads, seconds| Comparison {
        title,
        backends: states.iter().map(|state| state.name()).collect(),
        workloads,
        rounds,
        seconds,
        size,
        scratch: &scratch,
    };

    // Each measurement changes its disk, and so gets a new one.
    let pauses = Mutex::new(Vec::new());
    comparison("Writes", &WRITTEN, &[RANDOM_WRITE], seconds).run(|index, workload| {
        let disk = Disk::make(WRITTEN[index], &scratch, size)?;
        let sample = disk.run(workload, seconds)?;
        if WRITTEN[index] == State::Full {
            pauses.lock().map_err(|_| "a panic")?.push(disk.pause_ms(workload)?);
        }
        Ok(sample)
    })?;
    println!("\nUnder these writes, a snapshot held requests for {:.0} ms", Spread::of(pauses.into_inner()?));

    let kept = |state: &State| (*state != State::Merging).then(|| Disk::make(*state, &scratch, size)).transpose();
    let disks = READ.iter().map(kept).collect::<Outcome<Vec<_>>>()?;
    let seconds = seconds / 4.0;
    comparison("Reads", &READ, &[SEQUENTIAL_READ, RANDOM_READ], seconds).run(|index, workload| {
        match &disks[index] {
            Some(disk) => disk.run(workload, seconds),
            None => Disk::make(READ[index], &scratch, size)?.run(workload, seconds),
        }
    })?;
    drop(disks);

    comparison("Clones", &CLONED, &[SEQUENTIAL_READ, RANDOM_READ, RANDOM_WRITE], seconds)
        .run(|index, workload| Disk::make(CLONED[index], &scratch, size)?.run(workload, seconds))
}

const WRITTEN: [State; 5] = [State::Changed(0), State::Full, State::Thin, State::Qemu, State::Merging];
const READ: [State; 5] = [State::Full, State::Changed(0), State::Changed(5), State::Changed(50), State::Merging];

const CLONED: [State; 3] = [State::Full, State::Clone, State::Filling];

const RANDOM_WRITE: Workload = Workload {
    id: "randwrite-32",
    name: "random write, 4 KiB, depth 32",
    write: true,
    random: true,
    bytes: 4096,
    depth: 32,
    queues: 1,
};
const RANDOM_READ: Workload =
    Workload { id: "randread-32", name: "random read, 4 KiB, depth 32", write: false, ..RANDOM_WRITE };
const SEQUENTIAL_READ: Workload = Workload {
    id: "seqread-16",
    name: "sequential read, 128 KiB, depth 16",
    random: false,
    bytes: 128 << 10,
    depth: 16,
    ..RANDOM_READ
};

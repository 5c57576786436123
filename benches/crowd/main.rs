//! Many machines on few cores: what polling costs them, and how they boot from new clones of one snapshot.
//!
//! Each machine has a `serve` of its own, and all read the same file: as read-only disks, or through their clones.
//! `DIR`, `ROUNDS`, `SECONDS` and `MIB` in the environment change where and how long it measures.

#![allow(clippy::disallowed_methods)]

#[path = "../harness/mod.rs"]
mod harness;
mod machines;

use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use harness::comparison::Comparison;
use harness::load::Sample;
use harness::scratch::{self, Scratch};
use harness::workload::{RANDOM_READ, SINGLE_READ, Workload};
use harness::{Outcome, setting};
use machines::{Image, Machines};

fn main() {
    if let Err(error) = run() {
        eprintln!("crowd: {error}");
        std::process::exit(1);
    }
}

fn run() -> Outcome<()> {
    let place = setting::text("DIR")?.map_or(PathBuf::from(env!("CARGO_TARGET_TMPDIR")), PathBuf::from);
    let rounds = setting::number("ROUNDS", 5.0, 1.0, 100.0)? as usize;
    let seconds = setting::number("SECONDS", 1.0, 0.1, 600.0)?;
    let size = (setting::number("MIB", 1024.0, 64.0, 1e6)? as u64) << 20;
    scratch::remove_on_signals()?;
    let scratch = Scratch::create(&place, 2 * size)?;
    let image = Image::make(&scratch, size)?;
    let comparison = |title, backends: &[&'static str], workloads| Comparison {
        title,
        backends: backends.to_vec(),
        workloads,
        rounds,
        seconds,
        size,
        scratch: &scratch,
    };

    let fifty = [image.read_only(50, NO_POLLING)?, image.read_only(50, &[])?];
    comparison("Fifty busy disks", &POLLING, &[SINGLE_READ, SHALLOW_READ])
        .run(|index, workload| fifty[index].run(workload, seconds))?;
    drop(fifty);

    let one = [image.read_only(1, NO_POLLING)?, image.read_only(1, &[])?];
    comparison("One disk beside a busy thread on each core", &POLLING, &[SINGLE_READ])
        .run(|index, workload| Ok(beside_busy_cores(&one[index], workload, seconds)?.disk))?;
    comparison("The same, but the rate is that of the busy threads", &POLLING, &[SINGLE_READ]).run(
        |index, workload| {
            let shared = beside_busy_cores(&one[index], workload, seconds)?;
            Ok(Sample { operations: shared.turns_per_second, ..shared.disk })
        },
    )?;
    drop(one);

    image.take_snapshot()?;
    let twenty = [image.read_only(20, &[])?, image.clones(20)?];
    comparison("Twenty machines boot", &["full disks", "new clones"], &[BOOT])
        .run(|index, workload| twenty[index].run(workload, seconds))
}

/// What a disk and the threads beside it have got done.
struct SharedCores {
    disk: Sample,
    /// The turns of all threads through their loops.
    turns_per_second: f64,
}

/// Measures a disk while as many threads compute as there are cores, as the processors of a guest do.
fn beside_busy_cores(machines: &Machines, workload: &Workload, seconds: f64) -> Outcome<SharedCores> {
    let cores = thread::available_parallelism()?.get();
    let is_over = AtomicBool::new(false);
    let compute = || {
        let began = std::time::Instant::now();
        let mut turns = 0u64;
        while !is_over.load(Ordering::Relaxed) {
            turns += 1;
        }
        turns as f64 / began.elapsed().as_secs_f64()
    };
    thread::scope(|scope| {
        let threads: Vec<_> = (0..cores).map(|_| scope.spawn(compute)).collect();
        let disk = machines.run(workload, seconds);
        is_over.store(true, Ordering::Relaxed);
        let mut turns_per_second = 0.0;
        for thread in threads {
            turns_per_second += thread.join().map_err(|_| "a busy thread has panicked")?;
        }
        Ok(SharedCores { disk: disk?, turns_per_second })
    })
}

const NO_POLLING: &[&str] = &["--poll-us", "0"];
const POLLING: [&str; 2] = ["without polling", "default"];
const SHALLOW_READ: Workload =
    Workload { id: "randread-4", name: "random read, 4 KiB, depth 4", depth: 4, ..RANDOM_READ };
/// A booting machine reads its programs in scattered pieces, a few at a time.
const BOOT: Workload =
    Workload { id: "boot", name: "random read, 32 KiB, depth 4", bytes: 32 << 10, depth: 4, ..RANDOM_READ };

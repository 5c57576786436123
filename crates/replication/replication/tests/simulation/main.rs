//! A simulator for the writer and the replicas. One seed decides everything that happens in a cluster: messages, disks, crashes,
//! power failures. The simulator checks that no acknowledged write is lost, that the guest's reads could have come from a single
//! disk, and that all copies are equal in the end.
//!
//! `make simulate SEEDS=N` runs N seeds, beginning with `FIRST_SEED`. A seed that fails does so on every machine: `make simulate
//! SEEDS=1 FIRST_SEED=S TRACE=1` prints what happens in seed S. With `SNAPSHOTS=1` in the environment every seed has snapshots, with
//! `CLONES=1` every volume is a clone, with `FULL=1` disks run full in every seed, and with `ROT=1` they decay in nearly every seed.

mod disk;
mod drives;
mod faults;
mod full;
mod guest;
mod history;
mod isolation;
mod lineage;
mod migration;
mod narrow;
mod random;
mod rollback;
mod run;
mod sectors;
mod store;
mod world;

use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;
use std::time::Instant;

use run::{Outcome, run};
use world::{Checksums, Counts, Crash, Scenario};

#[test]
fn any_seed_holds() {
    let first = setting("FIRST_SEED", 1);
    let seeds = seeds::count("SEEDS", SEEDS_DEFAULT);
    let trace = setting("TRACE", 0) > 0;
    let begun = Instant::now();
    let next = AtomicU64::new(first);
    // After a failure only seeds before it are still begun, so that the first one that fails is always reported.
    let end = AtomicU64::new(first + seeds);
    let total = Mutex::new((0, Counts::default()));
    let threads = thread::available_parallelism().map_or(1, usize::from);
    thread::scope(|scope| {
        for _ in 0..threads {
            scope.spawn(|| {
                loop {
                    let seed = next.fetch_add(1, Ordering::Relaxed);
                    if seed >= end.load(Ordering::Relaxed) {
                        return;
                    }
                    let running = Running { seed, end: &end };
                    let outcome = run(seed, trace && seed == first);
                    check(seed, &outcome);
                    drop(running);
                    let mut total = total.lock().expect("no thread panics while it counts");
                    total.0 += outcome.simulated_us;
                    total.1.add(&outcome.counts);
                }
            });
        }
    });
    let (simulated_us, counts) = *total.lock().expect("no thread has panicked");
    let (hours, seconds) = (simulated_us as f64 / 3.6e9, begun.elapsed().as_secs_f64());
    println!("{seeds} seeds, {hours:.1} simulated hours in {seconds:.0} s: {counts:?}");
    assert!(seeds < EVENTFUL_SEEDS || counts.is_eventful(), "some kinds of events never happened: {counts:?}");
}

#[test]
fn regression_seeds_hold() {
    for &seed in REGRESSIONS.iter().chain(REGRESSIONS_WITH_CHECKSUMS).chain(REGRESSIONS_WITH_ROT) {
        check(seed, &run(seed, false));
    }
}

#[test]
fn checksums_that_a_crash_computes_anew_are_seen_to_spread_rot() {
    for crash in [Crash::Kill, Crash::PowerCut] {
        let error_of = |seed| {
            let scenario = Scenario { checksums: Checksums::ComputedAnew(crash), ..run::scenario(seed) };
            run::run_in(seed, scenario, false).error
        };
        let mut errors = (1..100).filter_map(|index| error_of(4 * index));
        assert!(errors.any(|error| error.contains("copies what a disk has made up")), "{crash:?}");
    }
}

#[test]
fn simulation_is_deterministic() {
    for seed in 1..=seeds::count("REPEATED_SEEDS", 19) {
        let (once, again) = (run(seed, true), run(seed, true));
        assert!(once.trace == again.trace, "seed {seed} has two traces");
    }
}

/// A seed under way. If it fails or panics, no later seed is begun.
struct Running<'a> {
    seed: u64,
    end: &'a AtomicU64,
}

impl Drop for Running<'_> {
    fn drop(&mut self) {
        if thread::panicking() {
            self.end.fetch_min(self.seed, Ordering::Relaxed);
            println!("seed {} failed", self.seed);
        }
    }
}

fn check(seed: u64, outcome: &Outcome) {
    for line in &outcome.trace {
        println!("{line}");
    }
    if let Some(error) = &outcome.error {
        panic!("seed {seed} failed: {error}\nto see it again: make simulate SEEDS=1 FIRST_SEED={seed} TRACE=1");
    }
}

fn setting(name: &str, default: u64) -> u64 {
    match std::env::var(name) {
        Ok(text) => text.parse().unwrap_or_else(|_| panic!("{name} is no number: {text:?}")),
        Err(_) => default,
    }
}

/// How many seeds `make test-unsampled` runs. `make simulate` runs more.
const SEEDS_DEFAULT: u64 = 500;

/// Among this many seeds every kind of event happens.
const EVENTFUL_SEEDS: u64 = 100;

/// Seeds that once found a bug in the world that their number gives them, mostly one with checksums.
const REGRESSIONS_WITH_CHECKSUMS: &[u64] = &[1802, 2180, 4396, 8573, 11517, 12202];
/// The same with `ROT=1`. These seeds always have rot.
const REGRESSIONS_WITH_ROT: &[u64] = &[4946, 5473, 7604, 7640, 7723, 12352];

/// Seeds that once found a bug in a world without.
const REGRESSIONS: &[u64] = &[
    7, 11, 14, 27, 72, 79, 118, 190, 260, 316, 336, 429, 655, 786, 1139, 1220, 1463, 1701, 1864, 3170, 6714, 7511,
    8052, 8661, 8700, 14698, 14714, 19955, 20408, 25072, 29803, 36456, 74980, 84145,
];

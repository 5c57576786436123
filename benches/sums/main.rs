//! What sums and scrubs cost a guest.
//!
//! The speed of a file depends on its place on the drive. So each figure compares a disk with itself, in rounds whose
//! order changes: with sums and without, or beside a scrub and alone. A ratio below [`RATIO_MIN`] fails the run.
//!
//! | variable | default | meaning |
//! | --- | --- | --- |
//! | `ROUNDS` | 7 | rounds |
//! | `SECONDS` | 1 | length of each measurement |
//! | `SIZE_MIB` | 1024 | size of the full disk |
//! | `THIN_GIB` | 64 | size of the thin disk |
//! | `COLD_GIB` | 64 | size of the disk with cold sums, which is written in full |
//! | `QUIET_GIB` | 16 | size of the disk that is quiet before each burst of writes, which is written in full |
//! | `DIR` | the build's own temporary folder | where to put the disks |
//! | `PARTS` | all | some of `one-disk`, `three-copies`, `quiet`, `scrub`, `cold` and `memory` |
//! | `DISKS` | all | `full` or `thin` |
//! | `WORKLOADS` | all | some of them: parts of their ids, with commas between |
//! | `SEALBLK` | the program of this build | the program to measure |

#![allow(clippy::disallowed_methods)]

mod disk;
#[path = "../harness/mod.rs"]
mod harness;
mod pairs;

use std::path::PathBuf;
use std::process::ExitCode;

use disk::{Layout, Served, Sums};
use harness::disks::Disk;
use harness::load::{self, Flushing, Plan};
use harness::scratch::{self, Scratch};
use harness::sealblk::Sealblk;
use harness::setting::{chosen, number, text};
use harness::statistics::Spread;
use harness::workload::{
    RANDOM_READ, RANDOM_WRITE, SEQUENTIAL_READ, SEQUENTIAL_WRITE, SINGLE_READ, SINGLE_WRITE, Workload,
};
use harness::{Outcome, machine};
use pairs::{Pairs, Side};

fn main() -> ExitCode {
    match Bench::new().and_then(Bench::run) {
        Ok(misses) if misses.is_empty() => return ExitCode::SUCCESS,
        Ok(misses) => misses.iter().for_each(|miss| eprintln!("sums: target missed: {miss}")),
        Err(error) => eprintln!("sums: {error}"),
    }
    ExitCode::FAILURE
}

/// The settings of a run, and its results so far.
struct Bench {
    sealblk: Sealblk,
    place: PathBuf,
    seconds: f64,
    workloads: Vec<Workload>,
    pairs: Pairs,
}

impl Bench {
    fn new() -> Outcome<Bench> {
        Ok(Bench {
            sealblk: Sealblk::under_test()?,
            place: text("DIR")?.map_or_else(|| env!("CARGO_TARGET_TMPDIR").into(), PathBuf::from),
            seconds: number("SECONDS", 1.0, 0.05, 3600.0)?,
            workloads: chosen("WORKLOADS", WORKLOADS.to_vec(), |workload| workload.id)?,
            pairs: Pairs::new(number("ROUNDS", 7.0, 1.0, 1000.0)? as usize, RATIO_MIN),
        })
    }

    /// Returns the rows that have missed the target.
    fn run(mut self) -> Outcome<Vec<String>> {
        scratch::remove_on_signals()?;
        println!(
            "{}, Linux {}; {} s each: median (smallest..largest)",
            machine::processor(),
            machine::kernel(),
            self.seconds
        );
        for part in chosen("PARTS", vec!["one-disk", "three-copies", "quiet", "scrub", "cold", "memory"], |part| part)?
        {
            match part {
                "one-disk" => self.compare_sums(Layout::OneFolder)?,
                "three-copies" => self.compare_sums(Layout::ThreeCopies)?,
                "scrub" => [Layout::OneFolder, Layout::ThreeCopies].into_iter().try_for_each(|it| self.scrub(it))?,
                "quiet" => self.bursts()?,
                "cold" => self.cold_sums()?,
                _ => self.memory()?,
            }
        }
        Ok(self.pairs.misses())
    }

    fn plan(&self, workload: Workload) -> Plan {
        let flushing = if workload.id == FLUSHED_WRITE.id { Flushing::AfterEachWrite } else { Flushing::Never };
        Plan { workload, flushing, warm_up_seconds: self.seconds / 2.0, seconds: self.seconds }
    }

    fn compare_sums(&mut self, layout: Layout) -> Outcome<()> {
        for disk in Disk::chosen()? {
            let scratch = Scratch::create(&self.place, layout.copies() * disk.space(THIN_BYTES_MAX))?;
            let served = Served::start(&self.sealblk, &scratch, layout, &disk)?;
            let runs_on_disk = |workload: &&Workload| disk.is_full || (workload.write && workload.random);
            let plans: Vec<Plan> = self.workloads.iter().filter(runs_on_disk).map(|it| self.plan(*it)).collect();
            self.pairs.begin(format!("{layout}, {disk}: with sums, as a multiple of without"));
            for plan in plans {
                self.pairs.measure(plan.workload.name, |side| {
                    served.set_sums(if side == Side::Baseline { Sums::Off } else { Sums::On })?;
                    scratch.sync()?;
                    served.rate(&plan)
                })?;
            }
        }
        Ok(())
    }

    fn scrub(&mut self, layout: Layout) -> Outcome<()> {
        let Some(disk) = Disk::chosen()?.into_iter().find(|disk| disk.is_full) else { return Ok(()) };
        let scratch = Scratch::create(&self.place, layout.copies() * disk.size)?;
        let served = Served::start(&self.sealblk, &scratch, layout, &disk)?;
        self.pairs.begin(format!("{layout}, {disk}: beside a scrub at the default rate, as a multiple of alone"));
        for workload in self.workloads.clone() {
            let plan = self.plan(workload);
            self.pairs.measure(workload.name, |side| {
                scratch.sync()?;
                if side == Side::Baseline { served.rate(&plan) } else { served.rate_beside_scrub(&plan) }
            })?;
        }
        Ok(())
    }

    /// Measures the first seconds after the sums of a large disk have left the page cache.
    fn cold_sums(&mut self) -> Outcome<()> {
        let disk = Disk { id: "full", size: (number("COLD_GIB", 64.0, 1.0, 16384.0)? as u64) << 30, is_full: true };
        let scratch = Scratch::create(&self.place, disk.size + (1 << 30))?;
        let mut served = Served::start(&self.sealblk, &scratch, Layout::OneFolder, &disk)?;
        self.pairs.begin(format!("one disk, {disk}: with cold sums, as a multiple of without"));
        // The baseline writes past the sums, so reads come first.
        for workload in [RANDOM_READ, SINGLE_READ, RANDOM_WRITE] {
            let plan = Plan { warm_up_seconds: 0.0, ..self.plan(workload) };
            self.pairs.measure(workload.name, |side| {
                served.restart_cold(if side == Side::Baseline { Sums::Off } else { Sums::On })?;
                scratch.sync()?;
                served.rate(&plan)
            })?;
        }
        Ok(())
    }

    /// Measures the first seconds of writes to a disk whose zones are all closed, and the longest wait of a request.
    fn bursts(&mut self) -> Outcome<()> {
        let disk = Disk { id: "full", size: (number("QUIET_GIB", 16.0, 1.0, 16384.0)? as u64) << 30, is_full: true };
        let scratch = Scratch::create(&self.place, disk.size + (1 << 30))?;
        let mut served = Served::start(&self.sealblk, &scratch, Layout::OneFolder, &disk)?;
        self.pairs.begin(format!("one disk, {disk}: a burst after quiet, with checksums as a multiple of without"));
        for workload in [SEQUENTIAL_WRITE, RANDOM_WRITE] {
            let plan = Plan { warm_up_seconds: 0.0, ..self.plan(workload) };
            let mut longest_ms = [Vec::new(), Vec::new()];
            self.pairs.measure(workload.name, |side| {
                served.restart(if side == Side::Baseline { Sums::Off } else { Sums::On })?;
                scratch.sync()?;
                let measured = load::measure(served.socket(), disk.size, &plan, || Ok(()))?;
                longest_ms[side as usize].push(measured.max_us / 1000.0);
                Ok(measured.window.rate())
            })?;
            let [without, with] = longest_ms.map(Spread::of);
            println!("    the longest request: {with:.0} ms with checksums, and {without:.0} ms without");
        }
        Ok(())
    }

    /// Prints the memory of a disk of 1 TiB, after writes to all its parts.
    fn memory(&mut self) -> Outcome<()> {
        let disk = Disk { id: "thin", size: 1 << 40, is_full: false };
        println!("\none disk, {disk}, after scattered writes");
        for sums in [Sums::Off, Sums::On] {
            let scratch = Scratch::create(&self.place, THIN_BYTES_MAX)?;
            let served = Served::start(&self.sealblk, &scratch, Layout::OneFolder, &disk)?;
            served.set_sums(sums)?;
            let plan = Plan { seconds: 10.0, ..self.plan(RANDOM_WRITE) };
            let memory = load::measure(served.socket(), disk.size, &plan, || served.memory())?.window;
            println!("  sums {sums:3}  {} writes: {}", memory.requests, memory.after);
        }
        Ok(())
    }
}

/// The part of its rate that a guest has to keep.
const RATIO_MIN: f64 = 0.9;
/// An estimate of what all rows write to a thin disk.
const THIN_BYTES_MAX: u64 = 4 << 30;
const FLUSHED_WRITE: Workload =
    Workload { id: "flushwrite-1", name: "the same, with a flush after each write", ..SINGLE_WRITE };
const WORKLOADS: [Workload; 7] =
    [RANDOM_READ, SINGLE_READ, SEQUENTIAL_READ, RANDOM_WRITE, SINGLE_WRITE, FLUSHED_WRITE, SEQUENTIAL_WRITE];

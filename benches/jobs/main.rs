//! Jobs that go over a whole disk with three copies, with default settings. All nodes share this machine and its drive.
//!
//! | part | compares | aim |
//! | --- | --- | --- |
//! | `full` | each job on a full disk with `dd` for as many files | 0.85 of its rate, and 4 processor seconds a GiB to write three copies, or 5 to scrub them |
//! | `thin` | the same data in a disk of 1 TiB and in one of 10 GiB | at most twice the time |
//! | `link` | a round trip of 2 ms between the nodes with none, through the same relay | 0.8 of the rate |
//!
//! | variable | default | meaning |
//! | --- | --- | --- |
//! | `PARTS` | all | the parts to run, separated by commas |
//! | `ROUNDS` | 3 | |
//! | `FULL_MIB` | 1024 | the size of the full disk |
//! | `THIN_MIB` | 256 | the data in the thin disks |
//! | `DIR` | `target/tmp` | where the nodes store their copies |
//! | `SEALBLK` | this build | the program |
//!
//! Needs root, to drop the page cache before each job. Fails if an aim is missed.

#![allow(clippy::disallowed_methods)]

#[path = "../harness/mod.rs"]
mod harness;
mod story;
mod timing;

use std::path::PathBuf;
use std::time::Duration;

use harness::rounds::order;
use harness::sealblk::Sealblk;
use harness::setting::{chosen, number, text};
use harness::statistics::Spread;
use harness::{Outcome, machine, scratch};
use story::{Images, Setup, Story};
use timing::Timing;

fn main() {
    if let Err(error) = run() {
        eprintln!("jobs: {error}");
        std::process::exit(1);
    }
}

fn run() -> Outcome<()> {
    let mut bench = Bench {
        sealblk: Sealblk::under_test()?,
        place: text("DIR")?.map_or_else(|| env!("CARGO_TARGET_TMPDIR").into(), PathBuf::from),
        rounds: number("ROUNDS", 3.0, 1.0, 100.0)? as usize,
        missed: Vec::new(),
    };
    let full_bytes = (number("FULL_MIB", 1024.0, 16.0, 8192.0)? as u64) << 20;
    let thin_bytes = (number("THIN_MIB", 256.0, 16.0, 8192.0)? as u64) << 20;
    scratch::remove_on_signals()?;
    println!(
        "{}, Linux {}; {} rounds: median (smallest..largest)",
        machine::processor(),
        machine::kernel(),
        bench.rounds
    );
    for part in chosen("PARTS", vec!["full", "thin", "link"], |part| part)? {
        match part {
            "full" => bench.full(full_bytes)?,
            "thin" => bench.thin(thin_bytes)?,
            _ => bench.link(full_bytes)?,
        }
    }
    if bench.missed.is_empty() { Ok(()) } else { Err(format!("aims missed: {}", bench.missed.join("; ")).into()) }
}

struct Bench {
    sealblk: Sealblk,
    place: PathBuf,
    rounds: usize,
    missed: Vec<String>,
}

/// One job in two setups.
struct Compared {
    job: &'static str,
    seconds: [Spread; 2],
    /// The time in the second setup as a multiple of that in the first.
    ratio: Spread,
}

impl Bench {
    fn full(&mut self, data_bytes: u64) -> Outcome<()> {
        let images = Images::new(data_bytes)?;
        let setup = Setup { size_bytes: data_bytes, runs_dd: true, ..Setup::default() };
        let rounds: Vec<Vec<Timing>> = (0..self.rounds).map(|_| self.story(&images, setup)).collect::<Outcome<_>>()?;
        let gib = data_bytes as f64 / f64::from(1 << 30);
        println!(
            "\n| full disk of {} MiB | MiB/s | of `dd` | processor seconds a GiB |\n| --- | --- | --- | --- |",
            data_bytes >> 20
        );
        for (index, Timing { job, .. }) in rounds[0].iter().enumerate() {
            let timings = || rounds.iter().map(|round| &round[index]);
            let rate = Spread::of(timings().map(|timing| gib * 1024.0 / timing.seconds)).median;
            let ratio = Spread::of(timings().filter_map(|timing| Some(timing.dd_seconds? / timing.seconds)));
            let cpu = Spread::of(timings().map(|timing| timing.cpu_seconds / gib)).median;
            println!("| {job} | {rate:.0} | {ratio:.2} | {cpu:.1} |");
            self.aim(ratio.median >= 0.85, format!("{job} has {:.2} of `dd`", ratio.median));
            self.aim(
                cpu <= 4.0 || !["import", "restore", "fill"].contains(job),
                format!("{job} takes {cpu:.1} processor seconds"),
            );
            self.aim(cpu <= 5.0 || *job != "scrub", format!("scrub takes {cpu:.1} processor seconds"));
        }
        Ok(())
    }

    fn thin(&mut self, data_bytes: u64) -> Outcome<()> {
        let setups = [10 << 30, 1 << 40].map(|size_bytes| Setup { size_bytes, has_all_jobs: true, ..Setup::default() });
        println!(
            "\n| {} MiB of data | seconds in 10 GiB | in 1 TiB | ratio |\n| --- | --- | --- | --- |",
            data_bytes >> 20
        );
        for Compared { job, seconds: [small, large], ratio } in self.compare(data_bytes, setups)? {
            println!("| {job} | {:.2} | {:.2} | {ratio:.2} |", small.median, large.median);
            self.aim(ratio.median <= 2.0, format!("{job} takes {:.1} times as long in 1 TiB", ratio.median));
        }
        Ok(())
    }

    fn link(&mut self, data_bytes: u64) -> Outcome<()> {
        let setup =
            |ms| Setup { size_bytes: data_bytes, round_trip: Some(Duration::from_millis(ms)), ..Setup::default() };
        println!(
            "\n| full disk of {} MiB | seconds with 2 ms | with none | rate kept |\n| --- | --- | --- | --- |",
            data_bytes >> 20
        );
        for Compared { job, seconds: [far, near], ratio } in self.compare(data_bytes, [2, 0].map(setup))? {
            println!("| {job} | {:.2} | {:.2} | {ratio:.2} |", far.median, near.median);
            self.aim(ratio.median >= 0.8, format!("{job} keeps {:.2} over the link", ratio.median));
        }
        Ok(())
    }

    /// Runs all jobs in two setups, in turns.
    fn compare(&self, data_bytes: u64, setups: [Setup; 2]) -> Outcome<Vec<Compared>> {
        let images = Images::new(data_bytes)?;
        let mut rounds = Vec::new();
        for round in 0..self.rounds {
            let mut timings = [Vec::new(), Vec::new()];
            for setup in order(setups.len(), round) {
                timings[setup] = self.story(&images, setups[setup])?;
            }
            rounds.push(timings);
        }
        let compared = rounds[0][0].iter().enumerate().map(|(index, timing)| Compared {
            job: timing.job,
            seconds: [0, 1].map(|setup| Spread::of(rounds.iter().map(|round| round[setup][index].seconds))),
            ratio: Spread::of(rounds.iter().map(|[first, second]| second[index].seconds / first[index].seconds)),
        });
        Ok(compared.collect())
    }

    fn story(&self, images: &Images, setup: Setup) -> Outcome<Vec<Timing>> {
        Story::new(&self.sealblk, &self.place, images, setup)?.run()
    }

    fn aim(&mut self, is_met: bool, otherwise: String) {
        if !is_met {
            self.missed.push(otherwise);
        }
    }
}

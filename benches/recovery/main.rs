//! What a crash of the server and a short absence of a replica cost a volume with three copies, all on this machine.
//!
//! A case is a disk, a load, and an event that interrupts the load. Each measurement of a case has new nodes and a new
//! volume. With `BEFORE`, two programs take turns in each round. Reading the I/O counts of the servers needs root.
//!
//! | variable | default | meaning |
//! | --- | --- | --- |
//! | `ROUNDS` | 3 | rounds |
//! | `DISKS` | all | `full` or `thin` |
//! | `LOADS` | all | some of `heavy`, `light` and `sequential`, with commas between |
//! | `EVENTS` | all | some of `crash-soft`, `crash-hard` and `absence`. `crash-hard` gets only the first load |
//! | `SIZE_MIB` | 1024 | size of the full disk |
//! | `THIN_GIB` | 64 | size of the thin disk |
//! | `WAIT_SECONDS` | 60 | how long a recovery may take before it is printed as "over 60 s" |
//! | `DIR` | the build's own temporary folder | where to put the disks |
//! | `SEALBLK` | the program of this build | the program to measure |
//! | `BEFORE` | none | a program to compare with |

#![allow(clippy::disallowed_methods)]

mod counters;
mod events;
mod front_end;
mod guest;
#[path = "../harness/mod.rs"]
mod harness;
mod report;
mod volume;

use std::path::PathBuf;
use std::time::Duration;

use events::{EVENTS, Event};
use guest::{LOADS, Load};
use harness::disks::Disk;
use harness::nodes::COPIES;
use harness::rounds::order;
use harness::scratch::{self, Scratch};
use harness::sealblk::Sealblk;
use harness::setting::{chosen, number, text};
use harness::{Outcome, machine};
use volume::Volume;

fn main() {
    if let Err(error) = run() {
        eprintln!("recovery: {error}");
        std::process::exit(1);
    }
}

fn run() -> Outcome<()> {
    let bench = Bench::new()?;
    let disks = Disk::chosen()?;
    let loads = chosen("LOADS", LOADS.to_vec(), |load| load.id)?;
    let events = chosen("EVENTS", EVENTS.to_vec(), |event| event.id)?;
    scratch::remove_on_signals()?;
    for (heading, program) in report::HEADINGS.iter().zip(&bench.programs) {
        println!("{heading}: {}", program.path.display());
    }
    println!("{}, Linux {}; in {}", machine::processor(), machine::kernel(), bench.place.display());
    println!("{} rounds: median (smallest..largest)", bench.rounds);
    for disk in &disks {
        for event in &events {
            let loads = if event.gets_all_loads { &loads[..] } else { &loads[..1] };
            for load in loads {
                bench.run_case(disk, load, event)?;
            }
        }
    }
    Ok(())
}

/// The settings that all cases share.
struct Bench {
    /// The program under test, and then the one to compare with.
    programs: Vec<Sealblk>,
    rounds: usize,
    /// How long a recovery may take.
    patience: Duration,
    place: PathBuf,
}

impl Bench {
    fn new() -> Outcome<Bench> {
        let mut programs = vec![Sealblk::under_test()?];
        programs.extend(Sealblk::named_by("BEFORE")?);
        Ok(Bench {
            programs,
            rounds: number("ROUNDS", 3.0, 1.0, 1000.0)? as usize,
            patience: Duration::from_secs_f64(number("WAIT_SECONDS", 60.0, 0.01, 3600.0)?),
            place: text("DIR")?.map_or_else(|| env!("CARGO_TARGET_TMPDIR").into(), PathBuf::from),
        })
    }

    /// Measures all rounds of a case, and prints its table.
    fn run_case(&self, disk: &Disk, load: &Load, event: &Event) -> Outcome<()> {
        println!("\n{disk}; {}; {}:\n", load.name, event.name);
        let mut results = vec![Vec::new(); self.programs.len()];
        for round in 0..self.rounds {
            for index in order(self.programs.len(), round) {
                let scratch = Scratch::create(&self.place, COPIES as u64 * disk.space(THIN_GROWTH_BYTES))?;
                let mut volume = Volume::start(&self.programs[index], scratch.path(), disk, event.failure_mode)?;
                scratch.sync()?;
                let figures = (event.measure)(&mut volume, load, self.patience);
                results[index].push(figures.map_err(|error| volume.told(error))?);
            }
        }
        report::print(&results, self.patience);
        Ok(())
    }
}

/// An estimate of the bytes that one measurement adds to each copy of the thin disk.
const THIN_GROWTH_BYTES: u64 = 4 << 30;

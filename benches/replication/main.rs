//! A volume with three copies beside what this machine allows. The programs talk over the loopback interface, and all
//! copies lie on one file system. So the baseline of writes is **the limit**: three plain encrypted disks that are
//! written at once. The baseline of reads is one plain disk. The limit is also measured with a flush each second,
//! which shows what the checkpoints cost on this drive.
//!
//! All disks have the default settings, and so checksums. **The aim** of writes is 0.9 of the limit at depth, 0.65
//! at depth 1, and 0.85 with a flush after each write.
//!
//! Each row is measured in rounds. A round runs every back end once, in an order that changes. The machine drifts, so
//! what counts is the ratio to the baseline within a round. A missed aim fails the run, with a line that names it.
//!
//! The drive's flushes are those of the whole machine, so nothing else should write meanwhile.
//!
//! | variable | default | meaning |
//! | --- | --- | --- |
//! | `ROUNDS` | 5 | rounds |
//! | `SECONDS` | 2 | length of each measurement, after a warm-up of half that and at most 1 s |
//! | `SIZE_MIB` | 1024 | size of the full disk |
//! | `THIN_GIB` | 64 | size of the thin disk, which gets only small writes |
//! | `DIR` | the build's own temporary folder | where to put the disks |
//! | `DISKS` | all | `full` or `thin` |
//! | `WORKLOADS` | all | some of them: parts of their ids, with commas between |
//! | `BACKENDS` | all | some of them, in the same way. The baselines always run |
//! | `CEPH` | 0 | 1 adds Ceph to the back ends |
//! | `SEALBLK` | the program of this build | the program to measure |
//! | `BEFORE` | none | an earlier program, whose three copies are measured in turns |

#![allow(clippy::disallowed_methods)]

mod aims;
mod backend;
mod ceph;
#[path = "../harness/mod.rs"]
mod harness;
mod kind;
mod row;
mod table;

use std::path::PathBuf;
use std::process::ExitCode;

use aims::Verdict;
use backend::Backend;
use harness::disks::Disk;
use harness::load::Plan;
use harness::rounds::order;
use harness::scratch::{self, Scratch};
use harness::sealblk::Sealblk;
use harness::setting::{chosen, number, text};
use harness::{Outcome, machine};
use kind::Kind;
use row::{ROWS, Row};
use table::{Series, Table};

fn main() -> ExitCode {
    let verdicts = match Bench::new().and_then(|bench| bench.run()) {
        Ok(verdicts) => verdicts,
        Err(error) => {
            eprintln!("replication: {error}");
            return ExitCode::FAILURE;
        }
    };
    aims::print(&verdicts);
    let mut status = ExitCode::SUCCESS;
    for miss in verdicts.iter().filter(|verdict| verdict.is_miss()) {
        eprintln!("replication: target missed: {}: {}", miss.case, miss.aim);
        status = ExitCode::FAILURE;
    }
    status
}

/// The settings of a run.
struct Bench {
    sealblk: Sealblk,
    before: Option<Sealblk>,
    rounds: usize,
    seconds: f64,
    place: PathBuf,
    disks: Vec<Disk>,
    rows: Vec<Row>,
    kinds: Vec<Kind>,
}

impl Bench {
    fn new() -> Outcome<Bench> {
        let mut kinds = Kind::OF_SEALBLK.to_vec();
        if number("CEPH", 0.0, 0.0, 1.0)? == 1.0 {
            kinds.push(Kind::Ceph);
        }
        let before = Sealblk::named_by("BEFORE")?;
        if before.is_some() {
            kinds.push(Kind::Before);
        }
        Ok(Bench {
            before,
            sealblk: Sealblk::under_test()?,
            rounds: number("ROUNDS", 5.0, 1.0, 1000.0)? as usize,
            seconds: number("SECONDS", 2.0, 0.05, 3600.0)?,
            place: text("DIR")?.map_or_else(|| env!("CARGO_TARGET_TMPDIR").into(), PathBuf::from),
            disks: Disk::chosen()?,
            rows: chosen("WORKLOADS", ROWS.to_vec(), |row| row.workload.id)?,
            kinds: chosen("BACKENDS", kinds, |kind| kind.id())?,
        })
    }

    fn run(&self) -> Outcome<Vec<Verdict>> {
        scratch::remove_on_signals()?;
        println!("{} in {}", self.sealblk.path.display(), self.place.display());
        println!("{}, Linux {}", machine::processor(), machine::kernel());
        println!("{} rounds of {} s: median (smallest..largest)", self.rounds, self.seconds);
        let mut verdicts = Vec::new();
        for disk in &self.disks {
            verdicts.extend(self.run_on(disk)?);
        }
        Ok(verdicts)
    }

    /// Starts the back ends with such a disk, and prints a table for each row.
    fn run_on(&self, disk: &Disk) -> Outcome<Vec<Verdict>> {
        let rows: Vec<&Row> = self.rows.iter().filter(|row| row.runs_on(disk)).collect();
        let mut kinds: Vec<Kind> = rows.iter().flat_map(|row| self.kinds_in(row, disk)).collect();
        kinds.sort();
        kinds.dedup();

        let written = (self.rounds as f64 * self.seconds * THIN_GROWTH_PER_SECOND) as u64;
        let needed = kinds.iter().map(|kind| kind.space(disk.space(written))).sum();
        let scratch = Scratch::create(&self.place, needed)?;
        let mut backends = Vec::new();
        for kind in kinds {
            eprintln!("  {}: making a {disk}", kind.name());
            let sealblk = match &self.before {
                Some(before) if kind == Kind::Before => before,
                _ => &self.sealblk,
            };
            backends.push(Backend::start(kind, sealblk, &scratch, disk)?);
        }
        scratch.sync()?;

        let mut verdicts = Vec::new();
        for row in rows {
            let with_kind = |kind: Kind| backends.iter().find(|backend| backend.kind == kind);
            let compared: Vec<&Backend> = self.kinds_in(row, disk).into_iter().filter_map(with_kind).collect();
            let table = Table { disk: *disk, row: *row, series: self.measure(row, &compared, &scratch)? };
            table.print();
            verdicts.extend(aims::judge(&table));
        }
        Ok(verdicts)
    }

    /// The back ends of a row. The first is the baseline.
    fn kinds_in(&self, row: &Row, disk: &Disk) -> Vec<Kind> {
        let baseline = Kind::baseline(row);
        let mut kinds = vec![baseline];
        kinds.extend(self.kinds.iter().filter(|kind| **kind != baseline && kind.takes_part(row, disk)));
        kinds
    }

    /// Runs all rounds of a row.
    fn measure(&self, row: &Row, backends: &[&Backend], scratch: &Scratch) -> Outcome<Vec<Series>> {
        let plan = Plan {
            workload: row.workload,
            flushing: row.flushing,
            warm_up_seconds: f64::min(self.seconds / 2.0, WARM_UP_SECONDS_MAX),
            seconds: self.seconds,
        };
        let mut series: Vec<Series> =
            backends.iter().map(|backend| Series { kind: backend.kind, rounds: Vec::new() }).collect();
        for round in 0..self.rounds {
            for index in order(backends.len(), round) {
                series[index].rounds.push(backends[index].run(&plan)?);
                // Otherwise the kernel writes this back end's data while the next one is measured.
                scratch.sync()?;
            }
        }
        Ok(series)
    }
}

/// An estimate of the bytes that all rows add to one copy of the thin disk, for each second of a round.
const THIN_GROWTH_PER_SECOND: f64 = (128 << 20) as f64;
const WARM_UP_SECONDS_MAX: f64 = 1.0;

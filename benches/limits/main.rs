//! How exactly `sealblk serve` keeps the limits of a disk whose guest wants more.
//!
//! | variable | default | meaning |
//! | --- | --- | --- |
//! | `SECONDS` | 10 | length of each measurement |
//! | `LIMITS` | all | some of them: parts of their ids, with commas between |
//!
//! The volume is in memory, so that no disk is slower than a limit. Fails if a guest gets 5 % more than its limit, or 5 %
//! less where it gets twice as much without one.

#[path = "../harness/mod.rs"]
mod harness;

use std::path::Path;
use std::process::ExitCode;

use support::configuration::Configuration;
use support::served::Served;
use support::volume::Volume;

use harness::setting::{chosen, number};
use harness::workload::Workload;
use harness::{Outcome, load, machine};

fn main() -> ExitCode {
    match run() {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("limits: {error}");
            ExitCode::FAILURE
        }
    }
}

/// Whether every limit was kept.
fn run() -> Outcome<bool> {
    let seconds = number("SECONDS", 10.0, 1.0, 3600.0)?;
    let cases = chosen("LIMITS", CASES.to_vec(), |case| case.workload.id)?;
    println!("{seconds} s each; {}, Linux {}", machine::processor(), machine::kernel());
    println!("\n{:44} {:>14} {:>14} {:>14} {:>9}", "", "limit", "without it", "with it", "off by");
    let volume = Volume::create_in(Path::new("/dev/shm"), Configuration::USUAL, SIZE);
    let mut is_kept = true;
    for Case { option, value, per_second, workload } in cases {
        let measure = |arguments: &[&str], seconds: f64| -> Outcome<f64> {
            let served = Served::start_with(&volume, arguments);
            let sample = load::run(served.socket(), SIZE, &workload, seconds, || Ok(0.0))?;
            served.terminate().assert_clean();
            Ok(sample.operations)
        };
        let (free, kept) = (measure(&[], 1.0)?, measure(&[option, value], seconds)?);
        let off = (kept / per_second - 1.0) * 100.0;
        let limit = format!("{} {value}", option.trim_start_matches('-'));
        println!("{:44} {limit:>14} {free:12.1}/s {kept:12.1}/s {off:+7.2} %", workload.name);
        is_kept &= off <= TARGET_PERCENT && (off >= -TARGET_PERCENT || free < 2.0 * per_second);
    }
    Ok(is_kept)
}

#[derive(Clone, Copy)]
struct Case {
    option: &'static str,
    value: &'static str,
    /// Requests that the limit allows.
    per_second: f64,
    workload: Workload,
}

const fn case(option: &'static str, value: &'static str, per_second: f64, workload: Workload) -> Case {
    Case { option, value, per_second, workload }
}

const fn small(id: &'static str, name: &'static str, write: bool, depth: usize, queues: usize) -> Workload {
    Workload { id, name, write, random: true, bytes: 4096, depth, queues }
}

const fn large(id: &'static str, name: &'static str, write: bool, bytes: usize, queues: usize) -> Workload {
    Workload { id, name, write, random: false, bytes, depth: 8, queues }
}

const CASES: [Case; 7] = [
    case("--iops", "100", 100.0, small("read-100", "random read, 4 KiB, depth 32", false, 32, 1)),
    case("--iops", "1000", 1000.0, small("write-1000", "random write, 4 KiB, depth 32", true, 32, 1)),
    case("--iops", "1000", 1000.0, small("sync-1000", "random read, 4 KiB, one at a time", false, 1, 1)),
    case("--iops", "5000", 5000.0, small("queues-5000", "random read, 4 KiB, four queues of depth 32", false, 32, 4)),
    case("--bandwidth", "10M", 10.0, large("read-10m", "sequential read, 1 MiB, depth 8", false, 1 << 20, 1)),
    case("--bandwidth", "5M", 40.0, large("write-5m", "sequential write, 128 KiB, depth 8", true, 128 << 10, 1)),
    case("--bandwidth", "20M", 160.0, large("queues-20m", "sequential read, 128 KiB, two queues", false, 128 << 10, 2)),
];

const SIZE: u64 = 256 << 20;
const TARGET_PERCENT: f64 = 5.0;

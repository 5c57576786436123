//! How long upkeep takes to give every volume its third copy again after a node is lost, beside `cp` of the same bytes.
//!
//! All nodes are processes on this machine, and share its disk. That needs room for three copies of each volume.
//!
//! | variable | default | meaning |
//! | --- | --- | --- |
//! | `VOLUMES` | 50 | volumes with a copy on the node that is lost |
//! | `MIB` | 1024 | the size of each volume, which is full of data |
//! | `ONLY` | both | `rebuild`, or `follow` for [the reads after a copy has followed its VM](follow) |
//!
//! Fails if upkeep reaches less than 0.7 of the rate of `cp`.

#![allow(clippy::disallowed_methods)]

#[path = "../harness/mod.rs"]
mod harness;

mod follow;

use std::fs::{self, File};
use std::io::Write;
use std::process::{Command, ExitCode};
use std::thread;
use std::time::{Duration, Instant};

use support::clones::MIB;
use support::nodes::{name, succeed};
use support::pattern::pattern;
use support::site::{Disk, Site};

use harness::setting::number;
use harness::{Outcome, machine};

fn main() -> ExitCode {
    let outcome = match std::env::var("ONLY").ok().as_deref() {
        None => run().and(follow::run()),
        Some("rebuild") => run(),
        Some("follow") => follow::run(),
        Some(_) => Err("ONLY is rebuild or follow".into()),
    };
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("rebuild: {error}");
            ExitCode::FAILURE
        }
    }
}

fn run() -> Outcome<()> {
    let volumes = number("VOLUMES", 50.0, 1.0, 1000.0)? as usize;
    let mebibytes = number("MIB", 1024.0, 1.0, 65536.0)? as usize;
    println!("{} cores ({}), Linux {}", thread::available_parallelism()?, machine::processor(), machine::kernel());

    let mut site = Site::new("");
    for host in [LOST, SOURCE, 2, SPARE] {
        site.boot(host);
        site.enter(host);
    }
    let disks = fill(&site, volumes, mebibytes)?;
    site.kill(LOST);
    fs::remove_dir_all(site.root(LOST))?;
    let by_cp = copy(&site, &disks)?;
    let by_upkeep = rebuild(&site)?;

    let ratio = by_cp.as_secs_f64() / by_upkeep.as_secs_f64();
    println!("\n| {volumes} volumes of {mebibytes} MiB | time | MiB/s |\n| --- | --- | --- |");
    for (way, time) in [("`cp` and `sync`", by_cp), ("upkeep", by_upkeep)] {
        println!("| {way} | {:.1} s | {:.0} |", time.as_secs_f64(), (volumes * mebibytes) as f64 / time.as_secs_f64());
    }
    println!("\nUpkeep has {ratio:.2} of the rate of `cp`.");
    if ratio < RATIO_MIN {
        return Err(format!("target missed: less than {RATIO_MIN} of the rate of `cp`").into());
    }
    Ok(())
}

/// Creates full volumes. The spare node gets their keys, as it would from a wrapping key.
fn fill(site: &Site, volumes: usize, mebibytes: usize) -> Outcome<Vec<Disk>> {
    let mut image = File::create(site.path("full"))?;
    let data = pattern(1, MIB);
    for _ in 0..mebibytes {
        image.write_all(&data)?;
    }
    let mut disks = Vec::new();
    for number in 0..volumes {
        let disk = site.create(&format!("vm-{number}"), mebibytes * MIB);
        site.volume("import", &disk, " full --raw");
        site.install(SPARE, &disk);
        disks.push(disk);
    }
    fs::remove_file(site.path("full"))?;
    Ok(disks)
}

/// The time in which `cp` makes one more durable copy of each volume.
fn copy(site: &Site, disks: &[Disk]) -> Outcome<Duration> {
    let target = site.path("copied");
    fs::create_dir(&target)?;
    let sync = || succeed(Command::new("sync").arg("--file-system").arg(&target));
    sync();
    let began = Instant::now();
    for disk in disks {
        let data = site.copy(SOURCE, disk).join("data");
        succeed(Command::new("cp").arg("--reflink=never").arg(data).arg(target.join(&disk.name)));
    }
    sync();
    let time = began.elapsed();
    fs::remove_dir_all(&target)?;
    rustix::fs::sync();
    Ok(time)
}

/// The time from `node remove` until every volume has three copies in sync.
fn rebuild(site: &Site) -> Outcome<Duration> {
    let began = Instant::now();
    site.run(&format!("node remove {} --yes", name(LOST)));
    while !site.volumes().iter().all(|volume| volume["in_sync"] == 3) {
        if began.elapsed() > TIME_MAX {
            return Err(format!("the repairs do not end:\n{}", site.run("volume list --all")).into());
        }
        thread::sleep(Duration::from_millis(500));
    }
    Ok(began.elapsed())
}

const LOST: usize = 0;
const SOURCE: usize = 1;
const SPARE: usize = 3;
const RATIO_MIN: f64 = 0.7;
const TIME_MAX: Duration = Duration::from_secs(3600);

//! How long `sealblk status` takes on a site of three hosts that serve many disks, beside `disk list --all`.
//!
//! All hosts are processes on this machine, and each disk has three copies and a wrapped key. `DISKS` (400) gives their number.
//! Fails if the status takes a second.

#![allow(clippy::disallowed_methods)]

#[path = "harness/mod.rs"]
mod harness;

use std::thread::sleep;
use std::time::{Duration, Instant};

use serde_json::Value;
use support::clones::MIB;
use support::site::Site;
use support::wait_until;

use harness::Outcome;
use harness::setting::number;
use harness::statistics::Spread;

fn main() -> Outcome<()> {
    let disks = number("DISKS", 400.0, 1.0, 3000.0)? as usize;
    let mut site = Site::new("");
    site.real_waits = true;
    site.share_wrapping_key();
    for host in 0..HOSTS {
        site.start_replica(host);
        site.enter(host);
    }
    let serve = |number| site.serve(number % HOSTS, &site.create(&format!("vm-{number}"), MIB));
    let _services: Vec<_> = (0..disks).map(serve).collect();
    (0..HOSTS).for_each(|host| site.start_upkeep(host));
    let status = format!("status --json {} --settings {}", site.run_dir(0).display(), site.settings(0).display());
    wait_until("a good status", || {
        site.command(0, &status).output().is_ok_and(|output| is_proven(&output.stdout, disks))
    });

    let mut of_status = Vec::new();
    let mut of_list = Vec::new();
    for _ in 0..ROUNDS {
        sleep(PAUSE);
        let began = Instant::now();
        let output = site.command(0, &status).output()?;
        of_status.push(began.elapsed().as_secs_f64());
        if !is_proven(&output.stdout, disks) {
            return Err("the status has not proven all disks".into());
        }
        let began = Instant::now();
        site.run("disk list --all");
        of_list.push(began.elapsed().as_secs_f64());
    }
    let ratios = Spread::of(of_status.iter().zip(&of_list).map(|(status, list)| status / list));
    let of_status = Spread::of(of_status);
    let is_slow = of_status.median >= 1.0;
    println!("| {disks} disks | median | range |\n| --- | --- | --- |");
    for (row, spread) in [("`status`, s", of_status), ("`disk list --all`, s", Spread::of(of_list)), ("ratio", ratios)]
    {
        println!("| {row} | {:.2} | {:.2} to {:.2} |", spread.median, spread.min, spread.max);
    }
    if is_slow { Err("target missed: the status takes a second".into()) } else { Ok(()) }
}

/// Whether a status has five good proofs for each disk.
fn is_proven(json: &[u8], disks: usize) -> bool {
    let status: Value = serde_json::from_slice(json).unwrap_or_default();
    let of_disks = status["proofs"].as_array().into_iter().flatten().filter(|proof| proof["volume"].is_string());
    of_disks.filter(|proof| proof["state"] != "failed" && proof["state"] != "unknown").count() == 5 * disks
}

const HOSTS: usize = 3;
const ROUNDS: usize = 15;
/// The time between two rounds.
const PAUSE: Duration = Duration::from_secs(3);

//! Reads of a disk whose copy has followed it, beside those of a disk that was served on a node with a copy from the start.
//!
//! Fails if the first has less than 0.9 of the rate of the second.

use support::clones::MIB;
use support::nodes::{name, succeed};
use support::site::Site;

use super::SPARE;
use super::harness::statistics::Spread;
use super::harness::workload::{RANDOM_READ, SINGLE_READ};
use super::harness::{Outcome, load};

pub fn run() -> Outcome<()> {
    let mut site = Site::new("");
    for host in 0..=SPARE {
        site.start_replica(host);
        site.enter(host);
    }
    let local = site.serve(0, &site.create("local", SIZE as usize));
    let mut followed = site.serve(SPARE, &site.create("followed", SIZE as usize));
    load::fill(&local.socket, SIZE)?;
    load::fill(&followed.socket, SIZE)?;
    let guest = load::connect_idle(&followed.socket)?;
    // Upkeep would make the same move, but only while a fifth of this machine's drive is free.
    let words = format!("disk move {} {} {}", followed.socket.display(), name(2), name(SPARE));
    succeed(&mut site.command(SPARE, &words));
    followed.process.await_line("claiming the volume anew");
    drop(guest);

    println!("\n| after a copy has followed | of the rate beside any local copy |\n| --- | --- |");
    let mut is_met = true;
    for workload in [SINGLE_READ, RANDOM_READ] {
        let mut ratios = Vec::new();
        for _ in 0..ROUNDS {
            let usual = load::run(&local.socket, SIZE, &workload, SECONDS, || Ok(0.0))?;
            let after = load::run(&followed.socket, SIZE, &workload, SECONDS, || Ok(0.0))?;
            ratios.push(after.operations / usual.operations);
        }
        let ratio = Spread::of(ratios);
        println!("| {} | {ratio:.2} |", workload.name);
        is_met &= ratio.median >= RATIO_MIN;
    }
    if !is_met {
        return Err(format!("target missed: less than {RATIO_MIN} of the rate beside any local copy").into());
    }
    Ok(())
}

const SIZE: u64 = 256 * MIB as u64;
const ROUNDS: usize = 5;
const SECONDS: f64 = 2.0;
const RATIO_MIN: f64 = 0.9;

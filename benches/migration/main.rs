//! How long a guest stands still while it moves between two hosts, with its disk on sealblk and on QEMU's own back end.
//! Both QEMUs run on this machine, and the guest writes, reads and compares files meanwhile.
//!
//! | variable | default | meaning |
//! | --- | --- | --- |
//! | `ROUNDS` | 5 | rounds: in each, one guest for each back end |
//! | `MOVES` | 4 | how often each guest moves |
//! | `BACKENDS` | all | some of them: parts of their ids, with commas between |

#![allow(clippy::disallowed_methods)]

mod daemons;
#[path = "../harness/mod.rs"]
mod harness;

use std::path::PathBuf;
use std::time::Duration;

use support::host_pairs::{Copies, Folder, Hosts};
use support::migration::{Guest, Pause};

use daemons::Daemons;
use harness::rounds::order;
use harness::setting::{chosen, number};
use harness::statistics::Spread;
use harness::{Outcome, machine};

fn main() {
    if let Err(error) = run() {
        eprintln!("migration: {error}");
        std::process::exit(1);
    }
}

fn run() -> Outcome<()> {
    let rounds = number("ROUNDS", 5.0, 1.0, 1000.0)? as usize;
    let moves = number("MOVES", 4.0, 1.0, 1000.0)? as usize;
    let kinds = chosen("BACKENDS", KINDS.to_vec(), |kind| kind.id)?;
    let mut pauses = vec![Vec::new(); kinds.len()];
    for round in 0..rounds {
        eprintln!("  round {} of {rounds}", round + 1);
        for index in order(kinds.len(), round) {
            pauses[index].extend((kinds[index].measure)(moves));
        }
    }
    println!(
        "\nLive migration: {rounds} rounds of {moves} moves; {}, Linux {}",
        machine::processor(),
        machine::kernel()
    );
    println!("\n{:30} {:>24}   {:>24}", "ms: median (smallest..largest)", "downtime", "until the disk is back");
    for (kind, pauses) in kinds.iter().zip(&pauses) {
        let spread = |part: fn(&Pause) -> Duration| {
            Spread::of(pauses.iter().map(|pause| part(pause).as_secs_f64() * 1000.0)).to_string()
        };
        println!("{:30} {:>24}   {:>24}", kind.name, spread(|pause| pause.downtime), spread(|pause| pause.total));
    }
    Ok(())
}

#[derive(Clone, Copy)]
struct Kind {
    /// `BACKENDS` selects by it.
    id: &'static str,
    name: &'static str,
    measure: fn(usize) -> Vec<Pause>,
}

const KINDS: [Kind; 3] = [
    Kind { id: "qsd", name: "qemu-storage-daemon, raw file", measure: |moves| measure(Daemons::new(), moves) },
    Kind { id: "folder", name: "sealblk, one folder", measure: |moves| measure(Folder::create(), moves) },
    Kind { id: "copies", name: "sealblk, 3 copies", measure: |moves| measure(Copies::create(), moves) },
];

/// Moves a new guest there and back.
fn measure(hosts: impl Hosts, moves: usize) -> Vec<Pause> {
    let sockets: [PathBuf; 2] = [hosts.socket(0), hosts.socket(1)];
    let mut guest = Guest::boot(&sockets[0]);
    let mut pauses = Vec::with_capacity(moves);
    for turn in 1..=moves {
        let pause;
        (guest, pause) = guest.move_to(&sockets[turn % 2]);
        pauses.push(pause);
    }
    guest.end();
    hosts.end(moves % 2);
    pauses
}

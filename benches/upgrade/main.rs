//! How long a guest's requests take while another process takes its disk over (`sealblk serve --replace`), for a volume in
//! one folder and for one with three copies. The guest has 32 requests in flight, and compares everything that it reads with
//! what it has written.
//!
//! | variable | default | meaning |
//! | --- | --- | --- |
//! | `ROUNDS` | 100 | hand-overs in a row |
//! | `VOLUMES` | all | some of them: parts of their ids, with commas between |
//!
//! Fails if a request takes longer than 100 ms in a hand-over.

#[path = "../harness/mod.rs"]
mod harness;

use std::process::ExitCode;
use std::time::Duration;

use support::configuration::Configuration;
use support::model::{BLOCK, Model};
use support::networked::{Nodes, Plan};
use support::served::Served;
use support::volume::Volume;
use support::workload::{Load, Manner};

use harness::setting::{chosen, number};
use harness::statistics::Spread;
use harness::{Outcome, machine};

fn main() -> ExitCode {
    match run() {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("upgrade: {error}");
            ExitCode::FAILURE
        }
    }
}

/// Whether the target was reached.
fn run() -> Outcome<bool> {
    let rounds = number("ROUNDS", 100.0, 1.0, 10000.0)? as usize;
    let kinds = chosen("VOLUMES", KINDS.to_vec(), |kind| kind.id)?;
    println!("{rounds} hand-overs in a row; {}, Linux {}", machine::processor(), machine::kernel());
    println!("\n{:20} {:>24}   {:>24}", "slowest request, ms", "in a hand-over", "without one");
    let mut is_reached = true;
    for kind in kinds {
        let slowest = (kind.measure)(rounds);
        let spread = |part: fn(&Slowest) -> Duration| {
            Spread::of(slowest.iter().map(|slowest| part(slowest).as_secs_f64() * 1000.0))
        };
        let (during, before) = (spread(|slowest| slowest.during), spread(|slowest| slowest.before));
        println!("{:20} {:>24}   {:>24}", kind.name, during.to_string(), before.to_string());
        is_reached &= during.max < TARGET_MS;
    }
    Ok(is_reached)
}

#[derive(Clone, Copy)]
struct Kind {
    /// `VOLUMES` selects by it.
    id: &'static str,
    name: &'static str,
    measure: fn(usize) -> Vec<Slowest>,
}

const KINDS: [Kind; 2] = [
    Kind { id: "folder", name: "one folder", measure: folder },
    Kind { id: "copies", name: "3 copies", measure: copies },
];

/// The slowest request in a hand-over, and in the time before it.
struct Slowest {
    before: Duration,
    during: Duration,
}

fn folder(rounds: usize) -> Vec<Slowest> {
    let volume = Volume::create(Configuration::USUAL, SIZE);
    let mut served = Served::start(&volume);
    let load = Load::start(served.socket(), Model::new(SIZE as usize / BLOCK), MANNER);
    let slowest = measure(rounds, &load, || {
        let successor = served.begin_successor(&volume, &[]);
        std::mem::replace(&mut served, successor).wait().assert_clean();
    });
    load.finish();
    served.terminate().assert_clean();
    slowest
}

fn copies(rounds: usize) -> Vec<Slowest> {
    let mut nodes = Nodes::start(&Plan { size_bytes: SIZE, ..Plan::USUAL });
    let mut writer = nodes.serve(0, &[]);
    nodes.await_in_sync(0);
    let load = Load::start(&writer.socket, Model::new(SIZE as usize / BLOCK), MANNER);
    let slowest = measure(rounds, &load, || {
        let successor = nodes.begin_to_replace(0, &writer, &[]);
        let status = std::mem::replace(&mut writer, successor).process.await_end();
        assert!(status.success(), "{status}");
    });
    load.finish();
    nodes.await_in_sync(0);
    writer.process.terminate();
    nodes.assert_equal();
    slowest
}

fn measure(rounds: usize, load: &Load, mut replace: impl FnMut()) -> Vec<Slowest> {
    load.await_progress(REQUESTS);
    let mut slowest = Vec::with_capacity(rounds);
    for _ in 0..rounds {
        load.longest();
        load.await_progress(REQUESTS);
        let before = load.longest();
        replace();
        load.await_progress(REQUESTS);
        slowest.push(Slowest { before, during: load.longest() });
    }
    slowest
}

const SIZE: u64 = 64 << 20;
/// Four queues with eight requests each.
const MANNER: Manner = Manner { seed: 11, depth: 8, reads: 50 };
const REQUESTS: u64 = 500;
const TARGET_MS: f64 = 100.0;

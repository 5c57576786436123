//! Random faults of nodes, networks and the writer while a guest works. Afterwards everything is repaired, the guest
//! has lost nothing, and all copies are equal.
//!
//! `CHAOS_SECONDS` sets for how long, and `SEED` which faults. `make chaos` sets both, with a new seed each time. The
//! same seed repeats the faults, but not their timing against the guest's requests.

use std::env;
use std::thread;
use std::time::{Duration, Instant};

use rustix::process::Signal;
use support::machine::{Machine, Start};
use support::model::{BLOCK, Model};
use support::networked::{Nodes, Plan, Writer, name};
use support::workload::{Load, Manner};

use crate::faults::Faults;
use crate::fixture::REPLACED;

#[test]
fn random_faults_lose_no_acknowledged_write() {
    let (until, seed) = (until(Duration::MAX), seed());
    let mut chaos = Chaos::begin(seed);
    while Instant::now() < until {
        chaos.inject_fault();
        pause(&mut chaos.faults);
    }
    chaos.end();
}

#[test]
fn random_faults_cause_no_error_in_linux_guest() {
    let (until, seed) = (until(GUEST_TIME_MAX), seed());
    let mut nodes = Nodes::start(&Plan::USUAL);
    let writer = nodes.serve(0, &[]);
    nodes.await_in_sync(0);
    let mut faults = Faults::new(nodes, Plan::USUAL.nodes, seed);
    let machine = Machine { disk: &writer.socket, queues: 2, start: Start::Kernel, job: include_str!("rounds.sh") };
    let mut guest = machine.boot();
    guest.booted();
    thread::scope(|scope| {
        // The guest works in rounds, one after the other until the faults end.
        let rounds = scope.spawn(move || {
            let mut rounds = 0;
            loop {
                guest.asked("more");
                if rounds > 0 && Instant::now() > until {
                    break;
                }
                guest.answer("yes");
                guest.ok("round");
                rounds += 1;
            }
            guest.answer("no");
            guest.done();
        });
        while Instant::now() < until && !rounds.is_finished() {
            faults.inject();
            pause(&mut faults);
        }
        faults.log("everything is repaired");
        faults.repair_all();
    });
    let Faults { nodes, .. } = faults;
    nodes.await_in_sync(0);
    writer.process.terminate();
    nodes.assert_equal();
}

/// A guest at work on nodes with faults, whose writer is stopped, killed and replaced as well.
struct Chaos {
    faults: Faults,
    /// The writer's node.
    home: usize,
    writer: Writer,
    load: Option<Load>,
}

impl Chaos {
    fn begin(seed: u64) -> Chaos {
        let count = if seed.is_multiple_of(2) { 5 } else { 3 };
        let failure_mode = ["soft", "2", "alwayson"][(seed % 3) as usize];
        println!("{count} nodes, failure mode {failure_mode}");
        let plan = Plan { nodes: count, failure_mode, ..Plan::USUAL };
        let mut nodes = Nodes::start(&plan);
        let writer = nodes.serve(0, &[]);
        let model = Model::new(plan.size_bytes as usize / BLOCK);
        let load = Some(Load::start(&writer.socket, model, Manner::usual(seed)));
        Chaos { faults: Faults::new(nodes, count, seed), home: 0, writer, load }
    }

    fn inject_fault(&mut self) {
        let [home, _] = self.faults.two_nodes();
        match self.faults.random_below(16) {
            0 => self.pause_writer(),
            1 => self.kill_writer(home),
            2 => self.replace_writer(home),
            _ => self.faults.inject(),
        }
    }

    fn pause_writer(&mut self) {
        let time = Duration::from_millis(200 + self.faults.random_below(5000));
        self.faults.log(&format!("the writer is stopped for {time:?}"));
        self.writer.process.signal(Signal::STOP);
        thread::sleep(time);
        self.writer.process.signal(Signal::CONT);
    }

    fn kill_writer(&mut self, home: usize) {
        let what = format!("the writer on {} is killed, the next is on {}", name(self.home), name(home));
        self.faults.log(&what);
        self.writer.process.signal(Signal::KILL);
        self.writer.process.await_end();
        self.faults.repair_all();
        self.writer = self.faults.nodes.begin_to_serve(home, &[]);
        self.move_to(home);
    }

    fn replace_writer(&mut self, home: usize) {
        if home == self.home {
            return;
        }
        let what = format!("the writer on {} is replaced by one on {}", name(self.home), name(home));
        self.faults.log(&what);
        self.faults.repair_all();
        if self.faults.random_below(2) == 0 {
            self.faults.nodes.network.isolate(self.home);
        }
        let next = self.faults.nodes.begin_to_serve(home, &["--take-over"]);
        let mut old = std::mem::replace(&mut self.writer, next);
        thread::sleep(Duration::from_millis(self.faults.random_below(5000)));
        self.faults.nodes.network.heal();
        self.move_to(home);
        old.process.await_line(REPLACED);
        old.process.terminate();
    }

    /// Connects the guest to the new writer.
    fn move_to(&mut self, home: usize) {
        self.home = home;
        self.writer.await_socket();
        let model = self.load.take().expect("a load always runs").abandon();
        let manner = Manner::usual(self.faults.random_below(u64::MAX));
        self.load = Some(Load::start(&self.writer.socket, model, manner));
    }

    fn end(mut self) {
        self.faults.log("everything is repaired");
        self.faults.repair_all();
        let nodes = self.faults.nodes;
        nodes.await_in_sync(self.home);
        let load = self.load.take().expect("a load always runs");
        load.await_progress(100);
        load.finish();
        nodes.await_in_sync(self.home);
        self.writer.process.terminate();
        nodes.assert_equal();
    }
}

/// Gives a fault time to have consequences.
fn pause(faults: &mut Faults) {
    let time = 100 + faults.random_below(900);
    thread::sleep(Duration::from_millis(time));
}

fn until(max: Duration) -> Instant {
    Instant::now() + Duration::from_secs(number("CHAOS_SECONDS").unwrap_or(SECONDS_DEFAULT)).min(max)
}

fn seed() -> u64 {
    let seed = number("SEED").unwrap_or(SEED_DEFAULT);
    println!("chaos from SEED={seed}");
    seed
}

fn number(variable: &str) -> Option<u64> {
    let text = env::var(variable).ok()?;
    Some(text.parse().unwrap_or_else(|_| panic!("{variable} is {text:?}, which is no number")))
}

const SECONDS_DEFAULT: u64 = 25;
/// Three nodes, failure mode "2".
const SEED_DEFAULT: u64 = 1;
/// A virtual machine has a time limit.
const GUEST_TIME_MAX: Duration = Duration::from_secs(300);

//! Runs commands side by side, in an order that random numbers decide.
//!
//! Commands meet only in the store of the views. So each stops before every call of that, and one at a time goes on. It may be killed
//! there instead, or after a change.

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Condvar, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use fastrand::Rng;
use uuid::Uuid;

use super::TIMEOUT;
use crate::Views;
use disk_format::holds::Hold;
use model::{View, ViewNumber};
use process::locks::{lock, unpoisoned};
use view_store::{FileViews, Swap, ViewStore, ViewStoreError};

/// The store of the views, as one command reaches it.
#[derive(Clone)]
pub struct Process {
    number: usize,
    dir: PathBuf,
    turns: Arc<Turns>,
}

#[derive(Default)]
struct Turns {
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Default)]
struct State {
    /// The calls that wait, by their numbers, with their commands.
    waiting: BTreeMap<u64, usize>,
    calls: u64,
    commands: Vec<Life>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Life {
    /// With the number of places that it passes before it is killed.
    Runs(Option<u32>),
    Killed,
    Ended,
}

struct Kill;

/// Runs `command` once for each of `kills`, with its index. The result is None for one that was killed. `check` follows each turn.
pub fn run<T: Send>(
    dir: &Path,
    (mut random, kills): (Rng, &[Option<u32>]),
    command: impl Fn(usize, &Process) -> T + Sync,
    check: impl Fn(),
) -> Vec<Option<T>> {
    let turns = Arc::new(Turns::default());
    lock(&turns.state).commands = kills.iter().map(|kill| Life::Runs(*kill)).collect();
    let live = |number: usize| {
        let process = Process { number, dir: dir.to_owned(), turns: turns.clone() };
        let result = catch_unwind(AssertUnwindSafe(|| command(number, &process)));
        let life = std::mem::replace(&mut lock(&turns.state).commands[number], Life::Ended);
        turns.changed.notify_all();
        match result {
            Err(panic) if !panic.is::<Kill>() => resume_unwind(panic),
            result => result.ok().filter(|_| life != Life::Killed),
        }
    };
    thread::scope(|scope| {
        let start = |number| thread::Builder::new().name(COMMAND.to_owned()).spawn_scoped(scope, move || live(number));
        let threads: Vec<_> = (0..kills.len()).map(|number| start(number).unwrap()).collect();
        let dealt = catch_unwind(AssertUnwindSafe(|| turns.deal(&mut random, check)));
        lock(&turns.state)
            .commands
            .iter_mut()
            .filter(|life| **life != Life::Killed)
            .for_each(|life| *life = Life::Ended);
        lock(&turns.state).waiting.clear();
        turns.changed.notify_all();
        dealt.unwrap_or_else(|panic| resume_unwind(panic));
        threads.into_iter().map(|thread| thread.join().unwrap_or_else(|panic| resume_unwind(panic))).collect()
    })
}

impl Turns {
    /// Returns when all commands have ended.
    fn deal(&self, random: &mut Rng, check: impl Fn()) {
        let (deadline, stays) = (Instant::now() + ROUND_TIME_MAX, [0, 70, 90][random.usize(..3)]);
        let mut last = 0;
        loop {
            let is_busy = |state: &mut State| {
                let is_still = |(number, life): (usize, &Life)| {
                    *life == Life::Ended || state.waiting.values().any(|command| *command == number)
                };
                !state.commands.iter().enumerate().all(is_still)
            };
            let mut state = unpoisoned(self.changed.wait_timeout_while(lock(&self.state), TURN_TIME_MAX, is_busy)).0;
            check();
            if state.commands.iter().all(|life| *life == Life::Ended) {
                return;
            }
            assert!(Instant::now() < deadline, "a command hangs");
            let mut commands: Vec<usize> = state.waiting.values().copied().collect();
            commands.sort_unstable();
            if !commands.contains(&last) || random.u8(..100) >= stays {
                last = random.choice(commands).unwrap_or(last);
            }
            let first = state.waiting.iter().find(|(_, command)| **command == last).map(|(call, _)| *call);
            first.map(|call| state.waiting.remove(&call));
            self.changed.notify_all();
        }
    }
}

impl Process {
    pub fn views(&self, volume: Uuid) -> Views {
        let process = self.clone();
        Arc::new(move || {
            Box::new(InTurn { process: process.clone(), views: FileViews::new(&process.dir, volume, TIMEOUT) })
        })
    }

    fn await_turn(&self) {
        let mut state = lock(&self.turns.state);
        if matches!(state.commands[self.number], Life::Runs(_)) {
            state.calls += 1;
            let call = state.calls;
            state.waiting.insert(call, self.number);
            self.turns.changed.notify_all();
            state = unpoisoned(self.turns.changed.wait_while(state, |state| state.waiting.contains_key(&call)));
        }
        drop(state);
        self.perhaps_die();
    }

    /// A writer is not killed in its own threads: the simulator of `replication` does that.
    fn perhaps_die(&self) {
        if !matches!(thread::current().name(), Some(COMMAND | "release")) {
            return;
        }
        let mut state = lock(&self.turns.state);
        match &mut state.commands[self.number] {
            Life::Runs(Some(places @ 1..)) => *places -= 1,
            life @ Life::Runs(Some(0)) => {
                *life = Life::Killed;
                drop(state);
                resume_unwind(Box::new(Kill));
            }
            _ => {}
        }
    }
}

struct InTurn {
    process: Process,
    views: FileViews,
}

impl InTurn {
    fn change<T>(&mut self, change: impl FnOnce(&mut FileViews) -> T) -> T {
        self.process.await_turn();
        let result = change(&mut self.views);
        self.process.perhaps_die();
        result
    }
}

impl ViewStore for InTurn {
    fn create(&mut self, first: &View) -> Result<(), ViewStoreError> {
        self.change(|views| views.create(first))
    }

    fn read(&mut self) -> Result<View, ViewStoreError> {
        self.process.await_turn();
        self.views.read()
    }

    fn swap(&mut self, current: ViewNumber, next: &View) -> Result<Swap, ViewStoreError> {
        self.change(|views| views.swap(current, next))
    }

    fn relative(&self, volume: Uuid, _: Option<&str>) -> Result<Box<dyn ViewStore>, ViewStoreError> {
        Ok(self.process.views(volume)())
    }

    fn holds(&mut self) -> Result<Vec<Hold>, ViewStoreError> {
        self.process.await_turn();
        self.views.holds()
    }

    fn add_hold(&mut self, hold: &Hold) -> Result<(), ViewStoreError> {
        self.change(|views| views.add_hold(hold))
    }

    fn remove_hold(&mut self, clone: Uuid) -> Result<bool, ViewStoreError> {
        self.change(|views| views.remove_hold(clone))
    }
}

/// The name of a command's first thread.
const COMMAND: &str = "command";
/// After this the others go on: the command may wait for one of them.
const TURN_TIME_MAX: Duration = Duration::from_millis(100);
const ROUND_TIME_MAX: Duration = Duration::from_secs(120);

//! Runs commands side by side, in an order that random numbers decide.
//!
//! Commands meet in the catalogs. So each command stops before every call of a catalog or of a store of views, and one
//! command at a time goes on. A command may be killed there instead, or after a change.

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::{Arc, Condvar, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use fastrand::Rng;

use process::locks::{lock, unpoisoned};

/// One running command.
#[derive(Clone)]
pub struct Process {
    number: usize,
    turns: Arc<Turns>,
}

/// When a command is killed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kill {
    Never,
    /// After it has passed so many places at which it could be killed.
    After(u32),
}

#[derive(Default)]
struct Turns {
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Default)]
struct State {
    /// The numbers of the calls that wait, each with the number of its command.
    waiting: BTreeMap<u64, usize>,
    calls: u64,
    commands: Vec<Life>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Life {
    Runs(Kill),
    Killed,
    Ended,
}

/// The payload of the panic that stands for a kill.
struct Killed;

/// Runs `command` once for each of `kills`, side by side, and calls `check` after each turn. The result of a command
/// that was killed is `None`.
pub fn run<T: Send>(
    mut random: Rng,
    kills: &[Kill],
    command: impl Fn(&Process) -> T + Sync,
    check: impl Fn(),
) -> Vec<Option<T>> {
    let turns = Arc::new(Turns::default());
    lock(&turns.state).commands = kills.iter().map(|kill| Life::Runs(*kill)).collect();
    thread::scope(|scope| {
        let mut threads = Vec::new();
        for number in 0..kills.len() {
            let process = Process { number, turns: turns.clone() };
            let command = &command;
            let thread = thread::Builder::new().name(COMMAND.to_owned());
            threads.push(thread.spawn_scoped(scope, move || process.run(command)).unwrap());
        }
        // After a failed check, the commands must still end.
        let dealt = catch_unwind(AssertUnwindSafe(|| turns.deal(&mut random, check)));
        turns.let_all_go();
        dealt.unwrap_or_else(|panic| resume_unwind(panic));
        threads.into_iter().map(|thread| thread.join().unwrap_or_else(|panic| resume_unwind(panic))).collect()
    })
}

impl Turns {
    /// Gives turns until all commands have ended.
    fn deal(&self, random: &mut Rng, check: impl Fn()) {
        let deadline = Instant::now() + ROUND_TIME_MAX;
        // The chance that a command gets the next turn, too.
        let stay_percent = [0, 70, 90][random.usize(..3)];
        let mut last = 0;
        loop {
            let waited = self.changed.wait_timeout_while(lock(&self.state), TURN_TIME_MAX, |state| state.is_busy());
            let (mut state, _) = unpoisoned(waited);
            check();
            if state.commands.iter().all(|life| *life == Life::Ended) {
                return;
            }
            assert!(Instant::now() < deadline, "a command hangs");
            let mut commands: Vec<usize> = state.waiting.values().copied().collect();
            commands.sort_unstable();
            if !commands.contains(&last) || random.u8(..100) >= stay_percent {
                last = random.choice(commands).unwrap_or(last);
            }
            if let Some((&call, _)) = state.waiting.iter().find(|(_, command)| **command == last) {
                state.waiting.remove(&call);
            }
            self.changed.notify_all();
        }
    }

    /// Lets all calls go on without a turn from now on.
    fn let_all_go(&self) {
        let mut state = lock(&self.state);
        for life in &mut state.commands {
            if *life != Life::Killed {
                *life = Life::Ended;
            }
        }
        state.waiting.clear();
        self.changed.notify_all();
    }
}

impl State {
    /// Whether a command has neither ended nor waits for its turn.
    fn is_busy(&self) -> bool {
        let waits = |number: usize| self.waiting.values().any(|command| *command == number);
        self.commands.iter().enumerate().any(|(number, life)| *life != Life::Ended && !waits(number))
    }
}

impl Process {
    /// A process that runs alone and is not killed.
    pub fn alone() -> Process {
        let state = State { commands: vec![Life::Ended], ..State::default() };
        Process { number: 0, turns: Arc::new(Turns { state: Mutex::new(state), changed: Condvar::new() }) }
    }

    /// The place of the command among those that run side by side.
    pub fn number(&self) -> usize {
        self.number
    }

    /// Makes a change in the command's turn. The command may be killed before or after it.
    pub fn change<T>(&self, change: impl FnOnce() -> T) -> T {
        self.await_turn();
        let result = change();
        self.perhaps_die();
        result
    }

    /// Waits for the command's turn. The command may be killed then.
    pub fn await_turn(&self) {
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

    fn run<T>(&self, command: impl Fn(&Process) -> T) -> Option<T> {
        let result = catch_unwind(AssertUnwindSafe(|| command(self)));
        let life = std::mem::replace(&mut lock(&self.turns.state).commands[self.number], Life::Ended);
        self.turns.changed.notify_all();
        match result {
            Err(panic) if !panic.is::<Killed>() => resume_unwind(panic),
            Ok(result) if life != Life::Killed => Some(result),
            _ => None,
        }
    }

    fn perhaps_die(&self) {
        // A writer is not killed in its own threads: the simulator of `replication` does that.
        if !matches!(thread::current().name(), Some(COMMAND | "release")) {
            return;
        }
        let mut state = lock(&self.turns.state);
        match &mut state.commands[self.number] {
            Life::Runs(Kill::After(places @ 1..)) => *places -= 1,
            life @ Life::Runs(Kill::After(0)) => {
                *life = Life::Killed;
                drop(state);
                resume_unwind(Box::new(Killed));
            }
            _ => {}
        }
    }
}

/// How many commands run side by side at most.
pub const COMMANDS_MAX: usize = 3;
/// The name of a command's first thread.
const COMMAND: &str = "command";
/// After this time the other commands go on, because the command may wait for one of them.
const TURN_TIME_MAX: Duration = Duration::from_millis(100);
const ROUND_TIME_MAX: Duration = Duration::from_secs(120);

//! The pieces of a job that are in flight: threads work on them, and the job takes the results in the order of the pieces.

use std::any::Any;
use std::collections::VecDeque;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::{Arc, Condvar, Mutex};
use std::thread::{self, Scope};
use std::time::Duration;
use std::{io, iter};

use super::{LOOK, STEP_PIECES_MAX};
use process::locks::{lock, unpoisoned};

/// The results of some threads' work. After the first error, or when this is dropped, no thread begins another piece.
pub struct Flight<T, E> {
    shared: Arc<Shared<T, E>>,
    /// The most pieces that are begun and not taken.
    depth: usize,
}

struct Shared<T, E> {
    state: Mutex<State<T, E>>,
    has_room: Condvar,
    has_result: Condvar,
}

struct State<T, E> {
    /// The pieces that are begun and not taken. A piece has `None` until it is done.
    results: VecDeque<Option<Result<T, E>>>,
    /// How many pieces were taken, and how many may be begun, since the start.
    taken: usize,
    allowed: usize,
    is_closed: bool,
    /// The panic of a thread, which goes on in the job's own thread.
    panic: Option<Box<dyn Any + Send>>,
}

/// What the threads of a flight share besides its results.
struct Crew<I, W> {
    pieces: Mutex<I>,
    work: W,
}

impl<T: Send, E: Send> Flight<T, E> {
    /// Starts `threads` threads of a scope. They take turns at `pieces`, and do `work` side by side.
    pub fn start<'scope, P>(
        scope: &'scope Scope<'scope, '_>,
        threads: usize,
        pieces: impl Iterator<Item = Result<P, E>> + Send + 'scope,
        work: impl Fn(P) -> Result<T, E> + Send + Sync + 'scope,
    ) -> io::Result<Flight<T, E>>
    where
        T: 'scope,
        E: 'scope,
    {
        Flight::start_by("pass", threads, pieces, work, |builder, body| builder.spawn_scoped(scope, body).map(drop))
    }

    /// Starts threads that nothing waits for, because a piece may take long to fail.
    pub fn start_detached<P>(
        name: &str,
        threads: usize,
        pieces: impl Iterator<Item = Result<P, E>> + Send + 'static,
        work: impl Fn(P) -> Result<T, E> + Send + Sync + 'static,
    ) -> io::Result<Flight<T, E>>
    where
        T: 'static,
        E: 'static,
    {
        Flight::start_by(name, threads, pieces, work, |builder, body| builder.spawn(body).map(drop))
    }

    fn start_by<'a, P>(
        name: &str,
        threads: usize,
        pieces: impl Iterator<Item = Result<P, E>> + Send + 'a,
        work: impl Fn(P) -> Result<T, E> + Send + Sync + 'a,
        spawn: impl Fn(thread::Builder, Box<dyn FnOnce() + Send + 'a>) -> io::Result<()>,
    ) -> io::Result<Flight<T, E>>
    where
        T: 'a,
        E: 'a,
    {
        assert!(threads > 0, "a flight without threads never ends");
        let state = State { results: VecDeque::new(), taken: 0, allowed: 0, is_closed: false, panic: None };
        let shared =
            Arc::new(Shared { state: Mutex::new(state), has_room: Condvar::new(), has_result: Condvar::new() });
        let flight = Flight { shared, depth: STEP_PIECES_MAX.max(threads * PIECES_OF_THREAD) };
        let crew = Arc::new(Crew { pieces: Mutex::new(pieces), work });
        for _ in 0..threads {
            let worker = Worker(flight.shared.clone());
            let crew = crew.clone();
            spawn(
                thread::Builder::new().name(name.to_owned()),
                Box::new(move || worker.run(&crew.pieces, &crew.work)),
            )?;
        }
        Ok(flight)
    }
}

impl<T, E> Flight<T, E> {
    /// Changes how many pieces may be begun and not taken, as for pieces that take much memory.
    pub fn with_depth(mut self, depth: usize) -> Flight<T, E> {
        self.depth = depth;
        self
    }

    /// The results in their order, for a flight whose results are the pieces of another one.
    pub fn into_results(self) -> impl Iterator<Item = Result<T, E>> {
        iter::from_fn(move || {
            self.allow(usize::MAX);
            let taken = iter::repeat_with(|| self.take(1, LOOK)).flatten().next()?;
            taken.map(|mut results| results.pop()).transpose()
        })
    }

    /// Lets the threads begin up to `count` pieces beyond those that were taken.
    pub(super) fn allow(&self, count: usize) {
        let mut state = lock(&self.shared.state);
        state.allowed = state.taken + count.min(self.depth);
        drop(state);
        self.shared.has_room.notify_all();
    }

    /// Takes the first results, up to an error, which comes alone. The list is empty after the last piece. Returns `None` if
    /// nothing is ready within `patience`.
    pub(super) fn take(&self, count_max: usize, patience: Duration) -> Option<Result<Vec<T>, E>> {
        let state = lock(&self.shared.state);
        let (mut state, _) =
            unpoisoned(self.shared.has_result.wait_timeout_while(state, patience, |state| !state.is_ready()));
        if let Some(panic) = state.panic.take() {
            drop(state);
            resume_unwind(panic);
        }
        if !state.is_ready() {
            return None;
        }
        let good = state.results.iter().take(count_max).take_while(|result| matches!(result, Some(Ok(_))));
        let count = good.count().max(1).min(state.results.len());
        state.taken += count;
        Some(state.results.drain(..count).flatten().collect())
    }
}

impl<T, E> Drop for Flight<T, E> {
    fn drop(&mut self) {
        self.shared.close();
    }
}

impl<T, E> Shared<T, E> {
    fn close(&self) {
        lock(&self.state).is_closed = true;
        self.has_room.notify_all();
        self.has_result.notify_all();
    }
}

impl<T, E> State<T, E> {
    /// Whether the first piece is done, or none is left.
    fn is_ready(&self) -> bool {
        self.results.front().map_or(self.is_closed, Option::is_some)
    }

    fn begun(&self) -> usize {
        self.taken + self.results.len()
    }
}

/// One thread of a flight.
struct Worker<T, E>(Arc<Shared<T, E>>);

impl<T, E> Worker<T, E> {
    fn run<P>(&self, pieces: &Mutex<impl Iterator<Item = Result<P, E>>>, work: impl Fn(P) -> Result<T, E>) {
        if let Err(panic) = catch_unwind(AssertUnwindSafe(|| self.work_through(pieces, work))) {
            lock(&self.0.state).panic = Some(panic);
        }
    }

    fn work_through<P>(&self, pieces: &Mutex<impl Iterator<Item = Result<P, E>>>, work: impl Fn(P) -> Result<T, E>) {
        let shared = &self.0;
        loop {
            let mut pieces = lock(pieces);
            let is_full = |state: &mut State<T, E>| !state.is_closed && state.begun() >= state.allowed;
            if unpoisoned(shared.has_room.wait_while(lock(&shared.state), is_full)).is_closed {
                return;
            }
            let Some(piece) = pieces.next() else { return shared.close() };
            let mut state = lock(&shared.state);
            let number = state.begun();
            state.results.push_back(None);
            state.is_closed |= piece.is_err();
            drop(state);
            drop(pieces);

            let result = piece.and_then(&work);
            let mut state = lock(&shared.state);
            state.is_closed |= result.is_err();
            let index = number - state.taken;
            state.results[index] = Some(result);
            drop(state);
            if index == 0 {
                shared.has_result.notify_all();
            }
        }
    }
}

/// How many pieces each thread may be ahead, so that one slow piece does not hold the others up at once.
const PIECES_OF_THREAD: usize = 4;

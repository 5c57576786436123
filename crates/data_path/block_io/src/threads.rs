//! The engine that works everywhere: a pool of threads that call `preadv2`, `pwritev2`,
//! `fdatasync` and `fallocate`.
//!
//! One pool serves all queues of a volume, and returns finished operations through an [`EventQueue`] for each.

use std::collections::VecDeque;
use std::io;
use std::os::fd::BorrowedFd;
use std::sync::{Arc, Condvar, Mutex};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use super::blocking::{Blocking, wait_for};
use super::event_queue::EventQueue;
use super::file::BlockFile;
use super::segments::Segment;
use super::{Completion, Engine, FileEngine, Operation};
use process::locks::{lock, unpoisoned};
use process::wait;

/// Threads that carry out the operations of all queues.
pub struct ThreadPool {
    shared: Arc<Shared>,
    threads: Vec<JoinHandle<()>>,
}

#[derive(Default)]
struct Shared {
    state: Mutex<State>,
    work: Condvar,
}

#[derive(Default)]
struct State {
    jobs: VecDeque<Job>,
    stopping: bool,
    /// Set if the threads are started when there are jobs, and end when there are none.
    on_demand: Option<ThreadCount>,
}

#[derive(Clone, Copy, Default)]
struct ThreadCount {
    running: usize,
    idle: usize,
}

struct Job {
    file: Arc<dyn Blocking>,
    operation: Operation,
    segments: Vec<Segment>,
    token: u64,
    done: Arc<EventQueue<Done>>,
}

/// A finished operation, and its list of segments for the next one.
type Done = (Completion, Vec<Segment>);

impl ThreadPool {
    /// Starts the threads.
    pub fn new() -> io::Result<Self> {
        let shared = Arc::new(Shared::default());
        let mut pool = Self { shared: shared.clone(), threads: Vec::new() };
        for index in 0..THREADS {
            let shared = shared.clone();
            let thread = thread::Builder::new().name(format!("io-{index}")).spawn(move || shared.run())?;
            pool.threads.push(thread);
        }
        Ok(pool)
    }

    /// A pool for rare work, which has threads only while it has work.
    pub fn on_demand() -> Self {
        let state = Mutex::new(State { on_demand: Some(ThreadCount::default()), ..State::default() });
        Self { shared: Arc::new(Shared { state, work: Condvar::new() }), threads: Vec::new() }
    }

    /// An engine that passes its operations on `file` to this pool.
    pub fn engine(&self, file: Arc<dyn Blocking>) -> io::Result<ThreadEngine> {
        let done = Arc::new(EventQueue::default());
        // Finds out now if there is no descriptor left.
        done.waker()?;
        Ok(ThreadEngine {
            shared: self.shared.clone(),
            file,
            done,
            taken: Vec::new(),
            pending: Vec::new(),
            spare: Vec::new(),
            in_flight: 0,
        })
    }
}

impl Drop for ThreadPool {
    fn drop(&mut self) {
        lock(&self.shared.state).stopping = true;
        self.shared.work.notify_all();
        for thread in self.threads.drain(..) {
            // A panic in a pool thread has been printed already; there is nothing left to undo.
            let _ = thread.join();
        }
    }
}

impl Shared {
    fn run(&self) {
        while let Some(job) = self.next_job() {
            job.carry_out();
        }
    }

    /// Waits for a job. Returns `None` when the thread is to end.
    fn next_job(&self) -> Option<Job> {
        let mut state = lock(&self.state);
        let mut has_timed_out = false;
        loop {
            if let Some(job) = state.jobs.pop_front() {
                return Some(job);
            }
            let is_over = state.stopping || has_timed_out;
            let Some(count) = &mut state.on_demand else {
                if is_over {
                    return None;
                }
                state = unpoisoned(self.work.wait(state));
                continue;
            };
            if is_over {
                count.running -= 1;
                return None;
            }
            count.idle += 1;
            let (woken, wait) = unpoisoned(self.work.wait_timeout(state, IDLE_TIME));
            state = woken;
            has_timed_out = wait.timed_out();
            if let Some(count) = &mut state.on_demand {
                count.idle -= 1;
            }
        }
    }

    /// Queues jobs, and starts the threads that they need in a pool on demand.
    fn add(self: &Arc<Self>, jobs: &mut Vec<Job>) {
        let mut state = lock(&self.state);
        state.jobs.extend(jobs.drain(..));
        let waiting = state.jobs.len();
        let Some(count) = &mut state.on_demand else { return };
        let mut wanted = waiting.saturating_sub(count.idle).min(THREADS - count.running);
        while wanted > 0 {
            let shared = self.clone();
            match thread::Builder::new().name("io".to_owned()).spawn(move || shared.run()) {
                Ok(_) => count.running += 1,
                Err(_) if count.running > 0 => return,
                // A job may wait for an operation that only the calling thread can end, so it cannot run here.
                Err(error) => {
                    log::error!("requests wait, because no thread can be started: {error}");
                    wait::pause(START_PAUSE);
                    continue;
                }
            }
            wanted -= 1;
        }
    }
}

impl Job {
    fn carry_out(self) {
        // SAFETY: the submitter keeps the segments valid until it reaps the completion.
        let result = unsafe { self.file.perform(self.operation, &self.segments) };
        let Job { file, segments, token, done, .. } = self;
        // A thread that has reaped all completions counts on this thread not to keep the file open.
        drop(file);
        done.push((Completion { token, result }, segments));
    }
}

/// One queue's access to the pool.
pub struct ThreadEngine {
    shared: Arc<Shared>,
    file: Arc<dyn Blocking>,
    done: Arc<EventQueue<Done>>,
    /// What was taken from `done`; empty between calls.
    taken: Vec<Done>,
    pending: Vec<Job>,
    spare: Vec<Vec<Segment>>,
    in_flight: usize,
}

impl ThreadEngine {
    /// A descriptor that is readable while operations have completed.
    pub fn waker(&self) -> io::Result<BorrowedFd<'_>> {
        self.done.waker()
    }

    /// Takes an operation for any blocking storage. The segments must stay valid until its completion.
    pub(crate) fn add(&mut self, file: Arc<dyn Blocking>, operation: Operation, segments: &[Segment], token: u64) {
        let mut copy = self.spare.pop().unwrap_or_default();
        copy.extend_from_slice(segments);
        self.pending.push(Job { file, operation, segments: copy, token, done: self.done.clone() });
        self.in_flight += 1;
    }

    /// Takes the operations that the pool has completed.
    fn reap(&mut self, completions: &mut Vec<Completion>) {
        self.done.take(&mut self.taken);
        for (completion, mut segments) in self.taken.drain(..) {
            segments.clear();
            self.spare.push(segments);
            self.in_flight -= 1;
            completions.push(completion);
        }
    }

    /// Passes the submitted operations to the pool.
    pub fn hand_over(&mut self) {
        let count = self.pending.len();
        if count == 0 {
            return;
        }
        self.shared.add(&mut self.pending);
        if count == 1 {
            self.shared.work.notify_one();
        } else {
            self.shared.work.notify_all();
        }
    }
}

impl Drop for ThreadEngine {
    /// Waits for the operations in flight: the pool still has the addresses of their memory.
    fn drop(&mut self) {
        let mut completions = Vec::new();
        while self.in_flight > 0 {
            // Waiting needs a descriptor, which the process may lack.
            if self.wait(&[]).is_err() {
                wait::pause(POLL_PAUSE);
            }
            self.reap(&mut completions);
        }
    }
}

impl Engine for ThreadEngine {
    unsafe fn submit(&mut self, operation: Operation, segments: &[Segment], token: u64) {
        self.add(self.file.clone(), operation, segments, token);
    }

    fn drive(&mut self, completions: &mut Vec<Completion>) -> io::Result<()> {
        self.hand_over();
        self.reap(completions);
        Ok(())
    }

    fn in_flight(&self) -> usize {
        self.in_flight
    }

    fn wait(&mut self, wakers: &[BorrowedFd<'_>]) -> io::Result<()> {
        self.hand_over();
        wait_for(Some(self.done.waker()?), wakers)
    }
}

impl FileEngine for ThreadEngine {
    unsafe fn submit_to(&mut self, file: &Arc<BlockFile>, operation: Operation, segments: &[Segment], token: u64) {
        self.add(file.clone(), operation, segments, token);
    }
}

const THREADS: usize = 8;
/// How long a thread of a pool on demand waits for a job before it ends.
const IDLE_TIME: Duration = Duration::from_secs(2);
/// How often an engine that cannot wait looks for completions.
const POLL_PAUSE: Duration = Duration::from_millis(1);
const START_PAUSE: Duration = Duration::from_secs(1);

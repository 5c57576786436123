//! The load generator: a front end with a thread for each queue.
//!
//! Each thread keeps `depth` requests in flight and counts completions. The main thread reads the counts and the back
//! end's counters after a warm-up and again at the end, so that start and end are not measured.

use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use super::Outcome;
use super::front_end::FrontEnd;
use super::guest_memory::Buffer;
use super::random::Random;
use super::virtqueue::{Request, Virtqueue};
use super::workload::Workload;

/// The result of one measurement.
#[derive(Clone, Copy, Debug)]
pub struct Sample {
    /// Requests a second.
    pub operations: f64,
    /// Half of the requests took no longer, from issue to completion.
    pub p50_us: f64,
    /// User and system time of the back end for each GiB moved.
    pub cpu_per_gib: f64,
}

/// Runs `workload` on the disk behind `socket`. `cpu` returns the CPU seconds that the back end has used so far.
pub fn run(
    socket: &Path,
    size: u64,
    workload: &Workload,
    seconds: f64,
    cpu: impl Fn() -> Outcome<f64>,
) -> Outcome<Sample> {
    let plan = Plan { workload: *workload, flushing: Flushing::Never, warm_up_seconds: seconds / 10.0, seconds };
    let Measurement { window, p50_us, .. } = measure(socket, size, &plan, cpu)?;
    let gib = window.requests as f64 * workload.bytes as f64 / GIB;
    Ok(Sample { operations: window.rate(), p50_us, cpu_per_gib: (window.after - window.before) / gib })
}

/// A load, and how long it runs.
#[derive(Clone, Copy, Debug)]
pub struct Plan {
    pub workload: Workload,
    pub flushing: Flushing,
    /// How long the load runs before the measurement begins.
    pub warm_up_seconds: f64,
    /// Length of the measurement.
    pub seconds: f64,
}

/// When the front end asks for a flush.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Flushing {
    Never,
    /// A write and its flush count as one request.
    AfterEachWrite,
}

/// The result of a [`Plan`], with counters of the caller's choice.
pub struct Measurement<Counters> {
    pub window: Window<Counters>,
    /// The median of the latency, from issue to completion.
    pub p50_us: f64,
    /// The 99th percentile of the latency.
    pub p99_us: f64,
    /// The longest latency.
    pub max_us: f64,
}

/// The time between the end of the warm-up and the end of a measurement.
pub struct Window<Counters> {
    pub seconds: f64,
    /// How many requests were completed.
    pub requests: u64,
    pub before: Counters,
    pub after: Counters,
}

impl<Counters> Window<Counters> {
    /// Requests a second.
    pub fn rate(&self) -> f64 {
        self.requests as f64 / self.seconds
    }
}

/// Runs `plan` on the disk behind `socket`, and calls `counters` at both ends of the measurement.
pub fn measure<Counters>(
    socket: &Path,
    size: u64,
    plan: &Plan,
    counters: impl Fn() -> Outcome<Counters>,
) -> Outcome<Measurement<Counters>> {
    let workload = &plan.workload;
    let mut front_end = FrontEnd::connect(socket, workload)?;
    let shared = Shared::default();
    thread::scope(|scope| {
        let mut threads = Vec::new();
        for (index, queue) in front_end.queues.iter_mut().enumerate() {
            let shared = &shared;
            threads.push(scope.spawn(move || {
                let mut places = Places::new(size, workload, index);
                let mut latencies = Vec::with_capacity(1 << 20);
                let next = |_: &mut Buffer| (!shared.stop.load(Ordering::Relaxed)).then(|| places.next());
                let ended = |latency: Duration| {
                    shared.done.fetch_add(1, Ordering::Relaxed);
                    if shared.measuring.load(Ordering::Relaxed) {
                        latencies.push(u32::try_from(latency.as_nanos()).unwrap_or(u32::MAX));
                    }
                };
                let result = drive(queue, workload, plan.flushing, next, ended);
                // Ends the measurement.
                shared.failed.fetch_or(result.is_err(), Ordering::Relaxed);
                result.map(|()| latencies)
            }));
        }
        let measured = shared.measure(plan, counters);
        shared.stop.store(true, Ordering::Relaxed);
        let mut latencies = Vec::new();
        for thread in threads {
            latencies.extend(thread.join().map_err(|_| "a thread of the load generator has panicked")??);
        }
        let window = measured?;
        if window.requests == 0 || latencies.is_empty() {
            return Err(format!("{}: not one request was completed in {} s", workload.id, plan.seconds).into());
        }
        let p50_us = percentile_us(&mut latencies, 50);
        let p99_us = percentile_us(&mut latencies, 99);
        let max_us = f64::from(latencies.iter().copied().max().unwrap_or(0)) / 1000.0;
        Ok(Measurement { window, p50_us, p99_us, max_us })
    })
}

fn percentile_us(latencies_ns: &mut [u32], percent: usize) -> f64 {
    let rank = latencies_ns.len() * percent / 100;
    let (_, latency_ns, _) = latencies_ns.select_nth_unstable(rank);
    f64::from(*latency_ns) / 1000.0
}

/// Writes the whole disk behind `socket`, with bytes that nothing can compress.
pub fn fill(socket: &Path, size: u64) -> Outcome<()> {
    let mut front_end = FrontEnd::connect(socket, &FILL)?;
    let mut random = Random::new(0);
    let mut offsets = (0..size).step_by(FILL.bytes);
    let next = |buffer: &mut Buffer| {
        buffer.fill(&mut random);
        offsets.next()
    };
    drive(&mut front_end.queues[0], &FILL, Flushing::Never, next, |_| {})
}

/// Connects a guest that makes no request.
pub fn connect_idle(socket: &Path) -> Outcome<FrontEnd> {
    FrontEnd::connect(socket, &FILL)
}

/// Writes so many percent of the blocks of 4 KiB, chosen at random.
pub fn scatter(socket: &Path, size: u64, percent: u64) -> Outcome<()> {
    let workload = Workload { bytes: 4096, depth: 32, ..FILL };
    let mut front_end = FrontEnd::connect(socket, &workload)?;
    let mut random = Random::new(percent);
    let mut offsets = (0..size).step_by(workload.bytes).filter(|_| random.next() % 100 < percent);
    drive(&mut front_end.queues[0], &workload, Flushing::Never, |_| offsets.next(), |_| {})
}

/// Writes `count` blocks of 4 KiB at random, and returns the guest, which is still connected and has not flushed.
pub fn write_blocks(socket: &Path, size: u64, count: usize) -> Outcome<FrontEnd> {
    let workload = Workload { bytes: 4096, depth: 32, ..FILL };
    let mut front_end = FrontEnd::connect(socket, &workload)?;
    let mut random = Random::new(1);
    let mut offsets = (0..count).map(|_| random.next() % (size / 4096) * 4096);
    drive(&mut front_end.queues[0], &workload, Flushing::Never, |_| offsets.next(), |_| {})?;
    Ok(front_end)
}

const FILL: Workload =
    Workload { id: "fill", name: "fill", write: true, random: false, bytes: 1 << 20, depth: 8, queues: 1 };

#[derive(Default)]
struct Shared {
    done: AtomicU64,
    measuring: AtomicBool,
    stop: AtomicBool,
    failed: AtomicBool,
}

impl Shared {
    /// Waits for the warm-up, and then for the measurement.
    fn measure<Counters>(&self, plan: &Plan, counters: impl Fn() -> Outcome<Counters>) -> Outcome<Window<Counters>> {
        self.sleep(plan.warm_up_seconds);
        self.measuring.store(true, Ordering::Relaxed);
        let start = Instant::now();
        let done_before = self.done.load(Ordering::Relaxed);
        let before = counters()?;
        self.sleep(plan.seconds);
        let seconds = start.elapsed().as_secs_f64();
        let requests = self.done.load(Ordering::Relaxed) - done_before;
        let after = counters()?;
        self.measuring.store(false, Ordering::Relaxed);
        Ok(Window { seconds, requests, before, after })
    }

    fn sleep(&self, seconds: f64) {
        let end = Instant::now() + Duration::from_secs_f64(seconds);
        while !self.failed.load(Ordering::Relaxed) {
            match end.checked_duration_since(Instant::now()) {
                Some(left) if !left.is_zero() => thread::sleep(left.min(Duration::from_millis(100))),
                _ => return,
            }
        }
    }
}

/// Keeps a request in flight for each buffer, at the offsets from `next`, until that returns none. Calls `ended` with the
/// latency of each.
fn drive(
    queue: &mut Virtqueue,
    workload: &Workload,
    flushing: Flushing,
    mut next: impl FnMut(&mut Buffer) -> Option<u64>,
    mut ended: impl FnMut(Duration),
) -> Outcome<()> {
    let mut issued = vec![Instant::now(); workload.depth];
    let mut needs_flush = vec![false; workload.depth];
    let mut in_flight = 0;
    let mut idle: Vec<usize> = (0..workload.depth).collect();
    let mut completed = Vec::new();
    loop {
        for slot in idle.drain(..) {
            let Some(offset) = next(&mut queue.buffers[slot]) else { continue };
            issued[slot] = Instant::now();
            needs_flush[slot] = workload.write && flushing == Flushing::AfterEachWrite;
            queue.add(slot, if workload.write { Request::Write { offset } } else { Request::Read { offset } });
            in_flight += 1;
        }
        if in_flight == 0 {
            return Ok(());
        }
        queue.complete(&mut completed).map_err(|error| format!("{}: {error}", workload.id))?;
        let now = Instant::now();
        for slot in completed.drain(..) {
            if std::mem::take(&mut needs_flush[slot]) {
                queue.add(slot, Request::Flush);
                continue;
            }
            in_flight -= 1;
            ended(now - issued[slot]);
            idle.push(slot);
        }
    }
}

/// The offsets of the requests of one queue.
struct Places {
    random: Option<Random>,
    count: u64,
    bytes: u64,
    at: u64,
}

impl Places {
    fn new(size: u64, workload: &Workload, queue: usize) -> Self {
        let bytes = workload.bytes as u64;
        let count = size / bytes;
        // Each queue of each measurement has other offsets, so that no cache below the file system has them already.
        static NEXT_SEED: AtomicU64 = AtomicU64::new(2);
        let random = workload.random.then(|| Random::new(NEXT_SEED.fetch_add(1, Ordering::Relaxed)));
        Self { random, count, bytes, at: count / workload.queues as u64 * queue as u64 }
    }

    fn next(&mut self) -> u64 {
        let place = match &mut self.random {
            Some(random) => random.next() % self.count,
            None => self.at % self.count,
        };
        self.at += 1;
        place * self.bytes
    }
}

const GIB: f64 = (1u64 << 30) as f64;

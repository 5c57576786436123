//! What the queues of a disk have done: requests, bytes, latencies, and where the time went.
//!
//! Each queue's thread is the only one that writes its own counters. So a count is a plain load and store: no lock, no
//! atomic addition, and no cache line that two threads write. Other threads read the counters at any time, and figures
//! that belong together may then differ by a request.
//!
//! The latency of every request is counted. The breakdown of that time needs more clock reads, so it is measured for
//! one request in [`SAMPLE`] and extrapolated to the others.

mod hindrance;
mod latencies;
mod status;

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use hindrance::GuestWatch;
use latencies::Histogram;
pub use latencies::Latencies;
use process::locks::lock;
pub use status::{Activity, DeviceStatus, Hindrance, Machine, OriginStatus, PvcRef, Requests, TimeSpent};

/// The counters of one disk.
pub struct Statistics {
    since: Instant,
    queues: Mutex<Vec<Arc<Counters>>>,
    connected: Mutex<Option<(Machine, Instant)>>,
    connections: AtomicU64,
    guest: Mutex<GuestWatch>,
}

/// What a request does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RequestKind {
    Read,
    Write,
    Flush,
    /// Discards and zeroes ranges.
    Discard,
}

/// Where one request spent its time, apart from waiting for its queue's thread.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Times {
    /// Time spent on encryption or decryption.
    pub cipher: Duration,
    /// Time spent waiting for the disk or the copies, including the wait for a buffer.
    pub storage: Duration,
}

/// The counters of one queue, in cache lines of their own: processors fetch them in pairs.
#[repr(align(128))]
#[derive(Default)]
struct Counters {
    is_running: AtomicBool,
    in_flight: AtomicU64,
    kinds: [OfKind; 4],
    cipher_ns: AtomicU64,
    storage_ns: AtomicU64,
    queue_ns: AtomicU64,
    room_ns: AtomicU64,
    limit_ns: AtomicU64,
}

#[derive(Default)]
struct OfKind {
    latencies: Histogram,
    total_ns: AtomicU64,
    bytes: AtomicU64,
    failed: AtomicU64,
}

/// Counts the requests of one queue. Only the queue's thread has it.
pub struct Recorder {
    counters: Arc<Counters>,
    began: Instant,
    /// Requests since the last one whose times were measured.
    unmeasured: u64,
    /// From this time on the next request is measured in any case.
    next_sample_ns: u64,
}

/// One reading of the clock, shared by all requests that begin or end together.
#[derive(Clone, Copy)]
pub struct Moment {
    pub instant: Instant,
    /// Nanoseconds since the recorder was created.
    at_ns: u64,
}

/// A request that has begun.
pub struct RequestTimer {
    kind: RequestKind,
    bytes: u64,
    at_ns: u64,
}

impl Default for Statistics {
    fn default() -> Statistics {
        Statistics {
            since: Instant::now(),
            queues: Mutex::default(),
            connected: Mutex::default(),
            connections: AtomicU64::new(0),
            guest: Mutex::default(),
        }
    }
}

impl Statistics {
    /// Creates the recorder for the thread that now serves queue `index`. The counters continue from the queue's
    /// previous thread.
    pub fn recorder(&self, index: u16) -> Recorder {
        let mut queues = lock(&self.queues);
        let len = queues.len().max(usize::from(index) + 1);
        queues.resize_with(len, Arc::default);
        let counters = queues[usize::from(index)].clone();
        counters.is_running.store(true, Relaxed);
        lock(&self.guest).note_served();
        Recorder { counters, began: Instant::now(), unmeasured: 0, next_sample_ns: 0 }
    }

    /// Records the virtual machine that has connected, or None when it has left.
    pub fn set_machine(&self, machine: Option<Machine>) {
        if machine.is_some() {
            self.connections.fetch_add(1, Relaxed);
        }
        lock(&self.guest).note_disconnection(Instant::now());
        *lock(&self.connected) = machine.map(|machine| (machine, Instant::now()));
    }

    /// Records whether a queue is being started, which may wait for the volume.
    pub fn set_starting(&self, is_starting: bool) {
        lock(&self.guest).note_starting(is_starting.then(Instant::now));
    }

    /// Records why a queue of the connected machine was not started.
    pub fn note_refusal(&self, reason: String) {
        let process = self.machine().map_or(0, |machine| machine.process);
        lock(&self.guest).note_refusal(reason, process);
    }

    /// What keeps the guest from its disk. `activity` is the present one.
    pub fn hindrance(&self, activity: &Activity) -> Option<Hindrance> {
        lock(&self.guest).hindrance(activity, Instant::now())
    }

    /// Changes what is known of the virtual machine, if one is connected.
    pub fn update_machine(&self, update: impl FnOnce(&mut Machine)) {
        if let Some((machine, _)) = lock(&self.connected).as_mut() {
            update(machine);
        }
    }

    /// The virtual machine that is connected.
    pub fn machine(&self) -> Option<Machine> {
        let connected = lock(&self.connected);
        connected.as_ref().map(|(machine, since)| Machine { seconds: since.elapsed().as_secs(), ..machine.clone() })
    }

    /// How many times a virtual machine has connected.
    pub fn connections(&self) -> u64 {
        self.connections.load(Relaxed)
    }

    /// Everything that was counted since the process started.
    pub fn activity(&self) -> Activity {
        let queues = lock(&self.queues);
        let sum = |counter: fn(&Counters) -> &AtomicU64| queues.iter().map(|queue| counter(queue).load(Relaxed)).sum();
        let of = |kind: RequestKind| {
            let counters = || queues.iter().map(|queue| &queue.kinds[kind as usize]);
            let sum = |counter: fn(&OfKind) -> &AtomicU64| counters().map(|one| counter(one).load(Relaxed)).sum();
            Requests {
                latencies: Latencies::of(counters().map(|one| &one.latencies)),
                total_ns: sum(|one| &one.total_ns),
                bytes: sum(|one| &one.bytes),
                failed: sum(|one| &one.failed),
            }
        };
        Activity {
            elapsed_us: self.since.elapsed().as_micros() as u64,
            queues: queues.iter().filter(|queue| queue.is_running.load(Relaxed)).count(),
            in_flight: sum(|queue| &queue.in_flight),
            read: of(RequestKind::Read),
            write: of(RequestKind::Write),
            flush: of(RequestKind::Flush),
            discard: of(RequestKind::Discard),
            time: TimeSpent {
                storage_ns: sum(|queue| &queue.storage_ns),
                cipher_ns: sum(|queue| &queue.cipher_ns),
                queue_ns: sum(|queue| &queue.queue_ns),
                room_ns: sum(|queue| &queue.room_ns),
                limit_ns: sum(|queue| &queue.limit_ns),
            },
        }
    }
}

impl Recorder {
    /// Reads the clock.
    pub fn now(&self) -> Moment {
        let instant = Instant::now();
        Moment { instant, at_ns: instant.saturating_duration_since(self.began).as_nanos() as u64 }
    }

    /// Starts timing a request that was taken from the ring at `now`.
    pub fn begin(&self, kind: RequestKind, bytes: u64, now: Moment) -> RequestTimer {
        RequestTimer { kind, bytes, at_ns: now.at_ns }
    }

    /// Whether to measure where the time of this request goes.
    pub fn is_sample(&mut self, request: &RequestTimer) -> bool {
        self.unmeasured += 1;
        self.unmeasured >= SAMPLE || request.at_ns >= self.next_sample_ns
    }

    /// Counts a request that ended at `now`. `is_done` is false if the request failed.
    pub fn end(&self, request: &RequestTimer, is_done: bool, now: Moment) {
        let of_kind = &self.counters.kinds[request.kind as usize];
        let took_ns = now.at_ns.saturating_sub(request.at_ns);
        of_kind.latencies.count(took_ns);
        add(&of_kind.total_ns, took_ns);
        if is_done {
            add(&of_kind.bytes, request.bytes);
        } else {
            add(&of_kind.failed, 1);
        }
    }

    /// Adds the times of a sampled request that ended at `now`, weighted by the number of requests since the last
    /// sample.
    pub fn measured(&mut self, request: &RequestTimer, times: Times, now: Moment) {
        let weight = std::mem::take(&mut self.unmeasured);
        self.next_sample_ns = now.at_ns + SAMPLE_PAUSE_NS;
        let all = now.at_ns.saturating_sub(request.at_ns);
        let cipher = (times.cipher.as_nanos() as u64).min(all);
        // Some pieces of a request may be encrypted while the disk has others.
        let storage = (times.storage.as_nanos() as u64).min(all - cipher);
        add(&self.counters.cipher_ns, cipher * weight);
        add(&self.counters.storage_ns, storage * weight);
        add(&self.counters.queue_ns, (all - cipher - storage) * weight);
    }

    /// Adds time that requests have waited for room on a full disk.
    pub fn waited_for_room(&self, time: Duration) {
        add(&self.counters.room_ns, time.as_nanos() as u64);
    }

    /// Adds time that requests have waited in the ring because of a rate limit.
    pub fn waited_for_limit(&self, time: Duration) {
        add(&self.counters.limit_ns, time.as_nanos() as u64);
    }

    /// How many requests have begun and not ended.
    pub fn set_in_flight(&self, requests: usize) {
        self.counters.in_flight.store(requests as u64, Relaxed);
    }
}

impl Drop for Recorder {
    fn drop(&mut self) {
        self.counters.in_flight.store(0, Relaxed);
        self.counters.is_running.store(false, Relaxed);
    }
}

/// Adds to a counter with a plain load and store, which is enough because only one thread writes the counter.
fn add(counter: &AtomicU64, number: u64) {
    counter.store(counter.load(Relaxed).wrapping_add(number), Relaxed);
}

/// One request in this many is measured. A prime, so that samples fall on every position in a batch of requests.
const SAMPLE: u64 = 61;
/// After this time without a sample the next request is measured, so that a nearly idle disk gets samples, too.
const SAMPLE_PAUSE_NS: u64 = 100_000_000;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_queue_is_counted_also_after_its_thread_has_ended() {
        let statistics = Statistics::default();
        let recorders = [0, 3].map(|index| statistics.recorder(index));
        for recorder in &recorders {
            let request = recorder.begin(RequestKind::Write, 4096, recorder.now());
            recorder.set_in_flight(1);
            recorder.end(&request, true, recorder.now());
            let failed = recorder.begin(RequestKind::Read, 512, recorder.now());
            recorder.end(&failed, false, recorder.now());
        }
        let activity = statistics.activity();
        assert_eq!((activity.queues, activity.in_flight), (2, 2));
        drop(recorders);
        let activity = statistics.activity();
        assert_eq!((activity.queues, activity.in_flight), (0, 0));
        let counts = activity.kinds().map(|(_, one)| (one.latencies.count(), one.bytes, one.failed));
        assert_eq!(counts, [(2, 0, 2), (2, 8192, 0), (0, 0, 0), (0, 0, 0)]);
        drop(statistics.recorder(0));
        assert_eq!(statistics.activity().write.bytes, 8192, "the next thread goes on");
    }

    #[test]
    fn a_measured_request_stands_for_those_before_it() {
        let statistics = Statistics::default();
        let mut recorder = statistics.recorder(0);
        let (begin, us) = (recorder.now(), Duration::from_micros);
        let later = |time: u64| Moment { at_ns: begin.at_ns + time * 1000, ..begin };
        let request = recorder.begin(RequestKind::Read, 512, begin);
        assert!(recorder.is_sample(&request), "the first is measured");
        recorder.measured(&request, Times { cipher: us(10), storage: us(70) }, later(100));
        let samples = (0..SAMPLE).filter(|_| recorder.is_sample(&request)).count();
        assert_eq!(samples, 1);
        // The disk had a piece while another was decrypted.
        recorder.measured(&request, Times { cipher: us(10), storage: us(95) }, later(100));
        let time = statistics.activity().time;
        let expected = [10 + 10 * SAMPLE, 70 + 90 * SAMPLE, 20].map(|us| us * 1000);
        assert_eq!([time.cipher_ns, time.storage_ns, time.queue_ns], expected);
    }
}

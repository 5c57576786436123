//! The threads in which a node carries out the work that upkeep offers to it.
//!
//! Rounds offer the same work again and again. A volume has one thread at a time, and one offer gets few attempts.

use std::collections::HashMap;
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use uuid::Uuid;

use manager::ManagerError;

/// The work of one node. `W` is an offer, such as a [`Task`](super::Task).
pub struct Jobs<W> {
    by_volume: HashMap<Uuid, Job<W>>,
}

struct Job<W> {
    work: W,
    /// Returns whether the work is done. `None` between two attempts.
    thread: Option<JoinHandle<bool>>,
    attempts_left: u32,
    next_attempt: Instant,
    /// When an offer that is still there counts as a new one.
    forgotten_at: Instant,
}

impl<W> Default for Jobs<W> {
    fn default() -> Jobs<W> {
        Jobs { by_volume: HashMap::new() }
    }
}

impl<W: Clone + PartialEq + Send + 'static> Jobs<W> {
    /// Starts a thread for each offer that is due, and forgets the work that has ended and is no longer offered.
    ///
    /// Each offer comes with its volume. Call this at least every few seconds.
    pub fn follow(
        &mut self,
        offers: &[(Uuid, W)],
        carry_out: impl Fn(W) -> Result<(), ManagerError> + Clone + Send + 'static,
    ) {
        let now = Instant::now();
        self.by_volume.retain(|volume, job| {
            job.reap(now);
            let is_offered = offers.iter().any(|(offered, work)| offered == volume && *work == job.work);
            job.thread.is_some() || (is_offered && now < job.forgotten_at)
        });
        for (volume, work) in offers {
            let running = self.by_volume.values().filter(|job| job.thread.is_some()).count();
            let job = self.by_volume.entry(*volume).or_insert_with(|| Job::new(work.clone(), now));
            if job.thread.is_none() && job.attempts_left > 0 && job.next_attempt <= now && running < RUNNING_MAX {
                job.start(*volume, carry_out.clone());
            }
        }
    }
}

impl<W: Clone + Send + 'static> Job<W> {
    fn new(work: W, now: Instant) -> Job<W> {
        Job { work, thread: None, attempts_left: ATTEMPTS_MAX, next_attempt: now, forgotten_at: now + MEMORY_TIME }
    }

    fn start(&mut self, volume: Uuid, carry_out: impl Fn(W) -> Result<(), ManagerError> + Send + 'static) {
        self.attempts_left -= 1;
        let work = self.work.clone();
        let run = move || match carry_out(work) {
            Ok(()) => true,
            Err(error) => {
                log::warn!("upkeep of volume {volume}: {error}");
                false
            }
        };
        match thread::Builder::new().name("upkeep".to_owned()).spawn(run) {
            Ok(thread) => self.thread = Some(thread),
            Err(error) => log::warn!("cannot start a thread for the upkeep of volume {volume}: {error}"),
        }
    }

    /// Takes the result of a thread that has ended.
    fn reap(&mut self, now: Instant) {
        let Some(thread) = self.thread.take_if(|thread| thread.is_finished()) else { return };
        if matches!(thread.join(), Ok(true)) {
            self.attempts_left = 0;
        }
        self.next_attempt = now + PAUSE;
    }
}

/// The planner offers a node only a few tasks. This limit is for a node that runs the tasks of many others.
const RUNNING_MAX: usize = 32;
const ATTEMPTS_MAX: u32 = 5;
const PAUSE: Duration = Duration::from_secs(3);
const MEMORY_TIME: Duration = Duration::from_secs(3600);

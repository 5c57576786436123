//! A guest that writes in a thread of its own, and that can be ended while its server does not answer.

use std::mem::MaybeUninit;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::thread;
use std::time::{Duration, Instant};

use blkio::{Blkioq, Completion, Errno, ReqFlags};

use super::front_end::FrontEnd;
use super::harness::Outcome;
use super::harness::random::Random;
use super::harness::workload::{RANDOM_WRITE, SEQUENTIAL_WRITE, SINGLE_WRITE, Workload};
use super::volume::Volume;

/// What a guest writes. It never flushes.
#[derive(Clone, Copy)]
pub struct Load {
    /// `LOADS` selects by it.
    pub id: &'static str,
    pub name: &'static str,
    pub workload: Workload,
    /// The time from one write to the next. None is as fast as the disk allows.
    pub interval: Option<Duration>,
    /// How long the load runs before the event.
    pub duration: Duration,
}

/// A running guest. Dropping it ends its thread.
pub struct Guest {
    shared: Arc<Shared>,
}

/// What a guest's thread and its owner tell each other.
#[derive(Default)]
struct Shared {
    /// When the first write completed.
    first_write: OnceLock<Instant>,
    /// How many writes have completed.
    writes: AtomicU64,
    /// How many writes have completed within [`RATE_WINDOW`] after the first.
    early_writes: AtomicU64,
    /// The offset of the write that was issued last.
    last_offset: AtomicU64,
    error: OnceLock<String>,
    is_idle: AtomicBool,
    is_ended: AtomicBool,
}

impl Guest {
    /// Starts a guest that connects as soon as the volume's socket is there. The guest writes at `first_offset`, and
    /// begins its load when that write has completed.
    pub fn start(volume: &Volume, load: &Load, first_offset: u64) -> Guest {
        let shared = Arc::new(Shared::default());
        let writer = Writer {
            shared: shared.clone(),
            socket: volume.socket.clone(),
            size: volume.size,
            load: *load,
            first_offset,
        };
        thread::spawn(move || {
            if let Err(error) = writer.run() {
                writer.shared.error.get_or_init(|| error.to_string());
            }
        });
        Guest { shared }
    }

    /// Makes the guest issue no further write. It stays connected.
    pub fn go_idle(&self) {
        self.shared.is_idle.store(true, Ordering::Relaxed);
    }

    /// Fails if the guest could not connect, or if a write has failed.
    pub fn check(&self) -> Outcome<()> {
        match self.shared.error.get() {
            Some(error) => Err(format!("the guest: {error}").into()),
            None => Ok(()),
        }
    }

    /// When the first write completed.
    pub fn first_write(&self) -> Option<Instant> {
        self.shared.first_write.get().copied()
    }

    /// How many writes have completed.
    pub fn writes(&self) -> u64 {
        self.shared.writes.load(Ordering::Relaxed)
    }

    /// Writes a second within [`RATE_WINDOW`] after the first write.
    pub fn early_rate(&self) -> f64 {
        self.shared.early_writes.load(Ordering::Relaxed) as f64 / RATE_WINDOW.as_secs_f64()
    }

    /// The offset of the write that was issued last.
    pub fn last_offset(&self) -> u64 {
        self.shared.last_offset.load(Ordering::Relaxed)
    }
}

impl Drop for Guest {
    fn drop(&mut self) {
        self.shared.is_ended.store(true, Ordering::Relaxed);
    }
}

/// The thread of a guest.
struct Writer {
    shared: Arc<Shared>,
    socket: PathBuf,
    size: u64,
    load: Load,
    first_offset: u64,
}

impl Writer {
    fn run(&self) -> Outcome<()> {
        while !self.socket.exists() && !self.is_ended() {
            thread::sleep(TICK);
        }
        let workload = &self.load.workload;
        let mut front_end = FrontEnd::connect(&self.socket, workload.bytes)?;
        let queue = &mut front_end.queue;
        // No write changes the buffer, so all writes share one.
        let buffer = front_end.buffer.start as *const u8;
        let mut random = Random::new(self.first_offset);
        let mut offset = self.first_offset;
        let mut in_flight = 0;
        let mut next_write = Instant::now();
        while !self.is_ended() {
            while in_flight < self.depth() && Instant::now() >= next_write {
                queue.write(offset, buffer, workload.bytes, 0, ReqFlags::empty());
                self.shared.last_offset.store(offset, Ordering::Relaxed);
                in_flight += 1;
                offset = self.offset_after(offset, &mut random);
                next_write = Instant::now() + self.load.interval.unwrap_or_default();
            }
            if in_flight == 0 {
                thread::sleep(TICK);
            } else {
                in_flight -= self.collect_completions(queue)?;
            }
        }
        Ok(())
    }

    /// How many writes may be in flight now.
    fn depth(&self) -> usize {
        if self.shared.is_idle.load(Ordering::Relaxed) {
            0
        } else if self.shared.first_write.get().is_none() {
            1
        } else {
            self.load.workload.depth
        }
    }

    fn offset_after(&self, offset: u64, random: &mut Random) -> u64 {
        let bytes = self.load.workload.bytes as u64;
        let place = if self.load.workload.random { random.next() } else { offset / bytes + 1 };
        place % (self.size / bytes) * bytes
    }

    /// Waits a short time for writes to complete, counts them, and returns how many they were.
    fn collect_completions(&self, queue: &mut Blkioq) -> Outcome<usize> {
        let mut completions = [const { MaybeUninit::<Completion>::uninit() }; RANDOM_WRITE.depth];
        let mut timeout = COMPLETION_TIMEOUT;
        let count = match queue.do_io(&mut completions, 1, Some(&mut timeout), None) {
            Ok(count) => count,
            Err(error) if error.errno() == Errno::TIME => return Ok(0),
            Err(error) => return Err(error.message().into()),
        };
        for completion in &completions[..count] {
            // SAFETY: `do_io` has filled in as many as it returned.
            let result = unsafe { completion.assume_init_ref() }.ret;
            if result != 0 {
                return Err(format!("a write failed: {}", std::io::Error::from_raw_os_error(-result)).into());
            }
            self.shared.writes.fetch_add(1, Ordering::Relaxed);
            match self.shared.first_write.get() {
                Some(first) if first.elapsed() < RATE_WINDOW => {
                    self.shared.early_writes.fetch_add(1, Ordering::Relaxed);
                }
                Some(_) => {}
                None => {
                    self.shared.first_write.get_or_init(Instant::now);
                }
            }
        }
        Ok(count)
    }

    fn is_ended(&self) -> bool {
        self.shared.is_ended.load(Ordering::Relaxed)
    }
}

pub const LOADS: [Load; 3] = [
    Load {
        id: "heavy",
        name: "3 s of random writes of 4 KiB at depth 32",
        workload: RANDOM_WRITE,
        interval: None,
        duration: Duration::from_secs(3),
    },
    Load {
        id: "light",
        name: "5 s of 20 random writes of 4 KiB a second",
        workload: SINGLE_WRITE,
        interval: Some(Duration::from_millis(50)),
        duration: Duration::from_secs(5),
    },
    Load {
        id: "sequential",
        name: "3 s of sequential writes of 128 KiB at depth 16",
        workload: SEQUENTIAL_WRITE,
        interval: None,
        duration: Duration::from_secs(3),
    },
];

/// For how long after its first write a guest's rate is measured.
pub const RATE_WINDOW: Duration = Duration::from_secs(2);
/// How long the thread sleeps while it has nothing to do.
const TICK: Duration = Duration::from_millis(1);
/// How long the thread waits for the server before it checks whether the guest has been ended.
const COMPLETION_TIMEOUT: Duration = Duration::from_millis(20);

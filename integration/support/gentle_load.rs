//! A guest that leaves the processor to booted hosts, and goes on when its disk is restarted.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use vhost::VhostBackend;

use super::guest::Guest;
use super::pattern::pattern;
use super::request::{Layout, OK, Request};
use super::wait_until;

/// A guest that writes, flushes and reads a few times a second. No request may fail.
pub struct GentleLoad {
    thread: JoinHandle<()>,
    rounds: Arc<AtomicU64>,
    /// The longest time that a request has taken.
    longest_us: Arc<AtomicU64>,
    /// The guest ends when this is dropped.
    stop: Sender<()>,
}

impl GentleLoad {
    pub fn start(socket: &Path) -> GentleLoad {
        let longest_us = Arc::new(AtomicU64::new(0));
        let mut machine =
            Machine { guest: Guest::connect(socket), socket: socket.to_owned(), longest_us: longest_us.clone() };
        machine.guest.stay();
        let rounds = Arc::new(AtomicU64::new(0));
        let counted = rounds.clone();
        let (stop, stopped) = channel();
        let thread = thread::spawn(move || {
            let offset = |round: u64| round % BLOCKS * BLOCK_BYTES as u64;
            while stopped.recv_timeout(PAUSE) == Err(RecvTimeoutError::Timeout) {
                let round = counted.load(Ordering::Relaxed);
                if let Some(earlier) = round.checked_sub(BLOCKS) {
                    let data = machine.call(&Request::read(offset(earlier), BLOCK_BYTES));
                    assert!(data == pattern(earlier, BLOCK_BYTES), "round {earlier}");
                }
                machine.call(&Request::write(offset(round), &pattern(round, BLOCK_BYTES)));
                machine.call(&Request::flush());
                counted.fetch_add(1, Ordering::Relaxed);
            }
        });
        let load = GentleLoad { thread, rounds, longest_us, stop };
        load.await_progress();
        load
    }

    /// Waits until the guest has read each of its blocks again.
    pub fn await_progress(&self) {
        let goal = self.rounds.load(Ordering::Relaxed) + BLOCKS;
        wait_until("progress of the guest", || self.thread.is_finished() || self.rounds.load(Ordering::Relaxed) > goal);
        assert!(!self.thread.is_finished(), "the guest has failed");
    }

    /// The longest time that a request has taken since the last call.
    pub fn longest(&self) -> Duration {
        Duration::from_micros(self.longest_us.swap(0, Ordering::Relaxed))
    }

    pub fn finish(self) {
        self.await_progress();
        drop(self.stop);
        self.thread.join().expect("the guest has not failed");
    }
}

/// A guest with a hypervisor that connects again at once, as Cloud Hypervisor does.
struct Machine {
    guest: Guest,
    socket: PathBuf,
    longest_us: Arc<AtomicU64>,
}

impl Machine {
    fn call(&mut self, request: &Request<'_>) -> Vec<u8> {
        let guest = &mut self.guest;
        let begun = Instant::now();
        let pending = guest.submit(0, request, &Layout::usual(request));
        guest.kick(0);
        while guest.rings[0].used_index(&guest.memory) == guest.rings[0].taken() {
            thread::sleep(LOOK);
            if guest.frontend.get_features().is_err()
                && catch_unwind(AssertUnwindSafe(|| guest.reconnect(&self.socket))).is_ok()
            {
                guest.stay();
                guest.rings[0].kick_always();
            }
        }
        let reply = guest.finish(&pending);
        self.longest_us.fetch_max(begun.elapsed().as_micros() as u64, Ordering::Relaxed);
        assert_eq!(reply.status, OK, "{request:?}");
        reply.data
    }
}

const BLOCKS: u64 = 8;
const BLOCK_BYTES: usize = 4096;
const PAUSE: Duration = Duration::from_millis(50);
const LOOK: Duration = Duration::from_millis(10);

//! A guest that leaves the processor to the hosts of a site.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use support::guest::Guest;
use support::pattern::pattern;
use support::request::{Layout, OK, Request};
use vhost::VhostBackend;

use super::hosts::patiently;

/// A guest that writes, flushes and reads a few times a second. No request may fail.
pub struct GentleLoad {
    thread: JoinHandle<()>,
    rounds: Arc<AtomicU64>,
    /// The guest ends when this is dropped.
    stop: Sender<()>,
}

impl GentleLoad {
    pub fn start(socket: &Path) -> GentleLoad {
        let mut machine = Machine { guest: Guest::connect(socket), socket: socket.to_owned() };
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
        let load = GentleLoad { thread, rounds, stop };
        load.await_progress();
        load
    }

    /// Waits until the guest has read each of its blocks again.
    pub fn await_progress(&self) {
        let goal = self.rounds.load(Ordering::Relaxed) + BLOCKS;
        patiently("progress of the guest", || self.thread.is_finished() || self.rounds.load(Ordering::Relaxed) > goal);
        assert!(!self.thread.is_finished(), "the guest has failed");
    }

    pub fn finish(self) {
        self.await_progress();
        drop(self.stop);
        self.thread.join().expect("the guest has not failed");
    }
}

/// A guest with a hypervisor that connects again, as QEMU does.
struct Machine {
    guest: Guest,
    socket: PathBuf,
}

impl Machine {
    fn call(&mut self, request: &Request<'_>) -> Vec<u8> {
        let guest = &mut self.guest;
        let pending = guest.submit(0, request, &Layout::usual(request));
        guest.kick(0);
        while guest.rings[0].used_index(&guest.memory) == guest.rings[0].taken() {
            thread::sleep(PAUSE);
            if guest.frontend.get_features().is_err()
                && catch_unwind(AssertUnwindSafe(|| guest.reconnect(&self.socket))).is_ok()
            {
                guest.stay();
                guest.rings[0].kick_always();
            }
        }
        let reply = guest.finish(&pending);
        assert_eq!(reply.status, OK, "{request:?}");
        reply.data
    }
}

const BLOCKS: u64 = 8;
const BLOCK_BYTES: usize = 4096;
const PAUSE: Duration = Duration::from_millis(50);

//! Linux under QEMU, which verifies its own writes with fio.

use std::path::Path;
use std::sync::mpsc::{self, Sender, TryRecvError};
use std::thread::{self, JoinHandle};

use support::machine::{Machine, Start};

pub struct LinuxGuest {
    /// The guest begins further rounds until this is dropped.
    running: Sender<()>,
    thread: JoinHandle<()>,
}

impl LinuxGuest {
    pub fn boot(socket: &Path) -> LinuxGuest {
        let machine = Machine { disk: socket, queues: 2, start: Start::Kernel, job: include_str!("rounds.sh") };
        let mut guest = machine.boot();
        guest.booted();
        let (running, end) = mpsc::channel();
        let thread = thread::spawn(move || {
            guest.asked("more");
            while end.try_recv() == Err(TryRecvError::Empty) {
                guest.answer("yes");
                guest.ok("round");
                guest.asked("more");
            }
            guest.answer("no");
            guest.done();
        });
        LinuxGuest { running, thread }
    }

    /// Lets the guest end its round. Fails if any round has failed.
    pub fn shut_down(self) -> thread::Result<()> {
        drop(self.running);
        self.thread.join()
    }
}

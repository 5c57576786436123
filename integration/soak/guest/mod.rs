//! A guest in a thread of its own, which writes, discards and flushes, and checks each read against its disk's ledger.

mod hypervisor;
pub mod linux;
mod workload;

use std::path::PathBuf;
use std::sync::mpsc::{self, Receiver, Sender};
use std::sync::{Arc, Mutex};
use std::thread::{self, JoinHandle};
use std::time::Duration;

pub use hypervisor::SavedVm;
use hypervisor::{Hypervisor, Panel};
use workload::Workload;

use crate::model::Shape;
use support::content::{Ledger, WrongSector};

/// The handle of a guest. Dropping it kills the VM.
pub struct Guest {
    panel: Arc<Panel>,
    orders: Sender<Order>,
    reports: Receiver<Report>,
    open_orders: usize,
    /// The VM's state after [`Order::Save`].
    pub saved: Option<SavedVm>,
    /// The thread hands its hypervisor back, so that the connection lasts as long as this handle.
    thread: JoinHandle<Workload>,
}

/// What a guest is told to do, between its own requests.
pub enum Order {
    /// Read all that was ever written, and then write and flush.
    Prove,
    /// Read the whole disk.
    ReadAll,
    Rest,
    Work,
    Grow(Shape),
    Pause,
    Resume,
    Migrate(PathBuf),
    Save,
    ShutDown,
}

/// The reason for which a guest has stopped.
#[derive(Debug, thiserror::Error)]
pub enum Halt {
    #[error("the VM was switched off")]
    SwitchedOff,
    #[error("a {} has failed", if *is_read { "read" } else { "write or flush" })]
    IoError { is_read: bool },
    #[error("a request was answered twice")]
    AnsweredTwice,
    #[error(transparent)]
    WrongData(#[from] WrongSector),
}

enum Report {
    Done(Option<SavedVm>),
    Halted(Halt),
}

impl Guest {
    /// Boots a guest, or restores a saved one.
    pub fn start(
        socket: PathBuf,
        shape: Shape,
        ledger: Arc<Mutex<Ledger>>,
        saved: Option<&SavedVm>,
        seed: u64,
    ) -> Guest {
        let panel = Arc::new(Panel::default());
        let mut workload = Workload::new(Hypervisor::new(socket, panel.clone(), saved), shape, ledger, seed);
        let (orders, taken_orders) = mpsc::channel();
        let (reporter, reports) = mpsc::channel();
        // The guest overwrites nothing that it has not checked.
        orders.send(Order::Prove).expect("an open channel");
        let thread = thread::spawn(move || {
            let Err(halt) = workload.run(&taken_orders, &reporter);
            let _ = reporter.send(Report::Halted(halt));
            workload
        });
        Guest { panel, orders, reports, open_orders: 1, saved: None, thread }
    }

    pub fn order(&mut self, order: Order) {
        self.open_orders += 1;
        // A guest that has halted says so in its reports.
        let _ = self.orders.send(order);
    }

    /// Takes the guest's reports.
    pub fn check(&mut self) -> Result<(), Halt> {
        for report in self.reports.try_iter() {
            match report {
                Report::Done(saved) => {
                    self.open_orders -= 1;
                    self.saved = saved;
                }
                Report::Halted(Halt::SwitchedOff) => {}
                Report::Halted(halt) => return Err(halt),
            }
        }
        Ok(())
    }

    /// What keeps the guest from finishing its orders, as of the last [`Guest::check`].
    pub fn obstacle(&self) -> Option<String> {
        if self.open_orders == 0 {
            return None;
        }
        let refusal = self.panel.refusal.lock().unwrap();
        Some(refusal.as_ref().map_or_else(|| "the back end does not answer".to_owned(), ToString::to_string))
    }

    /// Whether the last attempt to connect has failed.
    pub fn is_refused(&self) -> bool {
        self.panel.refusal.lock().unwrap().is_some()
    }

    /// Stops the guest at once. The back end does not notice, and so does not flush.
    pub fn freeze(&self) {
        self.panel.switch_off();
    }
}

impl Drop for Guest {
    fn drop(&mut self) {
        self.panel.switch_off();
        while !self.thread.is_finished() {
            self.panel.hang_up();
            thread::sleep(Duration::from_millis(5));
        }
        self.panel.hang_up();
    }
}

//! Finds the problems in what a host, its site or its cluster have answered.
//!
//! | module | contents |
//! | --- | --- |
//! | [`gather`] | asks everything at once |
//! | [`host`], `backups`, [`site`], `drives`, `keys`, `lock`, `vms`, [`etcd`], [`other_hosts`] | the figures and the problems in each answer |
//! | [`findings`] | what one host has found, as it travels to another |
//! | `workloads` | the pods and VMs that wait on a cluster's lost nodes |
//! | [`report`] | the result |
//! | [`record`] | the result for the exporter, and for the command `on-status` |

mod backups;
mod drives;
pub mod etcd;
pub mod findings;
pub mod gather;
pub mod host;
mod keys;
mod lock;
pub mod other_hosts;
pub mod record;
pub mod report;
pub mod site;
mod vms;
mod workloads;

use std::sync::mpsc::{Receiver, sync_channel};
use std::thread;
use std::time::Instant;

/// Why the caller could not read something from a site or a cluster.
pub type ReadError = Box<dyn std::error::Error + Send + Sync>;

/// Starts work whose end the command need not wait for.
pub fn in_thread<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Receiver<T> {
    let (sender, receiver) = sync_channel(1);
    // Without a thread there is no answer, which is a problem like any other silence.
    let _ = thread::Builder::new().name("status".to_owned()).spawn(move || sender.send(work()));
    receiver
}

pub fn answer_by<T>(answer: &Receiver<T>, deadline: Instant) -> Option<T> {
    answer.recv_timeout(deadline.saturating_duration_since(Instant::now())).ok()
}

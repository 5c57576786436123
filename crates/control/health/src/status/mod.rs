//! Proves the guarantees of each disk and of the site, from what a host, its site or its cluster have answered.
//!
//! | module | contents |
//! | --- | --- |
//! | [`gather`] | asks everything at once |
//! | `host` | what one host can prove by itself |
//! | [`host_report`], [`hosts`] | that part, as it travels to another host and arrives there |
//! | [`disks`] | the five proofs of each disk |
//! | [`site`] | the proofs of the site |
//! | [`report`] | the result |
//! | [`acceptance`] | the warnings that a user has accepted |
//! | [`record`] | the result for the exporter, and for the command `on-status` |

pub mod acceptance;
pub mod disks;
pub mod gather;
mod host;
pub mod host_report;
pub mod hosts;
pub mod record;
pub mod report;
pub mod site;
#[cfg(test)]
mod tests;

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

//! The I/O of replication: runs the state machines of the crate `replication` on real sockets, disks and clocks.
//!
//! | module | contents |
//! | --- | --- |
//! | [`writer`] | serves a volume's guest, and sends every write to every copy |
//! | [`replica`] | a node's copies, for writers on other nodes: `sealblk replica` |
//! | [`copy`] | an opened copy on this node's disk, and the I/O on it |
//! | [`snapshot`] | reads a snapshot from any copy, without a claim |
//! | [`wire`] | messages as bytes; `docs/protocol.md` is the specification |
//! | [`transport`] | those bytes over TCP and TLS |
//! | [`presence`] | finds out whether a volume's writer is alive |
//! | [`measure`] | asks the copies how much room they have, and when they were written |
//! | [`growth_check`] | asks the copies whether they can grow to a size |
//! | [`recovery`] | goes on when the stored view, or the last copy in sync, is lost |
//! | [`proof`] | a writer's signature, which shows that it holds the volume's key |
//! | [`view_signature`] | that key's signature on a view |
//! | [`drive_reads`] | reads that show whether a drive works |
//! | [`own_drive`] | a time limit for work on the copy of this node |
//! | [`permit`] | the right of a node without that key to repair the volume |
//!
//! Everything here sees only ciphertext.

#![cfg_attr(test, allow(clippy::disallowed_methods))]

pub mod copy;
pub mod drive_choice;
pub mod drive_reads;
#[cfg(feature = "testing")]
mod earlier_protocol;
pub mod errands;
pub mod growth_check;
pub mod measure;
pub mod own_drive;
pub mod permit;
pub mod presence;
pub mod proof;
pub mod recovery;
pub mod replica;
pub mod snapshot;
pub mod transport;
pub mod view_signature;
pub mod wire;
pub mod writer;

use std::thread;

/// Runs `work` on all items in parallel, one thread each. Returns the results in order, without those of threads that
/// panicked.
pub fn each<T: Send, R: Send>(items: Vec<T>, work: impl Fn(T) -> R + Sync) -> Vec<R> {
    let work = &work;
    thread::scope(|scope| {
        let working: Vec<_> = items.into_iter().map(|item| scope.spawn(move || work(item))).collect();
        working.into_iter().filter_map(|thread| thread.join().ok()).collect()
    })
}

//! The admin socket: other processes of this machine ask a writer or a replica for its status, and have it change
//! things.
//!
//! This module has the messages and the sockets. The processes do the work: one that serves a volume implements
//! [`Process`](writer::Process), and [`Writer`](writer::Writer) for as long as it has claimed a replicated one; a replica
//! implements [`Replica`](replica::Replica).
//!
//! | module | contents |
//! | --- | --- |
//! | [`messages`] | the requests and their answers |
//! | [`volume_status`], [`replica_status`] | the status of a volume, and of a node's copies |
//! | [`snapshots`] | the snapshots of a volume: the list, its changes, and the trait for them |
//! | [`client`] | sends a request: for `sealblk volume`, `sealblk replica status`, and a writer that needs a copy |
//! | [`discovery`] | finds the volumes that are served on this host |
//! | `socket` | where each process listens; only its owner can connect |
//! | `lines` | messages as lines of JSON, of bounded length |
//! | `server` | accepts clients, a few at a time |
//! | [`writer`], [`replica`] | what each of the two processes answers, and the traits for that |

pub mod client;
pub mod discovery;
#[cfg(any(test, feature = "testing"))]
#[path = "../../../fuzz/harness/admin.rs"]
pub mod fuzz;
mod lines;
pub mod messages;
pub mod replica;
pub mod replica_status;
mod server;
pub mod snapshots;
mod socket;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
pub mod volume_status;
pub mod writer;

pub use server::AdminListener;

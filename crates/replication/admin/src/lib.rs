//! The admin sockets, on which other processes of this host ask a serving process or a replica for its status, and
//! request changes.
//!
//! This crate defines the messages and runs the sockets. The processes do the work: one that serves a volume implements
//! [`Process`](writer::Process), and also [`Writer`](writer::Writer) while it has claimed a replicated volume. A
//! replica implements [`Replica`](replica::Replica).
//!
//! | module | contents |
//! | --- | --- |
//! | [`messages`] | the requests and their answers |
//! | [`volume_status`], [`replica_status`] | the status of a volume, and of a node's copies |
//! | [`snapshots`] | the snapshots of a volume: the list, its changes, and the trait for them |
//! | [`client`] | sends a request: for `sealblk volume`, `sealblk replica status`, and a writer that needs a copy |
//! | [`discovery`] | finds the volumes that are served on this host |
//! | [`failed_devices`] | the block devices of pods that have failed |
//! | `socket` | where each process listens; only its owner can connect |
//! | `lines` | messages as lines of JSON, of bounded length |
//! | `server` | accepts clients, a few at a time |
//! | [`writer`], [`replica`] | what each of the two processes answers, and the traits for that |

#![cfg_attr(test, allow(clippy::disallowed_methods))]

pub mod client;
pub mod discovery;
pub mod failed_devices;
#[cfg(any(test, feature = "testing"))]
#[path = "../../../../fuzz/harness/admin.rs"]
pub mod fuzz;
pub mod integrity;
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

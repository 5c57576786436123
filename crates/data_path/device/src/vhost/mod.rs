//! The back end's side of the vhost-user protocol. Its peer, the front end, is the VMM.
//!
//! | module | contents |
//! | --- | --- |
//! | [`socket`] | the Unix socket, with its permissions |
//! | [`listener`] | keeps that socket listening from one process to the next |
//! | [`server`], `waiting` | serves one front end after another; the others wait |
//! | [`parking`] | keeps the connection of a paused QEMU open from one process to the next |
//! | `machine` | the name of the virtual machine that has connected |
//! | [`session`] | the messages of one front end |
//! | [`memory`] | maps the guest memory that it shares |
//! | [`rings`] | starts and stops a worker for each of its queues |
//! | [`handover`] | hands all of this over to a new process |
//! | `absent_guests` | keeps a disconnected guest from going on after the next one has written |
//!
//! The process outlives its front ends. When one disconnects, its requests in flight are finished, the volume stays
//! open, and the next front end is served.

pub(crate) mod absent_guests;
#[cfg(any(test, feature = "testing"))]
#[path = "../../../../../fuzz/harness/vhost.rs"]
pub mod fuzz;
pub mod handover;
pub mod listener;
mod machine;
mod memory;
pub mod parking;
pub mod rings;
pub mod server;
mod session;
pub mod socket;
mod waiting;

use vhost::vhost_user::Error as VhostError;

use crate::refusal::SHARE_MEMORY;
use block_io::Detached;
use device_layout::inflight_memory::InflightError;
use ownership::contract::ClaimError;

/// Why a message of the front end is refused. The front end gets an error, and the connection may continue.
#[derive(Debug, thiserror::Error)]
pub enum SessionError {
    #[error("queue {index} does not exist, as --queues is {max}: use fewer queues, or a larger --queues")]
    NoSuchQueue { index: u32, max: u16 },
    #[error("queue {index}: a size of {size} is not a power of two up to {max}")]
    QueueSize { index: u16, size: u32, max: u16 },
    #[error("queue {index}: the ring is misaligned or reaches out of the memory that is shared")]
    RingAddress { index: u16 },
    #[error(
        "queue {index}: the ring at {address:#x} is in guest memory that is not shared with sealblk: {SHARE_MEMORY}"
    )]
    RingUnshared {
        index: u16,
        /// A virtual address of the front end.
        address: u64,
    },
    #[error("queue {index}: its geometry cannot change while it runs")]
    Running { index: u16 },
    #[error("features {accepted:#x} include some that were not offered ({offered:#x})")]
    Features { accepted: u64, offered: u64 },
    #[error("protocol features {accepted:#x} include some that were not offered ({offered:#x})")]
    ProtocolFeatures { accepted: u64, offered: u64 },
    #[error("queue {index}: SET_VRING_KICK brings no descriptor and rings are not polled: send an eventfd with it")]
    NoKick { index: u16 },
    #[error("memory region of {size:#x} bytes at guest address {address:#x}: {reason}")]
    Memory {
        /// Guest physical address.
        address: u64,
        /// Size in bytes.
        size: u64,
        reason: String,
    },
    #[error("queue {index}: the descriptor is not an eventfd")]
    NotAnEventFd { index: u16 },
    #[error("the configuration space cannot be written at {offset} with {len} bytes")]
    Config {
        /// Offset in the configuration space.
        offset: u32,
        len: usize,
    },
    #[error("the memory for requests in flight cannot be used: {0}")]
    Inflight(String),
    #[error("the log of {size:#x} bytes for live migration cannot be used: {source}")]
    Log {
        /// Size in bytes.
        size: u64,
        source: std::io::Error,
    },
    #[error("{0} was not offered")]
    NotOffered(&'static str),
    /// The first ring could not claim the volume.
    #[error(transparent)]
    Claim(#[from] ClaimError),
    /// The volume was taken over while requests were in progress.
    #[error(transparent)]
    Detached(#[from] Detached),
    #[error("queue {index}: {source}")]
    Host { index: u16, source: std::io::Error },
}

impl From<SessionError> for VhostError {
    fn from(error: SessionError) -> Self {
        Self::ReqHandlerError(std::io::Error::other(error))
    }
}

impl From<InflightError> for SessionError {
    fn from(error: InflightError) -> SessionError {
        SessionError::Inflight(error.to_string())
    }
}

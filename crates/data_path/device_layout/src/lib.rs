//! The layout of what a virtio-blk device shares with its driver and its front end.
//!
//! The crate `device` is the back end, and `block_device` is a front end. Both use this crate, and neither uses the other.
//!
//! | module | contents |
//! | --- | --- |
//! | [`config`], [`features`], `serial` | what a driver reads from the device |
//! | [`inflight_memory`] | memory that the front end keeps for the next process |
//! | [`inflight`], [`cache_mode`], [`flush_record`] | the records in that memory |

pub mod cache_mode;
pub mod config;
pub mod features;
pub mod flush_record;
pub mod inflight;
pub mod inflight_memory;
mod serial;

pub use serial::{Serial, SerialError};

/// The most descriptors that a queue may have.
pub const QUEUE_SIZE_MAX: u16 = 1024;

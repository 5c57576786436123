//! Well-behaved front ends of several makes: features and sizes, data in any descriptor layout, discards, durability,
//! pauses, memory changes and reconnects. The data file is compared with OpenSSL's XTS.

mod blkio;
mod cache_mode;
mod device;
mod dirty_log;
mod discard;
mod durability;
mod failed_drive;
mod inflight;
mod layouts;
mod lifecycle;
mod memory;
mod monitors;
mod ownership;
mod polling;

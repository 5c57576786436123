//! The cache mode: whether a write has to be durable before it completes (virtio 1.2 §5.2.5).
//!
//! The guest sets the mode in the configuration space, and its front end sends the setting once. Neither QEMU nor Cloud
//! Hypervisor repeats the setting after a reconnect, a migration or a restore. A guest that has chosen write through
//! needs no flushes, so the device must never cache that guest's writes.
//!
//! Therefore every connection begins with the mode [`Unknown`](CacheMode::Unknown), and needs evidence for another one:
//!
//! | evidence | mode |
//! | --- | --- |
//! | the front end sends the guest's setting | that setting |
//! | a ring has the write-through mark (`Ring::is_marked_write_through`) | write through |
//! | the in-flight memory records write through | write through |
//! | the front end has read the configuration space, and starts rings that were never used: the guest boots | write back |
//! | the mode is unknown, and the driver sends a new flush | write back |
//!
//! `docs/decisions/0050-the-cache-mode-travels-with-the-guest.md` has the reasons.

use std::sync::atomic::{AtomicU8, Ordering};

/// What the guest believes about the write cache.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CacheMode {
    /// The guest may believe either mode. The device writes through, and shows write back in its configuration space:
    /// QEMU would drop the guest's request for a mode that the device shows already.
    Unknown,
    /// Writes are durable after the next flush.
    WriteBack,
    /// Each write is durable when it completes.
    WriteThrough,
}

/// The cache mode of a disk, which all its threads share.
#[derive(Debug)]
pub struct SharedCacheMode(AtomicU8);

impl SharedCacheMode {
    pub fn get(&self) -> CacheMode {
        CacheMode::from_number(self.0.load(Ordering::Relaxed))
    }

    pub fn set(&self, mode: CacheMode) {
        self.0.store(mode as u8, Ordering::Relaxed);
    }

    /// Changes the mode to `new` if it equals `present`. Returns whether the mode was changed.
    pub fn change(&self, present: CacheMode, new: CacheMode) -> bool {
        // The load keeps the cache line shared between the queues' threads.
        self.get() == present
            && self.0.compare_exchange(present as u8, new as u8, Ordering::Relaxed, Ordering::Relaxed).is_ok()
    }
}

impl Default for SharedCacheMode {
    fn default() -> Self {
        Self(AtomicU8::new(CacheMode::Unknown as u8))
    }
}

impl CacheMode {
    fn from_number(number: u8) -> CacheMode {
        if number == CacheMode::WriteBack as u8 {
            CacheMode::WriteBack
        } else if number == CacheMode::WriteThrough as u8 {
            CacheMode::WriteThrough
        } else {
            CacheMode::Unknown
        }
    }
}

//! Learns the guest's [cache mode](crate::cache_mode) from its front end and its rings, and records the mode for the
//! next process.

use super::Rings;
use crate::cache_mode::CacheMode;
use crate::features::{self, CONFIG_WCE};
use crate::ring::{Ring, RingError};
use crate::vhost::SessionError;

/// What a connection has shown of the guest's past.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum GuestHistory {
    /// Nothing is known. The front end may be older than the connection, and remember a setting from an earlier one.
    #[default]
    Hidden,
    /// The front end has read the configuration space, and no ring was used before. So the guest boots.
    Boots,
    /// The guest has set the cache mode, or has brought a ring that was in use. Further rings cannot show a boot.
    Continues,
}

impl Rings {
    /// Notes that the front end has read the configuration space, with this value of `writeback`.
    pub fn note_config_read(&mut self, writeback: bool) -> Result<(), SessionError> {
        if self.history == GuestHistory::Hidden && self.rings.iter().all(|ring| !ring.has_run) {
            self.history = GuestHistory::Boots;
        }
        if writeback {
            return Ok(());
        }
        // The front end caches the configuration space, so later drivers see write through, too.
        self.set_writeback(false)
    }

    /// Sets the cache mode as the guest has chosen it. With write through, all earlier writes are durable when this
    /// returns: the guest will not flush them any more.
    pub fn set_writeback(&mut self, writeback: bool) -> Result<(), SessionError> {
        let was_writeback = self.disk.cache_mode().get() != CacheMode::WriteThrough;
        self.history = GuestHistory::Continues;
        self.disk.set_writeback(writeback);
        self.record_cache_mode();
        if writeback == was_writeback {
            return Ok(());
        }
        // Restart the rings, because a ring's write-through mark is updated when the ring starts.
        let restarted = self.pause(|rings| {
            for ring in &mut rings.rings {
                ring.is_mark_outdated = true;
            }
        });
        if !writeback && let Err(error) = self.disk.service().flush() {
            log::error!("flushing the volume failed: {error}");
        }
        restarted
    }

    /// Stores the present cache mode in the in-flight memory.
    pub fn record_cache_mode(&self) {
        if let Some(memory) = &self.inflight {
            memory.note_cache_mode(self.disk.cache_mode().get());
        }
    }

    /// Learns the cache mode from a ring that is about to start, and then gives the ring the mark of that mode.
    pub(super) fn share_cache_mode(&mut self, index: u16, ring: &Ring) -> Result<(), RingError> {
        let mode = self.disk.cache_mode();
        // Firmware cannot set the mode, and SeaBIOS leaves no room for the mark.
        let can_be_marked = features::has(self.disk.accepted_features(), CONFIG_WCE);
        let state = &mut self.rings[usize::from(index)];
        if can_be_marked && !state.is_mark_outdated && ring.is_marked_write_through()? {
            mode.set(CacheMode::WriteThrough);
        }
        if self.history == GuestHistory::Boots && !state.has_run {
            if state.next_available != 0 || ring.was_used()? {
                // An idle ring of the same guest may have started first.
                mode.change(CacheMode::WriteBack, CacheMode::Unknown);
                self.history = GuestHistory::Continues;
            } else {
                mode.change(CacheMode::Unknown, CacheMode::WriteBack);
            }
        }
        if can_be_marked {
            ring.mark_write_through(mode.get() == CacheMode::WriteThrough)?;
        }
        state.has_run = true;
        state.is_mark_outdated = false;
        self.record_cache_mode();
        Ok(())
    }
}

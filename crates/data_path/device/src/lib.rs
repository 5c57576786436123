//! The virtio-blk device (virtio 1.2 §5.2): features, configuration space, requests, and the threads that serve them.
//!
//! All queues share a [`Disk`]: the volume and the negotiated features. Each started queue has a thread
//! ([`worker`]) that takes requests from its [`ring`], checks them in [`request`] and passes them to the volume.
//!
//! A guest reaches the disk through [`vhost`], the session with its virtual machine monitor. Programs on the host reach
//! the volume through [`fuse`], as a file.
//!
//! The guest is not trusted. Every length, offset and address in its memory is read once and checked, because the guest
//! may change it at any time.

mod connection_log;
pub mod dirty_log;
pub mod fuse;
pub mod refusal;
pub mod request;
pub mod ring;
pub mod vhost;
pub mod worker;

use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use vm_memory::GuestMemoryMmap;

use crate::vhost::absent_guests::AbsentGuests;
use cache_mode::{CacheMode, SharedCacheMode};
use connection_log::ConnectionLog;
use ownership::service::Service;
use refusal::LogLimits;
use request::DiskProperties;

pub use device_layout::{Serial, SerialError, cache_mode, config, features, inflight};

/// The guest's memory as the front end maps it.
pub type GuestMemory = GuestMemoryMmap<()>;

/// A virtio-blk device over a volume.
pub struct Disk {
    service: Service,
    serial: Serial,
    queues_max: u16,
    discard_granularity_bytes: u32,
    features: AtomicU64,
    cache_mode: SharedCacheMode,
    has_requests: AtomicBool,
    log_limits: LogLimits,
    connection_log: ConnectionLog,
    absent_guests: Mutex<AbsentGuests>,
}

impl Disk {
    /// A device of at most `queues_max` queues.
    pub fn new(service: impl Into<Service>, serial: Serial, queues_max: u16) -> Self {
        Self {
            service: service.into(),
            serial,
            queues_max,
            discard_granularity_bytes: config::HOST_BLOCK_BYTES,
            features: AtomicU64::new(0),
            cache_mode: SharedCacheMode::default(),
            has_requests: AtomicBool::new(false),
            log_limits: LogLimits::default(),
            connection_log: ConnectionLog::default(),
            absent_guests: Mutex::default(),
        }
    }

    /// Sets the discard granularity: a power of two, from [`config::HOST_BLOCK_BYTES`] to
    /// [`config::DISCARD_GRANULARITY_BYTES_MAX`].
    pub fn with_discard_granularity(self, bytes: u32) -> Self {
        Self { discard_granularity_bytes: bytes, ..self }
    }

    pub fn service(&self) -> &Service {
        &self.service
    }

    /// The most queues that a driver may use.
    pub fn queues_max(&self) -> u16 {
        self.queues_max
    }

    /// The feature bits offered (virtio 1.2 §5.2.3 and §6).
    pub fn offered_features(&self) -> u64 {
        features::offered(self.service.read_only())
    }

    /// Stores the feature bits that the driver accepted. The write cache setting stays as it is, also for the next
    /// driver after a guest reboot: QEMU reads the configuration space once, answers drivers from its copy, and sends
    /// no setting twice. A reset here would make the cache mode differ from the one that QEMU shows.
    pub fn negotiate(&self, accepted: u64) {
        self.features.store(accepted & self.offered_features(), Ordering::Relaxed);
        for feature in features::missing(accepted, self.offered_features(), self.service.volume().sector_size_bytes()) {
            self.connection_log.misses(feature);
        }
    }

    /// Forgets the negotiated features, the write cache setting and past log lines, for the next front end.
    pub fn reset(&self) {
        self.features.store(0, Ordering::Relaxed);
        self.cache_mode.set(CacheMode::Unknown);
        self.log_limits.reset();
    }

    /// Records that a driver has made a request in the memory that the front end shared last.
    pub fn note_request(&self) {
        self.has_requests.store(true, Ordering::Relaxed);
    }

    /// Whether a driver has made a request in the present guest memory, which proves that the memory is shared.
    pub fn has_requests(&self) -> bool {
        self.has_requests.load(Ordering::Relaxed)
    }

    /// Forgets that requests were seen. Called when the front end replaces the guest memory.
    pub fn forget_requests(&self) {
        self.has_requests.store(false, Ordering::Relaxed);
    }

    /// Limits for the log lines that the present front end and its guest can cause.
    pub fn log_limits(&self) -> &LogLimits {
        &self.log_limits
    }

    /// The feature bits that the driver accepted.
    pub fn accepted_features(&self) -> u64 {
        self.features.load(Ordering::Relaxed)
    }

    /// The configuration space (§5.2.4) as it is now.
    pub fn config(&self) -> [u8; config::CONFIG_BYTES] {
        let volume = self.service.volume();
        config::Config {
            size_bytes: volume.size_bytes(),
            sector_size_bytes: volume.sector_size_bytes(),
            queues: self.queues_max,
            writeback: self.shows_writeback(),
            discard_granularity_bytes: self.discard_granularity_bytes,
        }
        .to_bytes()
    }

    /// The `writeback` field of the configuration space. A driver that can read the field and cannot flush finds write
    /// through (§5.2.5.2).
    pub fn shows_writeback(&self) -> bool {
        let accepted = self.accepted_features();
        let lacks_flush = features::has(accepted, features::CONFIG_WCE) && !features::has(accepted, features::FLUSH);
        self.cache_mode.get() != CacheMode::WriteThrough && !lacks_flush
    }

    /// Sets the `writeback` field of the configuration space (§5.2.5.2): with false, each write is
    /// durable before it completes.
    pub fn set_writeback(&self, writeback: bool) {
        let was_writeback = self.cache_mode.get() != CacheMode::WriteThrough;
        self.cache_mode.set(if writeback { CacheMode::WriteBack } else { CacheMode::WriteThrough });
        if writeback != was_writeback
            && let Some(held_back) = self.log_limits.cache.allow()
        {
            let mode = if writeback { "write back" } else { "write through" };
            log::info!("the guest has set the write cache to {mode}{held_back}");
        }
    }

    /// What the guest believes about the write cache.
    pub fn cache_mode(&self) -> &SharedCacheMode {
        &self.cache_mode
    }

    /// Takes a flush as evidence of write back, if the cache mode is unknown. Firmware flushes without reading the
    /// mode.
    pub fn note_flush(&self) {
        if features::has(self.accepted_features(), features::CONFIG_WCE)
            && self.cache_mode.change(CacheMode::Unknown, CacheMode::WriteBack)
        {
            log::info!("the guest sends flushes, so its writes are cached from now on");
        }
    }

    /// Whether a write must be durable before it completes (§5.2.6.2): when the guest may believe that the cache is
    /// off, and for a driver that did not accept FLUSH, whatever the cache mode is.
    pub fn writes_through(&self) -> bool {
        let accepted = self.accepted_features();
        if !features::has(accepted, features::FLUSH) {
            return true;
        }
        match self.cache_mode.get() {
            CacheMode::WriteBack => false,
            CacheMode::WriteThrough => true,
            // A driver that cannot read the mode has to assume a cache (§5.2.5.1).
            CacheMode::Unknown => features::has(accepted, features::CONFIG_WCE),
        }
    }

    pub fn limits(&self) -> DiskProperties {
        let volume = self.service.volume();
        DiskProperties {
            size_bytes: volume.size_bytes(),
            sector_size_bytes: volume.sector_size_bytes(),
            read_only: self.service.read_only(),
        }
    }

    /// The device ID string of GET_ID.
    pub fn serial(&self) -> &Serial {
        &self.serial
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use block_io::EngineKind;
    use disk_format::{LockMode, SectorSize};
    use volume::attachment::Attachment;
    use volume::{Creation, Volume};

    #[test]
    fn write_cache_setting_survives_a_new_driver() {
        let parent = tempfile::tempdir().unwrap();
        let dir = parent.path().join("disk");
        let creation = Creation { size_bytes: 1 << 20, sector_size: SectorSize::Bytes512, device: None };
        Volume::create(&dir, creation, None).unwrap();
        let volume = Volume::open(&dir, None, LockMode::Exclusive).unwrap();
        let attachment = Attachment::new(volume, EngineKind::Inline, false).unwrap();
        let disk = Disk::new(Arc::new(attachment), "disk".parse().unwrap(), 1);
        let shown = || disk.config()[config::WRITEBACK_OFFSET];
        let all = disk.offered_features();
        assert_eq!(shown(), 1, "what a front end reads before there is a driver");
        disk.negotiate(all);
        disk.set_writeback(true);
        assert!(!disk.writes_through());
        disk.set_writeback(false);
        // A guest starts again: its firmware takes little, its system everything, and believes what QEMU has kept.
        for accepted in [0, all & !(1 << features::FLUSH), all] {
            disk.negotiate(accepted);
            assert!(disk.writes_through(), "{accepted:#x}");
            assert_eq!(shown(), 0, "{accepted:#x}");
        }
        disk.set_writeback(true);
        disk.negotiate(all & !(1 << features::FLUSH));
        assert_eq!((shown(), disk.writes_through()), (0, true), "it could not flush");
        disk.negotiate(all);
        assert_eq!((shown(), disk.writes_through()), (1, false));
        // QEMU reads the configuration again when the disk grows, and would show that to the driver after SeaBIOS.
        disk.negotiate(all & !(1 << features::FLUSH | 1 << features::CONFIG_WCE));
        assert_eq!((shown(), disk.writes_through()), (1, true));
    }
}

//! The dirty log of live migration (vhost-user, "Migration"): a bitmap of the guest's pages that the device has
//! written. The front end shares it.
//!
//! While the guest runs, the front end clears a page's bit and then copies the page, again and again. So the device
//! sets a bit after it has written to the page: a bit that came earlier could be cleared before the write, and the new
//! machine would get the old page.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU8, Ordering};

use vm_memory::{GuestAddress, GuestMemoryBackend as _, GuestMemoryRegion as _, MmapRegion, VolatileMemory as _};

use super::GuestMemory;
use block_io::segments::Segment;
use block_io::sigbus::{self, Guard};

/// The bitmap, with one bit for each page of guest physical memory from address 0 on.
pub struct DirtyLog {
    // Dropped before the mapping.
    _guard: Guard,
    bitmap: MmapRegion<()>,
    /// True once the error that a page could not be marked has been logged.
    is_incomplete: AtomicBool,
}

impl DirtyLog {
    /// A log in memory that the front end shares. `guard` handles pages of `bitmap` that vanish.
    pub fn new(bitmap: MmapRegion<()>, guard: Guard) -> Self {
        Self { _guard: guard, bitmap, is_incomplete: AtomicBool::new(false) }
    }

    /// Marks the pages that hold the `len` bytes from guest physical `address` on.
    pub fn mark(&self, address: u64, len: u64) {
        if len == 0 {
            return;
        }
        let first = address / PAGE_BYTES;
        let last = address.saturating_add(len - 1) / PAGE_BYTES;
        let mut is_beyond = false;
        let is_whole = sigbus::tolerate(|| {
            for byte in first / 8..=last / 8 {
                let from = first.max(byte * 8) % 8;
                let to = last.min(byte * 8 + 7) % 8;
                let bits = (0xff << from) & (0xff >> (7 - to));
                let Ok(pages) = self.bitmap.get_atomic_ref::<AtomicU8>(byte as usize) else {
                    is_beyond = true;
                    break;
                };
                // Release: a reader that sees the bit also sees what was written to the page.
                pages.fetch_or(bits, Ordering::Release);
            }
        });
        if (is_beyond || !is_whole) && !self.is_incomplete.swap(true, Ordering::Relaxed) {
            log::error!(
                "live migration: the memory for the log of changed pages ends before that of the page at {address:#x}. \
                 Cancel the migration: the new VM would get old data"
            );
        }
    }
}

/// The log as one ring uses it.
pub struct RingLog {
    log: Arc<DirtyLog>,
    memory: Arc<GuestMemory>,
    /// The address under which writes to the used ring are logged: usually its guest physical address.
    used_ring: u64,
    /// What the device writes for each request in flight, by the request's token.
    written: Vec<Vec<Segment>>,
}

impl RingLog {
    /// Creates the log of a ring in `memory`. Writes to the used ring are logged at the address `used_ring`.
    pub fn new(log: Arc<DirtyLog>, memory: Arc<GuestMemory>, used_ring: u64) -> Self {
        Self { log, memory, used_ring, written: Vec::new() }
    }

    /// Notes what the device will write for a request.
    pub fn begin(&mut self, token: u64, data: &[Segment], status: *mut u8) {
        let token = token as usize;
        if self.written.len() <= token {
            self.written.resize_with(token + 1, Vec::new);
        }
        let written = &mut self.written[token];
        written.clear();
        written.extend_from_slice(data);
        written.push(Segment::new(status, 1));
    }

    /// Marks what the device has written for a request, also if it failed.
    pub fn end(&self, token: u64) {
        if let Some(written) = self.written.get(token as usize) {
            self.mark(written);
        }
    }

    /// Marks pieces of guest memory.
    pub fn mark(&self, written: &[Segment]) {
        for segment in written {
            if let Some(address) = self.guest_address(segment.base) {
                self.log.mark(address.0, segment.len as u64);
            }
        }
    }

    /// Marks the used ring, of `len` bytes.
    pub fn mark_used_ring(&self, len: u64) {
        self.log.mark(self.used_ring, len);
    }

    fn guest_address(&self, host: *mut u8) -> Option<GuestAddress> {
        self.memory.iter().find_map(|region| {
            let offset = host.addr().checked_sub(region.as_ptr().addr())? as u64;
            (offset < region.len()).then(|| GuestAddress(region.start_addr().0 + offset))
        })
    }
}

/// VHOST_LOG_PAGE, whatever the size of the guest's pages.
const PAGE_BYTES: u64 = 4096;

#[cfg(test)]
pub mod tests {
    use std::fs::File;
    use std::os::unix::fs::FileExt;

    use vm_memory::FileOffset;

    use super::*;

    const LOG_BYTES: usize = 4096;

    /// A log, and the file behind it.
    pub fn log() -> (File, DirtyLog) {
        let file = tempfile::tempfile().unwrap();
        file.set_len(LOG_BYTES as u64).unwrap();
        let offset = FileOffset::new(file.try_clone().unwrap(), 0);
        let bitmap = MmapRegion::from_file(offset, LOG_BYTES).unwrap();
        let guard = Guard::new(bitmap.as_ptr().addr(), LOG_BYTES, &file).unwrap();
        (file, DirtyLog::new(bitmap, guard))
    }

    /// The numbers of the marked pages.
    pub fn marked(file: &File) -> Vec<u64> {
        let mut bytes = vec![0; LOG_BYTES];
        file.read_exact_at(&mut bytes, 0).unwrap();
        (0..8 * LOG_BYTES as u64).filter(|page| bytes[*page as usize / 8] & 1 << (page % 8) != 0).collect()
    }

    #[test]
    fn every_touched_page_is_marked_and_no_other() {
        for (address, len, pages) in [
            (0, 0, 0..0),
            (0, 1, 0..1),
            (4095, 1, 0..1),
            (4095, 2, 0..2),
            (7 * 4096, 4096, 7..8),
            (7 * 4096, 4097, 7..9),
            (3 * 4096 + 5, 30 * 4096, 3..34),
            (8 * 4096, 8 * 4096, 8..16),
        ] {
            let (file, log) = log();
            log.mark(address, len);
            assert_eq!(marked(&file), pages.collect::<Vec<_>>(), "{len} bytes from {address}");
        }
    }

    #[test]
    fn pages_beyond_the_log_are_reported_once() {
        let (file, log) = log();
        let pages = 8 * LOG_BYTES as u64;
        log.mark((pages - 1) * PAGE_BYTES, 2 * PAGE_BYTES);
        assert_eq!(marked(&file), [pages - 1], "what fits is marked");
        assert!(log.is_incomplete.load(Ordering::Relaxed));
        log.mark(u64::MAX, u64::MAX);
    }

    #[test]
    fn vanished_log_is_not_vanished_guest_memory() {
        let (file, log) = log();
        let before = sigbus::fault_count();
        file.set_len(0).unwrap();
        log.mark(0, 1);
        assert!(log.is_incomplete.load(Ordering::Relaxed));
        assert_eq!(sigbus::fault_count(), before);
    }
}

//! The memory that a front end shares with its back end.

use std::fs::{self, File};
use std::io;
use std::os::fd::AsRawFd;
use std::ptr;

use rustix::fs::MemfdFlags;
use rustix::mm::{MapFlags, ProtFlags};
use vhost::VhostUserMemoryRegionInfo;

use super::random::Random;

/// One region of shared memory. Its addresses are the same for the guest as for this process.
pub struct GuestMemory {
    file: File,
    start: usize,
    bytes: usize,
    /// The address of the first byte that is not allocated.
    free: usize,
}

impl GuestMemory {
    /// Maps at least `bytes` of zeros, in huge pages if [`has_huge_pages`].
    pub fn new(bytes: usize) -> io::Result<GuestMemory> {
        let bytes = bytes.next_multiple_of(HUGE_PAGE_BYTES);
        let mut flags = MemfdFlags::CLOEXEC;
        flags.set(MemfdFlags::HUGETLB, has_huge_pages());
        let file = File::from(rustix::fs::memfd_create("guest", flags)?);
        file.set_len(bytes as u64)?;
        let access = ProtFlags::READ | ProtFlags::WRITE;
        let sharing = MapFlags::SHARED | MapFlags::POPULATE;
        // SAFETY: this makes a new mapping at an address that the kernel chooses.
        let start = unsafe { rustix::mm::mmap(ptr::null_mut(), bytes, access, sharing, &file, 0)? } as usize;
        Ok(GuestMemory { file, start, bytes, free: start })
    }

    /// The address of `bytes` unused bytes, which begin with a page.
    pub fn allocate(&mut self, bytes: usize) -> usize {
        let address = self.free;
        self.free += bytes.next_multiple_of(PAGE_BYTES);
        assert!(self.free <= self.start + self.bytes, "the guest's memory is too small");
        address
    }

    pub fn region(&self) -> VhostUserMemoryRegionInfo {
        VhostUserMemoryRegionInfo {
            guest_phys_addr: self.start as u64,
            memory_size: self.bytes as u64,
            userspace_addr: self.start as u64,
            mmap_offset: 0,
            mmap_handle: self.file.as_raw_fd(),
        }
    }
}

impl Drop for GuestMemory {
    fn drop(&mut self) {
        // SAFETY: the mapping is this value's own, and its users are gone.
        let _ = unsafe { rustix::mm::munmap(self.start as *mut _, self.bytes) };
    }
}

/// Whether the host has reserved huge pages, by the sysctl `vm.nr_hugepages`.
pub fn has_huge_pages() -> bool {
    fs::read_to_string("/proc/sys/vm/nr_hugepages").is_ok_and(|count| count.trim() != "0")
}

/// Memory that the back end can reach.
#[derive(Clone)]
pub struct Buffer {
    /// The address of the first byte.
    pub start: usize,
    pub bytes: usize,
}

impl Buffer {
    /// Writes bytes that nothing can compress.
    pub fn fill(&mut self, random: &mut Random) {
        let words = self.start as *mut u64;
        for index in 0..self.bytes / size_of::<u64>() {
            // SAFETY: within the mapped region, which outlives all buffers, and aligned; no request
            // that uses this buffer is in flight.
            unsafe { words.add(index).write(random.next()) };
        }
    }
}

const PAGE_BYTES: usize = 4096;
const HUGE_PAGE_BYTES: usize = 2 << 20;

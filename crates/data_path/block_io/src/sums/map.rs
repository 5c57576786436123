//! The map: the file with the sum of each block, mapped into memory.
//!
//! The kernel raises SIGBUS if it cannot read a page of the map, or has no room for one. The process survives that, and
//! the map is **broken** from then on.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::fd::AsRawFd;
use std::ptr::{self, NonNull};
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};

use rustix::fs::{Advice, FallocateFlags, SeekFrom};
use rustix::io::Errno;

use super::sum::Sum;
use super::{BLOCK_BYTES, ZONE_BLOCKS};
use crate::sigbus;

/// The sums of a file, which all processes of a host share through the page cache.
pub(super) struct SumMap {
    file: File,
    sums: NonNull<AtomicU32>,
    blocks: u64,
    is_broken: AtomicBool,
}

// SAFETY: the mapping is accessed only through atomics, and lives as long as the value.
unsafe impl Send for SumMap {}
// SAFETY: as above.
unsafe impl Sync for SumMap {}

impl SumMap {
    /// The length of the map of a file of `length_bytes`.
    pub(super) fn file_bytes(length_bytes: u64) -> u64 {
        length_bytes.div_ceil(BLOCK_BYTES) * SUM_BYTES
    }

    /// Maps the sums of a file of `length_bytes`. A writable map is lengthened first.
    pub(super) fn open(file: File, length_bytes: u64, is_writable: bool) -> io::Result<SumMap> {
        sigbus::install()?;
        let bytes = SumMap::file_bytes(length_bytes);
        if is_writable && file.metadata()?.len() < bytes {
            file.set_len(bytes)?;
        }
        let access = if is_writable { libc::PROT_READ | libc::PROT_WRITE } else { libc::PROT_READ };
        // SAFETY: this makes a new mapping at an address that the kernel chooses.
        let base =
            unsafe { libc::mmap(ptr::null_mut(), bytes as usize, access, libc::MAP_SHARED, file.as_raw_fd(), 0) };
        match NonNull::new(base.cast()) {
            Some(sums) if base != libc::MAP_FAILED => {
                Ok(SumMap { file, sums, blocks: bytes / SUM_BYTES, is_broken: AtomicBool::new(false) })
            }
            _ => Err(io::Error::last_os_error()),
        }
    }

    /// Makes the sums durable.
    pub(super) fn sync(&self) -> io::Result<()> {
        Ok(super::sync(&self.file)?)
    }

    /// Whether a page has failed, so that some sums are not those of the file.
    pub(super) fn is_broken(&self) -> bool {
        self.is_broken.load(Ordering::Acquire)
    }

    pub(super) fn sum(&self, block: u64) -> Sum {
        self.access(block..block + 1, |sums| sums.first().map_or(Sum::HOLE, load))
    }

    /// Has the processor fetch the sum of a block while the drive works. A hint causes no fault, wherever it points.
    #[inline]
    pub(super) fn prefetch(&self, block: u64) {
        let address = self.sums.as_ptr().wrapping_add(block as usize);
        // SAFETY: every x86-64 has this instruction, and it accesses no memory.
        #[cfg(target_arch = "x86_64")]
        unsafe {
            std::arch::x86_64::_mm_prefetch::<{ std::arch::x86_64::_MM_HINT_T1 }>(address.cast())
        };
        #[cfg(not(target_arch = "x86_64"))]
        let _ = address;
    }

    pub(super) fn is_summed(&self, block: u64) -> bool {
        self.sum(block) != Sum::HOLE
    }

    /// Stores the sums of the blocks from `first` on, and returns by how much their total has grown.
    pub(super) fn store(&self, first: u64, new: &[Sum]) -> u64 {
        self.access(first..first + new.len() as u64, |sums| {
            let mut growth = 0u64;
            for ((block, stored), &new) in (first..).zip(sums).zip(new) {
                let old = load(stored);
                // A page stays clean, or a hole, if none of its sums changes.
                if old != new {
                    stored.store(new.0.to_le(), Ordering::Release);
                    growth = growth.wrapping_add(new.share(block)).wrapping_sub(old.share(block));
                }
            }
            growth
        })
    }

    /// Adds up the sums of a zone.
    pub(super) fn total(&self, zone: u64) -> u64 {
        let first = zone * ZONE_BLOCKS;
        self.access(first..first + ZONE_BLOCKS, |sums| {
            let shares = (first..).zip(sums).map(|(block, sum)| load(sum).share(block));
            shares.fold(0, u64::wrapping_add)
        })
    }

    /// Whether the file system stores no sum of a zone. Unlike [`total`](Self::total), this reads no page.
    pub(super) fn is_hole(&self, zone: u64) -> bool {
        self.next_stored(zone * ZONE_BLOCKS) >= self.blocks.min((zone + 1) * ZONE_BLOCKS)
    }

    /// The first of `blocks` whose sum is not that of a hole.
    pub(super) fn first_summed(&self, blocks: Range<u64>) -> Option<u64> {
        let end = blocks.end.min(self.blocks);
        let mut start = blocks.start;
        while start < end {
            if end - start > PAGE_SUMS {
                start = self.next_stored(start);
            }
            let part = start..end.min(start + ZONE_BLOCKS);
            let found = self.access(part.clone(), |sums| sums.iter().position(|sum| load(sum) != Sum::HOLE));
            if let Some(index) = found {
                return Some(start + index as u64);
            }
            start = start.max(part.end);
        }
        None
    }

    /// Gives the sums of a zone their room on the drive, so that storing one cannot fail for lack of room.
    pub(super) fn allocate(&self, zone: u64) -> io::Result<()> {
        let Range { start, end } = self.bytes_of(zone);
        match rustix::io::retry_on_intr(|| {
            rustix::fs::fallocate(&self.file, FallocateFlags::KEEP_SIZE, start, end - start)
        }) {
            Ok(()) | Err(Errno::OPNOTSUPP) => Ok(()),
            Err(errno) => Err(errno.into()),
        }
    }

    /// Frees the room of a zone whose sums are all those of holes, if the file system can.
    pub(super) fn free(&self, zone: u64) {
        let Range { start, end } = self.bytes_of(zone);
        let _ = rustix::fs::fallocate(
            &self.file,
            FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE,
            start,
            end - start,
        );
    }

    /// Drops the cached sums of a zone. On NFS, they may be older than what another host has written.
    pub(super) fn forget_cached(&self, zone: u64) {
        let Range { start, end } = self.bytes_of(zone);
        let page_bytes = rustix::param::page_size() as u64;
        let first = start / page_bytes * page_bytes;
        let base = self.sums.as_ptr().cast::<u8>().wrapping_add(first as usize);
        // SAFETY: the range lies in a shared mapping of a file, which keeps its content.
        unsafe { libc::madvise(base.cast(), (end - first) as usize, libc::MADV_DONTNEED) };
        let _ = rustix::fs::fadvise(&self.file, first, (end - first).try_into().ok(), Advice::DontNeed);
    }

    /// The first block from `block` on whose sum the file system may store.
    fn next_stored(&self, block: u64) -> u64 {
        match rustix::fs::seek(&self.file, SeekFrom::Data(block * SUM_BYTES)) {
            Ok(found) => found / SUM_BYTES,
            Err(Errno::NXIO) => self.blocks,
            Err(_) => block,
        }
    }

    fn bytes_of(&self, zone: u64) -> Range<u64> {
        zone * ZONE_BLOCKS * SUM_BYTES..self.blocks.min((zone + 1) * ZONE_BLOCKS) * SUM_BYTES
    }

    /// Calls `work` with the sums of those `blocks` that the map has.
    #[inline]
    fn access<T>(&self, blocks: Range<u64>, work: impl FnOnce(&[AtomicU32]) -> T) -> T {
        // SAFETY: the mapping has that many sums. Other processes change them only by aligned stores.
        let all = unsafe { std::slice::from_raw_parts(self.sums.as_ptr(), self.blocks as usize) };
        let end = blocks.end.min(self.blocks);
        let sums = &all[blocks.start.min(end) as usize..end as usize];
        let memory = sums.as_ptr_range();
        let outcome = sigbus::survive(memory.start.addr()..memory.end.addr(), || work(sums));
        if outcome.has_faulted {
            self.is_broken.store(true, Ordering::Release);
        }
        outcome.result
    }
}

impl Drop for SumMap {
    fn drop(&mut self) {
        // SAFETY: the mapping is this value's, and no reference into it is left.
        unsafe { libc::munmap(self.sums.as_ptr().cast(), (self.blocks * SUM_BYTES) as usize) };
    }
}

fn load(stored: &AtomicU32) -> Sum {
    Sum(u32::from_le(stored.load(Ordering::Relaxed)))
}

const SUM_BYTES: u64 = 4;
/// Up to this many sums are searched faster than the file system can be asked for holes.
const PAGE_SUMS: u64 = 1024;

//! Memory that the kernel may back with one transparent huge page.

use std::ptr::{self, NonNull};

use rustix::mm::{Advice, MapFlags, ProtFlags};

/// The size of a huge page where pages have 4 KiB.
pub(super) const HUGE_PAGE_BYTES: usize = 2 << 20;

/// Maps [`HUGE_PAGE_BYTES`] of zeros. They have ordinary pages if the kernel has no huge one. Returns `None` if the
/// kernel refuses the mapping.
pub(super) fn map() -> Option<NonNull<u8>> {
    let access = ProtFlags::READ | ProtFlags::WRITE;
    // A mapping of twice the size contains an aligned huge page, wherever it lies.
    // SAFETY: this makes a new mapping at an address that the kernel chooses.
    let mapped = unsafe { rustix::mm::mmap_anonymous(ptr::null_mut(), 2 * HUGE_PAGE_BYTES, access, MapFlags::PRIVATE) };
    let start = NonNull::new(mapped.ok()?.cast::<u8>())?;
    let bytes_before = start.align_offset(HUGE_PAGE_BYTES);
    // SAFETY: the three ranges make up the new mapping, which nothing uses yet.
    unsafe {
        let page = start.add(bytes_before);
        unmap(start, bytes_before);
        unmap(page.add(HUGE_PAGE_BYTES), HUGE_PAGE_BYTES - bytes_before);
        // A kernel without transparent huge pages refuses the advice.
        let _ = rustix::mm::madvise(page.as_ptr().cast(), HUGE_PAGE_BYTES, Advice::LinuxHugepage);
        Some(page)
    }
}

/// Frees a part of the memory from [`map`].
///
/// # Safety
///
/// The part must consist of whole pages, and must not be used or freed again.
pub(super) unsafe fn unmap(start: NonNull<u8>, len: usize) {
    if len > 0 {
        // This fails only if the process has too many mappings. The part stays mapped then.
        // SAFETY: passed on to the caller.
        let _ = unsafe { rustix::mm::munmap(start.as_ptr().cast(), len) };
    }
}

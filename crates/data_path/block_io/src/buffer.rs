//! Aligned buffers for bytes on their way to or from the file.
//!
//! Buffers come in a few sizes, are used again and again, and are bounded in total: a pool that has
//! reached its bound gives none out until one comes back, so that a guest with a long queue of
//! large requests cannot make the process grow.
//!
//! **Large** buffers are cut from huge pages. Such a buffer is contiguous in physical memory, so the kernel pins it in
//! one step, and the drive gets one segment where it would get one for each 4 KiB.

mod huge_page;

use std::alloc::{Layout, alloc_zeroed, dealloc, handle_alloc_error};
use std::ptr::NonNull;
use std::time::{Duration, Instant};

use huge_page::HUGE_PAGE_BYTES;

/// The alignment of every buffer, in bytes: enough for direct I/O on every block size in use.
pub const BUFFER_ALIGN: usize = 4096;

/// The largest buffer, in bytes. Longer transfers go in pieces of this size.
pub const BUFFER_BYTES_MAX: usize = 256 * 1024;

/// The smallest large buffer, in bytes. It consists of whole pages at every page size in use.
pub(crate) const LARGE_BUFFER_BYTES: usize = 64 * 1024;

/// An aligned piece of memory from a [`BufferPool`].
#[derive(Debug)]
pub struct Buffer {
    base: NonNull<u8>,
    class: u8,
    source: Source,
}

/// Where the memory of a buffer comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Source {
    Heap,
    HugePage,
}

// SAFETY: a buffer owns its memory; nothing else points to it.
unsafe impl Send for Buffer {}

impl Buffer {
    /// The first byte.
    pub fn as_mut_ptr(&mut self) -> *mut u8 {
        self.base.as_ptr()
    }

    /// The first byte. A caller that writes through the pointer has to know that no operation uses the buffer.
    pub fn as_ptr(&self) -> *mut u8 {
        self.base.as_ptr()
    }

    /// How many bytes it holds.
    pub fn capacity(&self) -> usize {
        CLASS_BYTES[usize::from(self.class)]
    }

    fn new(class: usize) -> Self {
        let layout = layout(class);
        // Zeroed, so that it is always initialized and may be read as a slice.
        // SAFETY: the layout has a size above zero.
        let memory = unsafe { alloc_zeroed(layout) };
        let base = NonNull::new(memory).unwrap_or_else(|| handle_alloc_error(layout));
        Self { base, class: class as u8, source: Source::Heap }
    }
}

impl Drop for Buffer {
    fn drop(&mut self) {
        match self.source {
            // SAFETY: the memory came from `alloc_zeroed` with this layout and is freed once.
            Source::Heap => unsafe { dealloc(self.base.as_ptr(), layout(self.class.into())) },
            // SAFETY: a large buffer consists of whole pages, which no other buffer has.
            Source::HugePage => unsafe { huge_page::unmap(self.base, self.capacity()) },
        }
    }
}

/// Buffers of one thread.
#[derive(Debug)]
pub struct BufferPool {
    free: [Vec<Buffer>; CLASS_BYTES.len()],
    bytes_allocated: usize,
    bytes_max: usize,
    /// How much the pool allocates from the heap before it takes a huge page.
    heap_bytes: usize,
    /// True if a large buffer was taken since `next_idle_check` was set.
    has_taken_large: bool,
    /// When [`free_idle`](Self::free_idle) looks at the large buffers next.
    next_idle_check: Option<Instant>,
}

impl BufferPool {
    /// A pool that never holds more than `bytes_max`, which is at least one largest buffer.
    pub fn new(bytes_max: usize) -> Self {
        assert!(bytes_max >= BUFFER_BYTES_MAX);
        Self {
            free: Default::default(),
            bytes_allocated: 0,
            bytes_max,
            heap_bytes: HEAP_BYTES,
            has_taken_large: false,
            next_idle_check: None,
        }
    }

    /// Makes the pool take a huge page even for its first large buffer.
    pub(crate) fn with_early_huge_pages(self) -> Self {
        Self { heap_bytes: 0, ..self }
    }

    /// Takes a buffer of at least `len` bytes, which holds zeros or old data. Returns `None` while the pool is at its
    /// bound, or if `len` exceeds [`BUFFER_BYTES_MAX`].
    pub fn take(&mut self, len: usize) -> Option<Buffer> {
        let class = CLASS_BYTES.iter().position(|&bytes| bytes >= len)?;
        if is_large(class) {
            self.has_taken_large = true;
            if self.free[class].is_empty() {
                self.add_huge_page(class);
            }
        }
        if let Some(buffer) = self.free[class].pop() {
            return Some(buffer);
        }
        while self.bytes_allocated + CLASS_BYTES[class] > self.bytes_max {
            let idle = self.free.iter_mut().find_map(Vec::pop)?;
            self.bytes_allocated -= idle.capacity();
        }
        self.bytes_allocated += CLASS_BYTES[class];
        Some(Buffer::new(class))
    }

    /// Takes a buffer back.
    pub fn give(&mut self, buffer: Buffer) {
        let class = usize::from(buffer.class);
        if self.bytes_allocated > self.bytes_max {
            self.bytes_allocated -= buffer.capacity();
        } else if is_large(class) && buffer.source == Source::Heap {
            // The parts of huge pages are taken first.
            self.free[class].insert(0, buffer);
        } else {
            self.free[class].push(buffer);
        }
    }

    /// Changes the bound, to at least one largest buffer, and frees idle buffers beyond it. Buffers in use beyond it
    /// are freed when they are given back.
    pub fn set_bytes_max(&mut self, bytes_max: usize) {
        assert!(bytes_max >= BUFFER_BYTES_MAX);
        self.bytes_max = bytes_max;
        while self.bytes_allocated > bytes_max {
            let Some(idle) = self.free.iter_mut().find_map(Vec::pop) else { return };
            self.bytes_allocated -= idle.capacity();
        }
    }

    /// The size of the buffers that were taken and not given back.
    pub(crate) fn bytes_in_use(&self) -> usize {
        let free_bytes: usize = self.free.iter().zip(CLASS_BYTES).map(|(free, bytes)| free.len() * bytes).sum();
        self.bytes_allocated.saturating_sub(free_bytes)
    }

    /// Frees the large buffers if none was taken for `idle_time`. Returns the time for the next call, or `None` if the
    /// pool has no large buffers.
    pub(crate) fn free_idle(&mut self, idle_time: Duration) -> Option<Instant> {
        if !self.has_taken_large && self.next_idle_check.is_none() {
            return None;
        }
        let now = Instant::now();
        if self.next_idle_check.is_some_and(|check| now < check) {
            return self.next_idle_check;
        }
        self.next_idle_check = Some(now + idle_time);
        if std::mem::take(&mut self.has_taken_large) {
            return self.next_idle_check;
        }
        for class in (0..CLASS_BYTES.len()).filter(|&class| is_large(class)) {
            self.bytes_allocated -= self.free[class].len() * CLASS_BYTES[class];
            self.free[class].clear();
        }
        if self.bytes_in_use() < LARGE_BUFFER_BYTES {
            self.next_idle_check = None;
        }
        self.next_idle_check
    }

    /// Cuts a new huge page into free buffers of a class, unless the pool is still small or has no room for the page.
    fn add_huge_page(&mut self, class: usize) {
        if self.bytes_allocated < self.heap_bytes || self.bytes_allocated + HUGE_PAGE_BYTES > self.bytes_max {
            return;
        }
        let Some(page) = huge_page::map() else { return };
        self.bytes_allocated += HUGE_PAGE_BYTES;
        for offset in (0..HUGE_PAGE_BYTES).step_by(CLASS_BYTES[class]) {
            // SAFETY: the offset lies within the page.
            let base = unsafe { page.add(offset) };
            self.free[class].push(Buffer { base, class: class as u8, source: Source::HugePage });
        }
    }
}

/// Memory of any size for one job, used again for the next.
#[derive(Default)]
pub struct Scratch(Vec<u8>);

impl Scratch {
    /// Returns `len` bytes that are aligned for direct I/O. They may hold data of an earlier job.
    pub fn bytes(&mut self, len: usize) -> &mut [u8] {
        if self.0.len() < len + BUFFER_ALIGN {
            self.0 = vec![0; len + BUFFER_ALIGN];
        }
        let start = self.0.as_ptr().align_offset(BUFFER_ALIGN);
        &mut self.0[start..start + len]
    }
}

/// The bytes that a buffer for `len` bytes takes, at most [`BUFFER_BYTES_MAX`].
pub fn buffer_bytes(len: usize) -> usize {
    CLASS_BYTES.into_iter().find(|&bytes| bytes >= len).unwrap_or(BUFFER_BYTES_MAX)
}

fn is_large(class: usize) -> bool {
    CLASS_BYTES[class] >= LARGE_BUFFER_BYTES
}

fn layout(class: usize) -> Layout {
    Layout::from_size_align(CLASS_BYTES[class], BUFFER_ALIGN).expect("sizes and alignment are constants that fit")
}

const CLASS_BYTES: [usize; 4] = [4096, 16 * 1024, LARGE_BUFFER_BYTES, BUFFER_BYTES_MAX];
/// A pool that needs no more than this takes no huge page, most of which would stay unused.
const HEAP_BYTES: usize = 2 * BUFFER_BYTES_MAX;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buffers_are_aligned_and_used_again() {
        let mut pool = BufferPool::new(1 << 20);
        let mut buffer = pool.take(5000).unwrap();
        assert_eq!(buffer.capacity(), 16 * 1024);
        assert_eq!(buffer.as_mut_ptr().addr() % BUFFER_ALIGN, 0);
        let base = buffer.as_mut_ptr();
        pool.give(buffer);
        assert_eq!(pool.take(16 * 1024).unwrap().as_mut_ptr(), base);
    }

    #[test]
    fn idle_buffers_are_freed_for_other_sizes_within_the_limit() {
        let mut pool = BufferPool::new(BUFFER_BYTES_MAX);
        let small: Vec<_> = (0..64).map(|_| pool.take(4096).unwrap()).collect();
        assert!(pool.take(1).is_none());
        small.into_iter().for_each(|buffer| pool.give(buffer));
        let large = pool.take(BUFFER_BYTES_MAX).unwrap();
        assert!(pool.take(1).is_none());
        pool.give(large);
        assert!(pool.take(1).is_some());
        assert!(pool.take(BUFFER_BYTES_MAX + 1).is_none());
    }

    #[test]
    fn huge_page_is_taken_only_by_a_busy_pool_and_within_the_limit() {
        let mut pool = BufferPool::new(11 * BUFFER_BYTES_MAX);
        let buffers: Vec<_> = std::iter::from_fn(|| pool.take(BUFFER_BYTES_MAX)).collect();
        let sources: Vec<_> = buffers.iter().map(|buffer| buffer.source).collect();
        assert_eq!(sources, [&[Source::Heap; 2][..], &[Source::HugePage; 8], &[Source::Heap]].concat());
        assert_eq!(buffers[9].as_ptr().addr() % HUGE_PAGE_BYTES, 0);
        buffers.into_iter().for_each(|buffer| pool.give(buffer));
        assert_eq!(pool.take(BUFFER_BYTES_MAX).unwrap().source, Source::HugePage);
    }

    #[test]
    fn idle_large_buffers_are_freed_around_one_in_use() {
        let mut pool = BufferPool::new(HUGE_PAGE_BYTES).with_early_huge_pages();
        assert_eq!(pool.free_idle(Duration::ZERO), None);
        let mut buffer = pool.take(LARGE_BUFFER_BYTES).unwrap();
        assert!(pool.free_idle(Duration::ZERO).is_some());
        assert_eq!(pool.bytes_allocated, HUGE_PAGE_BYTES, "a buffer was just taken");
        assert!(pool.free_idle(Duration::ZERO).is_some());
        assert_eq!(pool.bytes_allocated, LARGE_BUFFER_BYTES);
        // SAFETY: the buffer has that many bytes.
        unsafe { buffer.as_mut_ptr().write_bytes(1, LARGE_BUFFER_BYTES) };
        pool.give(buffer);
        assert_eq!(pool.free_idle(Duration::ZERO), None);
        assert_eq!(pool.bytes_allocated, 0);
    }

    #[test]
    fn lower_limit_holds_once_buffers_are_returned() {
        let mut pool = BufferPool::new(2 * BUFFER_BYTES_MAX);
        let [first, second] = [(); 2].map(|()| pool.take(BUFFER_BYTES_MAX).unwrap());
        pool.give(first);
        pool.set_bytes_max(BUFFER_BYTES_MAX);
        assert!(pool.take(1).is_none(), "the one in use is all that there may be");
        assert_eq!(pool.bytes_allocated, BUFFER_BYTES_MAX);
        pool.give(second);
        assert!(pool.take(BUFFER_BYTES_MAX).is_some());
        assert!(pool.take(1).is_none());
        pool.set_bytes_max(BUFFER_BYTES_MAX + 4096);
        assert_eq!(pool.take(1).map(|buffer| buffer.capacity()), Some(buffer_bytes(1)));
    }
}

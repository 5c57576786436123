//! The process's global allocator: while a thread holds a [`Wiping`] guard, it wipes all memory that it frees.
//!
//! Keys pass through buffers of YAML, HTTP and TLS libraries, which this program cannot wipe one by one. The allocator
//! sees all of them when they are freed. Without a guard, a free costs one read of a thread-local counter; the path of
//! a guest's requests frees no memory.
//!
//! Invariant: a block that a thread with a guard frees or moves contains only zeros when the system's allocator gets it
//! back.

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;
use std::marker::PhantomData;
use std::mem::MaybeUninit;

use zeroize::Zeroize;

#[global_allocator]
static ALLOCATOR: Allocator = Allocator;

/// A guard that makes the thread that created it wipe all memory that the thread frees. Guards may be nested.
#[derive(Debug)]
pub struct Wiping {
    /// The guard counts for the thread that made it, so it must not move to another.
    not_send: PhantomData<*const ()>,
}

impl Wiping {
    pub fn start() -> Wiping {
        GUARDS.set(GUARDS.get() + 1);
        Wiping { not_send: PhantomData }
    }
}

impl Drop for Wiping {
    fn drop(&mut self) {
        GUARDS.set(GUARDS.get() - 1);
    }
}

thread_local! {
    /// The number of live guards on this thread. Initialized as a constant and without a destructor, so that the
    /// allocator can read it at any time in a thread's life.
    static GUARDS: Cell<usize> = const { Cell::new(0) };
}

/// The system's allocator, with wiping.
struct Allocator;

// SAFETY: every block comes from and goes back to `System` with the layout it was allocated with. A block is written to
// only after its owner has freed it, or, if it is new, before the caller gets it.
unsafe impl GlobalAlloc for Allocator {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        // SAFETY: the caller keeps the contract of `GlobalAlloc::alloc`, which is System's.
        unsafe { System.alloc(layout) }
    }

    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        // SAFETY: the caller keeps the contract of `GlobalAlloc::alloc_zeroed`, which is System's.
        unsafe { System.alloc_zeroed(layout) }
    }

    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        if GUARDS.get() > 0 {
            // SAFETY: the caller gives up a live block of this layout.
            unsafe { wipe(block, layout.size()) };
        }
        // SAFETY: the caller keeps the contract of `GlobalAlloc::dealloc`, which is System's.
        unsafe { System.dealloc(block, layout) }
    }

    unsafe fn realloc(&self, block: *mut u8, layout: Layout, new_size: usize) -> *mut u8 {
        if GUARDS.get() == 0 {
            // SAFETY: the caller keeps the contract of `GlobalAlloc::realloc`, which is System's.
            return unsafe { System.realloc(block, layout, new_size) };
        }
        // SAFETY: the caller promises that `new_size`, rounded up to the alignment, is a valid size.
        let new_layout = unsafe { Layout::from_size_align_unchecked(new_size, layout.align()) };
        // SAFETY: the caller promises that `new_size` is not zero.
        let new_block = unsafe { System.alloc(new_layout) };
        if !new_block.is_null() {
            // SAFETY: both blocks are live, distinct and at least as long as the shorter size; the
            // old one belongs to the caller until here and to this allocator from here on.
            unsafe {
                std::ptr::copy_nonoverlapping(block, new_block, layout.size().min(new_size));
                wipe(block, layout.size());
                System.dealloc(block, layout);
            }
        }
        new_block
    }
}

/// Zeroes a block in a way that the compiler cannot optimize away.
///
/// # Safety
///
/// `block` is a live block of `size` bytes that no other code uses.
unsafe fn wipe(block: *mut u8, size: usize) {
    // SAFETY: as this function's caller promises; uninitialised bytes are allowed by the type.
    let bytes = unsafe { std::slice::from_raw_parts_mut(block.cast::<MaybeUninit<u8>>(), size) };
    bytes.zeroize();
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_block_moved_under_a_guard_keeps_its_content_and_its_size() {
        let _wiping = Wiping::start();
        let mut text = String::new();
        for round in 0..2000 {
            text.push(char::from(b'a' + (round % 26) as u8));
        }
        text.shrink_to_fit();
        assert_eq!(text.len(), 2000);
        for (round, letter) in text.bytes().enumerate() {
            assert_eq!(letter, b'a' + (round % 26) as u8);
        }
    }

    #[test]
    fn wiping_leaves_zeros() {
        let mut bytes = [0xa5u8; 100];
        // SAFETY: the array is live and not borrowed.
        unsafe { wipe(bytes.as_mut_ptr(), 99) };
        assert_eq!(bytes[..99], [0; 99]);
        assert_eq!(bytes[99], 0xa5);
    }

    #[test]
    fn guards_nest() {
        assert_eq!(GUARDS.get(), 0);
        let outer = Wiping::start();
        drop(Wiping::start());
        assert_eq!(GUARDS.get(), 1);
        drop(outer);
        assert_eq!(GUARDS.get(), 0);
    }
}

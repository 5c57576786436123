//! The disk that a request queue works on, and its cipher.

use std::sync::Arc;

use crate::disk::DiskState;
use crate::segments::{Cursor, Segment};

/// The destination of requests: a disk, and the cipher for its data, if any.
pub trait Target {
    /// The disk's shared state.
    fn disk(&self) -> &DiskState;

    /// Whether the memory of writes stays unchanged while they are in flight. That of a guest may not.
    fn has_steady_memory(&self) -> bool {
        false
    }

    /// The size in bytes of a unit of encryption. None if the data is stored as it is.
    fn sealed_unit(&self) -> Option<usize> {
        None
    }

    /// Encrypts the next `len` bytes of `segments` into `buffer`, for byte `offset` of the disk.
    ///
    /// # Safety
    ///
    /// At least `len` readable bytes must remain after `cursor`, and `buffer` must have room for them. `offset` and
    /// `len` are multiples of the unit.
    unsafe fn seal(&self, segments: &[Segment], cursor: &mut Cursor, buffer: *mut u8, len: usize, offset: u64) {
        let _ = (segments, cursor, buffer, len, offset);
    }

    /// Decrypts `memory`, which was read from byte `offset` of the disk, in place.
    ///
    /// # Safety
    ///
    /// `memory` must be writable. `offset` and its length are multiples of the unit.
    unsafe fn open(&self, memory: Segment, offset: u64) {
        let _ = (memory, offset);
    }

    /// Decrypts `buffer`, which was read from byte `offset` of the disk, into `segments` from `cursor` on.
    ///
    /// # Safety
    ///
    /// As for [`open`](Self::open). As many writable bytes as the buffer has must remain after `cursor`.
    unsafe fn open_into(&self, buffer: Segment, segments: &[Segment], mut cursor: Cursor, offset: u64) {
        // SAFETY: passed on to the caller.
        unsafe {
            self.open(buffer, offset);
            cursor.scatter(segments, buffer.base, buffer.len);
        }
    }
}

impl<T: Target> Target for Arc<T> {
    #[inline]
    fn disk(&self) -> &DiskState {
        (**self).disk()
    }

    #[inline]
    fn has_steady_memory(&self) -> bool {
        (**self).has_steady_memory()
    }

    #[inline]
    fn sealed_unit(&self) -> Option<usize> {
        (**self).sealed_unit()
    }

    #[inline]
    unsafe fn seal(&self, segments: &[Segment], cursor: &mut Cursor, buffer: *mut u8, len: usize, offset: u64) {
        // SAFETY: the caller upholds the same contract.
        unsafe { (**self).seal(segments, cursor, buffer, len, offset) };
    }

    #[inline]
    unsafe fn open(&self, memory: Segment, offset: u64) {
        // SAFETY: the caller upholds the same contract.
        unsafe { (**self).open(memory, offset) };
    }

    #[inline]
    unsafe fn open_into(&self, buffer: Segment, segments: &[Segment], cursor: Cursor, offset: u64) {
        // SAFETY: the caller upholds the same contract.
        unsafe { (**self).open_into(buffer, segments, cursor, offset) };
    }
}

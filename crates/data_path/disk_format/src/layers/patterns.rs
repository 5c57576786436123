//! Finds and writes the patterns of sectors in the memory of a request, which its guest may change at any time.

use super::{CLEARED, LACKING};
use block_io::segments::Segment;

/// Returns true if no sector begins with 8 zero bytes, or with the first 8 bytes of [`CLEARED`].
///
/// Real ciphertext fails this test once in 2^63 sectors, and then merely takes the slow path.
///
/// # Safety
///
/// The segments must be readable, and whole sectors. They may be guest memory that changes meanwhile.
pub unsafe fn is_ciphertext(segments: &[Segment], sector_bytes: usize) -> bool {
    let cleared = u64::from_ne_bytes(*CLEARED.first_chunk().expect("the pattern is longer than a word"));
    for segment in segments {
        for at in (0..segment.len).step_by(sector_bytes) {
            // SAFETY: a sector of the segment begins there.
            let word = unsafe { segment.base.add(at).cast::<u64>().read_unaligned() };
            if word == 0 || word == cleared {
                return false;
            }
        }
    }
    true
}

/// Returns true if the sector at `sector` begins with the [`LACKING`] pattern, which ciphertext never does.
///
/// # Safety
///
/// The sector must be readable.
pub unsafe fn begins_lacking(sector: *const u8) -> bool {
    // SAFETY: a sector is longer than the pattern.
    unsafe { sector.cast::<Pattern>().read() == *LACKING }
}

/// Fills the segments with the [`LACKING`] pattern.
///
/// # Safety
///
/// The segments must be writable, and whole sectors.
pub(super) unsafe fn fill_lacking(segments: &[Segment]) {
    for segment in segments {
        for at in (0..segment.len).step_by(size_of::<Pattern>()) {
            // SAFETY: a sector is a multiple of the pattern.
            unsafe { segment.base.add(at).cast::<Pattern>().write(*LACKING) };
        }
    }
}

type Pattern = [u8; LACKING.len()];

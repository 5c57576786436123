//! Puts the plaintext of a read together from the clone's own sectors and the origin's.
//!
//! The memory of a read may be the guest's. So only the clone's key is ever applied to it: the origin's sectors are
//! decrypted elsewhere, and copied in.

use std::ops::Range;

use crate::storage::Storage;
use block_io::segments::Segment;
use disk_format::layers::begins_lacking;

/// A read that the clone's own storage has answered: with ciphertext, and with the pattern where it lacks a sector.
#[derive(Clone, Copy)]
pub(super) struct OwnRead<'a> {
    /// The clone's storage, whose key decrypts the ciphertext.
    storage: &'a Storage,
    offset: u64,
    segments: &'a [Segment],
}

impl<'a> OwnRead<'a> {
    /// # Safety
    ///
    /// The segments must be whole sectors, and stay writable while the result is used.
    pub(super) unsafe fn new(storage: &'a Storage, offset: u64, segments: &'a [Segment]) -> OwnRead<'a> {
        OwnRead { storage, offset, segments }
    }

    /// The range of the disk from the first lacking sector to the last, or `None` if no sector is lacking.
    ///
    /// The pattern counts only within the origin's size. Beyond that, only the guest can have written it.
    pub(super) fn lacking_span(self, origin_bytes: u64) -> Option<Range<u64>> {
        let mut span: Option<Range<u64>> = None;
        self.for_each_run(|run| {
            if run.is_lacking && run.offset < origin_bytes {
                let start = span.as_ref().map_or(run.offset, |span| span.start);
                let end = origin_bytes.min(run.offset + run.memory.len as u64);
                span = Some(start..end);
            }
        });
        span
    }

    /// Decrypts a read that lacks no sector.
    pub(super) fn open(self) {
        self.merge(self.offset, &[]);
    }

    /// Decrypts the clone's own sectors, and replaces the lacking ones by those of `plain`: the origin's plaintext
    /// from byte `start` of the disk on.
    pub(super) fn merge(self, start: u64, plain: &[u8]) {
        self.for_each_run(|run| {
            let from_origin =
                run.offset.checked_sub(start).and_then(|at| plain.get(at as usize..)?.get(..run.memory.len));
            match from_origin {
                // SAFETY: the run is writable, as `new` demands, and as long as the source.
                Some(source) if run.is_lacking => unsafe {
                    run.memory.base.copy_from_nonoverlapping(source.as_ptr(), source.len());
                },
                // A lacking run gets here only if the guest has written the pattern into its own buffer.
                // SAFETY: the run is writable, and whole sectors.
                _ => unsafe { self.storage.open_raw(run.offset, run.memory) },
            }
        });
    }

    /// Calls `visit` for each run of sectors within one segment that are all lacking, or all present.
    fn for_each_run(self, mut visit: impl FnMut(Run)) {
        let unit = self.storage.unit();
        let mut offset = self.offset;
        for segment in self.segments {
            // SAFETY: `at` is only ever the start of a sector of the segment.
            let is_lacking_at = |at: usize| unsafe { begins_lacking(segment.base.add(at)) };
            let mut start = 0;
            while start < segment.len {
                let is_lacking = is_lacking_at(start);
                let mut end = start + unit;
                while end < segment.len && is_lacking_at(end) == is_lacking {
                    end += unit;
                }
                let memory = Segment::new(segment.base.wrapping_add(start), end - start);
                visit(Run { offset: offset + start as u64, memory, is_lacking });
                start = end;
            }
            offset += segment.len as u64;
        }
    }
}

/// Neighbouring sectors of a read.
struct Run {
    /// The first byte on the disk.
    offset: u64,
    memory: Segment,
    is_lacking: bool,
}

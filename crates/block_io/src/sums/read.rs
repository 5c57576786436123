//! The holder's reads.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use super::holder::Holder;
use super::keeper::count_request;
use super::sum::{Sum, sums_of};
use super::table::Damage;
use super::{
    BLOCK_BYTES, DAMAGED, PIECE_BYTES, ZONE_BLOCKS, blocks_of, bytes_of, is_whole, read_raw, segments_of, split,
};
use crate::blocking::perform;
use crate::buffer::Scratch;
use crate::file::BlockFile;
use crate::segments::{Cursor, Segment, total};
use crate::{Errno, Operation};

impl Holder {
    /// Reads and checks a range.
    ///
    /// # Safety
    ///
    /// The segments must be writable.
    pub(super) unsafe fn read(
        self: &Arc<Self>,
        file: &BlockFile,
        offset: u64,
        segments: &[Segment],
    ) -> Result<(), Errno> {
        let range = offset..offset + total(segments) as u64;
        if is_whole(&range, self.length_bytes) {
            // SAFETY: passed on to the caller.
            unsafe {
                perform(file, Operation::Read { offset }, segments)?;
                if self.confirms(offset, segments) {
                    return Ok(());
                }
            }
        }
        let mut scratch = Scratch::default();
        for part in split(range, PIECE_BYTES, self.length_bytes) {
            let memory = segments_of(segments, offset, &part);
            if part.start >= self.length_bytes {
                // SAFETY: the memory is a part of the caller's.
                return unsafe { perform(file, Operation::Read { offset: part.start }, &memory) };
            }
            let whole = bytes_of(&blocks_of(&part), self.length_bytes);
            let bytes = scratch.bytes((whole.end - whole.start) as usize);
            self.read_held(file, whole.start, bytes)?;
            let wanted = &bytes[(part.start - whole.start) as usize..(part.end - whole.start) as usize];
            // SAFETY: the memory is a part of the caller's, and as long as `wanted`.
            unsafe { Cursor::default().scatter(&memory, wanted.as_ptr(), wanted.len()) };
        }
        Ok(())
    }

    /// Whether bytes that were read without a hold match their sums, or are unchecked.
    ///
    /// # Safety
    ///
    /// The segments must be readable.
    pub(super) unsafe fn confirms(&self, offset: u64, segments: &[Segment]) -> bool {
        count_request();
        let range = offset..offset + total(segments) as u64;
        if !self.is_sound() {
            return true;
        }
        if !is_whole(&range, self.length_bytes) {
            return false;
        }
        let blocks = blocks_of(&range);
        let mut zone = self.zones.get(blocks.start / ZONE_BLOCKS);
        // SAFETY: passed on to the caller.
        for (block, sum) in blocks.clone().zip(unsafe { sums_of(segments) }) {
            if block != blocks.start && block.is_multiple_of(ZONE_BLOCKS) {
                zone = self.zones.get(block / ZONE_BLOCKS);
            }
            if !zone.state.is_checked() {
                if self.known.right_sum(block, sum).is_some() {
                    return false;
                }
                continue;
            }
            // The sums of an empty zone are a hole of the map, which a look would fill on tmpfs.
            let stored = if zone.total == 0 { Sum::HOLE } else { self.map.sum(block) };
            if sum != stored {
                return false;
            }
        }
        true
    }

    /// Reads whole blocks of one zone into private memory, while their writes wait. A mismatch is final then.
    pub(super) fn read_held(self: &Arc<Self>, file: &BlockFile, offset: u64, bytes: &mut [u8]) -> Result<(), Errno> {
        let hold = self.zones.hold(blocks_of(&(offset..offset + bytes.len() as u64)));
        let result = read_raw(file, offset, bytes).and_then(|()| self.judge(hold.blocks.clone(), bytes));
        self.zones.release(hold, |_| ());
        result
    }

    fn judge(self: &Arc<Self>, blocks: Range<u64>, bytes: &[u8]) -> Result<(), Errno> {
        for (block, content) in blocks.zip(bytes.chunks(BLOCK_BYTES as usize)) {
            let found = Sum::of(content);
            if self.is_damaged(block, found) {
                let right = self.known.right_sum(block, found).unwrap_or_else(|| self.map.sum(block));
                self.known.add(&self.table, Damage { block, right, found });
                report_damage(&self.data, block);
                return Err(DAMAGED);
            }
        }
        Ok(())
    }

    /// See [`BlockFile::kept_sum`].
    pub(super) fn kept_sum(&self, block: u64) -> Option<Sum> {
        let number = block / ZONE_BLOCKS;
        let stripe = self.zones.lock(number);
        let zone = stripe.get(number);
        let is_certain = zone.state.is_checked() && self.map.total(number) == zone.total;
        let sum = self.map.sum(block);
        drop(stripe);
        (is_certain && self.is_sound()).then_some(sum)
    }

    /// Whether a held block whose content has this sum is damaged. Makes the zone unchecked if its sums are at fault.
    pub(super) fn is_damaged(self: &Arc<Self>, block: u64, sum: Sum) -> bool {
        if self.known.right_sum(block, sum).is_some() {
            return true;
        }
        let number = block / ZONE_BLOCKS;
        let mut stripe = self.zones.lock(number);
        let zone = stripe.get(number);
        let is_empty = zone.total == 0 && sum == Sum::HOLE;
        if !zone.state.is_checked() || is_empty || (zone.total != 0 && self.map.sum(block) == sum) {
            return false;
        }
        let adds_up = self.map.total(number) == zone.total;
        if adds_up || !self.is_sound() {
            return self.is_sound();
        }
        stripe.get_mut(number).distrust();
        drop(stripe);
        log::warn!(
            "{}: the sums of zone {number} are outdated or damaged, and are computed anew",
            self.data.path().display()
        );
        self.distrusted(number);
        false
    }
}

/// Logs a block that fails its sum. Only the 1st, 2nd, 4th, 8th such block of a process and so on reach the log.
pub(super) fn report_damage(file: &BlockFile, block: u64) {
    static LAST_BLOCK: AtomicU64 = AtomicU64::new(u64::MAX);
    static BLOCKS: AtomicU64 = AtomicU64::new(0);
    if LAST_BLOCK.swap(block, Ordering::Relaxed) == block {
        return;
    }
    let count = BLOCKS.fetch_add(1, Ordering::Relaxed) + 1;
    if count.is_power_of_two() {
        let path = file.path().display();
        let offset = block * BLOCK_BYTES;
        log::warn!(
            "{path}: the block at byte {offset} does not match its sum ({count} so far): see `sealblk disk scrub`"
        );
    }
}

//! The holder's reads, and its verdict on a block.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use super::doubt::{Cause, Settling};
use super::holder::Holder;
use super::keeper::count_request;
use super::sum::{Sum, sums_of};
use super::table::Damage;
use super::zones::State;
use super::{
    BLOCK_BYTES, DAMAGED, PIECE_BYTES, UNPROVEN, Wanted, ZONE_BLOCKS, blocks_of, bytes_of, is_whole, read_again,
    read_raw, segments_of, split,
};
use crate::blocking::perform;
use crate::buffer::Scratch;
use crate::file::BlockFile;
use crate::holes::is_zero;
use crate::segments::{Cursor, Segment, total};
use crate::{Errno, Operation};

/// What the content of a block is, going by its checksum.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Good,
    /// The block has no checksum yet.
    Unsummed,
    Unproven,
    Damaged {
        /// The checksum that the block should have.
        right: Sum,
    },
}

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
        wanted: Wanted,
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
            match self.read_held(file, whole.start, bytes) {
                Err(UNPROVEN) if wanted == Wanted::UnprovenToo => {}
                Err(UNPROVEN) if self.accepts_unproven() => {
                    // After a failure the blocks stay unproven, and the keeper tries again.
                    let _ = self.settle(whole.clone(), Settling::Accept, &mut Scratch::default());
                }
                read => read?,
            }
            let asked = &bytes[(part.start - whole.start) as usize..(part.end - whole.start) as usize];
            // SAFETY: the memory is a part of the caller's, and as long as `asked`.
            unsafe { Cursor::default().scatter(&memory, asked.as_ptr(), asked.len()) };
        }
        Ok(())
    }

    /// Whether bytes that were read without a hold match their checksums, or have none.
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
        for (block, sum) in blocks.clone().zip(unsafe { sums_of(segments, Sum::of) }) {
            if block != blocks.start && block.is_multiple_of(ZONE_BLOCKS) {
                zone = self.zones.get(block / ZONE_BLOCKS);
            }
            // The checksums of an empty zone are a hole of the map, which a look would fill on tmpfs.
            let stored = if zone.is_empty() || zone.state == State::Unsummed { Sum::HOLE } else { self.map.sum(block) };
            if sum == stored {
                continue;
            }
            let has_no_sum =
                stored == Sum::HOLE && self.zones.lock(block / ZONE_BLOCKS).doubt_of(block) == Some(Cause::NoSums);
            if !has_no_sum || sum.spoiled() == Sum::of_loss() || self.known.right_sum(block, sum, stored).is_some() {
                return false;
            }
        }
        true
    }

    /// Reads whole blocks of one zone into private memory, while their writes wait. A mismatch is final then.
    ///
    /// After [`UNPROVEN`] the memory has the content of the blocks.
    pub(super) fn read_held(self: &Arc<Self>, file: &BlockFile, offset: u64, bytes: &mut [u8]) -> Result<(), Errno> {
        let hold = self.zones.hold(blocks_of(&(offset..offset + bytes.len() as u64)));
        let verdicts = self.examine(file, hold.blocks.clone(), bytes);
        self.zones.release(hold, |_| ());
        let verdicts = verdicts?;
        if verdicts.iter().any(|verdict| matches!(verdict, Verdict::Damaged { .. })) {
            return Err(DAMAGED);
        }
        if verdicts.contains(&Verdict::Unproven) { Err(UNPROVEN) } else { Ok(()) }
    }

    /// Reads held blocks of one zone, and judges each. Only content that two reads agree on is called wrong.
    pub(super) fn examine(
        self: &Arc<Self>,
        file: &BlockFile,
        blocks: Range<u64>,
        bytes: &mut [u8],
    ) -> Result<Vec<Verdict>, Errno> {
        let offset = blocks.start * BLOCK_BYTES;
        let judge = |bytes: &[u8]| -> Vec<Verdict> {
            let contents = blocks.clone().zip(bytes.chunks(BLOCK_BYTES as usize));
            contents.map(|(block, content)| self.verdict(block, content)).collect()
        };
        read_raw(file, offset, bytes)?;
        let verdicts = judge(bytes);
        // A drive that returns zeros by mistake would match a checksum that was never stored.
        let is_in_doubt = self.zones.get(blocks.start / ZONE_BLOCKS).doubt.is_some();
        let may_be_misread = is_in_doubt && bytes.chunks(BLOCK_BYTES as usize).any(is_zero);
        if !may_be_misread && verdicts.iter().all(|verdict| *verdict == Verdict::Good) {
            return Ok(verdicts);
        }
        read_again(file, offset, bytes)?;
        let verdicts = judge(bytes);
        let mut damage = Vec::new();
        for ((block, content), verdict) in blocks.clone().zip(bytes.chunks(BLOCK_BYTES as usize)).zip(&verdicts) {
            if let Verdict::Damaged { right } = *verdict {
                damage.push(Damage { block, right, found: Sum::of(content) });
            }
        }
        if let Some(first) = damage.first() {
            report_damage(&self.data, first.block);
            self.known.add(&self.table, &damage);
        }
        Ok(verdicts)
    }

    /// Judges the content of a held block. Puts the zone in doubt if its checksums do not add up.
    fn verdict(self: &Arc<Self>, block: u64, content: &[u8]) -> Verdict {
        let number = block / ZONE_BLOCKS;
        let found = Sum::of(content);
        if self.is_lost(content) {
            return Verdict::Damaged { right: Sum::of_loss() };
        }
        let mut stripe = self.zones.lock(number);
        let zone = stripe.get(number);
        let stored = if zone.is_empty() || zone.state == State::Unsummed { Sum::HOLE } else { self.map.sum(block) };
        if found == stored || !self.is_sound() {
            return Verdict::Good;
        }
        let known = self.known.right_sum(block, found, stored).map(|right| Verdict::Damaged { right });
        match stripe.doubt_of(block) {
            Some(Cause::NoSums) if stored == Sum::HOLE => return known.unwrap_or(Verdict::Unsummed),
            Some(_) => return known.unwrap_or(Verdict::Unproven),
            None => {}
        }
        let total = self.map.total(number);
        if !self.is_sound() {
            return Verdict::Good;
        }
        if total == zone.total {
            return Verdict::Damaged { right: stored };
        }
        stripe.doubt_zone(number);
        self.set_total(&mut stripe, number, total);
        drop(stripe);
        log::warn!("{}: the checksums of zone {number} are outdated or damaged", self.data.path().display());
        self.doubt_began(number);
        if found == self.map.sum(block) { Verdict::Good } else { known.unwrap_or(Verdict::Unproven) }
    }

    /// See [`BlockFile::kept_sum`].
    pub(super) fn kept_sum(&self, block: u64) -> Option<Sum> {
        let number = block / ZONE_BLOCKS;
        let stripe = self.zones.lock(number);
        let is_certain = stripe.doubt_of(block).is_none() && self.map.total(number) == stripe.get(number).total;
        let sum = self.map.sum(block);
        drop(stripe);
        (is_certain && self.is_sound() && sum != Sum::of_loss()).then_some(sum)
    }
}

/// Logs a block that fails its checksum. Only the 1st, 2nd, 4th, 8th such block of a process and so on reach the log.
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
        let is_device = file.path().is_symlink();
        let advice = if is_device || count >= MANY_BLOCKS { OUTSIDE_WRITER } else { "" };
        log::warn!(
            "{path}: the block at byte {offset} does not match its checksum ({count} so far): see `sealblk disk scrub`{advice}"
        );
    }
}

/// So many failed blocks are more likely to come from another writer than from rot.
pub const MANY_BLOCKS: u64 = 16;
const OUTSIDE_WRITER: &str = ". If many blocks fail, something else may have written the disk, such as a rollback by LVM or ZFS, or \
                              another host. Then `sealblk disk set DISK --checksums off` lets the guest read them";

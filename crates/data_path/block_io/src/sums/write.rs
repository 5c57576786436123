//! The holder's writes and discards.
//!
//! A write to a part of a block reads the rest first. If the block was damaged or unproven, it stays so until each of its
//! sectors has been written anew. Its checksum must then match neither its new content, nor the old one that another copy may
//! have.

use std::ops::Range;
use std::sync::Arc;

use super::holder::Holder;
use super::keeper::count_request;
use super::read::Verdict;
use super::sum::{Sum, sums_of};
use super::table::Damage;
use super::zones::{Hold, State, StripeState};
use super::{
    BLOCK_BYTES, PIECE_BYTES, SECTOR_BYTES, ZONE_BLOCKS, ZONE_BYTES, blocks_of, bytes_of, is_whole, read_again,
    read_raw, segments_of, split,
};
use crate::blocking::perform;
use crate::buffer::Scratch;
use crate::file::BlockFile;
use crate::segments::{Cursor, Segment, total};
use crate::{Errno, Operation};

/// A write or a discard within one zone, between its beginning and its end.
pub(super) struct Change {
    hold: Hold,
    range: Range<u64>,
    /// The checksums that the held blocks get. Empty if the zone keeps none.
    sums: Vec<Sum>,
    /// The blocks that are not good afterwards, in ascending order.
    flaws: Vec<Flaw>,
}

/// A block that is not good after a change.
struct Flaw {
    block: u64,
    kind: FlawKind,
    /// A bit for each sector that was written anew.
    rewritten: u8,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum FlawKind {
    /// A part of a damaged block was written.
    Patched(Damage),
    /// A part of an unproven block was written, or the content of the block is not known.
    Unproven,
    /// A write has failed before it reached the block, which is whatever it was.
    Untouched,
}

/// The bytes that a change stores.
#[derive(Clone, Copy)]
pub(super) enum NewBytes<'a> {
    Zeros,
    /// Memory that is readable, and does not change.
    In(&'a [Segment]),
}

impl Holder {
    /// Carries out a write or a discard.
    ///
    /// # Safety
    ///
    /// The segments must be readable, and must not change.
    pub(super) unsafe fn change(
        self: &Arc<Self>,
        file: &BlockFile,
        operation: Operation,
        segments: &[Segment],
    ) -> Result<(), Errno> {
        count_request();
        let range = match operation {
            Operation::Write { offset, .. } => offset..offset + total(segments) as u64,
            Operation::Zero { offset, len, .. } => offset..offset + len,
            _ => return Err(Errno(libc::EINVAL)),
        };
        for part in split(range.clone(), ZONE_BYTES, self.length_bytes) {
            let offset = part.start;
            let memory = segments_of(segments, range.start, &part);
            let (operation, new) = match operation {
                Operation::Write { durable, .. } => (Operation::Write { offset, durable }, NewBytes::In(&memory)),
                Operation::Zero { method, .. } => {
                    (Operation::Zero { offset, len: part.end - offset, method }, NewBytes::Zeros)
                }
                _ => unreachable!("no other operation has a range"),
            };
            if offset >= self.length_bytes {
                // SAFETY: the memory is a part of the caller's.
                return unsafe { perform(file, operation, &memory) };
            }
            let change = self.begin(file, part, new)?;
            // SAFETY: as above.
            let result = unsafe { perform(file, operation, &memory) };
            match result {
                Ok(()) => _ = self.end(change),
                Err(error) => self.end_failed(file, change, new, error),
            }
            result?;
        }
        Ok(())
    }

    /// Begins a write, unless that needs a read or waiting. `sums` is memory to use.
    ///
    /// # Safety
    ///
    /// The segments must be readable, and must not change.
    pub(super) unsafe fn try_begin(&self, offset: u64, segments: &[Segment], sums: &mut Vec<Sum>) -> Option<Change> {
        let range = offset..offset + total(segments) as u64;
        let blocks = blocks_of(&range);
        if range.is_empty() || !is_whole(&range, self.length_bytes) {
            return None;
        }
        if blocks.start / ZONE_BLOCKS != (blocks.end - 1) / ZONE_BLOCKS {
            return None;
        }
        let hold = self.zones.try_hold_for_write(blocks)?;
        count_request();
        let mut sums = std::mem::take(sums);
        // SAFETY: passed on to the caller.
        sums.extend(unsafe { sums_of(segments, |content| self.sum_to_keep(content)) });
        let change = Change { hold, range, sums, flaws: Vec::new() };
        self.take_off(&change);
        Some(change)
    }

    /// Enters a change into the flight log.
    #[inline]
    fn take_off(&self, change: &Change) {
        if let (Some(log), Some(slot)) = (self.flight_log(), change.hold.slot) {
            log.begin(slot, change.hold.blocks.start, &change.sums);
        }
    }

    fn begin(self: &Arc<Self>, file: &BlockFile, range: Range<u64>, new: NewBytes<'_>) -> Result<Change, Errno> {
        let hold = self.zones.hold(blocks_of(&range));
        let number = hold.zone();
        let mut change = Change { hold, range, sums: Vec::new(), flaws: Vec::new() };
        // Zeros over zeros change no sum. So the discard of a whole new disk opens no zone.
        if matches!(new, NewBytes::Zeros) && self.zones.get(number).is_empty() {
            return Ok(change);
        }
        if let Err(error) = self.open_zone(number) {
            self.zones.release(change.hold, |_| ());
            return Err(error.into());
        }
        if self.zones.get(number).state == State::Open && self.is_sound() {
            self.plan(file, &mut change, new);
            self.zones.give_slot(&mut change.hold);
            self.take_off(&change);
        }
        Ok(change)
    }

    /// Computes the sums that the blocks have after a change.
    fn plan(self: &Arc<Self>, file: &BlockFile, change: &mut Change, new: NewBytes<'_>) {
        let range = change.range.clone();
        let inner_start = range.start.next_multiple_of(BLOCK_BYTES).min(range.end);
        let inner_end = if range.end == self.length_bytes { range.end } else { range.end / BLOCK_BYTES * BLOCK_BYTES };
        let inner = inner_start..inner_end.max(inner_start);
        if range.start < inner.start {
            self.plan_part_of_block(file, change, range.start..inner.start, new);
        }
        match new {
            _ if inner.is_empty() => {}
            NewBytes::Zeros => change.sums.extend(blocks_of(&inner).map(|_| Sum::HOLE)),
            NewBytes::In(segments) => {
                let memory = segments_of(segments, range.start, &inner);
                // SAFETY: the memory of `new` is readable.
                change.sums.extend(unsafe { sums_of(&memory, |content| self.sum_to_keep(content)) });
            }
        }
        if inner.end < range.end {
            self.plan_part_of_block(file, change, inner.end..range.end, new);
        }
    }

    fn plan_part_of_block(
        self: &Arc<Self>,
        file: &BlockFile,
        change: &mut Change,
        part: Range<u64>,
        new: NewBytes<'_>,
    ) {
        let block = part.start / BLOCK_BYTES;
        let whole = bytes_of(&(block..block + 1), self.length_bytes);
        let within = (part.start - whole.start) as usize..(part.end - whole.start) as usize;
        let earlier = self.zones.lock(change.hold.zone()).rewritten.get(&block).copied().unwrap_or(0);
        let rewritten = earlier | sector_bits(within.clone());
        let mut scratch = Scratch::default();
        let bytes = scratch.bytes((whole.end - whole.start) as usize);
        let mut examine = || self.examine(file, block..block + 1, bytes);
        let Ok(verdicts) = examine().or_else(|_| examine()) else {
            // The write may well succeed, but the checksum of its block cannot be known.
            change.sums.push(self.map.sum(block).spoiled());
            change.flaws.push(Flaw { block, kind: FlawKind::Unproven, rewritten });
            return;
        };
        new.copy_to(change.range.start, &part, &mut bytes[within]);
        let sum = Sum::of(bytes);
        let is_healed = rewritten == sector_bits(0..bytes.len()) || sum == self.map.sum(block);
        let kind = match verdicts[0] {
            Verdict::Damaged { .. } if !is_healed => {
                FlawKind::Patched(Damage { block, right: sum.spoiled(), found: sum })
            }
            Verdict::Unproven if !is_healed && !self.accepts_unproven() => FlawKind::Unproven,
            verdict => {
                if verdict == Verdict::Unproven && !is_healed {
                    self.note_accepted(&[block]);
                }
                return change.sums.push(self.sum_to_keep(bytes));
            }
        };
        change.sums.push(sum.spoiled());
        change.flaws.push(Flaw { block, kind, rewritten });
    }

    /// Ends a change, and stores its checksums. Returns the memory of the checksums, emptied.
    pub(super) fn end(self: &Arc<Self>, change: Change) -> Vec<Sum> {
        let Change { hold, mut sums, flaws, .. } = change;
        let number = hold.zone();
        let blocks = hold.blocks.clone();
        let slot = hold.slot;
        self.update_known_damage(blocks.clone(), &flaws);
        self.doubt_unproven(&flaws);
        let outcome = self.zones.release(hold, |stripe| {
            let outcome = self.store_change(stripe, blocks, &sums, &flaws);
            if let (Some(log), Some(slot)) = (self.flight_log(), slot) {
                log.end(slot);
            }
            outcome
        });
        if outcome.has_ended_doubt {
            self.doubt_ended(number);
        }
        if outcome.begins_burst {
            self.expect_burst(number);
        }
        sums.clear();
        sums
    }

    /// Forgets the damage of the held blocks that were written, and records that of the patched ones.
    fn update_known_damage(&self, blocks: Range<u64>, flaws: &[Flaw]) {
        let is_written = |block| !has_flaw(flaws, block);
        if let Err(error) = self.known.remove(&self.table, blocks, is_written) {
            log::warn!("{}: cannot record that a damaged block was written: {error}", self.data.path().display());
        }
        for flaw in flaws {
            if let FlawKind::Patched(damage) = flaw.kind {
                self.known.add(&self.table, &[damage]);
            }
        }
    }

    /// Puts the blocks in doubt that a change leaves unproven. The table has to say so before the flight log forgets them.
    fn doubt_unproven(self: &Arc<Self>, flaws: &[Flaw]) {
        let mut doubted_zone = None;
        for flaw in flaws.iter().filter(|flaw| flaw.kind == FlawKind::Unproven) {
            let number = flaw.block / ZONE_BLOCKS;
            let mut stripe = self.zones.lock(number);
            if stripe.doubt_of(flaw.block).is_none() {
                stripe.get_mut(number).was_written = true;
                stripe.doubt_block(flaw.block, self.blocks_of_zone(number));
                doubted_zone = Some(number);
            }
        }
        if let Some(number) = doubted_zone {
            self.doubt_began(number);
        }
    }

    #[inline]
    fn store_change(&self, stripe: &mut StripeState, blocks: Range<u64>, sums: &[Sum], flaws: &[Flaw]) -> Outcome {
        let number = blocks.start / ZONE_BLOCKS;
        let mut outcome = Outcome::default();
        if !stripe.rewritten.is_empty() {
            stripe.rewritten.retain(|block, _| !blocks.contains(block) || has_flaw(flaws, *block));
        }
        if stripe.get(number).state == State::Closed {
            return outcome;
        }
        let zone = stripe.get_mut(number);
        let was_in_doubt = zone.doubt.is_some();
        let written_before = zone.written_blocks;
        zone.changes += 1;
        zone.was_written = true;
        zone.written_blocks += blocks.end - blocks.start;
        outcome.begins_burst = written_before < BURST_BLOCKS && zone.written_blocks >= BURST_BLOCKS;
        if sums.is_empty() {
            return outcome;
        }
        self.store_sums(stripe, blocks.start, sums);
        let rewritten = flaws.iter().filter(|flaw| flaw.kind != FlawKind::Untouched);
        stripe.rewritten.extend(rewritten.map(|flaw| (flaw.block, flaw.rewritten)));
        if was_in_doubt {
            let certain = blocks.filter(|&block| !has_flaw(flaws, block));
            outcome.has_ended_doubt = stripe.make_certain(certain, self.blocks_of_zone(number));
        }
        outcome
    }

    /// Ends a change that has failed. Any part of it may have reached the file.
    pub(super) fn end_failed(self: &Arc<Self>, file: &BlockFile, mut change: Change, new: NewBytes<'_>, error: Errno) {
        let has_begun = !(matches!(new, NewBytes::Zeros) && error.is_unsupported());
        let planned = std::mem::take(&mut change.sums);
        let planned_flaws = std::mem::take(&mut change.flaws);
        let found = if has_begun && !planned.is_empty() { self.read_back(file, &change, new) } else { Ok(Vec::new()) };
        for (index, block) in change.hold.blocks.clone().enumerate().take(planned.len()) {
            let planned_flaw = planned_flaws.iter().find(|flaw| flaw.block == block);
            let stored = self.map.sum(block);
            let kind = match found.as_ref().map(|found| found.get(index)) {
                Ok(Some(left)) if left.sum == planned[index] && planned_flaw.is_none() => {
                    change.sums.push(left.sum);
                    continue;
                }
                Ok(Some(left)) if left.is_touched && left.sum != stored => match planned_flaw.map(|flaw| flaw.kind) {
                    Some(FlawKind::Patched(_)) => FlawKind::Patched(Damage { block, right: stored, found: left.sum }),
                    _ => FlawKind::Unproven,
                },
                Ok(_) => FlawKind::Untouched,
                Err(_) => FlawKind::Unproven,
            };
            change.sums.push(stored);
            change.flaws.push(Flaw { block, kind, rewritten: 0 });
        }
        self.end(change);
    }

    /// Reads what a failed change has left in each of its blocks.
    fn read_back(&self, file: &BlockFile, change: &Change, new: NewBytes<'_>) -> Result<Vec<LeftBlock>, Errno> {
        let mut scratch = Scratch::default();
        let mut wanted = [0; BLOCK_BYTES as usize];
        let mut left = Vec::new();
        for piece in split(bytes_of(&change.hold.blocks, self.length_bytes), PIECE_BYTES, self.length_bytes) {
            let bytes = scratch.bytes((piece.end - piece.start) as usize);
            read_raw(file, piece.start, bytes)?;
            read_again(file, piece.start, bytes)?;
            for (block, content) in blocks_of(&piece).zip(bytes.chunks(wanted.len())) {
                let start = block * BLOCK_BYTES;
                let part = change.range.start.max(start)..change.range.end.min(start + BLOCK_BYTES);
                let present = &content[(part.start - start) as usize..(part.end - start) as usize];
                let wanted = &mut wanted[..present.len()];
                new.copy_to(change.range.start, &part, wanted);
                let mut sectors = present.chunks(SECTOR_BYTES).zip(wanted.chunks(SECTOR_BYTES));
                let is_touched = sectors.any(|(present, wanted)| present == wanted);
                left.push(LeftBlock { sum: self.sum_to_keep(content), is_touched });
            }
        }
        Ok(left)
    }

    /// See [`BlockFile::mark_lost`].
    pub(super) fn mark_lost(self: &Arc<Self>, block: u64) -> Result<(), Errno> {
        let hold = self.zones.hold(block..block + 1);
        let number = hold.zone();
        let range = bytes_of(&hold.blocks, self.length_bytes);
        let opened = self.open_zone(number).map_err(Errno::from);
        if opened.is_err() || self.zones.get(number).state != State::Open || !self.is_sound() {
            self.zones.release(hold, |_| ());
            return opened.and(Err(Errno(libc::EOPNOTSUPP)));
        }
        let found = Sum::of(&super::LOST_BLOCK[..(range.end - range.start) as usize]);
        let kind = FlawKind::Patched(Damage { block, right: Sum::of_loss(), found });
        self.end(Change { hold, range, sums: vec![Sum::of_loss()], flaws: vec![Flaw { block, kind, rewritten: 0 }] });
        Ok(())
    }
}

/// What the end of a change has done to its zone.
#[derive(Default)]
struct Outcome {
    has_ended_doubt: bool,
    begins_burst: bool,
}

/// A block after a write that has failed.
struct LeftBlock {
    sum: Sum,
    /// True if some sector has the new bytes.
    is_touched: bool,
}

impl NewBytes<'_> {
    /// Copies the bytes for `part`, of a change that begins at `offset`.
    fn copy_to(self, offset: u64, part: &Range<u64>, target: &mut [u8]) {
        let NewBytes::In(segments) = self else { return target.fill(0) };
        let memory = segments_of(segments, offset, part);
        // SAFETY: the memory is readable, and as long as the target.
        unsafe { Cursor::default().gather(&memory, target.as_mut_ptr(), target.len()) };
    }
}

fn has_flaw(flaws: &[Flaw], block: u64) -> bool {
    flaws.binary_search_by_key(&block, |flaw| flaw.block).is_ok()
}

/// A bit for each sector of a block that `bytes` cover.
fn sector_bits(bytes: Range<usize>) -> u8 {
    (bytes.start.div_ceil(SECTOR_BYTES)..bytes.end / SECTOR_BYTES).fold(0, |bits, sector| bits | 1 << sector)
}

/// A zone in which this many blocks are written between two looks of the keeper has a burst of writes.
const BURST_BLOCKS: u64 = if cfg!(test) { 12 } else { 256 };

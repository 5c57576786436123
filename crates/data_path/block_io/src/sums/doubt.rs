//! Zones in doubt: a mismatch there may mean that the checksum is outdated, and not that the block is damaged.
//!
//! Such a zone keeps its checksums, and writes go on updating them. Each block leaves the doubt by itself: when it is seen to
//! match, when it is written, or when it is proved. The doubt ends with the last block.

use std::ops::Range;
use std::sync::Arc;

use rustix::fs::SeekFrom;

use super::holder::Holder;
use super::read::Verdict;
use super::sum::Sum;
use super::zones::{State, StripeState};
use super::{BLOCK_BYTES, ZONE_BLOCKS, blocks_of, bytes_of, bytes_of_zone};
use crate::Errno;
use crate::buffer::Scratch;

/// The doubt about a zone.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Doubt {
    pub(super) cause: Cause,
    /// True if the keeper has read the zone, so that the blocks which are still in doubt do not match.
    pub(super) is_scanned: bool,
}

/// Why a zone is in doubt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Cause {
    /// The zone was written without checksums. A block that has none gets that of its present content.
    NoSums,
    /// Checksums were lost before this holder wrote the zone, as in a power cut.
    Crash,
    /// Checksums were lost after this holder had written the zone.
    Fault,
}

/// Some blocks of one zone.
#[derive(Debug, Default)]
pub(super) struct BlockSet {
    bits: Vec<u64>,
    count: u64,
}

/// What [`Holder::settle`] does with unproven blocks.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Settling {
    /// They stay unproven.
    Leave,
    /// They get new checksums, because the caller has compared them with another copy.
    Prove,
    /// They get new checksums, and are recorded as accepted.
    Accept,
}

impl Doubt {
    pub(super) fn of(cause: Cause) -> Doubt {
        Doubt { cause, is_scanned: false }
    }
}

impl BlockSet {
    fn contains(&self, block: u64) -> bool {
        let index = (block % ZONE_BLOCKS) as usize;
        self.bits.get(index / 64).is_some_and(|word| word >> (index % 64) & 1 == 1)
    }

    fn set(&mut self, block: u64, is_member: bool) {
        if self.contains(block) != is_member {
            let index = (block % ZONE_BLOCKS) as usize;
            self.bits.resize(ZONE_BLOCKS.div_ceil(64) as usize, 0);
            self.bits[index / 64] ^= 1 << (index % 64);
            self.count = if is_member { self.count + 1 } else { self.count - 1 };
        }
    }
}

impl StripeState {
    /// Why a block is in doubt, if it is.
    pub(super) fn doubt_of(&self, block: u64) -> Option<Cause> {
        let number = block / ZONE_BLOCKS;
        let doubt = self.get(number).doubt?;
        let is_certain = self.certain.get(&number).is_some_and(|certain| certain.contains(block));
        (!is_certain).then_some(doubt.cause)
    }

    /// Puts all blocks of a zone in doubt.
    pub(super) fn doubt_zone(&mut self, number: u64) {
        self.certain.remove(&number);
        self.raise_doubt(number);
    }

    /// Puts one block of an open zone in doubt. `all` are the blocks of that zone.
    pub(super) fn doubt_block(&mut self, block: u64, all: Range<u64>) {
        let number = block / ZONE_BLOCKS;
        let was_certain = self.get(number).doubt.is_none();
        let certain = self.certain.entry(number).or_default();
        if was_certain {
            all.for_each(|other| certain.set(other, true));
        }
        certain.set(block, false);
        self.raise_doubt(number);
    }

    fn raise_doubt(&mut self, number: u64) {
        let zone = self.get_mut(number);
        let cause = match zone.doubt {
            Some(Doubt { cause: Cause::NoSums, .. }) => Cause::NoSums,
            _ if zone.was_written => Cause::Fault,
            _ => Cause::Crash,
        };
        zone.doubt = Some(Doubt::of(cause));
        zone.changes += 1;
    }

    /// Takes blocks of an open zone out of doubt. Returns true if that ends the doubt about the zone's blocks, `all`.
    pub(super) fn make_certain(&mut self, blocks: impl Iterator<Item = u64>, all: Range<u64>) -> bool {
        let number = all.start / ZONE_BLOCKS;
        if self.get(number).doubt.is_none() {
            return false;
        }
        let certain = self.certain.entry(number).or_default();
        blocks.for_each(|block| certain.set(block, true));
        let is_over = certain.count == all.end - all.start;
        if is_over {
            self.end_doubt(number);
        }
        is_over
    }

    fn end_doubt(&mut self, number: u64) {
        self.certain.remove(&number);
        let zone = self.get_mut(number);
        zone.doubt = None;
        zone.changes += 1;
    }
}

impl Holder {
    /// Takes the blocks of a range in one zone out of doubt, as far as `settling` allows. Returns how many bytes it has read.
    pub(super) fn settle(
        self: &Arc<Self>,
        range: Range<u64>,
        settling: Settling,
        scratch: &mut Scratch,
    ) -> Result<u64, Errno> {
        let hold = self.zones.hold(blocks_of(&range));
        let settled = self.settle_held(hold.blocks.clone(), settling, scratch);
        self.zones.release(hold, |_| ());
        settled
    }

    fn settle_held(
        self: &Arc<Self>,
        blocks: Range<u64>,
        settling: Settling,
        scratch: &mut Scratch,
    ) -> Result<u64, Errno> {
        let number = blocks.start / ZONE_BLOCKS;
        let stripe = self.zones.lock(number);
        if blocks.clone().all(|block| stripe.doubt_of(block).is_none()) {
            return Ok(0);
        }
        drop(stripe);
        self.open_zone(number)?;
        if self.zones.get(number).state != State::Open {
            return Err(Errno(libc::ENOSPC));
        }
        let range = bytes_of(&blocks, self.length_bytes);
        if self.is_hole(&range) && self.map.first_summed(blocks.clone()).is_none() {
            self.store_certain(number, blocks.map(|block| (block, Sum::HOLE)).collect());
            return Ok(0);
        }
        let bytes = scratch.bytes((range.end - range.start) as usize);
        let verdicts = self.examine(&self.data, blocks.clone(), bytes)?;
        let mut sums = Vec::new();
        let mut accepted = Vec::new();
        for ((block, content), verdict) in blocks.zip(bytes.chunks(BLOCK_BYTES as usize)).zip(verdicts) {
            match verdict {
                Verdict::Good | Verdict::Unsummed => sums.push((block, Sum::of(content))),
                Verdict::Damaged { right } => sums.push((block, right)),
                Verdict::Unproven if settling == Settling::Leave => {}
                Verdict::Unproven => {
                    self.zones.lock(number).rewritten.remove(&block);
                    sums.push((block, Sum::of(content)));
                    accepted.extend((settling == Settling::Accept).then_some(block));
                }
            }
        }
        self.note_accepted(&accepted);
        self.store_certain(number, sums);
        Ok(bytes.len() as u64)
    }

    /// Stores checksums for held blocks of an open zone, and takes these blocks out of doubt.
    fn store_certain(self: &Arc<Self>, number: u64, sums: Vec<(u64, Sum)>) {
        let mut stripe = self.zones.lock(number);
        for &(block, sum) in &sums {
            if stripe.doubt_of(block).is_some() {
                self.store_sums(&mut stripe, block, &[sum]);
            }
        }
        let is_over = stripe.make_certain(sums.iter().map(|(block, _)| *block), self.blocks_of_zone(number));
        drop(stripe);
        if is_over {
            self.doubt_ended(number);
        }
    }

    /// Ends the doubt about an erased zone without reading it, if it has neither data nor checksums. Returns false otherwise.
    pub(super) fn settle_hole(self: &Arc<Self>, number: u64) -> bool {
        let hold = self.zones.hold(self.blocks_of_zone(number));
        let is_hole = self.is_hole(&bytes_of_zone(number, self.length_bytes)) && self.map.is_hole(number);
        self.zones.release(hold, |stripe| {
            if is_hole {
                stripe.end_doubt(number);
                stripe.get_mut(number).enter(State::Erased);
                self.set_total(stripe, number, 0);
            }
        });
        if is_hole {
            self.doubt_ended(number);
        }
        is_hole
    }

    /// Tells readers and the keeper that a zone is in doubt.
    pub(super) fn doubt_began(self: &Arc<Self>, number: u64) {
        self.publish(number);
        self.scan_in_background();
    }

    /// Tells readers and the keeper that a zone is no longer in doubt.
    pub(super) fn doubt_ended(self: &Arc<Self>, number: u64) {
        self.publish(number);
        self.close_in_background();
    }

    /// Records that unproven blocks, in ascending order, are taken as they are.
    pub(super) fn note_accepted(&self, blocks: &[u64]) {
        let runs = blocks.chunk_by(|one, next| one + 1 == *next);
        let runs = runs.map(|run| bytes_of(&(run[0]..run[0] + run.len() as u64), self.length_bytes));
        if !blocks.is_empty() {
            (self.record_accepted)(&runs.collect::<Vec<_>>());
        }
    }

    /// See [`BlockFile::may_be_recent`](crate::file::BlockFile::may_be_recent).
    pub(super) fn may_be_recent(&self, block: u64) -> bool {
        let stripe = self.zones.lock(block / ZONE_BLOCKS);
        stripe.doubt_of(block).is_some_and(|cause| cause != Cause::Crash || stripe.rewritten.contains_key(&block))
    }

    fn is_hole(&self, range: &Range<u64>) -> bool {
        self.data.knows_holes()
            && match rustix::fs::seek(&self.data, SeekFrom::Data(range.start)) {
                Ok(found) => found >= range.end,
                Err(errno) => errno == rustix::io::Errno::NXIO,
            }
    }
}

//! What a resync owes the blocks of its member that may be better than those of the copies in sync.
//!
//! - A block that was [accepted](model::AcceptedBlocks) while the member was away may be damaged. The member saves its own
//!   block before it gets the accepted one.
//! - A block that is in dispute (see `dispute`) may be a flushed write that only the member has. The member saves it, too.
//! - A block that no copy in sync can read, and that the member could not supply either, is **given up**. The member saves its
//!   block, and then gets the loss in place of bytes. So the resync ends, and the block stays lost. A loss comes only from a
//!   copy that has just passed a [probe](super::probe).

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use super::extents::Extents;
use super::{JoinState, MemberEntry, MemberSet, Writer};
use crate::region::RegionIndex;
use model::{Checkpoint, Layer, MemberIndex};

/// The blocks of one member's resync that are not simply overwritten.
#[derive(Debug, Default)]
pub struct Overwrites {
    saved: BTreeMap<Layer, Extents>,
    given_up: BTreeMap<Layer, Extents>,
    /// How many blocks were given up in this resync.
    given_up_blocks: u64,
    /// The regions whose differing blocks are saved.
    pub disputed: BTreeSet<RegionIndex>,
    /// The offsets at which differing pieces of those regions were halved.
    halved_at: BTreeSet<u64>,
    /// The differing pieces of those regions that are not halved any further.
    differing: Extents,
}

impl Overwrites {
    /// Shortens a piece, so that it is either one block that was given up, or has no such block. A piece
    /// that was halved stays so.
    pub fn cut(&self, offset: u64, len: u64, block_bytes: u64) -> u64 {
        let len = self.halved_at.range(offset + 1..).next().map_or(len, |&end| len.min(end - offset));
        let first = self.given_up.values().filter_map(|blocks| blocks.first_within(offset, offset + len)).min();
        match first {
            None => len,
            Some(first) if first > offset => first - offset,
            Some(_) => len.min(block_bytes),
        }
    }

    pub fn is_given_up(&self, layer: Layer, range: &Range<u64>) -> bool {
        self.given_up.get(&layer).is_some_and(|blocks| blocks.covers(range.start, range.end))
    }

    /// Forgets a block that was given up, because the member has got the loss or the block can be read again.
    pub fn forget_given_up(&mut self, layer: Layer, range: &Range<u64>) {
        if let Some(blocks) = self.given_up.get_mut(&layer) {
            blocks.remove(range.start, range.end);
        }
    }

    pub fn note_saved(&mut self, layer: Layer, range: &Range<u64>) {
        self.saved.entry(layer).or_default().add(range.start, range.end);
    }

    fn is_saved(&self, layer: Layer, range: &Range<u64>) -> bool {
        self.saved.get(&layer).is_some_and(|saved| saved.covers(range.start, range.end))
    }
}

impl MemberEntry {
    /// The overwrites of the member's resync, if it has one.
    pub fn overwrites(&self) -> Option<&Overwrites> {
        let JoinState::Syncing(_, backlog) = self.state() else { return None };
        Some(&backlog.overwrites)
    }
}

impl Writer {
    /// Has a member's piece that differs begin anew in halves, if it is in dispute and larger than a block.
    pub(super) fn halves_disputed_piece(&mut self, member: MemberIndex, range: Range<u64>) -> bool {
        let block_bytes = u64::from(self.settings.scrub_block_bytes);
        let middle = (range.start + 1).max(range.start.midpoint(range.end) / block_bytes * block_bytes);
        let middle = middle.next_multiple_of(block_bytes);
        if !self.is_in_dispute(member, &range) {
            return false;
        }
        let Some((_, backlog)) = self.member_mut(member).syncing() else { return false };
        let overwrites = &mut backlog.overwrites;
        if middle >= range.end || overwrites.halved_at.len() >= HALVINGS_MAX {
            overwrites.differing.add(range.start, range.end);
            return false;
        }
        overwrites.halved_at.insert(middle);
        true
    }

    /// Reports whether a member's replica knows [`Request::Lose`](crate::message::Request::Lose).
    pub fn set_takes_losses(&mut self, member: MemberIndex, takes_losses: bool) {
        self.member_mut(member).takes_losses = takes_losses;
    }

    /// Gives a lost block up for the resyncs of `members`, which were asked for it in vain.
    pub(super) fn give_up_for(&mut self, members: MemberSet, layer: Layer, block: Range<u64>) {
        for member in members.iter() {
            if self.member(member).takes_losses
                && let Some((_, backlog)) = self.member_mut(member).syncing()
                && !backlog.overwrites.is_given_up(layer, &block)
                && backlog.overwrites.given_up_blocks < GIVEN_UP_BLOCKS_MAX
            {
                backlog.overwrites.given_up_blocks += 1;
                backlog.overwrites.given_up.entry(layer).or_default().add(block.start, block.end);
            }
        }
    }

    /// The part of `range` that a member has to save before its resync overwrites it.
    pub(super) fn unsaved(&mut self, member: MemberIndex, layer: Layer, range: Range<u64>) -> Option<Range<u64>> {
        let entry = self.member(member);
        let is_in_dispute = self.is_in_dispute(member, &range);
        // A new copy has nothing of its own. A disputed one may have crashed before the volume's first checkpoint.
        let is_new = entry.checkpoint == Checkpoint::default() && !is_in_dispute;
        if !entry.knows_sums || is_new {
            return None;
        }
        let accepted = self.accepted_without(member, range.clone());
        let (_, backlog) = self.member_mut(member).syncing()?;
        let is_in_dispute = is_in_dispute && backlog.overwrites.differing.overlaps(range.start, range.end);
        let part = if is_in_dispute || backlog.overwrites.is_given_up(layer, &range) { range } else { accepted? };
        if backlog.overwrites.is_saved(layer, &part) {
            return None;
        }
        (is_in_dispute || self.may_save(part.end - part.start)).then_some(part)
    }
}

/// How many lost blocks one resync carries. With more, a drive is failing, and the member may be the better copy.
const GIVEN_UP_BLOCKS_MAX: u64 = 4096;
/// How often one resync halves a piece in dispute. Each part costs the member a sync of its file.
const HALVINGS_MAX: usize = if cfg!(test) { 8 } else { 4096 };

//! Copies that have left the in-sync set while no copy that stayed was sure to have every flushed write.
//!
//! A copy that was rolled back by a moment looks like one that has lost power (see `last_flush`). If the volume goes on from
//! such a copy, the copy that is away may be the only one with some flushed write. So that copy is **disputed** until it is in
//! sync again. In its resync the copy saves all that differs, before it gets the others' bytes. The first differences are
//! narrowed down to blocks, and later ones are saved in whole pieces, which is quicker.
//!
//! Only the regions count that the copy wrote last, and only the blocks that the guest has not written since.

use std::collections::BTreeSet;
use std::ops::Range;

use super::extents::Extents;
use super::{GuestOperation, JoinState, Loss, MemberSet, Phase, Writer};
use crate::message::Welcome;
use crate::region::{RegionIndex, Row};
use model::{Checkpoint, CopyState, FlushNumber, MemberIndex, Position, View};

/// What the writer knows about a copy that may be disputed.
#[derive(Debug)]
pub struct Dispute {
    /// The last flush of the copies that stayed, if one of them is sure of it. Then only a later flush disputes it.
    stayed_at: Option<FlushNumber>,
    /// What the guest has written since the copy left, as far as this writer has seen it.
    rewritten: Extents,
    /// True if the member may have come back with another copy, whose resync settles nothing.
    has_other_copy: bool,
}

impl Writer {
    /// Whether a copy is sure to have every acknowledged write.
    pub(super) fn is_whole(&self, member: MemberIndex) -> bool {
        self.is_recorded(member) && !self.view.history.evidence.is_uncompared()
    }

    /// Whether this writer has found no whole copy, and has yet to finish the comparison.
    fn is_uncompared(&self) -> bool {
        self.reconcile.saves_differences && self.unreconciled_regions() > 0
    }

    /// Records in a view whether the copies are uncompared. The next writer cannot tell that by their incarnations.
    pub(super) fn note_uncompared(&self, next: &mut View) {
        if self.unreached.members.is_empty() {
            next.history.evidence.set_uncompared(self.is_uncompared());
        }
    }

    /// Whether `next` is needed only to record that the copies have been compared.
    pub(super) fn only_ends_comparison(&self, next: &View) -> bool {
        if !self.view.history.evidence.is_uncompared() || self.intents.needs_view() {
            return false;
        }
        let mut compared = View { number: next.number, history: next.history.clone(), ..self.view.clone() };
        compared.history.evidence = self.view.history.evidence.clone();
        compared.history.evidence.set_uncompared(false);
        compared == *next
    }

    /// Disputes a member that is about to leave the in-sync set, if it has not been compared with the others since a crash.
    pub(super) fn dispute_if_uncompared(&mut self, member: MemberIndex, loss: Loss) {
        if loss == Loss::WentBack || !self.in_sync().contains(member) {
            return;
        }
        if matches!(self.phase, Phase::Gathering(_) | Phase::Recording) {
            let staying = self.remaining().without(MemberSet::only(member));
            let whole = staying.iter().filter(|&other| self.is_whole(other));
            let stayed_at = whole.map(|other| self.member(other).last_flush).max();
            // A replica of an earlier release does not number its flushes.
            if stayed_at != Some(None) {
                self.dispute(member, stayed_at.flatten());
            }
        } else if self.is_uncompared() {
            self.dispute(member, None);
        }
    }

    /// Disputes the members that are away and have answered a later flush than `shown`, from which the volume goes on.
    pub(super) fn dispute_those_beyond(&mut self, shown: Option<FlushNumber>) {
        let present: MemberSet = self.present().collect();
        for member in present.without(self.remaining()).iter() {
            if self.member(member).last_flush > shown {
                self.dispute(member, None);
            }
        }
    }

    /// Takes over the disputes that earlier writers have recorded in the view.
    pub(super) fn resume_disputes(&mut self) {
        for member in self.everyone() {
            self.resume_dispute(member);
        }
    }

    /// Takes over the dispute that the view records for a member's node, if there is one.
    pub(super) fn resume_dispute(&mut self, member: MemberIndex) {
        let node = &self.view.members[usize::from(member.0)].node;
        if self.view.history.evidence.disputed().contains(node) {
            self.dispute(member, None);
        }
    }

    /// Notes whether the copy with which a member out of sync has connected is a disputed one.
    pub(super) fn match_dispute(&mut self, member: MemberIndex, welcome: &Welcome) {
        // Its intents are not known yet.
        let copy = Position { has_intents: true, ..welcome.position() };
        let is_new = copy.checkpoint == Checkpoint::default();
        let may_be_forerunner = copy.shown.accepted < self.view.history.evidence.resynced();
        if let Some(dispute) = &mut self.member_mut(member).dispute {
            dispute.has_other_copy |= is_new || may_be_forerunner;
        }
        if self.classify(member, copy) == CopyState::Disputed {
            self.dispute(member, None);
        }
    }

    fn dispute(&mut self, member: MemberIndex, stayed_at: Option<FlushNumber>) {
        let new = || Dispute { stayed_at, rewritten: Extents::default(), has_other_copy: false };
        let dispute = self.member_mut(member).dispute.get_or_insert_with(new);
        dispute.stayed_at = dispute.stayed_at.min(stayed_at);
    }

    fn is_disputed(&self, member: MemberIndex) -> bool {
        let entry = self.member(member);
        let Some(dispute) = &entry.dispute else { return false };
        dispute.stayed_at.is_none_or(|stayed_at| entry.last_flush > Some(stayed_at))
    }

    /// Whether a member becomes disputed by `next`. The writer gives a silent or removed copy up only after that view is stored.
    fn is_disputed_by(&self, next: &View, member: MemberIndex) -> bool {
        let staying: MemberSet = next.in_sync().collect();
        let leaves_uncompared = self.is_uncompared() && self.remaining().contains(member);
        !staying.contains(member) && (leaves_uncompared || self.all_lag_behind(staying, member))
    }

    /// Records in a view which copies are disputed. A removed member stays so, because its copy may still be on its node.
    pub(super) fn note_disputed(&self, next: &mut View) {
        let compared = next.in_sync().collect::<MemberSet>().without(self.unreached.members);
        let is_disputed = |member| self.is_disputed(member) || self.is_disputed_by(next, member);
        let members: MemberSet = self.present().filter(|&member| is_disputed(member)).collect();
        let mut disputed = next.history.evidence.disputed().to_vec();
        disputed.retain(|node| self.view.member_on(node).is_none());
        for member in members.without(compared).iter() {
            disputed.push(self.view.members[usize::from(member.0)].node.clone());
            let has_other_copy = self.member(member).dispute.as_ref().is_some_and(|dispute| dispute.has_other_copy);
            if has_other_copy || next.is_retired(member) {
                next.history.evidence.leave_unsettled(next.number);
            }
        }
        next.history.evidence.set_disputed(disputed);
    }

    /// Whether a member has connected with a disputed copy that the view does not name. The copy must accept no view yet,
    /// because the next writer could tell the dispute only by the copy's age.
    pub(super) fn awaits_record_of_dispute(&self, member: MemberIndex) -> bool {
        let node = &self.view.members[usize::from(member.0)].node;
        matches!(self.member(member).state(), JoinState::Greeted)
            && self.view.is_out_of_sync(member)
            && self.is_disputed(member)
            && !self.view.history.evidence.disputed().contains(node)
    }

    /// Notes a write that a member out of sync does not get from the guest.
    pub(super) fn note_write_since_dispute(
        &mut self,
        member: MemberIndex,
        operation: GuestOperation,
        range: Range<u64>,
    ) {
        // A fill replaces nothing that the guest has written.
        let is_of_guest = matches!(operation, GuestOperation::Write { .. } | GuestOperation::Zero { .. });
        if let Some(dispute) = &mut self.member_mut(member).dispute
            && is_of_guest
            && dispute.rewritten.count() < REWRITTEN_MAX
        {
            dispute.rewritten.add(range.start, range.end);
        }
    }

    /// The regions in which a member with these rows may have flushed writes that the copies in sync lack.
    pub(super) fn disputed_regions(&mut self, member: MemberIndex, rows: &[Row]) -> BTreeSet<RegionIndex> {
        if !self.is_disputed(member) {
            self.member_mut(member).dispute = None;
            return BTreeSet::new();
        }
        // The others may lack the last checkpoint, which has cleared the intents of the regions with the latest stamp.
        let latest = rows.iter().filter(|row| !row.intent).map(|row| row.written).max();
        let is_recent = |row: &Row| row.intent || Some(row.written) == latest && *row != Row::default();
        (0u32..).zip(rows).filter(|(_, row)| is_recent(row)).map(|(index, _)| RegionIndex(index)).collect()
    }

    /// Whether a member that gets `range` in its resync has to save the blocks that differ there.
    pub(super) fn is_in_dispute(&self, member: MemberIndex, range: &Range<u64>) -> bool {
        let entry = self.member(member);
        let (Some(dispute), Some(overwrites)) = (&entry.dispute, entry.overwrites()) else { return false };
        let mut regions = self.regions.touched(range.start, range.end - range.start);
        entry.knows_sums
            && regions.any(|region| overwrites.disputed.contains(&region))
            && !dispute.rewritten.covers(range.start, range.end)
    }
}

/// How many rewritten ranges are noted. Further ones are saved like blocks in dispute.
const REWRITTEN_MAX: usize = 1 << 16;

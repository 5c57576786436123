//! Gets a block that no copy in sync can read from a copy that is behind, or from an old copy.
//!
//! Such a copy may lack any write, so its block counts only if it matches the sum that a copy in sync has kept. After
//! the crash of a writer with two copies, that is the usual case: the writer's own copy is behind, and has nearly all.
//! The writer has no session with an old copy, so its caller reads the blocks there, and offers them.

use super::check::State;
use super::{Finding, Todo};
use crate::message::{Digest, Reply, Request};
use crate::writer::{Action, ChannelId, MemberSet, Payload, Purpose, Time, Writer};
use model::{Layer, MemberIndex};

/// What an old copy has in the place of a lost block.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OfferedBlock {
    pub layer: Layer,
    pub offset: u64,
    pub bytes: Vec<u8>,
    /// What a copy with these bytes would answer to [`Request::Recall`].
    pub sum: Digest,
}

impl Writer {
    /// Checks neighbouring lost blocks again, and heals those whose offered bytes are right. The offer replaces the last one.
    /// Returns false if the check cannot begin now.
    pub fn offer_blocks(&mut self, now: Time, blocks: Vec<OfferedBlock>) -> bool {
        let Some(offset) = blocks.first().map(|block| block.offset) else { return true };
        let len = blocks.iter().map(|block| block.bytes.len() as u64).sum();
        self.scrub.offered = blocks;
        let Some(member) = self.remaining().iter().next() else { return false };
        self.check_range(now, member, offset, len)
    }

    pub(super) fn offer_for(&self, finding: &Finding) -> Option<&OfferedBlock> {
        let layer = finding.layer.unwrap_or(Layer::LOWEST);
        let mut blocks = self.scrub.offered.iter();
        blocks.find(|block| {
            block.layer == layer && block.offset == finding.offset && block.bytes.len() as u64 == finding.len
        })
    }

    /// The copies that are not in sync, and can be asked for a block.
    pub(in crate::writer) fn witnesses(&self) -> MemberSet {
        let can_answer = |member: &MemberIndex| {
            let entry = self.member(*member);
            entry.knows_sums && entry.is_up() && entry.is_returning() && entry.accepted == self.view.number
        };
        self.everyone().filter(can_answer).collect::<MemberSet>().without(self.in_sync())
    }

    /// Whether a copy is likely to become a witness in a moment. A new writer serves before it has reached the copies that
    /// are behind.
    pub(in crate::writer) fn expects_witness(&self) -> bool {
        let is_new = self.serving_since.is_some_and(|since| self.now.since_us(since) < self.settings.peer_timeout_us);
        let has_copy_behind = self.present().any(|member| !self.in_sync().contains(member));
        self.awaits_witness() || (is_new && has_copy_behind && self.witnesses().is_empty())
    }

    /// Whether a copy in its resync becomes a witness again as soon as it has accepted the view in force.
    pub(super) fn awaits_witness(&self) -> bool {
        let mut entries = self.everyone().map(|member| self.member(member));
        entries.any(|entry| entry.is_up() && entry.stage().is_some() && entry.accepted < self.view.number)
    }

    /// Puts a check off while a witness is [expected](Self::expects_witness).
    pub(super) fn await_witness(&mut self, number: u64, todo: Todo) {
        self.scrub.checks.remove(&number);
        self.ranges.release(todo.offset);
        self.scrub.awaiting_witness.push(todo);
    }

    /// Queues the checks that were put off, once the witness is there or has had its time.
    pub(super) fn resume_recalls(&mut self) {
        if !self.scrub.awaiting_witness.is_empty() && !self.expects_witness() {
            self.scrub.todo.append(&mut self.scrub.awaiting_witness);
        }
    }

    /// Asks the witnesses, and the copies that cannot read a block, what the block is meant to contain.
    pub(super) fn begin_recall(&mut self, number: u64, finding: Finding) {
        // A piece of a resync may be about to give a witness older bytes.
        if self.is_held() || self.resync.has_piece_in(finding.offset, finding.len) {
            return self.repeat_check(number, 0);
        }
        let damaged = finding.unreadable.and(self.remaining());
        let damaged: MemberSet = damaged.iter().filter(|&member| self.member(member).knows_sums).collect();
        let pending = damaged.or(self.witnesses());
        let Some(check) = self.scrub.checks.get_mut(&number) else { return };
        check.answers.clear();
        check.todo.is_recalled = true;
        check.state = State::Recalling { asked: pending, pending, finding };
        let request = Request::Recall { offset: finding.offset, len: finding.len as u32, layer: finding.layer };
        for member in pending.iter() {
            self.issue(member, ChannelId::CONTROL, Purpose::HealRecall(number), request.clone(), Payload::None);
        }
        if pending.is_empty() {
            self.end_recall(number, pending, finding);
        }
    }

    pub(in crate::writer) fn recalled(&mut self, number: u64, member: MemberIndex, reply: Reply) {
        let sum = if let Reply::DigestOf(sum) = reply { Some(sum) } else { None };
        if let Some(check) = self.scrub.checks.get_mut(&number) {
            check.answers.push((member, sum));
        }
        self.check_lost(number, member);
    }

    /// Repairs the block from a witness or an offer whose sum all answering copies in sync confirm, or else checks it once more.
    pub(super) fn end_recall(&mut self, number: u64, asked: MemberSet, finding: Finding) {
        let witnesses = self.witnesses();
        let in_sync = self.remaining();
        let is_held = self.is_held();
        let offer = self.offer_for(&finding).cloned();
        let Some(check) = self.scrub.checks.get_mut(&number) else { return };
        let answers = std::mem::take(&mut check.answers);
        let answered: MemberSet = answers.iter().map(|(member, _)| *member).collect();
        // A copy that has left, or has yet to accept a new view, may still have the block.
        if is_held || answered.and(in_sync.or(witnesses)) != asked {
            check.todo.is_recalled = false;
            return self.repeat_check(number, 0);
        }
        let sums: Vec<_> = answers.into_iter().filter_map(|(member, sum)| Some((member, sum?))).collect();
        let kept: Vec<_> = sums.iter().filter(|(member, _)| in_sync.contains(*member)).map(|(_, sum)| sum).collect();
        let is_confirmed = |sum| !kept.is_empty() && kept.iter().all(|kept| *kept == sum);
        match sums.iter().find(|(member, sum)| witnesses.contains(*member) && is_confirmed(sum)) {
            Some(&(source, _)) => {
                let finding = Finding { right: MemberSet::only(source), ..finding };
                self.read_right_bytes(number, source, finding.unreadable, finding);
            }
            None if let Some(block) = offer.as_ref().filter(|block| is_confirmed(&block.sum)) => {
                self.scrub.forget_hopeless();
                self.replace_lost_block(
                    number,
                    finding,
                    Action::MakeBlock { copy: number, bytes: block.bytes.clone() },
                );
            }
            None => {
                check.todo.is_recall_over = true;
                check.todo.asked_in_vain = asked.and(witnesses);
                self.repeat_check(number, 0);
            }
        }
    }
}

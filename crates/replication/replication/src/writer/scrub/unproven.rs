//! Settles the blocks that a power cut has left **unproven**.
//!
//! Such a block does not match its checksum, because it is either damaged or newer than the checksum. Its copy refuses to read
//! it, so it neither overwrites nor outvotes a **verified** block. A check that meets one takes the first of these steps:
//!
//! 1. The block is proved if a verified block is equal, or if no block is verified and another copy has the same.
//! 2. A verified block of a copy in sync replaces it, like a block that cannot be read. The copy saves it first.
//! 3. So does the verified block of a copy that has left after the power cut, and so has every flushed write from before it.
//!    The check waits a while for such a copy to return.
//! 4. Nothing decides: the block is **accepted**. The view records that, and a copy that returns later saves its own block
//!    before its resync overwrites it.

use super::check::{State, TRIES_MAX};
use super::majority::weigh;
use super::{CheckReason, Finding, Outcome, Repair, Todo};
use crate::message::{Digest, Reply, Request};
use crate::writer::{ChannelId, Loss, MemberSet, Payload, Purpose, Time, Writer};
use model::{Checkpoint, Incarnation, MemberIndex};

/// A copy's answer for a range with unproven blocks.
#[derive(Clone, Copy, Debug)]
pub(super) struct UnprovenAnswer {
    pub(super) member: MemberIndex,
    pub(super) digest: Digest,
    pub(super) is_recent: bool,
}

/// How far the unproven blocks of a range are.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Settling {
    /// Whether the copies that are behind are asked, too.
    pub(super) consults: bool,
    is_saved: bool,
    /// Whether a copy that is behind has replaced the block. That is no sign of a bad drive.
    pub(super) is_overruled: bool,
    /// How many times copies were asked to prove the range.
    proofs: u8,
}

/// The circumstances in which a member has left the in-sync set.
#[derive(Debug)]
pub struct Absence {
    since: Time,
    loss: Loss,
    /// The incarnations of the copies that stayed. The member has every flushed write from before these began.
    beside: Vec<Incarnation>,
    /// The last checkpoint of those copies.
    checkpoint: Checkpoint,
}

/// The answers of one check, sorted by what they are worth.
pub(super) struct Evidence {
    /// The copies that are behind, and could have answered but were not asked.
    pub(super) unasked: MemberSet,
    /// The answers of the copies in sync. `None` stands for a copy that cannot read the range, or has unproven blocks.
    pub(super) in_sync: Vec<(MemberIndex, Option<Digest>)>,
    pub(super) unproven: Vec<UnprovenAnswer>,
    /// The verified and the unproven answers of copies that are behind.
    pub(super) behind: Vec<(MemberIndex, Digest)>,
    pub(super) behind_unproven: Vec<Digest>,
}

impl Evidence {
    fn verified(&self) -> impl Iterator<Item = Digest> {
        self.in_sync.iter().filter_map(|(_, digest)| *digest)
    }

    fn has_verified(&self) -> bool {
        self.verified().next().is_some()
    }

    fn unproven_where(&self, is_meant: impl Fn(&UnprovenAnswer) -> bool) -> MemberSet {
        self.unproven.iter().filter(|answer| is_meant(answer)).map(|answer| answer.member).collect()
    }

    /// The copies whose unproven blocks another copy confirms. `is_one_block` is false if the range may have verified
    /// blocks and unproven ones on the same copy.
    fn confirmed(&self, is_one_block: bool) -> MemberSet {
        if self.has_verified() {
            return self.unproven_where(|answer| self.verified().any(|digest| digest == answer.digest));
        }
        let behind = self.behind.iter().map(|(_, digest)| digest).chain(&self.behind_unproven);
        for answer in &self.unproven {
            let equal = self.unproven_where(|other| other.digest == answer.digest);
            let has_second = equal.len() > 1 || behind.clone().any(|digest| *digest == answer.digest);
            if has_second && (is_one_block || equal.len() == self.in_sync.len()) {
                return equal;
            }
        }
        MemberSet::EMPTY
    }
}

impl Writer {
    /// Notes that a member is about to leave the in-sync set.
    pub(in crate::writer) fn note_absence(&mut self, member: MemberIndex, loss: Loss) {
        let staying = self.remaining().without(MemberSet::only(member));
        let beside = staying.iter().filter_map(|other| self.member(other).incarnation).collect();
        let checkpoint = staying.iter().map(|other| self.member(other).checkpoint).max().unwrap_or_default();
        let absence = Absence { since: self.now, loss, beside, checkpoint };
        self.member_mut(member).absence = self.in_sync().contains(member).then_some(absence);
    }

    /// Takes the next step for a range with unproven blocks. Returns false if they are to be treated as unreadable.
    pub(super) fn settle(&mut self, number: u64, todo: Todo, evidence: &Evidence) -> bool {
        if todo.settling.proofs >= PROOFS_MAX || todo.tries >= TRIES_MAX {
            return false;
        }
        let is_one_block = todo.len <= u64::from(self.settings.scrub_block_bytes);
        let repair = self.repair_for(todo.reason);
        let trusted = evidence.unproven_where(|answer| repair == Some(Repair::Trust(answer.member)));
        let proved = evidence.confirmed(is_one_block).or(trusted);
        if !proved.is_empty() {
            self.prove(number, proved);
            return true;
        }
        if !evidence.has_verified() && self.postpone_settling(number, todo, evidence) {
            return true;
        }
        if !is_one_block {
            self.split(number);
            return true;
        }
        if evidence.has_verified() {
            let may_repair = !matches!(repair, None | Some(Repair::None));
            return may_repair && self.save_first(number, todo, evidence.unproven_where(|_| true));
        }
        match self.overruling_witness(evidence) {
            Some(witness) => self.overrule(number, todo, evidence, witness),
            None => self.accept(number, todo, evidence),
        }
        true
    }

    /// Judges a range that differs after a crash, before it is reconciled. Saves the verified blocks that may give way.
    pub(super) fn judge_before_reconcile(&mut self, number: u64, todo: Todo, evidence: &Evidence) {
        let verdict = weigh(&evidence.in_sync, None, MemberSet::EMPTY);
        let is_disputed = self.reconcile.saves_differences && verdict.right != verdict.readable;
        if is_disputed && todo.len > u64::from(self.settings.scrub_block_bytes) {
            return self.split(number);
        }
        // A majority decides nothing for certain, because its copies may have been rolled back together.
        let at_risk = verdict.readable.without(verdict.right);
        if !is_disputed || !self.save_first(number, todo, at_risk) {
            self.end_check(number);
        }
    }

    /// Puts off a range of which no copy in sync has a verified block, if a copy that is behind may decide.
    fn postpone_settling(&mut self, number: u64, todo: Todo, evidence: &Evidence) -> bool {
        let has_others = self.present().any(|member| !self.in_sync().contains(member));
        if has_others && matches!(todo.reason, CheckReason::Pass(_)) {
            // No reader waits for the range, so there is more time.
            self.scrub.deferred.add(todo.offset, todo.offset + todo.len);
            self.end_check(number);
            return true;
        }
        if !evidence.unasked.is_empty() {
            self.change_settling(number, |settling| settling.consults = true);
            self.repeat_check(number, 0);
            return true;
        }
        if self.overruling_witness(evidence).is_some() || !self.awaits_absent_copy(READ_PATIENCE_TIMEOUTS) {
            return false;
        }
        self.scrub.checks.remove(&number);
        self.ranges.release(todo.offset);
        self.scrub.waiting.push(Todo { settling: Settling { consults: false, ..todo.settling }, ..todo });
        true
    }

    /// Queues the ranges that have waited for an absent copy, once that is back or has had its time.
    pub(super) fn resume_settling(&mut self) {
        if !self.scrub.waiting.is_empty() && !self.awaits_absent_copy(READ_PATIENCE_TIMEOUTS) {
            self.scrub.todo.append(&mut self.scrub.waiting);
        }
        let is_idle = self.scrub.todo.is_empty() && self.scrub.checks.is_empty() && self.scrub.waiting.is_empty();
        if is_idle
            && let Some((offset, len)) = self.scrub.deferred.first(self.piece_bytes())
            && !self.awaits_absent_copy(SCRUB_PATIENCE_TIMEOUTS)
        {
            self.scrub.deferred.take_first(len);
            self.scrub.todo.push(Todo::new(offset, len, CheckReason::Deferred));
        }
    }

    /// Whether a copy that could overrule unproven blocks has been out of reach for less than this many peer timeouts.
    fn awaits_absent_copy(&self, timeouts: u64) -> bool {
        let is_recent = |absence: &Absence| self.now.since_us(absence.since) < timeouts * self.settings.peer_timeout_us;
        let away = self.present().filter(|&member| !self.in_sync().or(self.witnesses()).contains(member));
        let mut absences = away.filter_map(|member| self.member(member).absence.as_ref());
        absences.any(|absence| absence.loss == Loss::Unreachable && is_recent(absence) && self.has_stayed(absence))
    }

    /// Whether the copies in sync are those that stayed, and have not restarted since.
    fn has_stayed(&self, absence: &Absence) -> bool {
        let mut incarnations = self.remaining().iter().map(|member| self.member(member).incarnation);
        incarnations.all(|incarnation| incarnation.is_some_and(|incarnation| absence.beside.contains(&incarnation)))
    }

    /// A copy that is behind, has a verified block, and lacks no flushed write that the unproven blocks may have.
    fn overruling_witness(&self, evidence: &Evidence) -> Option<MemberIndex> {
        // A copy that cannot read the block may have a later write of it.
        let are_all_old = evidence.unproven_where(|answer| !answer.is_recent).len() == evidence.in_sync.len();
        let lacks_nothing = |&member: &MemberIndex| {
            let entry = self.member(member);
            let is_whole =
                |absence: &Absence| !entry.checkpoint.is_far_behind(absence.checkpoint) && self.has_stayed(absence);
            entry.absence.as_ref().is_some_and(is_whole) && !self.is_reverted(member)
        };
        evidence.behind.iter().map(|(member, _)| *member).find(|member| are_all_old && lacks_nothing(member))
    }

    /// Replaces an unproven block by that of a copy which is behind.
    fn overrule(&mut self, number: u64, todo: Todo, evidence: &Evidence, witness: MemberIndex) {
        let unproven = evidence.unproven_where(|_| true);
        if self.save_first(number, todo, unproven) {
            return;
        }
        self.change_settling(number, |settling| settling.is_overruled = true);
        // A piece of a resync may be about to change the witness.
        if self.is_held() || self.resync.has_piece_in(todo.offset, todo.len) {
            return self.repeat_check(number, 0);
        }
        let finding = Finding {
            pass: None,
            offset: todo.offset,
            len: todo.len,
            layer: self.layer_of(&todo),
            right: MemberSet::only(witness),
            differing: MemberSet::EMPTY,
            unreadable: unproven,
            outcome: Outcome::Reported,
        };
        self.read_right_bytes(number, witness, unproven, finding);
    }

    /// Takes the unproven block of one copy as it is. The others then differ from a verified block.
    fn accept(&mut self, number: u64, todo: Todo, evidence: &Evidence) {
        let unproven = evidence.unproven_where(|_| true);
        let chosen = self.reconcile.source().filter(|&source| unproven.contains(source)).or(unproven.iter().next());
        if !self.is_held() {
            self.note_accepted(todo.offset..todo.offset + todo.len);
        }
        self.prove(number, chosen.into_iter().collect());
    }

    /// Has copies give the unproven blocks of a check new checksums, and then repeats the check.
    pub(super) fn prove(&mut self, number: u64, members: MemberSet) {
        if self.is_held() {
            return self.repeat_check(number, 0);
        }
        let Some(check) = self.scrub.checks.get_mut(&number) else { return };
        check.todo.settling.proofs += 1;
        let Todo { offset, len, .. } = check.todo;
        let todo = check.todo;
        self.ask_to_settle(number, members, Request::Prove { offset, len: len as u32, layer: self.layer_of(&todo) });
    }

    /// Has copies save the block of a check, and then repeats the check. Returns false if there is nothing to wait for.
    fn save_first(&mut self, number: u64, todo: Todo, members: MemberSet) -> bool {
        let members: MemberSet = members.iter().filter(|&member| self.member(member).knows_sums).collect();
        if todo.settling.is_saved || members.is_empty() {
            return false;
        }
        if self.is_held() {
            self.repeat_check(number, 0);
            return true;
        }
        if !self.may_save(todo.len) {
            return false;
        }
        self.change_settling(number, |settling| settling.is_saved = true);
        let request = Request::Save { offset: todo.offset, len: todo.len as u32, layer: self.layer_of(&todo) };
        self.ask_to_settle(number, members, request);
        true
    }

    fn ask_to_settle(&mut self, number: u64, members: MemberSet, request: Request) {
        if let Some(check) = self.scrub.checks.get_mut(&number) {
            check.state = State::Settling(members);
        }
        for member in members.iter() {
            self.issue(member, ChannelId::CONTROL, Purpose::HealSettle(number), request.clone(), Payload::None);
        }
    }

    /// Handles the answer to a proof or a saving. After a failure the repeated check shows what is left.
    pub(in crate::writer) fn settled(&mut self, number: u64, member: MemberIndex, reply: Reply) {
        self.check_lost(number, member);
        if !matches!(reply, Reply::Done | Reply::Failed(_)) {
            self.protocol_error(member);
        }
    }

    fn change_settling(&mut self, number: u64, change: impl FnOnce(&mut Settling)) {
        if let Some(check) = self.scrub.checks.get_mut(&number) {
            change(&mut check.todo.settling);
        }
    }
}

/// How many proofs may leave a range unproven before it counts as unreadable. Each member may need one of its own.
const PROOFS_MAX: u8 = 12;
/// How long a read of an unproven block waits for a copy that has not come back from a power cut, in peer timeouts.
const READ_PATIENCE_TIMEOUTS: u64 = 7;
/// The same for the blocks that only a scrub has met.
const SCRUB_PATIENCE_TIMEOUTS: u64 = 300;

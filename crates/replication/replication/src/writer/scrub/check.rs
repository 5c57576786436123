//! The check of one range: the copies' digests, what they mean, and repairing.

use super::majority::weigh;
use super::unproven::{Evidence, UnprovenAnswer};
use super::{CheckReason, Finding, HOPELESS_MAX, Hopeless, Outcome, Repair, Todo};
use crate::message::{Digest, Reply, Request, UNPROVEN};
use crate::writer::{Action, ChannelId, MemberSet, Payload, Purpose, Writer};
use model::{Layer, LostRange, MemberIndex};

#[derive(Debug)]
pub(super) struct Check {
    pub(super) todo: Todo,
    pub(super) state: State,
    /// The digests so far. `None` stands for a copy that could not read the range.
    pub(super) answers: Vec<(MemberIndex, Option<Digest>)>,
    /// The answers of those among them that have unproven blocks in the range.
    unproven: Vec<UnprovenAnswer>,
    /// Whether the check was given up and its range released. Its answers are then ignored.
    pub(super) is_void: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum State {
    /// These members have yet to answer.
    Comparing(MemberSet),
    /// These members have yet to prove their unproven blocks, or to save them: see `unproven`.
    Settling(MemberSet),
    /// The members in `pending` have yet to tell what the block is meant to contain: see `recall`.
    Recalling { asked: MemberSet, pending: MemberSet, finding: Finding },
    /// The members in `pending` have yet to save the bytes that they are to lose.
    Saving { pending: MemberSet, wrong: MemberSet, finding: Finding },
    /// The right bytes are being read for the wrong copies.
    Reading { source: MemberIndex, wrong: MemberSet, finding: Finding },
    /// These members have yet to write them.
    Writing(MemberSet, Finding),
}

impl Check {
    /// Whether the right bytes are being read or written.
    pub(super) fn is_repairing(&self) -> bool {
        !matches!(self.state, State::Comparing(_))
    }
}

impl Writer {
    /// Asks all copies in sync for a digest; returns false if the range has to wait for the guest or a region to be
    /// reconciled.
    pub(super) fn begin_check(&mut self, todo: Todo) -> bool {
        debug_assert!(self.scrub.checks.len() < self.settings.checks_max());
        let layer = self.view.layers().rfind(|&layer| layer <= todo.layer).unwrap_or(Layer::LOWEST);
        let todo = Todo { layer, ..todo };
        let Todo { offset, len, .. } = todo;
        let is_unreconciled = todo.reason != CheckReason::Reconcile && self.waits_for_reconcile(offset, len);
        if is_unreconciled || self.room.is_torn(offset, offset + len) {
            return false;
        }
        self.unwant_check();
        if self.ranges.is_held(offset, len) {
            self.ranges.want(offset, len);
            self.scrub.wanted = Some((offset, len));
            return false;
        }
        let asked = if todo.settling.consults { self.in_sync().or(self.witnesses()) } else { self.in_sync() };
        self.ranges.hold(offset, len);
        let number = self.next_piece_number();
        let check =
            Check { todo, state: State::Comparing(asked), answers: Vec::new(), unproven: Vec::new(), is_void: false };
        self.scrub.checks.insert(number, check);
        let hash = self.common_hash(asked);
        for member in asked.iter() {
            let request = Request::Digest { offset, len: len as u32, layer: self.layer_of(&todo), hash };
            self.issue(member, ChannelId::CONTROL, Purpose::Digest(number), request, Payload::None);
        }
        true
    }

    /// The layer to name in the requests of a check. A change of the view waits for checks, so the layer stays.
    pub(super) fn layer_of(&self, todo: &Todo) -> Option<Layer> {
        if self.view.has_layers() { Some(todo.layer) } else { None }
    }

    pub(in crate::writer) fn digested(&mut self, number: u64, member: MemberIndex, reply: Reply) {
        let answer = match reply {
            Reply::DigestOf(digest) => Some(digest),
            Reply::Failed(_) | Reply::Unproven { .. } => None,
            _ => {
                self.check_lost(number, member);
                return self.protocol_error(member);
            }
        };
        if let Some(check) = self.scrub.checks.get_mut(&number)
            && let State::Comparing(pending) = &mut check.state
            && pending.remove(member)
        {
            check.answers.push((member, answer));
            if let Reply::Unproven { digest, is_recent } = reply {
                check.unproven.push(UnprovenAnswer { member, digest, is_recent });
            }
            self.judge(number);
        }
    }

    /// Notes that a member has nothing more to do for a check: it is gone, or has written what was wrong.
    pub(in crate::writer) fn check_lost(&mut self, number: u64, member: MemberIndex) {
        let Some(check) = self.scrub.checks.get_mut(&number) else { return };
        match &mut check.state {
            State::Comparing(pending) => {
                pending.remove(member);
                check.answers.retain(|(other, _)| *other != member);
                check.unproven.retain(|answer| answer.member != member);
                self.judge(number);
            }
            State::Settling(pending) => {
                pending.remove(member);
                if pending.is_empty() {
                    self.repeat_check(number, 0);
                }
            }
            State::Recalling { asked, pending, finding } => {
                pending.remove(member);
                if pending.is_empty() {
                    let finding = *finding;
                    let asked = *asked;
                    self.end_recall(number, asked, finding);
                }
            }
            State::Saving { pending, wrong, finding } => {
                pending.remove(member);
                if pending.is_empty() {
                    let wrong = *wrong;
                    let finding = *finding;
                    self.begin_repairing(number, wrong, finding);
                }
            }
            State::Reading { source, .. } if *source == member => {
                self.actions.push(Action::CopyEnded { copy: number });
                self.repeat_check(number, 0);
            }
            State::Reading { .. } => {}
            State::Writing(pending, _) => {
                pending.remove(member);
                self.end_healing_if_written(number);
            }
        }
    }

    /// Gives up the checks that wait for a member whose session has ended, and queues their ranges again. The member's
    /// answers may take long, and the guest must not wait for them.
    pub(in crate::writer) fn void_checks(&mut self, member: MemberIndex) {
        let todo = self
            .void_checks_where(|check| matches!(check.state, State::Comparing(pending) if pending.contains(member)));
        self.scrub.todo.extend(todo);
    }

    /// Gives up checks that wait for digests, and returns their ranges.
    pub(super) fn void_checks_where(&mut self, which: impl Fn(&Check) -> bool) -> Vec<Todo> {
        let mut voided = Vec::new();
        for check in self.scrub.checks.values_mut() {
            if matches!(check.state, State::Comparing(_)) && !check.is_void && which(check) {
                check.is_void = true;
                self.ranges.release(check.todo.offset);
                voided.push(check.todo);
            }
        }
        voided
    }

    /// Decides what is wrong once all copies have answered, and begins a repair if the plan allows one.
    fn judge(&mut self, number: u64) {
        let Some(check) = self.scrub.checks.get(&number) else { return };
        if check.state != State::Comparing(MemberSet::EMPTY) {
            return;
        }
        let evidence = self.evidence_of(check);
        let Check { todo, is_void, .. } = *check;
        if is_void {
            self.scrub.checks.remove(&number);
            return;
        }
        if !evidence.unproven.is_empty() && self.settle(number, todo, &evidence) {
            return;
        }
        if todo.reason == CheckReason::Reconcile {
            return self.judge_before_reconcile(number, todo, &evidence);
        }
        let repair = self.repair_for(todo.reason);
        let trusted = if let Some(Repair::Trust(member)) = repair { Some(member) } else { None };
        let verdict = weigh(&evidence.in_sync, trusted, self.abstaining());
        if verdict.readable.or(verdict.unreadable).is_empty() {
            return self.repeat_check(number, 0);
        }
        if verdict.is_equal() {
            return self.found_equal(number, &todo, verdict.readable);
        }
        if todo.len > u64::from(self.settings.scrub_block_bytes) {
            return self.split(number);
        }
        if !verdict.unreadable.is_empty() && !todo.is_alone {
            // The kernel may ask a disk for neighbouring blocks together, and fail all of them when one is bad.
            return self.repeat_alone(number);
        }
        let finding = todo.repairing.unwrap_or(Finding {
            pass: if let CheckReason::Pass(pass) = todo.reason { Some(pass) } else { None },
            offset: todo.offset,
            len: todo.len,
            layer: None,
            right: verdict.right,
            differing: verdict.readable.without(verdict.right),
            unreadable: verdict.unreadable,
            outcome: Outcome::Reported,
        });
        // The layer may have been merged since an earlier try.
        let finding = Finding { layer: self.layer_of(&todo), ..finding };
        let is_unreadable = matches!(todo.reason, CheckReason::Unreadable(_)) || repair == Some(Repair::Unreadable);
        let may_repair = !matches!(repair, None | Some(Repair::None));
        if may_repair && !self.ask_to_maintain() {
            self.repeat_check(number, 0);
            return self.consider_change();
        }
        let may_recall = may_repair && todo.asked_in_vain.is_empty() && todo.tries < TRIES_MAX;
        if verdict.readable.is_empty() && may_recall && self.awaits_witness() {
            return self.repeat_check(number, 0);
        }
        let has_reader = matches!(todo.reason, CheckReason::Unreadable(_));
        if verdict.readable.is_empty() && may_recall && has_reader && self.expects_witness() {
            return self.await_witness(number, todo);
        }
        if verdict.readable.is_empty() && may_recall && !self.witnesses().is_empty() {
            return self.begin_recall(number, finding);
        }
        if verdict.readable.is_empty() && may_recall && !todo.is_recall_over && self.offer_for(&finding).is_some() {
            return self.begin_recall(number, finding);
        }
        // After a try, some copy has had the block.
        if verdict.readable.is_empty() && evidence.unproven.is_empty() && todo.tries == 0 {
            self.give_up_for(todo.asked_in_vain, todo.layer, todo.offset..todo.offset + todo.len);
        }
        if verdict.readable.is_empty() && todo.tries == 0 && self.is_given_up_in(&todo) {
            return self.write_zeros(number, Finding { outcome: Outcome::Zeroed, ..finding });
        }
        if is_unreadable && verdict.unreadable.is_empty() && todo.repairing.is_some() {
            // Copies that differ there are for the next pass to find.
            self.found(Finding { differing: MemberSet::EMPTY, outcome: Outcome::Repaired, ..finding });
            if matches!(todo.reason, CheckReason::Pass(_)) {
                return self.end_and_repeat(number, 0, None);
            }
            return self.end_check(number);
        }
        let differing = if is_unreadable { MemberSet::EMPTY } else { verdict.readable.without(verdict.right) };
        let wrong = verdict.unreadable.or(differing);
        let is_wanted = may_repair && !wrong.is_empty();
        if is_wanted && !verdict.right.is_empty() && todo.tries < TRIES_MAX {
            // A copy that cannot read a block has given no wrong bytes to any reader.
            if !differing.is_empty() && self.is_in_snapshot(todo.layer) {
                self.note_correction();
                if !self.may_correct() {
                    self.repeat_check(number, 0);
                    return self.consider_change();
                }
            }
            return self.begin_saving(number, differing, wrong, Finding { right: verdict.right, ..finding });
        }
        let outcome = match () {
            () if todo.tries > 0 => Outcome::Failed,
            () if is_wanted => Outcome::Undecided,
            () => Outcome::Reported,
        };
        if matches!(todo.reason, CheckReason::Unreadable(_)) && is_wanted {
            let Todo { offset, len, .. } = todo;
            let members = verdict.unreadable;
            let checked_at = self.now;
            self.scrub.hopeless.push_back(Hopeless { members, offset, len, checked_at });
            if self.scrub.hopeless.len() > HOPELESS_MAX {
                self.scrub.hopeless.pop_front();
            }
        }
        self.found(Finding { outcome, ..finding });
        self.note_compared(&todo, verdict.readable);
        self.end_check(number);
    }

    /// Sorts the answers of a check. Members that were lost since they answered can neither be read nor repaired.
    fn evidence_of(&self, check: &Check) -> Evidence {
        let remaining = self.remaining();
        let witnesses = self.witnesses();
        let answers = check.answers.iter().copied();
        let unproven = check.unproven.iter().copied();
        let behind = answers.clone().filter(|(member, _)| witnesses.contains(*member));
        let behind_unproven = unproven.clone().filter(|answer| witnesses.contains(answer.member));
        Evidence {
            unasked: witnesses.without(answers.clone().map(|(member, _)| member).collect()),
            in_sync: answers.filter(|(member, _)| remaining.contains(*member)).collect(),
            unproven: unproven.filter(|answer| remaining.contains(answer.member)).collect(),
            behind: behind.filter_map(|(member, digest)| Some((member, digest?))).collect(),
            behind_unproven: behind_unproven.map(|answer| answer.digest).collect(),
        }
    }

    /// The new members whose copies have not been compared with the others yet.
    pub(in crate::writer) fn abstaining(&self) -> MemberSet {
        self.view.awaited_comparisons().filter_map(|pair| self.view.member_on(&pair.new)).collect()
    }

    /// Whether the operator has accepted the loss of a block.
    fn is_given_up_in(&self, todo: &Todo) -> bool {
        let Some(pass) = &self.scrub.pass else { return false };
        let block = LostRange { layer: todo.layer, offset: todo.offset, len: todo.len };
        todo.reason == CheckReason::Pass(pass.so_far.number) && pass.given_up.contains(block)
    }

    /// What may be done about a wrong copy; `None` if the pass was cancelled.
    pub(super) fn repair_for(&self, reason: CheckReason) -> Option<Repair> {
        match (reason, &self.scrub.pass) {
            (CheckReason::Unreadable(_), _) => Some(Repair::Majority),
            (CheckReason::Deferred | CheckReason::Reconcile, _) => Some(Repair::Unreadable),
            (CheckReason::Pass(number), Some(pass)) if pass.so_far.number == number => Some(pass.plan.repair),
            (CheckReason::Pass(_), _) => None,
        }
    }

    fn found_equal(&mut self, number: u64, todo: &Todo, readable: MemberSet) {
        self.note_readable(LostRange { layer: todo.layer, offset: todo.offset, len: todo.len });
        if let Some(finding) = todo.repairing.filter(|finding| finding.outcome == Outcome::Zeroed) {
            self.scrub.hopeless.clear();
            self.found(finding);
        } else if let Some(finding) = todo.repairing {
            if finding.wrong().and(readable).is_empty() || (readable.len() < 2 && !todo.is_recalled) {
                // The repaired copies have left in the meantime, or the right ones have.
                return self.end_and_repeat(number, 0, None);
            }
            self.found(Finding { outcome: Outcome::Repaired, ..finding });
        }
        self.note_compared(todo, readable);
        self.end_check(number);
    }

    fn found(&mut self, finding: Finding) {
        if let Some(pass) = &mut self.scrub.pass
            && finding.pass == Some(pass.so_far.number)
        {
            match finding.outcome {
                Outcome::Repaired => pass.so_far.repaired_bytes += finding.len,
                Outcome::Zeroed => {}
                _ => pass.so_far.left_bytes += finding.len,
            }
        }
        self.note_finding(&finding);
        self.actions.push(Action::Found(finding));
    }

    pub(super) fn note_compared(&mut self, todo: &Todo, readable: MemberSet) {
        let is_single = self.view.present().count() == 1;
        if let Some(pass) = &mut self.scrub.pass
            && todo.reason == CheckReason::Pass(pass.so_far.number)
            && todo.counts
            && (readable.len() > 1 || is_single)
        {
            for member in readable.iter() {
                *pass.so_far.compared.entry(member).or_default() += todo.len;
            }
        }
    }

    /// Replaces a check by checks of the parts of its range.
    pub(super) fn split(&mut self, number: u64) {
        let Some(check) = self.scrub.checks.get(&number) else { return };
        let todo = check.todo;
        let part = (todo.len / PARTS).next_multiple_of(u64::from(self.settings.scrub_block_bytes));
        let parts = todo.len.div_ceil(part);
        for index in (0..parts).rev() {
            let offset = todo.offset + index * part;
            let len = part.min(todo.offset + todo.len - offset);
            self.scrub.todo.push(Todo { offset, len, climbs: false, ..todo });
        }
        if let CheckReason::Unreadable(noted) = todo.reason
            && let Some(noted) = self.scrub.unreadable.get_mut(&noted)
        {
            noted.parts += parts as usize;
        }
        self.end_check(number);
    }

    /// Has the `differing` copies save their bytes, and then repairs the `wrong` ones. Replicas of 0.7.0 save nothing.
    fn begin_saving(&mut self, number: u64, differing: MemberSet, wrong: MemberSet, finding: Finding) {
        let pending: MemberSet = differing.iter().filter(|&member| self.member(member).knows_sums).collect();
        if pending.is_empty() || self.is_held() {
            return self.begin_repairing(number, wrong, finding);
        }
        if let Some(check) = self.scrub.checks.get_mut(&number) {
            check.state = State::Saving { pending, wrong, finding };
        }
        let request = Request::Save { offset: finding.offset, len: finding.len as u32, layer: finding.layer };
        for member in pending.iter() {
            self.issue(member, ChannelId::CONTROL, Purpose::HealSave(number), request.clone(), Payload::None);
        }
    }

    /// Reports whether a member's replica knows [`Request::Save`] and [`Request::Recall`].
    pub fn set_knows_sums(&mut self, member: MemberIndex, knows_sums: bool) {
        self.member_mut(member).knows_sums = knows_sums;
    }

    pub(in crate::writer) fn heal_saved(&mut self, number: u64, member: MemberIndex, reply: Reply) {
        let Some(&Check { todo, .. }) = self.scrub.checks.get(&number) else { return };
        // An operator who names the right copy needs no way back.
        let is_trusting = matches!(self.repair_for(todo.reason), Some(Repair::Trust(_)));
        if reply != Reply::Done
            && !is_trusting
            && let Some(Check { state: State::Saving { finding, .. }, .. }) = self.scrub.checks.get_mut(&number)
        {
            finding.outcome = Outcome::Unsaved;
        }
        self.check_lost(number, member);
    }

    /// Writes zeros to a block that no copy in sync can read.
    fn write_zeros(&mut self, number: u64, finding: Finding) {
        let hides = finding.layer.is_some_and(|layer| layer != Layer::LOWEST);
        let make = Action::MakeZeros { copy: number, len: finding.len as u32, hides };
        self.replace_lost_block(number, finding, make);
    }

    /// Writes the bytes that the action `make` provides to a block that no copy in sync can read.
    pub(super) fn replace_lost_block(&mut self, number: u64, finding: Finding, make: Action) {
        let Finding { offset, len, .. } = finding;
        if self.is_held() || self.intents.is_clearing(self.regions, offset, len) {
            return self.repeat_check(number, 0);
        }
        // Members that are being synced may have got the block while it could still be read.
        let mut targets = self.remaining();
        for member in self.everyone() {
            if !targets.contains(member) && self.takes_write(member, offset, len) {
                targets.insert(member);
            }
        }
        self.actions.push(make);
        self.write_block(number, targets, finding);
    }

    fn begin_repairing(&mut self, number: u64, wrong: MemberSet, finding: Finding) {
        if finding.outcome == Outcome::Unsaved {
            self.found(finding);
            return self.end_check(number);
        }
        // The right copies may have left while the wrong ones saved their bytes.
        let finding = Finding { right: finding.right.and(self.remaining()), ..finding };
        if self.is_held() || finding.right.is_empty() {
            return self.repeat_check(number, 0);
        }
        let local = self.local.filter(|&local| finding.right.contains(local));
        if let Some(source) = local.or_else(|| finding.right.iter().next()) {
            self.read_right_bytes(number, source, wrong, finding);
        }
    }

    pub(super) fn read_right_bytes(&mut self, number: u64, source: MemberIndex, wrong: MemberSet, finding: Finding) {
        if let Some(check) = self.scrub.checks.get_mut(&number) {
            check.state = State::Reading { source, wrong, finding };
        }
        let request = Request::Read { offset: finding.offset, len: finding.len as u32, layer: finding.layer };
        self.issue(source, ChannelId::CONTROL, Purpose::HealRead(number), request, Payload::Copy(number));
    }

    pub(in crate::writer) fn heal_read(&mut self, number: u64, member: MemberIndex, reply: Reply) {
        // A change of the view does not wait for a witness.
        let is_behind = !self.in_sync().contains(member);
        let is_overtaken = is_behind && (self.is_held() || !self.witnesses().contains(member));
        let Some(check) = self.scrub.checks.get_mut(&number) else { return };
        let State::Reading { wrong, finding, .. } = check.state else { return };
        let Finding { offset, len, .. } = finding;
        if is_overtaken {
            check.todo.is_recalled = false;
            self.actions.push(Action::CopyEnded { copy: number });
            return self.repeat_check(number, 0);
        }
        if reply == Reply::Failed(UNPROVEN) && check.todo.is_recalled && is_behind {
            // The block matches the checksum that the copies in sync have kept, which proves it.
            check.todo.is_recalled = false;
            check.todo.tries += 1;
            self.actions.push(Action::CopyEnded { copy: number });
            return self.prove(number, MemberSet::only(member));
        }
        if !matches!(reply, Reply::Data | Reply::Zeros | Reply::Cleared) {
            self.actions.push(Action::CopyEnded { copy: number });
            self.repeat_check(number, 1);
            if !matches!(reply, Reply::Failed(_)) {
                self.protocol_error(member);
            }
            return;
        }
        let targets = wrong.and(self.remaining());
        // A copy may be late to clear an intent there, and would clear that of this write.
        if targets.is_empty() || self.intents.is_clearing(self.regions, offset, len) {
            self.actions.push(Action::CopyEnded { copy: number });
            return self.repeat_check(number, 0);
        }
        self.write_block(number, targets, finding);
    }

    /// Writes the bytes of a check's buffer to `targets`.
    fn write_block(&mut self, number: u64, targets: MemberSet, finding: Finding) {
        let Finding { offset, len, layer, .. } = finding;
        if let Some(check) = self.scrub.checks.get_mut(&number) {
            check.state = State::Writing(targets, finding);
        }
        self.intents.write_begins(self.regions, self.view.number, offset, len);
        // Zeros are written like other bytes, as a hole might leave the unreadable block on the disk. In a layer they
        // have to be holes.
        let request = Request::Write { offset, len: len as u32, durable: true, sparse: layer.is_some(), layer };
        for member in targets.iter() {
            self.issue(member, ChannelId::CONTROL, Purpose::HealWrite(number), request.clone(), Payload::Copy(number));
        }
    }

    pub(in crate::writer) fn heal_written(&mut self, number: u64, member: MemberIndex, reply: Reply) {
        self.check_lost(number, member);
        self.expect_done(member, reply);
    }

    /// Compares a repaired range once more, when all wrong copies have written it.
    fn end_healing_if_written(&mut self, number: u64) {
        let Some(check) = self.scrub.checks.get(&number) else { return };
        let State::Writing(MemberSet::EMPTY, finding) = check.state else { return };
        let is_reported = !check.todo.settling.is_overruled;
        self.intents.write_ended(self.regions, finding.offset, finding.len);
        self.actions.push(Action::CopyEnded { copy: number });
        self.end_and_repeat(number, 1, is_reported.then_some(finding));
    }

    /// Ends a check that has found out nothing new, and queues its range again. `tries` is added to the count of
    /// repairs.
    pub(super) fn repeat_check(&mut self, number: u64, tries: u8) {
        let repairing = self.scrub.checks.get(&number).and_then(|check| check.todo.repairing);
        self.end_and_repeat(number, tries, repairing);
    }

    fn repeat_alone(&mut self, number: u64) {
        if let Some(check) = self.scrub.checks.get_mut(&number) {
            check.todo.is_alone = true;
            self.repeat_check(number, 0);
        }
    }

    fn end_and_repeat(&mut self, number: u64, tries: u8, repairing: Option<Finding>) {
        let Some(check) = self.scrub.checks.remove(&number) else { return };
        self.ranges.release(check.todo.offset);
        if self.repair_for(check.todo.reason).is_some() || repairing.is_some() {
            self.scrub.todo.push(Todo { tries: check.todo.tries + tries, repairing, ..check.todo });
        }
    }

    pub(super) fn end_check(&mut self, number: u64) {
        if let Some(check) = self.scrub.checks.remove(&number) {
            self.ranges.release(check.todo.offset);
            self.end_todo(check.todo);
        }
    }

    fn end_todo(&mut self, todo: Todo) {
        let above = self.view.layers().find(|&layer| layer > todo.layer);
        if let Some(layer) = above
            && todo.climbs
            && self.repair_for(todo.reason).is_some()
        {
            let next = Todo::new(todo.offset, todo.len, todo.reason);
            return self.scrub.todo.push(Todo { layer, counts: false, ..next });
        }
        let CheckReason::Unreadable(number) = todo.reason else { return };
        if let Some(noted) = self.scrub.unreadable.get_mut(&number) {
            noted.parts -= 1;
            if noted.parts == 0 {
                self.scrub.unreadable.remove(&number);
            }
        }
    }
}

/// A range in which something is wrong is split into this many parts.
const PARTS: u64 = 8;
/// How many times the writer tries to repair a block.
pub(super) const TRIES_MAX: u8 = 3;

//! Changes of the view. One that takes a copy out of sync begins only after a [probe](super::probe) of those that stay.
//!
//! 1. **Storing.** The next view is put into the store by compare-and-swap. The guest's requests go on meanwhile, but a
//!    write that a lost copy lacks is not acknowledged. If it is unknown whether a swap was stored, the very same swap
//!    is tried again until the store says, because a late one may still arrive. Only a view that silent copies
//!    leave is not tried again: one that keeps them competes with it, as they may be back by the time the store answers.
//! 2. **Draining.** Requests in flight are answered; no new ones begin.
//! 3. **Flushing**, only if the view begins a snapshot's layer, or the copy in this process leaves the in-sync set: the
//!    copies flush what they may have in caches alone.
//! 4. **Announcing.** Every copy in sync accepts the new view. Then it is in force.
//!
//! A copy that has accepted the new view refuses everything in the old one. So while a view is announced, pings carry
//! the new number, and a copy that comes back in a new incarnation has its replay when the new view is in force. Before
//! a new layer the replay cannot wait for that: the change goes back to draining, and the copies flush again after it.

use super::claim::Swapped;
use super::{
    Action, ChannelId, JoinState, Link, Loss, MemberSet, Payload, Phase, Purpose, Stage, StopReason, Time, Writer,
};
use crate::message::{Reply, Request};
use model::{Incarnation, Layer, Member, MemberIndex, MemberState, View, ViewNumber};

/// The state of changes of the view.
#[derive(Debug)]
pub struct ViewChange {
    current: Option<Change>,
    /// Since when another view than the one in force is wanted.
    wanted_since: Option<Time>,
    /// When to try the store again.
    retry_at: Time,
    /// Since when the guest's requests are held, once the next view is stored.
    held_since: Time,
}

#[derive(Debug)]
struct Change {
    next: View,
    step: Step,
    /// Whether an earlier try with an unknown outcome may still be stored.
    is_doubtful: bool,
    /// The silent copies that leave the in-sync set if this change stores its first view. They are lost only then.
    leaving: MemberSet,
    /// The other view of the same number, if copies are `leaving`.
    rival: Option<Rival>,
}

/// A view that competes with the next view of a change. At most one of the two is ever stored.
#[derive(Debug)]
enum Rival {
    /// The view that keeps the silent copies. It becomes the next view if the outcome of the first swap is unknown.
    Keeping(View),
    /// The view without the silent copies, whose swap may still arrive.
    Withdrawn(View),
}

impl Change {
    /// Goes on with the view that keeps the silent copies, if there is one.
    fn withdraw(&mut self) {
        self.rival = match self.rival.take() {
            Some(Rival::Keeping(keeping)) => Some(Rival::Withdrawn(std::mem::replace(&mut self.next, keeping))),
            other => other,
        };
    }

    fn has_withdrawn(&self, view: &View) -> bool {
        matches!(&self.rival, Some(Rival::Withdrawn(withdrawn)) if withdrawn == view)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    /// The next view is being stored. `retry_at` is set after the store did not say whether it is stored.
    Storing {
        retry_at: Option<Time>,
    },
    Draining,
    /// The members that have yet to flush.
    Flushing(MemberSet),
    /// The members that have yet to accept the view.
    Announcing(MemberSet),
}

impl ViewChange {
    pub fn new(now: Time) -> Self {
        Self { current: None, wanted_since: None, retry_at: now, held_since: now }
    }

    pub fn is_under_way(&self) -> bool {
        self.current.is_some()
    }

    /// Whether the next view is stored: from then on copies are asked for nothing new until it is in force.
    pub fn is_stored(&self) -> bool {
        self.stored().is_some()
    }

    /// The silent copies that a view which may be stored leaves out. Another writer may take over without asking them.
    pub fn leaving(&self) -> MemberSet {
        self.current.as_ref().map_or(MemberSet::EMPTY, |change| change.leaving)
    }

    /// Whether copies may have accepted the next view.
    pub fn is_announcing(&self) -> bool {
        let step = self.current.as_ref().map(|change| change.step);
        matches!(step, Some(Step::Announcing(_))) || matches!(step, Some(Step::Flushing(_))) && !self.begins_layer()
    }

    /// Whether the next view begins the layer of a new snapshot.
    pub fn begins_layer(&self) -> bool {
        self.current.as_ref().is_some_and(|Change { next, .. }| next.layers().next_back() == Some(Layer(next.number.0)))
    }

    /// Returns from flushing to draining, because a copy is sent writes again that the flush may not cover.
    pub fn flush_again(&mut self) {
        if let Some(Change { step: step @ Step::Flushing(_), .. }) = &mut self.current {
            *step = Step::Draining;
        }
    }

    /// Whether the view of this number is the next one.
    pub fn is_to(&self, number: ViewNumber) -> bool {
        self.current.as_ref().is_some_and(|change| change.next.number == number)
    }

    /// The view of the change under way, whether it is stored or not.
    pub fn next(&self) -> Option<&View> {
        self.current.as_ref().map(|change| &change.next)
    }

    fn stored(&self) -> Option<&View> {
        let change = self.current.as_ref()?;
        match change.step {
            Step::Storing { .. } => None,
            _ => Some(&change.next),
        }
    }
}

impl Writer {
    /// Changes the view if there is a reason to.
    pub(super) fn consider_change(&mut self) {
        let is_early =
            matches!(self.phase, Phase::Asking(_) | Phase::Claiming { .. } | Phase::GivingBack { .. } | Phase::Stopped);
        if is_early || self.change.is_under_way() || self.change.retry_at > self.now {
            return;
        }
        self.consider_edit();
        let next = self.wanted_view();
        let awaits_roll_call = !self.silent().is_empty() && !self.are_too_many_silent();
        let is_wanted = next.is_some() || awaits_roll_call;
        self.change.wanted_since = is_wanted.then(|| self.change.wanted_since.unwrap_or(self.now));
        let Some(next) = next else { return };
        if !self.probe_for(&next) {
            return;
        }
        let leaving = self.silent();
        // An operator's order stands, whoever returns.
        let may_withdraw = !leaving.is_empty() && !self.membership.waits_for_silent_copies();
        let keeping = if may_withdraw { self.view_without(MemberSet::EMPTY) } else { None };
        let rival = keeping.map(Rival::Keeping);
        let step = Step::Storing { retry_at: None };
        self.change.current = Some(Change { next, step, is_doubtful: false, leaving, rival });
        self.store();
    }

    /// The view that should come next. `None` if the view in force is as it should be, or a silent copy has to stay.
    pub(super) fn wanted_view(&self) -> Option<View> {
        let leaving = self.may_leave();
        if leaving == self.silent() { self.view_without(leaving) } else { None }
    }

    /// The next view if these silent copies leave the in-sync set. `None` if no view is needed.
    fn view_without(&self, leaving: MemberSet) -> Option<View> {
        let is_serving = self.phase == Phase::Serving;
        let is_gathered = is_serving || self.phase == Phase::Recording;
        // No copy leaves during a claim until the writer has seen all that stay.
        if !is_gathered && self.remaining().iter().any(|member| !self.member(member).is_in_sync()) {
            return None;
        }
        let mut next = self.view.clone();
        let mut needs_number = is_serving && self.intents.needs_view() || !self.silent().is_empty();
        for index in self.everyone() {
            let member = self.member(index);
            let state = &mut next.members[usize::from(index.0)].state;
            match (*state, member.incarnation) {
                (MemberState::InSync(known), _) if self.unreached.members.without(leaving).contains(index) => {
                    *state = MemberState::InSync(if is_gathered { Incarnation::UNREACHED } else { known });
                }
                (MemberState::InSync(_), _) if member.is_lost() || leaving.contains(index) => {
                    *state = MemberState::Behind
                }
                (MemberState::InSync(_), Some(incarnation)) if is_gathered => *state = MemberState::InSync(incarnation),
                (MemberState::Behind | MemberState::Added, Some(incarnation)) if is_serving && self.may_join(index) => {
                    *state = MemberState::InSync(incarnation);
                }
                _ => {}
            }
            needs_number |= is_serving && member.stage() == Some(Stage::Prepared);
            needs_number |= is_serving && self.awaits_record_of_dispute(index);
        }
        if is_gathered {
            self.note_uncompared(&mut next);
        }
        if is_serving {
            self.apply_edit(&mut next);
            self.apply_fill(&mut next);
            self.apply_records(&mut next);
            self.apply_edition(&mut next);
        }
        if is_gathered {
            self.apply_tickets(&mut next);
        }
        // The last copy in sync cannot leave: the guest waits until one is back.
        if next.in_sync().next().is_none() || next == self.view && !needs_number {
            return None;
        }
        next.number = self.view.number.next();
        self.note_history(&mut next);
        Some(next)
    }

    fn store(&mut self) {
        let Some(change) = &mut self.change.current else { return };
        change.step = Step::Storing { retry_at: None };
        let next = Box::new(change.next.clone());
        self.actions.push(Action::Swap { current: self.view.number, next });
    }

    pub(super) fn change_swapped(&mut self, result: Swapped) {
        let retry_at = self.now.after_us(self.settings.store_retry_us);
        if matches!(result, Swapped::Unknown | Swapped::Unavailable) {
            self.note_store_away();
        }
        let Some(change) = &mut self.change.current else { return };
        if !matches!(change.step, Step::Storing { .. }) {
            return;
        }
        match result {
            Swapped::Stored => self.change_stored(),
            Swapped::Conflict(actual) if *actual == change.next => self.change_stored(),
            Swapped::Conflict(actual) if change.has_withdrawn(&actual) => {
                change.next = *actual;
                self.change_stored();
            }
            Swapped::Conflict(actual) => self.stop(StopReason::Replaced(actual.writer)),
            Swapped::Unknown => {
                change.is_doubtful = true;
                change.withdraw();
                change.step = Step::Storing { retry_at: Some(retry_at) };
            }
            Swapped::Unavailable if change.is_doubtful => change.step = Step::Storing { retry_at: Some(retry_at) },
            Swapped::Unavailable => {
                self.change.retry_at = retry_at;
                self.cancel_change();
            }
        }
    }

    fn change_stored(&mut self) {
        let retiring = self.retiring();
        self.change.held_since = self.now;
        let Some(change) = &mut self.change.current else { return };
        change.step = Step::Draining;
        change.leaving = change.leaving.without(change.next.in_sync().collect());
        let left = change.leaving.without(retiring);
        self.give_up_silent(left);
        for member in retiring.iter() {
            self.mark_lost(member, Loss::Removed);
        }
    }

    /// Gives up a change whose view was not stored. By the next try another view may be wanted.
    fn cancel_change(&mut self) {
        self.change.current = None;
        let in_sync = self.in_sync();
        for member in self.everyone() {
            // A member that was lost while it joined need not leave any more.
            let entry = self.member_mut(member);
            if entry.is_lost() && !in_sync.contains(member) {
                entry.enter(JoinState::Absent);
            }
        }
        self.recount();
    }

    pub(super) fn check_change(&mut self) {
        match &self.change.current {
            Some(Change { step: Step::Storing { retry_at: Some(at) }, .. }) if *at <= self.now => self.store(),
            None => self.consider_change(),
            _ => {}
        }
    }

    /// Members whose copies the stored view may call in sync, now or when the change under way succeeds. A write is
    /// acknowledged only when all of them have it.
    pub(super) fn owed(&self) -> MemberSet {
        let next = self.change.current.as_ref().map(|change| change.next.in_sync().collect()).unwrap_or_default();
        self.in_sync().or(next)
    }

    /// The last view that a member may have been asked to accept.
    pub(super) fn newest_view(&self) -> ViewNumber {
        match self.change.stored() {
            Some(next) => next.number,
            None => self.view.number,
        }
    }

    /// A member with the address at which it is to be called. A stored view cannot come into force before its copies in sync have
    /// accepted it, so a new address in that view counts at once.
    pub fn peer(&self, member: MemberIndex) -> &Member {
        let known = &self.view.members[usize::from(member.0)];
        let stored = self.change.stored().map(|next| &next.members[usize::from(member.0)]);
        stored.filter(|stored| stored.node == known.node).unwrap_or(known)
    }

    /// Members that the change under way removes for good. As soon as it may be stored, another writer may take over
    /// without asking them, so that their copies may be old.
    pub(super) fn retiring(&self) -> MemberSet {
        let Some(Change { next, .. }) = &self.change.current else { return MemberSet::EMPTY };
        self.everyone().filter(|&member| next.is_retired(member) && !self.view.is_retired(member)).collect()
    }

    /// Whether the removal of a member may be stored.
    pub fn is_retiring(&self, member: MemberIndex) -> bool {
        self.retiring().contains(member)
    }

    /// Whether the removal of a member is stored.
    pub(super) fn is_retired(&self, member: MemberIndex) -> bool {
        self.view.is_retired(member) || self.change.stored().is_some_and(|next| next.is_retired(member))
    }

    /// The number of the view that is wanted but not yet in force, and since when.
    pub fn view_to_come(&self) -> Option<(ViewNumber, Time)> {
        self.change.wanted_since.map(|since| (self.view.number.next(), since))
    }

    /// Announces a stored view, once the members have answered what they were asked for before.
    pub(super) fn announce_if_drained(&mut self) {
        let Some(Change { step: Step::Draining, next, .. }) = &self.change.current else { return };
        let lost = self.lost();
        if self.awaited().without(lost).iter().any(|member| self.member(member).outstanding > 0) {
            return;
        }
        let in_sync: MemberSet = next.in_sync().collect();
        let leaves = self.local.is_some_and(|local| self.in_sync().contains(local) && !in_sync.contains(local));
        let begins_layer = self.change.begins_layer();
        if !leaves && !begins_layer {
            return self.announce();
        }
        // A member that is about to join does not flush again, and could get no replay for the old layer.
        let joining = if begins_layer { self.flushers() } else { MemberSet::EMPTY };
        let flushing = in_sync.or(joining).without(lost);
        if let Some(change) = &mut self.change.current {
            change.step = Step::Flushing(flushing);
        }
        for member in flushing.iter() {
            self.issue(member, ChannelId::CONTROL, Purpose::ChangeFlush, Request::Flush, Payload::None);
        }
    }

    pub(super) fn change_flushed(&mut self, member: MemberIndex, reply: Reply) {
        let has_failed = reply != Reply::Done;
        self.expect_done(member, reply);
        if has_failed && self.change.begins_layer() && self.is_last(member) {
            // The layer must be durable on the last copy, too. It flushes when it is back and has had its replay.
            return self.issue(member, ChannelId::CONTROL, Purpose::ChangeFlush, Request::Flush, Payload::None);
        }
        self.change_accepted(member);
    }

    fn announce(&mut self) {
        let Some(Change { next, .. }) = &self.change.current else { return };
        let next = next.clone();
        if self.change.begins_layer() {
            self.layer_ended();
        }
        let in_sync: MemberSet = next.in_sync().collect();
        let receives = |member| self.member(member).is_up() && self.member(member).receives();
        let asked = self.everyone().filter(|&member| in_sync.contains(member) || receives(member));
        let asked = asked.collect::<MemberSet>().without(self.lost());
        if let Some(change) = &mut self.change.current {
            change.step = Step::Announcing(asked);
        }
        for member in asked.iter() {
            let request = Request::Accept(Box::new(next.clone()));
            self.issue(member, ChannelId::CONTROL, Purpose::Accept(next.number), request, Payload::None);
        }
        self.adopt_if_accepted();
    }

    /// Asks a member that is not in sync to accept the view in force. It must have answered everything else.
    pub(super) fn announce_to(&mut self, member: MemberIndex) {
        let request = Request::Accept(Box::new(self.view.clone()));
        self.issue(member, ChannelId::CONTROL, Purpose::Accept(self.view.number), request, Payload::None);
    }

    /// Asks the last copy in sync again to accept the next view, after it has failed to. The request is sent when the
    /// copy is back.
    pub(super) fn announce_again(&mut self, member: MemberIndex) {
        let Some(Change { step: Step::Announcing(awaited), next, .. }) = &self.change.current else { return };
        if awaited.contains(member) && !self.member(member).is_lost() {
            let number = next.number;
            let request = Request::Accept(Box::new(next.clone()));
            self.issue(member, ChannelId::CONTROL, Purpose::Accept(number), request, Payload::None);
        }
    }

    /// Stops waiting for a member in the change under way: the member has done its step, or is gone.
    pub(super) fn change_accepted(&mut self, member: MemberIndex) {
        let Some(change) = &mut self.change.current else { return };
        match &mut change.step {
            Step::Flushing(awaited) => {
                awaited.remove(member);
                if awaited.is_empty() {
                    self.announce();
                }
            }
            Step::Announcing(awaited) => {
                awaited.remove(member);
                self.adopt_if_accepted();
            }
            Step::Storing { .. } | Step::Draining => {}
        }
    }

    fn adopt_if_accepted(&mut self) {
        let Some(Change { step: Step::Announcing(MemberSet::EMPTY), next, .. }) = &self.change.current else { return };
        // Without any copy in sync the view waits until one is back.
        if next.in_sync().all(|member| self.lost().contains(member)) {
            return;
        }
        if let Some(change) = self.change.current.take() {
            self.adopt(change.next);
        }
    }

    fn adopt(&mut self, next: View) {
        let old = self.replace_view(next);
        self.take_places(&old);
        self.unreached.members = self.unreached.members.and(self.in_sync());
        self.unreached.has_answered &= !self.unreached.members.is_empty();
        self.local = self.local.filter(|&local| !self.view.is_retired(local));
        let number = self.view.number;
        self.intents.adopt(number);
        let in_sync = self.in_sync();
        let now = self.now;
        for member in self.everyone() {
            self.member_mut(member).probe.forget_pass();
            if self.awaits_edition(member) {
                continue;
            }
            let entry = &mut self.members[usize::from(member.0)];
            match entry.state() {
                JoinState::Syncing(Stage::Joining, _) if in_sync.contains(member) => {
                    let open = entry.joined(now);
                    self.intents.reopen(open, number);
                }
                _ if in_sync.contains(member) => {}
                JoinState::Lost => entry.enter(JoinState::Absent),
                JoinState::Syncing(Stage::Prepared, _) => entry.begin_resync(number, now),
                // The member has yet to accept this view, and sends its region table after that.
                JoinState::Accepting | JoinState::Fetching(_) => entry.enter(JoinState::Greeted),
                _ => {}
            }
        }
        if self.view.snapshots.len() < old.snapshots.len() {
            for member in &mut self.members {
                member.retry_if_full(now);
            }
        }
        if self.is_read_only_service() {
            self.intents.flush_soon(now);
        }
        self.change.wanted_since = None;
        self.actions.push(Action::Adopted(Box::new(self.view.clone())));
        self.membership.note_pause(now.since_us(self.change.held_since));
        self.edit_adopted();
        self.damage_adopted();
        self.recount();
        self.replay_restarted();
        self.consider_change();
        self.check_attach();
    }

    /// Begins the replays that had to wait for the new view.
    fn replay_restarted(&mut self) {
        for member in self.everyone() {
            if let Link::Up { restarted } = &mut self.member_mut(member).link
                && let Some(incarnation) = restarted.take()
            {
                self.restarted(member, incarnation);
            }
        }
    }
}

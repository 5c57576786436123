//! Sessions with members: connecting, resuming, and giving members up.
//!
//! A copy in sync whose session ends has the peer timeout to come back. If it is in the same incarnation, it has lost
//! nothing, and the writer sends it again whatever it has not answered. If it has restarted, it may have lost writes
//! that it had acknowledged: either the writer still has these and replays them (see `unflushed`), or the copy is
//! **lost**. A copy that does not come back in time, or answers too slowly, is lost only if writes can go on without it
//! (see `silence`).
//!
//! A replica that is stopped in order says goodbye, and may stay away for long. If the guest waits for its copy and can
//! go on without it, that copy has only a quarter of the peer timeout.
//!
//! Invariant: a lost member leaves the stored view before the guest's writes are acknowledged without it. The last copy
//! in sync is never lost: the guest waits for it. A member that is not in sync just starts over.

use super::{
    Action, ChannelId, JoinState, Link, Loss, MemberSet, Payload, Phase, Purpose, Stage, StopReason, Time, Writer,
    is_no_room,
};
use crate::message::{Request, Welcome};
use model::{CopyState, Incarnation, MemberIndex, ViewNumber};

impl Writer {
    /// Reports that the session that [`Action::Connect`] asked for is up.
    pub fn connected(&mut self, now: Time, member: MemberIndex, session: u64, welcome: Welcome) {
        if !self.enter(now) || self.member(member).session != session {
            return;
        }
        if welcome.accepted > self.newest_view() {
            self.stop(StopReason::Replaced(None));
            return;
        }
        if !self.is_kin(member, &welcome) {
            return self.advance();
        }
        if self.is_ahead(member, &welcome) {
            let node = self.view.members[usize::from(member.0)].node.clone();
            return self.stop(StopReason::Diverged { node });
        }
        if self.member(member).is_lost() {
            if self.have_all_drives_failed() && self.could_serve_alone(member, &welcome) {
                let node = self.view.members[usize::from(member.0)].node.clone();
                return self.stop(StopReason::DrivesFailed { node });
            }
            return self.lost_member_answered(member);
        }
        if self.member(member).is_in_sync()
            && (self.went_back(member, &welcome) || self.turns_lagging_copy_away(member, &welcome))
        {
            return self.advance();
        }
        self.expect_idle_intents(member, &welcome);
        let is_announcing = self.change.is_announcing();
        let is_in_sync = self.in_sync().contains(member);
        let number = self.view.number;
        let is_too_old = self.classify(member, welcome.position()) == CopyState::RolledBack;
        let entry = self.member_mut(member);
        if welcome.accepted < number {
            entry.found = welcome.accepted;
        }
        if !matches!(entry.link, Link::Connecting { .. }) {
            return;
        }
        entry.link = Link::Up { restarted: None };
        entry.has_said_goodbye = false;
        entry.accepted = ViewNumber::NONE;
        if is_in_sync {
            entry.forget_failed_connects();
        }
        if matches!(entry.state(), JoinState::Absent) {
            entry.incarnation = Some(welcome.incarnation);
            entry.has_gone_back |= welcome.checkpoint < entry.checkpoint;
            entry.checkpoint = welcome.checkpoint;
            entry.greeted_in = welcome.accepted;
            entry.last_flush = welcome.last_flush;
            entry.is_too_old = is_too_old;
            entry.enter(JoinState::Greeted);
            if !is_in_sync {
                self.match_dispute(member, &welcome);
            }
        } else if entry.incarnation == Some(welcome.incarnation) {
            entry.interrupted = None;
            self.resend(member, false);
        } else if is_announcing {
            // The copy may have accepted the new view already, and would refuse a replay in the view in force.
            entry.link = Link::Up { restarted: Some(welcome.incarnation) };
            self.resend(member, true);
        } else {
            self.restarted(member, welcome.incarnation);
        }
        self.advance();
    }

    /// Notes for the roll call that a lost member could be resynced. It gets a session only when it has left the view.
    fn lost_member_answered(&mut self, member: MemberIndex) {
        let Link::Connecting { since } = self.member(member).link else { return };
        self.disconnect(member);
        let again = self.now.after_us(self.settings.ping_interval_us);
        let entry = self.member_mut(member);
        entry.heard = since;
        entry.retry_at(again);
        self.unreached.has_answered |= self.unreached.members.contains(member);
        self.advance();
    }

    /// Handles a copy that is back in a new incarnation: replays the unflushed writes to it, or gives it up. The writer
    /// stops if it can do neither.
    pub(super) fn restarted(&mut self, member: MemberIndex, incarnation: Incarnation) {
        let others = self.remaining().without(MemberSet::only(member));
        let is_remaining = self.phase == Phase::Serving && self.remaining().contains(member);
        let intact = others.without(self.remaining_with(|probe| probe.has_failed() || probe.has_restarted));
        let is_last = self.is_last(member) || is_remaining && intact.is_empty();
        let is_needed = is_remaining && intact.without(self.faulty()).without(self.silent()).is_empty();
        if self.unflushed.is_complete() && (is_last || is_needed || self.keeps_unflushed()) {
            self.member_mut(member).probe.has_restarted = false;
            self.begin_replay(member, incarnation);
        } else if is_last {
            self.stop(StopReason::Lost);
        } else if is_remaining {
            self.turn_restarted_copy_away(member);
        } else {
            self.lose(member, Loss::Restarted);
        }
    }

    /// Keeps a restarted copy in sync and without a session, until the probes of the others show whether it is needed.
    fn turn_restarted_copy_away(&mut self, member: MemberIndex) {
        self.interrupt(member);
        let again = self.now.after_us(self.settings.ping_interval_us);
        let entry = self.member_mut(member);
        entry.retry_at(again);
        entry.probe.has_restarted = true;
        self.check_probes();
    }

    /// Reports that a session could not be made, or has ended. `superseded` is the higher view that the copy has
    /// accepted, if that was the reason.
    pub fn disconnected(&mut self, now: Time, member: MemberIndex, session: u64, superseded: Option<ViewNumber>) {
        if !self.enter(now) || self.member(member).session != session {
            return;
        }
        if superseded.is_some_and(|number| number > self.newest_view()) {
            self.stop(StopReason::Replaced(None));
            return;
        }
        self.session_ended(member);
        self.advance();
    }

    /// Reports that a replica ends a session on purpose. [`disconnected`](Self::disconnected) follows.
    pub fn said_goodbye(&mut self, member: MemberIndex, session: u64) {
        let entry = self.member_mut(member);
        entry.has_said_goodbye |= entry.session == session;
    }

    /// Replaces the session with a member, for example when this node has a new certificate. The new session takes over
    /// the requests of the old one. Returns false if this has to wait because a copy is away or the view is changing.
    pub fn renew_session(&mut self, now: Time, member: MemberIndex) -> bool {
        if self.view.is_retired(member) {
            return true;
        }
        let is_calm = self.enter(now)
            && self.phase == Phase::Serving
            && !self.change.is_under_way()
            && self.present().all(|member| self.member(member).is_up() && !self.member(member).is_lost());
        if is_calm {
            self.interrupt(member);
        }
        is_calm
    }

    /// Connects to the members that are due, and gives up those that were away for too long.
    pub(super) fn check_links(&mut self) {
        if matches!(self.phase, Phase::Asking(_) | Phase::Claiming { .. }) {
            return;
        }
        let timeout_us = self.settings.peer_timeout_us;
        for member in self.everyone() {
            let now = self.now;
            let entry = self.member(member);
            let is_wanted = !entry.is_lost() || self.are_too_many_silent() || self.have_all_drives_failed();
            match entry.link {
                Link::Down { .. } if entry.is_set_aside => {}
                Link::Down { retry_at } if retry_at <= now && is_wanted && !self.is_retired(member) => {
                    self.connect(member);
                }
                Link::Connecting { since } if now.since_us(since) > timeout_us * 2 => {
                    self.actions.push(Action::Disconnect { member });
                    self.session_ended(member);
                }
                _ => {}
            }
            let interrupted = self.member(member).interrupted;
            if interrupted.is_some_and(|since| now.since_us(since) > self.time_to_return_us(member))
                && !self.is_last(member)
            {
                self.time_out(member, Loss::Unreachable);
            }
        }
        self.check_answers();
        self.ping();
    }

    /// How long a member whose session has ended may stay away.
    fn time_to_return_us(&self, member: MemberIndex) -> u64 {
        let timeout_us = self.settings.peer_timeout_us;
        if !self.member(member).has_said_goodbye {
            return timeout_us;
        }
        let is_awaited = self.commands.to(member).any(|command| matches!(command.purpose, Purpose::Guest(_)));
        let others = self.remaining().without(MemberSet::only(member));
        let connected = self.present().filter(|&other| others.contains(other) && self.member(other).is_up()).count();
        if is_awaited && connected >= self.view.in_sync_min() { timeout_us / GOODBYE_DIVISOR } else { timeout_us }
    }

    fn connect(&mut self, member: MemberIndex) {
        let now = self.now;
        let view = self.newest_view();
        let entry = self.member_mut(member);
        entry.session += 1;
        entry.link = Link::Connecting { since: now };
        let session = entry.session;
        self.actions.push(Action::Connect { member, session, view });
    }

    /// Connects to a member that has no session with the next tick. An attempt under way may have begun during a cut.
    pub(super) fn connect_soon(&mut self, member: MemberIndex) {
        if matches!(self.member(member).link, Link::Connecting { .. }) {
            self.disconnect(member);
        }
        let now = self.now;
        let entry = self.member_mut(member);
        entry.forget_failed_connects();
        entry.retry_at(now);
    }

    /// Pings members that have nothing else to answer, for the lease of an idle guest and for a roll call.
    pub(super) fn ping(&mut self) {
        let now = self.now;
        let interval_us = self.settings.ping_interval_us;
        for member in self.everyone() {
            let entry = self.member(member);
            if Some(member) == self.local || !entry.is_up() || matches!(entry.state(), JoinState::Absent) {
                continue;
            }
            // The answer to an abandoned read may wait on the channel of an idle queue, and does not renew the lease
            // there.
            let is_asked = self.commands.to(member).any(|command| command.purpose != Purpose::Late);
            let is_called = self.is_called(member) || self.is_called_for_lag(member);
            if !is_asked && (now.since_us(entry.heard) >= interval_us || is_called) {
                self.issue(member, ChannelId::CONTROL, Purpose::Ping, Request::Ping, Payload::None);
            }
        }
    }

    /// Whether `member` is the only copy left from which the guest can be served.
    pub(super) fn is_last(&self, member: MemberIndex) -> bool {
        let mut others = self.remaining();
        let is_remaining = others.remove(member);
        // Until a copy has answered the claim, nothing shows that it is still there.
        let is_gathering = matches!(self.phase, Phase::Gathering(_));
        is_remaining && others.iter().all(|other| is_gathering && !self.member(other).is_in_sync())
    }

    /// Handles a session that has ended on the member's side, or could not be made.
    fn session_ended(&mut self, member: MemberIndex) {
        let now = self.now;
        let may_be_in_sync = self.owed().contains(member);
        self.void_checks(member);
        self.end_surveys_of(member);
        self.end_probe_of(member);
        let entry = self.member_mut(member);
        if entry.is_down() {
            return;
        }
        entry.link_down(now);
        match entry.state() {
            JoinState::InSync if may_be_in_sync => {
                entry.interrupted.get_or_insert(now);
                self.cancel_replays(member);
            }
            JoinState::Syncing(Stage::Joining, _) if may_be_in_sync => self.lose(member, Loss::Left),
            JoinState::Lost => {}
            _ => self.start_over(member),
        }
    }

    /// Ends the session with a member that keeps its state and its commands for the next session.
    pub(super) fn interrupt(&mut self, member: MemberIndex) {
        self.disconnect(member);
        self.cancel_replays(member);
        let now = self.now;
        self.member_mut(member).interrupted.get_or_insert(now);
    }

    fn disconnect(&mut self, member: MemberIndex) {
        let now = self.now;
        self.void_checks(member);
        self.end_surveys_of(member);
        self.end_probe_of(member);
        let entry = self.member_mut(member);
        if !entry.is_down() {
            entry.link_down(now);
            self.actions.push(Action::Disconnect { member });
        }
    }

    /// Cancels the commands that the next session must not send again: replays, which each session begins anew, and
    /// abandoned reads.
    fn cancel_replays(&mut self, member: MemberIndex) {
        self.cancel_commands(|command| {
            command.member == member && matches!(command.purpose, Purpose::Replay | Purpose::Late)
        });
    }

    /// Gives a member up. If the stored view may call its copy in sync, a new view without it comes first.
    pub(super) fn lose(&mut self, member: MemberIndex, loss: Loss) {
        self.mark_lost(member, loss);
        self.consider_change();
    }

    /// Like [`lose`](Self::lose), but leaves the change of the view to the caller, who may lose several members.
    pub(super) fn mark_lost(&mut self, member: MemberIndex, loss: Loss) {
        if self.member(member).is_lost() {
            return;
        }
        self.note_loss(member, loss);
        self.member_mut(member).has_gone_back |= loss == Loss::WentBack;
        if self.is_last(member) {
            // The guest waits until this copy is back, as no other has all its writes.
            if self.member(member).is_in_sync() {
                self.interrupt(member);
            } else {
                self.disconnect(member);
                self.start_over(member);
            }
            if matches!(loss, Loss::Failed(errno) if is_no_room(errno)) {
                let time = self.now.after_us(FULL_PAUSE_US);
                self.member_mut(member).retry_at(time);
            }
            return;
        }
        self.disconnect(member);
        let now = self.now;
        self.member_mut(member).back_off(now, loss);
        let is_needed = self.remaining().without(MemberSet::only(member)).len() < self.view.in_sync_min();
        if is_needed && matches!(loss, Loss::Failed(errno) if is_no_room(errno)) {
            // The guest's writes wait for this copy, and should go on soon after it has room.
            self.member_mut(member).retry_at(now.after_us(FULL_PAUSE_US));
        }
        if !self.owed().contains(member) || self.may_be_read(member) {
            return self.start_over(member);
        }
        self.note_absence(member, loss);
        self.dispute_if_uncompared(member, loss);
        let entry = self.member_mut(member);
        entry.enter(JoinState::Lost);
        entry.interrupted = None;
        if !self.unreached.members.contains(member) {
            self.actions.push(Action::Lost(member, loss));
        }
        self.cancel_all_commands(member);
        self.reconcile_source_lost(member);
    }

    /// Forgets how far a member was, and what it was asked for.
    fn start_over(&mut self, member: MemberIndex) {
        let entry = self.member_mut(member);
        entry.enter(JoinState::Absent);
        entry.interrupted = None;
        self.cancel_all_commands(member);
    }

    /// Takes members the next step towards the in-sync set.
    pub(super) fn advance_members(&mut self) {
        if self.phase == Phase::Stopped || self.change.is_under_way() {
            return;
        }
        // While no copy in sync answers, a copy out of sync may be all that is left, so it stays as it is for a salvage.
        let has_source = self.in_sync().without(self.silent()).iter().any(|member| self.member(member).is_up());
        let may_resync = self.phase == Phase::Serving && has_source;
        for member in self.everyone() {
            let entry = self.member(member);
            // A copy that is too old would pass for one in sync once it has accepted the claim.
            let is_wanted = may_resync || (self.in_sync().contains(member) && !entry.is_too_old);
            if !entry.is_up() || !is_wanted || self.awaits_record_of_dispute(member) {
                continue;
            }
            match entry.state() {
                // A command of the view before may still be under way.
                JoinState::Greeted if entry.outstanding == 0 => {
                    self.member_mut(member).enter(JoinState::Accepting);
                    self.announce_to(member);
                }
                JoinState::Syncing(Stage::Resyncing, _)
                    if entry.outstanding == 0 && entry.accepted < self.view.number =>
                {
                    self.announce_to(member);
                }
                JoinState::Syncing(Stage::CatchingUp, _) if self.is_resynced(member) => self.finish_resync(member),
                _ => {}
            }
        }
    }
}

/// How long to wait before a full copy is tried again, if the guest cannot write without it.
const FULL_PAUSE_US: u64 = 2_000_000;
/// With the usual peer timeout this leaves 0.75 s, in which systemd restarts a replica.
const GOODBYE_DIVISOR: u64 = 4;

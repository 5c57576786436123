//! Copies in sync that do not answer, and when they leave the view.
//!
//! A copy that is overdue is **silent**. It still has every acknowledged write, and the fault may be with this writer's
//! own network. So the copy keeps its place in the view and its commands, and goes on where it was when it returns.
//!
//! Invariant: silent copies leave the view only if that lets writes go on. A **roll call** shows that:
//!
//! - Enough other members have answered a request that was sent after the last copy fell silent.
//! - So has the store of views.
//!
//! The copies that stay then have to pass a [probe](super::probe), as a ping does not touch their drives.
//!
//! If either was missing for a while, this writer may have been cut off. The roll call then begins a peer timeout after
//! their return, so that the silent copies can return, too.
//!
//! While a copy is silent, no other change of the view begins, because every copy in sync has to accept a view. Reads go
//! on under a lease from the store: a successor has to claim the volume there, and then waits for the lease.

use super::{Action, BelowMin, ChannelId, JoinState, Loss, MemberSet, Phase, Purpose, StopReason, Time, Writer};
use model::{MemberIndex, View, ViewNumber};

/// The state of a copy in sync that is overdue.
#[derive(Clone, Copy, Debug)]
pub struct Silence {
    loss: Loss,
    /// When the copy was last sent its commands again. The silence ends when the copy has answered these.
    pub resent: Option<Time>,
}

/// What the writer has found out since a copy fell silent.
#[derive(Debug, Default)]
pub struct RollCall {
    /// Only answers to requests from this time on count.
    since: Time,
    /// True while too few members are within reach.
    lacks_members: bool,
    /// True from when the store has failed or was slow, until the roll call is put off.
    has_lacked_store: bool,
    /// True if the last request to the store has failed.
    is_store_away: bool,
    /// True once a slow answer of the store has put the roll call off. A store that is always slow does so only once.
    was_store_slow: bool,
    /// True if an operator's order waits for the silent copies to leave.
    is_overruled: bool,
}

/// The reads of the stored view while a copy is silent.
#[derive(Debug, Default)]
pub struct StoreWatch {
    reading: Option<StoreRead>,
    next_read: Time,
    /// When the newest read began that has found this writer's view.
    confirmed: Option<Time>,
}

/// A read of the stored view that is under way.
#[derive(Clone, Copy, Debug)]
struct StoreRead {
    began: Time,
    /// The view that was in force then.
    view: ViewNumber,
}

impl Writer {
    /// Whether a copy that the view calls in sync is overdue, so that writes wait until it returns or leaves.
    pub fn is_silent(&self, member: MemberIndex) -> bool {
        self.silent().contains(member)
    }

    /// The copies in sync that are overdue.
    pub(super) fn silent(&self) -> MemberSet {
        self.in_sync().iter().filter(|&member| self.member(member).silence.is_some()).collect()
    }

    /// The remaining copies that are connected and not overdue.
    pub(super) fn answering(&self) -> MemberSet {
        self.remaining().without(self.silent()).iter().filter(|&member| self.member(member).is_up()).collect()
    }

    /// Whether so many copies are silent that writes could not go on without them.
    pub(super) fn are_too_many_silent(&self) -> bool {
        let silent = self.silent();
        !silent.is_empty() && self.in_sync().without(silent).without(self.lost()).len() < self.view.in_sync_min()
    }

    /// Handles a member that is overdue. A copy in sync falls silent, and any other member is given up.
    pub(super) fn time_out(&mut self, member: MemberIndex, loss: Loss) {
        let may_stay = self.phase == Phase::Serving && self.member(member).is_in_sync();
        if !may_stay || self.is_last(member) || self.is_retiring(member) {
            return self.lose(member, loss);
        }
        if loss == Loss::Slow {
            self.interrupt(member);
        }
        if !self.is_silent(member) {
            self.fall_silent(member, loss);
        }
    }

    /// Begins the silence of a copy in sync, and a roll call.
    pub(super) fn fall_silent(&mut self, member: MemberIndex, loss: Loss) {
        if self.silent().is_empty() {
            self.roll_call = RollCall::default();
        }
        self.roll_call.since = self.roll_call.since.max(self.now);
        self.note_loss(member, loss);
        self.member_mut(member).silence = Some(Silence { loss, resent: None });
        self.actions.push(Action::Silent(member, loss));
        self.take_reads_back(member);
    }

    /// Puts the guest's reads that wait for a member back into the queue.
    fn take_reads_back(&mut self, member: MemberIndex) {
        for key in self.guest_requests_to(member) {
            if self.guest.operation(key).is_read() {
                self.cancel_commands(|command| command.purpose == Purpose::Guest(key));
                self.guest_unanswered(key, member);
            }
        }
    }

    fn guest_requests_to(&self, member: MemberIndex) -> Vec<usize> {
        let keys = self.commands.to(member).filter_map(|command| match command.purpose {
            Purpose::Guest(key) => Some(key),
            _ => None,
        });
        keys.collect()
    }

    /// Ends the silence of copies that are back, and takes the roll call for the others.
    pub(super) fn check_silence(&mut self) {
        if self.silent().is_empty() {
            return;
        }
        for member in self.silent().iter() {
            if self.has_returned(member) {
                self.member_mut(member).silence = None;
                self.actions.push(Action::Returned(member));
            }
        }
        if self.silent().is_empty() {
            return self.consider_change();
        }
        self.check_for_end_of_cut();
        self.read_store_if_due();
        self.ping();
        self.end_own_flushes();
        if self.change.is_stored() {
            // The change cannot end without these copies. The view after it records their loss.
            self.give_up_silent(self.may_leave());
        }
        self.consider_change();
    }

    fn has_returned(&self, member: MemberIndex) -> bool {
        let entry = self.member(member);
        let Some(Silence { resent: Some(resent), .. }) = entry.silence else { return false };
        let is_resumed = entry.is_up() && entry.interrupted.is_none();
        is_resumed && !entry.probe.is_overdue() && self.commands.to(member).all(|command| command.issued > resent)
    }

    /// Gives the silent copies another peer timeout when the store or enough members are back, and connects to them.
    fn check_for_end_of_cut(&mut self) {
        if self.roll_call.is_store_away {
            return;
        }
        if !self.are_enough(self.within_reach()) {
            self.roll_call.lacks_members = true;
            return;
        }
        let are_members_back = std::mem::take(&mut self.roll_call.lacks_members) && !self.must_go_on();
        let is_store_back = std::mem::take(&mut self.roll_call.has_lacked_store);
        if !are_members_back && !is_store_back {
            return;
        }
        let now = self.now;
        self.roll_call.since = now.after_us(self.settings.peer_timeout_us);
        for member in self.silent().iter() {
            self.connect_soon(member);
        }
    }

    /// The members that could take writes without the silent copies: at once, or after a resync.
    fn within_reach(&self) -> MemberSet {
        let may_be_resynced = |&member: &MemberIndex| {
            let entry = self.member(member);
            match entry.state() {
                JoinState::Absent | JoinState::InSync => false,
                JoinState::Lost => self.now.since_us(entry.heard) < self.settings.peer_timeout_us,
                _ => entry.is_up(),
            }
        };
        self.answering().or(self.present().filter(may_be_resynced).collect())
    }

    /// Whether the writer could go on with these members alone.
    fn are_enough(&self, members: MemberSet) -> bool {
        let has_source = !members.and(self.answering()).is_empty();
        has_source && (members.len() >= self.view.in_sync_min() || self.must_go_on())
    }

    /// Whether the silent copies have to leave even if too few others stay.
    fn must_go_on(&self) -> bool {
        let is_ordered =
            self.roll_call.is_overruled || self.membership.waits_for_silent_copies() && !self.change.is_stored();
        // A write that was sent cannot fail while a copy that lacks it is in sync.
        let has_write = |member| self.commands.to(member).any(|command| command.is_of_guest());
        // Requests wait for a stored view to come into force, and every copy in sync has to accept that view.
        let is_request_held = self.change.is_stored() && self.guest.has_requests();
        let is_request_stuck = is_request_held || self.silent().iter().any(has_write);
        let must_fail = self.settings.below_min == BelowMin::Error && is_request_stuck;
        is_ordered || must_fail || self.unreached.has_answered
    }

    /// Lets the silent copies leave even if too few others stay, because an operator's order waits for that.
    pub(super) fn overrule_silence(&mut self) {
        self.roll_call.is_overruled = true;
    }

    /// The silent copies if the roll call has shown that they may leave, and else none.
    pub(super) fn may_leave(&self) -> MemberSet {
        let silent = self.silent();
        let RollCall { since, lacks_members, has_lacked_store, .. } = self.roll_call;
        let has_store_answered = !has_lacked_store && self.store_watch.confirmed.is_some_and(|at| at >= since);
        if silent.is_empty() || lacks_members || !has_store_answered {
            return MemberSet::EMPTY;
        }
        let has_answered = |&member: &MemberIndex| {
            let entry = self.member(member);
            entry.heard >= since || Some(member) == self.local && !entry.is_lost() && !self.is_overdue(member)
        };
        let present: MemberSet = self.within_reach().iter().filter(has_answered).collect();
        if self.are_enough(present) { silent } else { MemberSet::EMPTY }
    }

    /// Whether the roll call waits for an answer of a member.
    pub(super) fn is_called(&self, member: MemberIndex) -> bool {
        let since = self.roll_call.since;
        !self.silent().is_empty() && since <= self.now && self.member(member).heard < since
    }

    /// Gives up copies that have been silent.
    pub(super) fn give_up_silent(&mut self, members: MemberSet) {
        for member in members.iter() {
            let loss = self.member(member).silence.map_or(Loss::Unreachable, |silence| silence.loss);
            self.mark_lost(member, loss);
            self.release_unreached(member);
        }
    }

    /// Ends the flushes of this process itself without the silent copies, if these cannot leave. Such a flush promises
    /// nothing to a guest.
    fn end_own_flushes(&mut self) {
        if !self.are_too_many_silent() || self.answering().is_empty() {
            return;
        }
        for member in self.silent().iter() {
            let own = self.commands.to(member).filter(|command| command.channel == ChannelId::CONTROL);
            let own: Vec<Purpose> = own.map(|command| command.purpose).collect();
            for purpose in own {
                let Purpose::Guest(key) = purpose else { continue };
                self.cancel_commands(|command| command.member == member && command.purpose == purpose);
                self.flush_without(key, member);
            }
        }
    }

    fn read_store_if_due(&mut self) {
        let StoreWatch { reading, next_read, confirmed } = self.store_watch;
        let RollCall { since, is_store_away, .. } = self.roll_call;
        let is_called = !is_store_away && since <= self.now && confirmed.is_none_or(|at| at < since);
        if reading.is_none() && (is_called || next_read <= self.now) {
            self.store_watch.reading = Some(StoreRead { began: self.now, view: self.view.number });
            self.actions.push(Action::Reload);
        }
    }

    /// Handles the end of a read of the stored view. `stored` is `None` if the store could not be reached.
    pub(super) fn store_read(&mut self, stored: Option<View>) {
        let Some(read) = self.store_watch.reading.take() else { return };
        let Some(stored) = stored else { return self.note_store_away() };
        let is_known = (read.view..=self.view.number).contains(&stored.number) || self.change.is_to(stored.number);
        if !is_known || stored.writer.as_ref() != Some(&self.me) {
            return self.stop(StopReason::Replaced(stored.writer));
        }
        self.store_watch.confirmed = Some(read.began);
        self.store_watch.next_read = read.began.after_us(self.settings.ping_interval_us);
        self.roll_call.is_store_away = false;
        // The read may have waited for the end of a cut.
        let is_slow = self.now.since_us(read.began) > self.settings.peer_timeout_us / SLOW_STORE_DIVISOR;
        if is_slow && !self.roll_call.was_store_slow {
            self.roll_call.was_store_slow = true;
            self.roll_call.has_lacked_store = true;
        }
    }

    /// Notes that a request to the store has failed.
    pub(super) fn note_store_away(&mut self) {
        self.roll_call.is_store_away = true;
        self.roll_call.has_lacked_store = true;
        self.store_watch.next_read = self.now.after_us(self.settings.store_retry_us);
    }

    /// Whether the store has named this writer within the last `lease_us`.
    pub(super) fn has_lease_from_store(&self, lease_us: u64) -> bool {
        self.store_watch.confirmed.is_some_and(|at| self.now.since_us(at) < lease_us)
    }
}

/// A read of the store is slow if it takes longer than the peer timeout divided by this.
const SLOW_STORE_DIVISOR: u64 = 4;

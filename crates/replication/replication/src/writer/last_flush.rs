//! Copies that went back in time by less than a checkpoint, which only the numbers of their last flushes show.
//!
//! The writer numbers the guest's flushes and durable writes. Each copy notes the last number, and tells it in its
//! welcome. A copy does not sync that note, so a low number proves nothing: the node may just have lost power. But the
//! copy with the highest number has every flushed write that another copy has.
//!
//! - **When a writer attaches**, that copy is the source of the reconciliation (see `reconcile`).
//! - **While it serves**, a copy that returns with a lower number than it had answered for **lags**. It is resynced if
//!   another copy in sync has come further. It stays if none has, or if the others are silent or fail their probes.
//! - **A copy that is away** meanwhile keeps what differs (see `dispute`).

use super::{Loss, MemberSet, Time, Writer};
use crate::message::Welcome;
use model::{FlushNumber, MemberIndex};

/// The state of a copy in sync that has returned without a flush that it had answered.
#[derive(Clone, Copy, Debug)]
pub struct Lag {
    /// The last flush that the copy has shown.
    shown: FlushNumber,
    since: Time,
}

impl Writer {
    /// Notes that a member has carried out the flush or durable write with this count.
    pub(super) fn note_flush(&mut self, member: MemberIndex, count: u64) {
        let flush = FlushNumber { view: self.view.number, count };
        self.intents.guest_flushed();
        if let Some(last) = &mut self.member_mut(member).last_flush {
            *last = flush.max(*last);
        }
    }

    /// Checks the last flush of a copy in sync that has connected again. Returns true if the copy lags, and gets no
    /// session: it is lost, or has to try again when the other copies have answered.
    pub(super) fn turns_lagging_copy_away(&mut self, member: MemberIndex, welcome: &Welcome) -> bool {
        let since = self.now;
        let entry = self.member_mut(member);
        match welcome.last_flush {
            Some(shown) if Some(shown) < entry.last_flush => _ = entry.lag.get_or_insert(Lag { shown, since }),
            shown => entry.last_flush = shown,
        }
        self.check_lags();
        let Some(lag) = self.member(member).lag else { return self.member(member).is_lost() };
        let restarted = self.remaining_with(|probe| probe.has_restarted);
        let excused = self.silent().or(self.faulty()).or(restarted);
        let must_wait = !self.unheard_since(lag.since).without(excused).is_empty();
        if must_wait {
            self.interrupt(member);
        }
        must_wait
    }

    /// Gives up the lagging copies that another copy is ahead of, and trusts the rest once all have answered.
    pub(super) fn check_lags(&mut self) {
        if self.members.iter().all(|entry| entry.lag.is_none()) {
            return;
        }
        for member in self.remaining().iter() {
            let Some(lag) = self.member(member).lag else { continue };
            let unheard = self.unheard_since(lag.since);
            let mut known = self.remaining().without(unheard).iter();
            if known.any(|other| self.member(other).lag.is_none_or(|theirs| theirs.shown > lag.shown)) {
                self.lose(member, Loss::Restarted);
            } else {
                self.probe(unheard);
            }
        }
        if self.remaining().iter().all(|member| self.member(member).lag.is_some()) {
            for member in self.remaining().iter() {
                let entry = self.member_mut(member);
                entry.last_flush = entry.lag.take().map(|lag| lag.shown);
            }
            let shown = self.remaining().iter().filter_map(|member| self.member(member).last_flush).max();
            self.dispute_those_beyond(shown);
        }
        self.ping();
    }

    /// Whether all of `copies` have returned without a flush that `member` has answered.
    pub(super) fn all_lag_behind(&self, copies: MemberSet, member: MemberIndex) -> bool {
        let answered = self.member(member).last_flush;
        let mut lags = copies.iter().map(|copy| self.members.get(usize::from(copy.0))?.lag);
        lags.all(|lag| lag.is_some_and(|lag| Some(lag.shown) < answered))
    }

    /// Whether the decision about a lagging copy waits for an answer of a member.
    pub(super) fn is_called_for_lag(&self, member: MemberIndex) -> bool {
        let mut lags = self.members.iter().filter_map(|entry| entry.lag);
        lags.any(|lag| self.member(member).heard < lag.since && self.unheard_since(lag.since).contains(member))
    }

    /// The remaining copies that are not known to lag, and have not answered since `time` or have yet to pass a probe.
    fn unheard_since(&self, time: Time) -> MemberSet {
        // No probe can begin while a view is announced, and that view waits for the lagging copy.
        let unsuspected = self.answering().without(self.faulty());
        let passed = if self.change.is_announcing() { unsuspected } else { self.passed() };
        let is_unheard = |&member: &MemberIndex| {
            let entry = self.member(member);
            let has_answered = Some(member) == self.local || entry.heard >= time;
            entry.lag.is_none() && !(has_answered && passed.contains(member))
        };
        self.remaining().iter().filter(is_unheard).collect()
    }
}

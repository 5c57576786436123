//! Becoming the writer of a volume.
//!
//! 1. **Asking.** The writer asks each copy for the last view that it has accepted, to find out whether the stored view
//!    is the newest one (see `rollback`).
//! 2. **Claiming.** It stores the next view, with itself as the writer. From then on the old writer can change nothing.
//! 3. **Gathering.** It asks every copy in sync to accept that view, which cuts the old writer off from the copy, and
//!    for its region table. Copies that do not answer in time leave the view. The old writer may still read from those
//!    until its lease ends, so the writer waits for that *before* it removes them: if it ended in between, the next
//!    writer would not know of them, and would not wait. They stay if the guest cannot write without them (see
//!    `unreached`).
//! 4. **Recording.** A copy in the incarnation that the view names has every acknowledged write. If some copies are in
//!    theirs and others have restarted, those others may lack writes and leave the view for a resync. If all have
//!    restarted, a local copy that has kept its cache prevails in the same way, as its guest may still run. Otherwise
//!    each has at least what was flushed, and all stay that a guest could have read. The view records the
//!    incarnations before the guest is served, so that the next writer can tell as well.
//! 5. **Serving.** A guest that goes on must find the volume as it left it (see `continuation`). Regions with an intent
//!    may still differ between the copies. They are made equal before the guest sees them (see `reconcile`).

use std::collections::BTreeMap;

use super::member::MemberEntry;
use super::rollback::Asking;
use super::{Action, ChannelId, JoinState, Loss, MemberSet, Payload, Purpose, StopReason, Surveyor, Time, Writer};
use crate::message::{ROWS_MAX, Reply, Request};
use crate::region::{RegionIndex, Row};
use model::{MemberIndex, MemberState, View, ViewNumber};

/// How far the writer is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Phase {
    Asking(Asking),
    Claiming {
        /// When to try again, after the view's store could not be reached.
        retry_at: Option<Time>,
    },
    Gathering(Gathering),
    Recording,
    Serving,
    /// The guest must not go on, and the volume goes back to the writer before this one.
    GivingBack {
        since: Time,
        /// When to try again, after the view's store could not be reached.
        retry_at: Option<Time>,
    },
    Stopped,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Gathering {
    since: Time,
    /// When the last copy accepted the claim.
    accepted: Time,
    /// Whether the old writer's lease is over, so that it no longer reads from the copies that have not accepted.
    lease_is_over: bool,
    /// The region tables of the copies in sync.
    tables: BTreeMap<MemberIndex, Vec<Row>>,
}

/// Whether the local copy has lost a write since the incarnation that the view names.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LocalCache {
    MaybeLost,
    /// The copy has every write, but only a comparison would show its rot.
    Kept,
    KeptWithChecksums,
}

/// The outcome of an [`Action::Swap`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Swapped {
    Stored,
    /// The store holds another view, which is given here.
    Conflict(Box<View>),
    /// The store could not be reached. The view is not stored and will not be.
    Unavailable,
    /// The store may have received the view, and may yet store it.
    Unknown,
}

impl Writer {
    /// Reports the outcome of the last [`Action::Swap`].
    pub fn swapped(&mut self, now: Time, result: Swapped) {
        if !self.enter(now) {
            return;
        }
        if let Phase::GivingBack { since, .. } = self.phase {
            return self.given_back(since, result);
        }
        if !matches!(self.phase, Phase::Claiming { .. }) {
            self.change_swapped(result);
            self.advance();
            return;
        }
        let claim = self.claimed();
        match result {
            Swapped::Stored => self.gather(claim),
            Swapped::Conflict(actual) if *actual == claim => self.gather(claim),
            // The old writer has changed the view meanwhile. This claim is not stored and cannot be any more, as the
            // view that it was to replace is gone.
            Swapped::Conflict(actual) if self.is_later(&actual) => {
                self.take_over_from(*actual);
                self.claim();
            }
            Swapped::Conflict(actual) if self.is_later_elsewhere(&actual) => self.stop(StopReason::MembersChanged),
            Swapped::Conflict(actual) => self.stop(StopReason::Replaced(actual.writer)),
            Swapped::Unavailable | Swapped::Unknown => {
                let retry_at = self.now.after_us(self.settings.store_retry_us);
                self.phase = Phase::Claiming { retry_at: Some(retry_at) };
            }
        }
        self.advance();
    }

    /// Starts over from `stored`, a newer view than the one that this writer had read. The writer has no sessions yet.
    pub(super) fn take_over_from(&mut self, stored: View) {
        self.members = stored.members.iter().map(|_| MemberEntry::new(self.now)).collect();
        self.damage = super::Damage::new(&stored);
        // This writer may be about to enlarge the volume.
        let size_bytes = stored.size_bytes.max(self.view.size_bytes);
        self.replace_view(View { size_bytes, ..stored });
    }

    /// The view by which this writer replaces the one before.
    fn claimed(&self) -> View {
        let mut claim = self.view.claimed_by(self.me.clone());
        // The copies may differ in a snapshot that the old writer has not committed.
        claim.snapshots.retain(|snapshot| snapshot.committed.is_some());
        claim.restore_doubts();
        self.list_claim(&mut claim);
        claim
    }

    /// Whether `actual` is a later view of the writer that is to be replaced, and gives this process's copy the same
    /// place among the members.
    pub(super) fn is_later(&self, actual: &View) -> bool {
        self.is_later_elsewhere(actual) && actual.member_on(&self.me.node) == self.view.member_on(&self.me.node)
    }

    /// Like [`is_later`](Self::is_later), but wherever `actual` places this process's copy.
    pub(super) fn is_later_elsewhere(&self, actual: &View) -> bool {
        let is_alive = actual.in_sync().next().is_some() && !actual.is_kept;
        actual.number > self.view.number && actual.writer == self.view.writer && is_alive
    }

    pub(super) fn claim(&mut self) {
        if let Some(node) = self.view.diverged().cloned() {
            return self.stop(StopReason::Diverged { node });
        }
        if !self.may_continue() {
            return self.stop(StopReason::Changed);
        }
        self.phase = Phase::Claiming { retry_at: None };
        let next = Box::new(self.claimed());
        self.actions.push(Action::Swap { current: self.view.number, next });
    }

    fn gather(&mut self, claim: View) {
        self.replace_view(claim);
        self.resume_disputes();
        let since = self.now;
        let accepted = self.now;
        self.phase = Phase::Gathering(Gathering { since, accepted, lease_is_over: false, tables: BTreeMap::new() });
        self.check_links();
    }

    pub(super) fn check_attach(&mut self) {
        match self.phase {
            Phase::Asking(_) => self.check_shown(),
            Phase::Claiming { retry_at: Some(at) } if at <= self.now => self.claim(),
            Phase::Gathering(Gathering { since, accepted, .. }) => self.check_gathering(since, accepted),
            Phase::Recording => self.check_recorded(),
            Phase::GivingBack { since, retry_at: Some(at) } if at <= self.now => self.check_given_back(since),
            _ => {}
        }
    }

    /// Handles a member's answer to [`Request::Accept`].
    pub(super) fn accepted(&mut self, member: MemberIndex, number: ViewNumber, reply: Reply) {
        if reply != Reply::Done {
            self.expect_done(member, reply);
            self.announce_again(member);
            return;
        }
        self.member_mut(member).accepted = number;
        if self.change.is_to(number) {
            self.change_accepted(member);
        } else if matches!(self.member(member).state(), JoinState::Accepting) && number == self.view.number {
            if let Phase::Gathering(gathering) = &mut self.phase {
                gathering.accepted = self.now;
            }
            self.member_mut(member).enter(JoinState::Fetching(Vec::new()));
            self.fetch_rows(member, 0);
        }
    }

    fn fetch_rows(&mut self, member: MemberIndex, first: u32) {
        let request = Request::Rows { first: RegionIndex(first), count: ROWS_MAX.min(self.regions.count() - first) };
        self.issue(member, ChannelId::CONTROL, Purpose::Rows, request, Payload::None);
    }

    pub(super) fn rows_came(&mut self, member: MemberIndex, reply: Reply) {
        let more = match reply {
            Reply::Rows(rows) if !rows.is_empty() => rows,
            Reply::Failed(errno) => return self.lose(member, Loss::Failed(errno)),
            _ => return self.protocol_error(member),
        };
        let count = self.regions.count();
        let Some(rows) = self.member_mut(member).fetched() else { return };
        rows.extend(more);
        rows.truncate(count as usize);
        if rows.len() < count as usize {
            let first = rows.len() as u32;
            return self.fetch_rows(member, first);
        }
        let rows = std::mem::take(rows);
        if !self.in_sync().contains(member) {
            return self.prepare_resync(member, &rows);
        }
        self.member_mut(member).enter(JoinState::InSync);
        if let Phase::Gathering(gathering) = &mut self.phase {
            gathering.tables.insert(member, rows);
        }
        self.check_attach();
    }

    fn check_gathering(&mut self, since: Time, accepted: Time) {
        if self.change.is_under_way() {
            return;
        }
        let here: MemberSet = self.in_sync().iter().filter(|&member| self.member(member).is_in_sync()).collect();
        let missing = self.in_sync().without(here).without(self.unreached.members);
        if self.in_sync().iter().all(|member| self.member(member).is_too_old) {
            return self.stop(StopReason::CopiesWentBack { noted: self.view.history.checkpoint });
        }
        if missing.is_empty() {
            if self.probe_prevailing() {
                self.gathered();
            }
        } else if !here.is_empty() && self.now.since_us(since) > self.settings.peer_timeout_us {
            let lease_us = u64::from(self.view.lease_ms) * 1000;
            // The clocks of two machines do not run at quite the same speed.
            if self.now < accepted.after_us(lease_us + lease_us / 8) {
                return;
            }
            if !self.probe(here) {
                return;
            }
            if let Phase::Gathering(gathering) = &mut self.phase {
                gathering.lease_is_over = true;
            }
            self.keep_if_needed(missing);
            for member in missing.iter() {
                let loss = if self.member(member).is_too_old { Loss::WentBack } else { Loss::Unreachable };
                self.mark_lost(member, loss);
            }
            self.consider_change();
        }
    }

    /// Whether the gathering may end. If some copies are [outlived](Self::outlived), this probes the others.
    fn probe_prevailing(&mut self) -> bool {
        let Phase::Gathering(Gathering { tables, .. }) = &self.phase else { return false };
        let outlived = self.outlived(tables);
        outlived.is_empty() || self.probe(self.remaining().without(outlived))
    }

    /// Whether the old writer may still read from a copy that the view calls in sync.
    pub(super) fn may_be_read(&self, member: MemberIndex) -> bool {
        let Phase::Gathering(Gathering { lease_is_over: false, .. }) = self.phase else { return false };
        let has_accepted =
            !matches!(self.member(member).state(), JoinState::Absent | JoinState::Greeted | JoinState::Accepting);
        self.in_sync().contains(member) && !has_accepted
    }

    /// Ends the gathering, once every copy in sync has accepted the claim and sent its region table.
    fn gathered(&mut self) {
        let Phase::Gathering(Gathering { mut tables, .. }) = std::mem::replace(&mut self.phase, Phase::Recording)
        else {
            return;
        };
        for member in self.gone_back().iter() {
            self.mark_lost(member, Loss::WentBack);
        }
        let here = self.in_sync().without(self.lost());
        tables.retain(|&member, _| !self.member(member).is_lost());
        let last_write = self.last_write_in(&tables);
        self.learn_tickets(last_write);
        if self.must_refuse_guest(here) {
            return self.give_back(here, last_write);
        }
        // The next checkpoint follows one that all copies have noted.
        let checkpoint = here.iter().map(|member| self.member(member).checkpoint).min().unwrap_or_default();
        // The intents of a copy that leaves concern only its own resync.
        let outlived = self.outlived(&tables);
        let tables = here.without(outlived).iter().filter_map(|member| tables.remove(&member));
        self.intents.merge(tables, self.regions, self.view.number, checkpoint);
        if !self.intents.is_clear() {
            // What the last writer left may not be durable on any copy.
            self.unflushed.expose();
            self.intents.flush_soon(self.now);
        }
        if self.in_sync().without(self.unreached.members).len() > 1 {
            self.reconcile.begin(self.regions, self.intents.open_regions());
            self.reconcile.saves_differences = !here.iter().any(|member| self.is_whole(member));
        }
        for member in here.without(outlived).iter() {
            self.member_mut(member).dispute = None;
        }
        for member in outlived.iter() {
            self.mark_lost(member, Loss::Restarted);
        }
        let has_lost_caches = !self.intents.is_clear() && !here.iter().any(|member| self.is_recorded(member));
        self.choose_reconcile_source();
        if has_lost_caches {
            self.note_cache_loss();
        }
        self.consider_change();
        self.check_attach();
    }

    /// The copies that others prevail over: restarted ones that may have lost writes, and ones that a guest has not read from.
    fn outlived(&self, tables: &BTreeMap<MemberIndex, Vec<Row>>) -> MemberSet {
        let here = self.in_sync().without(self.lost());
        let whole: MemberSet = here.iter().filter(|&member| self.is_recorded(member)).collect();
        let whole = if whole.is_empty() { self.intact_local_copy(here) } else { whole };
        // Without any intent everything is durable, and no copy can have lost anything.
        let first = tables.values().next();
        let is_at_rest =
            tables.values().all(|rows| Some(rows) == first) && !first.into_iter().flatten().any(|row| row.intent);
        let prevailing = if whole.is_empty() { here.without(self.once_unreached()) } else { whole };
        if prevailing.is_empty() || is_at_rest { MemberSet::EMPTY } else { here.without(prevailing) }
    }

    /// Declares whether the local copy has kept its cache over the end of the last writer. Must be called right after
    /// [`attach`](Self::attach).
    pub fn set_local_cache(&mut self, cache: LocalCache) {
        self.local_cache = cache;
    }

    /// Treats the copy on this node like any other from now on. Returns false while that copy is in sync or connected.
    pub fn forget_local(&mut self) -> bool {
        let Some(local) = self.local else { return false };
        if self.in_sync().contains(local) || self.member(local).is_up() {
            return false;
        }
        self.local = None;
        true
    }

    /// The local copy, if it has every acknowledged write. No other copy may have come further, as files that are
    /// overwritten from a backup keep their cache, too.
    fn intact_local_copy(&self, here: MemberSet) -> MemberSet {
        let is_foremost = |&local: &MemberIndex| {
            let own = self.member(local);
            let mut others = here.iter().map(|member| self.member(member));
            others.all(|other| {
                other.checkpoint <= own.checkpoint && other.last_flush.is_some() && other.last_flush <= own.last_flush
            })
        };
        // Checksums that were computed anew may cover rot, until a scrub has compared the copies.
        let would_show_rot = self.local_cache == LocalCache::KeptWithChecksums && !self.view.awaits_early_scrub();
        let reached = here.without(self.once_unreached());
        let local = self.local.filter(|&local| would_show_rot && reached.contains(local));
        local.filter(is_foremost).into_iter().collect()
    }

    /// Whether a copy is in the incarnation that the view names.
    pub(super) fn is_recorded(&self, member: MemberIndex) -> bool {
        let known = self.view.members[usize::from(member.0)].state;
        self.member(member).incarnation.is_some_and(|incarnation| known == MemberState::InSync(incarnation))
    }

    fn check_recorded(&mut self) {
        if self.change.is_under_way() || self.wanted_view().is_some() {
            return;
        }
        if self.in_sync().without(self.unreached.members).len() == 1 {
            // There is no other copy to differ from.
            self.reconcile.clear();
            self.end_survey(Surveyor::Reconcile);
        }
        self.phase = Phase::Serving;
        self.serving_since = Some(self.now);
        self.actions.push(Action::Serve);
        self.silence_unreached();
        self.consider_change();
        self.dispatch();
    }

    /// Whether all I/O is held, because the guest is not served yet or a stored view has yet to come into force.
    pub(super) fn is_held(&self) -> bool {
        self.phase != Phase::Serving || self.change.is_stored()
    }
}

//! Copies and stores of views that were reverted to an earlier state, by a backup or a snapshot of a machine.
//!
//! A reverted store or copy is consistent in itself. Only the others can show that it is old:
//!
//! - **The store of views.** A view is stored before any copy hears of it. So if a copy has accepted a later view than
//!   the stored one, or another view with the same number, the store was reverted. The writer asks all copies before it
//!   claims the volume, and stops without having changed anything. Copies that were away are checked when they connect:
//!   see [`History`](model::History).
//! - **A copy in sync.** Every copy in sync notes a checkpoint before the next one begins. A copy that lacks more than
//!   the last checkpoint was reverted: it leaves the in-sync set and is resynced. For a smaller step, see `last_flush`.
//! - **The only copy in sync that answers.** If the view shows that the copy is [too old](CopyState::RolledBack), the writer
//!   waits for the others. Otherwise it goes on, and stores a [`Resumption`]. Every later writer compares a returning
//!   copy with that record, and stops before it overwrites newer data.
//! - **A copy out of sync.** If its region table was reverted with its data, the usual comparison of the tables finds
//!   everything that it lacks.
//!
//! The table of a copy that is known to have gone back is not believed. A backup of a directory in use reads one file
//! after the other, so the table may be newer than the data. The resync compares all that was ever written.

use super::{Action, ChannelId, Loss, MemberSet, Payload, Phase, Purpose, StopReason, Time, Writer};
use crate::message::{Request, Welcome};
use model::{Checkpoint, CopyState, MemberIndex, Position, Resumption, Shown, View};

/// The answers of the copies, before the claim.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Asking {
    since: Time,
    unanswered: MemberSet,
    shown: Vec<(MemberIndex, Shown)>,
    reloading: Reload,
}

/// Whether the stored view has been read again. That is done if a copy has accepted a later view, because another
/// writer may have changed the view since it was first read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Reload {
    NotYet,
    UnderWay,
    Again { at: Time },
    Done,
}

impl Writer {
    /// Asks each copy for the last view that it has accepted. The claim follows if these views fit the stored one.
    pub(super) fn ask_copies(&mut self) {
        let present: MemberSet = self.present().collect();
        let since = self.now;
        let shown = Vec::new();
        self.phase = Phase::Asking(Asking { since, unanswered: present, shown, reloading: Reload::NotYet });
        self.actions.extend(present.iter().map(|member| Action::Examine { member }));
    }

    /// Reports the answer to [`Action::Examine`]. `shown` is `None` if the copy could not be asked.
    pub fn examined(&mut self, now: Time, member: MemberIndex, shown: Option<Shown>) {
        if !self.enter(now) {
            return;
        }
        let Phase::Asking(asking) = &mut self.phase else { return };
        if asking.unanswered.remove(member) {
            asking.shown.extend(shown.map(|shown| (member, shown)));
        }
        self.check_shown();
    }

    /// Reports the answer to [`Action::Reload`]. `stored` is `None` if the store could not be reached.
    pub fn reloaded(&mut self, now: Time, stored: Option<View>) {
        if !self.enter(now) {
            return;
        }
        let Phase::Asking(asking) = &mut self.phase else {
            self.store_read(stored);
            return self.advance();
        };
        let Some(stored) = stored else {
            asking.reloading = Reload::Again { at: self.now.after_us(self.settings.store_retry_us) };
            return;
        };
        asking.reloading = Reload::Done;
        if self.is_later(&stored) {
            self.take_over_from(stored);
        } else if self.is_later_elsewhere(&stored) {
            return self.stop(StopReason::MembersChanged);
        } else if stored.number > self.view.number {
            return self.stop(StopReason::Replaced(stored.writer));
        }
        self.check_shown();
    }

    /// Claims the volume when the copies have answered, or had time to.
    pub(super) fn check_shown(&mut self) {
        let Phase::Asking(asking) = &mut self.phase else { return };
        let is_late = self.now.since_us(asking.since) > self.settings.peer_timeout_us / 4;
        if !asking.unanswered.is_empty() && !is_late {
            return;
        }
        let is_later = asking.shown.iter().any(|(_, shown)| shown.accepted > self.view.number);
        match asking.reloading {
            Reload::UnderWay => return,
            Reload::Again { at } if at > self.now => return,
            Reload::NotYet | Reload::Again { .. } if is_later => {
                asking.reloading = Reload::UnderWay;
                self.actions.push(Action::Reload);
                return;
            }
            _ => {}
        }
        let shown = std::mem::take(&mut asking.shown);
        match shown.into_iter().find(|&(_, shown)| self.is_of_another_history(shown)) {
            Some((member, shown)) => self.stop_for_history(member, shown),
            None => self.claim(),
        }
    }

    fn is_of_another_history(&self, shown: Shown) -> bool {
        self.view.is_contradicted_by(shown)
    }

    /// The state of a copy that has connected.
    pub(super) fn classify(&self, member: MemberIndex, mut copy: Position) -> CopyState {
        // The copy may have accepted a view of this writer that is not in force yet.
        copy.shown.accepted = copy.shown.accepted.min(self.view.number);
        self.view.classify(&self.view.members[usize::from(member.0)].node, Some(copy))
    }

    fn stop_for_history(&mut self, member: MemberIndex, shown: Shown) {
        let node = self.view.members[usize::from(member.0)].node.clone();
        self.stop(StopReason::WentBack { node, accepted: shown.accepted, stored: self.view.number });
    }

    /// Whether a connected copy belongs to this volume's history. If not, the writer stops, or leaves the copy alone if
    /// a recovery of the volume gave it up.
    pub(super) fn is_kin(&mut self, member: MemberIndex, welcome: &Welcome) -> bool {
        let shown = welcome.shown();
        match self.classify(member, welcome.position()) {
            CopyState::Foreign => {
                self.stop_for_history(member, shown);
                false
            }
            CopyState::Abandoned => {
                self.actions.push(Action::LeftAlone { member, accepted: shown.accepted });
                self.lose(member, Loss::GivenUp);
                false
            }
            _ => true,
        }
    }

    /// Whether a member that was away proves that the copies in sync have gone back in time.
    ///
    /// It does if it has noted a checkpoint that they lacked when this writer or an earlier one attached, although they
    /// had to note it too before a later one began.
    pub(super) fn is_ahead(&self, member: MemberIndex, welcome: &Welcome) -> bool {
        if self.classify(member, welcome.position()) == CopyState::Diverged {
            return true;
        }
        // Writers of earlier releases store no resumptions.
        let is_served = matches!(self.phase, Phase::Recording | Phase::Serving);
        // A copy that has accepted a view of this writer may have its checkpoints, even if the member was removed
        // since.
        let was_away = !self.in_sync().contains(member) && welcome.attachment != Some(self.me.attachment);
        // A recovery may have continued from a copy that others were ahead of.
        let is_comparable = welcome.accepted >= self.view.history.recovered;
        is_served && was_away && is_comparable && self.intents.attached_at().is_far_behind(welcome.checkpoint)
    }

    /// Lowers the checkpoint of a copy that is ahead, and that a person has chosen to overwrite. After an interrupted resync,
    /// that copy would else pass for the newest one.
    ///
    /// The member accepts the view of its resync only when it has answered, so no write comes first.
    pub(super) fn take_back_checkpoint(&mut self, member: MemberIndex) {
        if !self.has_abandoned_checkpoint(member) {
            return;
        }
        // A salvage from this copy can still keep the earlier snapshots and fills. Checkpoint 0 would mark a new copy.
        let snapshots = self.view.snapshots.iter().filter(|snapshot| !snapshot.is_after(self.view.history.recovered));
        let commits = snapshots.filter_map(|snapshot| snapshot.committed).chain([self.view.filled_at()]);
        let limit = self.intents.attached_at().min(self.member(member).checkpoint);
        let checkpoint = commits.filter(|&commit| commit <= limit).fold(Checkpoint(1), Checkpoint::max);
        self.member_mut(member).checkpoint = checkpoint;
        let request = Request::Settle { checkpoint, regions: Vec::new() };
        self.issue(member, ChannelId::CONTROL, Purpose::ResyncClearIntents, request, Payload::None);
    }

    /// Whether the checkpoint of a copy out of sync is of a history that a recovery has abandoned.
    fn has_abandoned_checkpoint(&self, member: MemberIndex) -> bool {
        let entry = self.member(member);
        let recovered = self.view.history.recovered;
        let is_ahead = entry.checkpoint > self.intents.checkpoint().max(self.intents.attached_at().next());
        let later = self.view.snapshots.iter().filter(|snapshot| snapshot.is_after(recovered));
        let claims_snapshot = later.filter_map(|snapshot| snapshot.committed).any(|commit| commit <= entry.checkpoint);
        is_ahead || (claims_snapshot && entry.greeted_in < recovered)
    }

    /// Reports that a copy has refused the writer, because it knows the view of this number as another writer's.
    pub fn refused_as_other(&mut self, now: Time, member: MemberIndex, session: u64) {
        if self.enter(now) && self.member(member).session == session {
            self.stop_for_history(member, Shown { accepted: self.newest_view(), attachment: None });
        }
    }

    /// The copies in sync that have gone back in time, as they lack a checkpoint that all copies had noted.
    ///
    /// A copy notes a checkpoint only when all have noted the one before. So a copy may lack the last checkpoint, if
    /// the writer ended just then, but no more.
    pub(super) fn gone_back(&self) -> MemberSet {
        let newest = self.in_sync().iter().map(|member| self.member(member).checkpoint).max().unwrap_or_default();
        let reached = self.in_sync().without(self.unreached.members);
        reached.iter().filter(|&member| self.member(member).checkpoint.is_far_behind(newest)).collect()
    }

    /// Checks a copy in sync that has connected again. Returns true if it has gone back in time, as it lacks a
    /// checkpoint that it had noted, or the view in force. The copy is then given up, or the writer stops if it was the
    /// last.
    pub(super) fn went_back(&mut self, member: MemberIndex, welcome: &Welcome) -> bool {
        if welcome.checkpoint >= self.member(member).checkpoint && welcome.accepted >= self.view.number {
            return false;
        }
        if self.is_last(member) {
            self.stop(StopReason::CopiesWentBack { noted: self.member(member).checkpoint });
        } else {
            self.lose(member, Loss::WentBack);
        }
        true
    }

    /// Whether this writer or an earlier one has seen a copy go back in time, and the copy has not been in sync since.
    pub(super) fn is_reverted(&self, member: MemberIndex) -> bool {
        let node = &self.view.members[usize::from(member.0)].node;
        self.member(member).has_gone_back || self.view.history.evidence.reverted().contains(node)
    }

    /// Records in a view which copies are [reverted](Self::is_reverted). A removed member stays so, because it may be added
    /// again with the same copy.
    fn note_reverted(&self, next: &mut View) {
        let mut reverted = next.history.evidence.reverted().to_vec();
        reverted.retain(|node| self.view.member_on(node).is_none());
        let members = self.present().filter(|&member| self.is_reverted(member));
        let nodes = members.map(|member| self.view.members[usize::from(member.0)].node.clone());
        reverted.extend(nodes.filter(|node| !next.is_in_sync(node)));
        next.history.evidence.set_reverted(reverted);
    }

    /// Fills in the history of a view that is about to be stored.
    pub(super) fn note_history(&self, next: &mut View) {
        self.note_reverted(next);
        self.note_disputed(next);
        // Members that join with this view have noted the checkpoint, too.
        let noted = next.in_sync().filter_map(|member| self.members.get(usize::from(member.0)));
        let checkpoints: Vec<_> = noted.map(|member| member.checkpoint).collect();
        let newest = checkpoints.iter().copied().max().unwrap_or_default();
        let is_uncompared = self.view.history.evidence.has_doubts();
        let resumption = Resumption { view: next.number, checkpoint: newest, is_uncompared };
        if matches!(self.phase, Phase::Gathering(_)) {
            if next.in_sync().all(|member| self.once_unreached().contains(member)) {
                next.history.evidence.note_unread(next.number);
                next.ticket_record_mut().void_claims_before(self.me.attachment);
            }
            // The copies that stay are yet to be checked against the checkpoint of the view.
            return next.history.evidence.resume(resumption);
        }
        let unreached = self.unreached.members;
        if next.in_sync().any(|member| unreached.contains(member)) {
            // Nothing is known of their checkpoints.
            return;
        }
        next.history.checkpoint = checkpoints.into_iter().min().unwrap_or_default();
        if !unreached.is_empty() {
            let resumption = Resumption { checkpoint: next.history.checkpoint, ..resumption };
            next.history.evidence.resume(resumption);
        }
        if next.in_sync().any(|member| !self.in_sync().contains(member)) {
            next.history.evidence.note_resynced(self.view.number);
            // An old copy may have what the resync has found lost, and is deleted once a view shows the volume whole.
            for range in self.lost_ranges().iter() {
                next.upkeep.lost.add(range);
            }
        }
        let mut members = (0..next.members.len() as u8).map(MemberIndex);
        if self.phase == Phase::Serving && !members.any(|member| next.is_out_of_sync(member)) {
            next.history.forget_earlier_writers();
        }
    }
}

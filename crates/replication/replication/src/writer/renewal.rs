//! Setting a member aside while its node makes the copy anew, on another drive.
//!
//! The copy leaves the in-sync set like a lost one, and the writer does not connect to it until the caller is done. So the old
//! copy accepts no later view, and no view calls the node in sync when the empty copy takes its place.

use super::{EditRefusal, Loss, MemberSet, Phase, Time, Writer};
use model::MemberIndex;

/// Why a copy is made anew.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Renewal {
    /// The copy is of no use any more.
    OfLostCopy,
    /// The copy is sound. At least so many others have to be in sync, and no write may have to wait.
    Planned { others_min: usize },
    /// The copy is sound, and its drive is full. Writes that need this copy wait in any case, and only the renewal ends that.
    OfFullCopy { others_min: usize },
}

impl Writer {
    /// Takes a member out of sync, and keeps it unconnected until [`take_back`](Self::take_back). The caller
    /// [probes the copies](Self::probe_copies) first.
    pub fn set_aside(&mut self, now: Time, member: MemberIndex, renewal: Renewal) -> Result<(), EditRefusal> {
        let is_serving = self.enter(now) && self.phase == Phase::Serving;
        if !is_serving || self.membership.is_changing() || self.member(member).is_set_aside {
            return Err(EditRefusal::Busy);
        }
        let node = self.view.members[usize::from(member.0)].node.clone();
        let others = self.answering().without(self.faulty()).without(MemberSet::only(member));
        let in_sync = others.iter().filter(|&other| self.member(other).is_up()).count();
        if in_sync == 0 {
            return Err(EditRefusal::LastInSync(node));
        }
        match renewal {
            Renewal::OfLostCopy => self.overrule_silence(),
            Renewal::Planned { others_min } | Renewal::OfFullCopy { others_min } => {
                let may_wait = matches!(renewal, Renewal::OfFullCopy { .. });
                let needed = if may_wait { others_min } else { others_min.max(self.view.in_sync_min()) };
                let is_calm = self.unreconciled_regions() == 0 && self.silent().is_empty();
                if !is_calm || in_sync < needed {
                    return Err(EditRefusal::StillNeeded(node));
                }
            }
        }
        self.member_mut(member).is_set_aside = true;
        self.lose(member, Loss::Renewed);
        self.advance();
        Ok(())
    }

    /// Has the writer keep all unflushed writes in memory, as a [suspension](Self::suspend) needs it, or ends that.
    /// Returns the earlier value.
    pub fn expect_restart(&mut self, is_expected: bool) -> bool {
        std::mem::replace(&mut self.unflushed.is_restart_expected, is_expected)
    }

    /// Ends the session with a member until [`take_back`](Self::take_back), while its node moves the copy to another drive.
    /// To the volume that is like a restart of the member's replica. Returns false if this has to wait.
    pub fn suspend(&mut self, now: Time, member: MemberIndex) -> bool {
        let is_settled = self.view.copy_out_of_sync().is_none() && self.unreconciled_regions() == 0;
        let is_free = !self.membership.is_changing() && !self.member(member).is_set_aside;
        let can_replay = self.keeps_unflushed() && self.unflushed.is_complete();
        let is_suspended = is_settled && is_free && can_replay && self.renew_session(now, member);
        self.member_mut(member).is_set_aside |= is_suspended;
        is_suspended
    }

    /// Whether no view that is stored, or may be stored, calls a member in sync that was set aside.
    pub fn has_left(&self, member: MemberIndex) -> bool {
        !self.owed().contains(member) && !self.in_sync().contains(member) && self.member(member).is_set_aside
    }

    /// Connects to a member again that was set aside, whichever copy its node has now.
    pub fn take_back(&mut self, now: Time, member: MemberIndex) {
        if self.enter(now) {
            self.member_mut(member).is_set_aside = false;
            self.connect_soon(member);
            self.advance();
        }
    }
}

//! Copies in sync that a writer has not reached since its claim, and that stay in the view.
//!
//! A writer that starts with a single copy may be cut off. If its guest cannot write with one copy, nothing is gained when
//! the others leave the view. So they stay as **unreached** copies, and another writer can go on from them.
//!
//! - For this writer they are lost and [silent](super::silence): the guest reads under a lease from the store, no write
//!   begins, and no intent is cleared.
//! - They have not been reconciled with what the guest reads. So the view records them in [`Incarnation::UNREACHED`], which
//!   makes every later writer prefer the copy that was read.
//! - A writer that reaches only such copies serves no guest that goes on. A new guest finds every flushed write on them. Of the
//!   writes that were not flushed, it may find others than the guest that only read.
//! - They leave the view for a resync as soon as one of them answers, or an operator's order needs that.

use super::{Action, Loss, MemberSet, Writer};
use model::{ClaimKind, Incarnation, MemberIndex, MemberState};

/// The unreached copies of a writer.
#[derive(Debug, Default)]
pub struct Unreached {
    pub members: MemberSet,
    /// True once one of them has answered, which shows that the writer is not cut off.
    pub has_answered: bool,
}

impl Writer {
    /// Keeps the `missing` copies in the view if the guest could not write without them.
    pub(super) fn keep_if_needed(&mut self, missing: MemberSet) {
        let is_alone = self.in_sync().without(missing).len() == 1;
        // A command or a repair has to change the view, and its end is the end of the writer.
        let has_guest = ClaimKind::of(self.me.attachment) == ClaimKind::Service;
        let is_any_known = missing.iter().any(|member| self.member(member).incarnation.is_some());
        if is_alone && has_guest && !is_any_known && self.view.in_sync_min() > 1 {
            self.unreached.members = missing;
        }
    }

    /// Lets the unreached copies fall silent. Called when the guest begins to be served.
    pub(super) fn silence_unreached(&mut self) {
        for member in self.unreached.members.iter() {
            self.fall_silent(member, Loss::Unreachable);
        }
    }

    /// Gives up an unreached copy whose departure is stored.
    pub(super) fn release_unreached(&mut self, member: MemberIndex) {
        if self.unreached.members.remove(member) {
            self.member_mut(member).silence = None;
            self.actions.push(Action::Lost(member, Loss::Unreachable));
        }
    }

    /// The copies in sync without which an earlier writer has served its guest.
    pub(super) fn once_unreached(&self) -> MemberSet {
        let state = |member: MemberIndex| self.view.members[usize::from(member.0)].state;
        self.in_sync().iter().filter(|&member| state(member) == MemberState::InSync(Incarnation::UNREACHED)).collect()
    }
}

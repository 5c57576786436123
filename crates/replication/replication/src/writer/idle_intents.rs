//! Intents of regions that a copy had only kept open.
//!
//! A replica gives intents to regions that it expects to be written, and knows only in memory which ones were. After a
//! crash all of them look written. The writer deals with these **idle intents** in two ways:
//!
//! - **A copy that has left** need not be sent a region that nothing has written since the copy's last checkpoint.
//! - **A copy that stays in sync**, as after a replay, is asked for its rows in each new session. The writer adopts the
//!   intents that it did not know, and the next checkpoint clears them.

use super::{ChannelId, Link, Payload, Purpose, Writer};
use crate::message::{ROWS_MAX, Reply, Request, Welcome};
use crate::region::{RegionIndex, Stamp};
use model::{Checkpoint, MemberIndex};

/// A checkpoint that a copy has noted while it was in sync.
#[derive(Clone, Copy, Debug)]
pub struct Settled {
    checkpoint: Checkpoint,
    /// The stamp of the regions that the checkpoint has cleared. All later writes lead to later stamps.
    stamp: Stamp,
}

impl Writer {
    /// Notes that a member has answered for the last checkpoint.
    pub(super) fn note_settled(&mut self, member: MemberIndex) {
        let checkpoint = self.intents.checkpoint();
        let stamp = self.intents.stamp();
        // An earlier writer may have used the number of the first checkpoint, and the last stamp of a view is repeated.
        let is_unique = checkpoint > self.intents.attached_at().next() && !stamp.is_last();
        if is_unique && self.member(member).is_in_sync() {
            self.member_mut(member).settled = Some(Settled { checkpoint, stamp });
        }
    }

    /// Prepares for the intents of a copy that has connected.
    pub(super) fn expect_idle_intents(&mut self, member: MemberIndex, welcome: &Welcome) {
        let is_mine = welcome.attachment == Some(self.me.attachment);
        let entry = self.member_mut(member);
        // Nothing is known about a copy that has gone back in time.
        entry.settled = entry.settled.filter(|settled| is_mine && welcome.checkpoint >= settled.checkpoint);
        entry.unseen_row = entry.is_in_sync().then_some(RegionIndex(0));
    }

    /// Whether a region is equal on a member that has left, although it has an intent there.
    pub(super) fn is_idle_intent(&self, member: MemberIndex, region: RegionIndex) -> bool {
        let row = self.intents.row(region);
        self.member(member).settled.is_some_and(|settled| !row.intent && row.written <= settled.stamp)
    }

    /// Whether a copy in sync may have intents that the writer does not know.
    pub(super) fn may_have_idle_intents(&self) -> bool {
        let is_unseen = |member| self.member(member).is_in_sync() && self.member(member).unseen_row.is_some();
        self.everyone().any(|member| is_unseen(member) || self.is_asked_for_rows(member))
    }

    fn is_asked_for_rows(&self, member: MemberIndex) -> bool {
        self.commands.to(member).any(|command| command.purpose == Purpose::IdleIntents)
    }

    /// Asks the copies in sync for the next rows that the writer has not seen in their present sessions.
    pub(super) fn look_for_idle_intents(&mut self) {
        for member in self.everyone() {
            let entry = self.member(member);
            let Some(first) = entry.unseen_row else { continue };
            let is_ready = entry.is_in_sync() && matches!(entry.link, Link::Up { restarted: None });
            if !is_ready || self.is_held() || self.is_asked_for_rows(member) {
                continue;
            }
            let count = ROWS_MAX.min(self.regions.count() - first.0);
            let next = RegionIndex(first.0 + count);
            self.member_mut(member).unseen_row = (next.0 < self.regions.count()).then_some(next);
            let request = Request::Rows { first, count };
            self.issue(member, ChannelId::CONTROL, Purpose::IdleIntents, request, Payload::None);
        }
    }

    pub(super) fn idle_intents_came(&mut self, member: MemberIndex, request: &Request, reply: Reply) {
        let &Request::Rows { first, count } = request else { return };
        let rows = match reply {
            Reply::Rows(rows) if rows.len() == count as usize => rows,
            Reply::Failed(_) => return self.expect_done(member, reply),
            _ => return self.protocol_error(member),
        };
        let theirs = (first.0..).zip(rows).filter(|(_, row)| row.intent).map(|(index, _)| RegionIndex(index));
        let unknown = theirs.filter(|&region| !self.intents.row(region).intent).collect();
        self.intents.reopen(unknown, self.view.number);
    }
}

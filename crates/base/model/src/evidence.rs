//! What a stored view remembers in order to expose a copy that has gone back in time. [`View::classify`] reads it.
//!
//! A copy that was rolled back, or the forerunner of a copy that was made anew, is consistent in itself. If it is the
//! only copy that answers, only the view can show that the copy is old. If the view cannot, the volume goes on from
//! the old data. The view then has to protect the copies that were away, however many writers follow.

mod stored;

use serde::{Deserialize, Serialize};

use crate::history::is_default;
use crate::{Checkpoint, MemberIndex, MemberState, NodeName, Shown, TicketRecord, View, ViewNumber};

/// The feature flag of a view whose copies have diverged. It keeps writers of earlier releases away, too.
pub const DIVERGED_FEATURE: &str = "diverged";

/// The most resumptions that a view remembers.
pub const RESUMPTIONS_MAX: usize = 32;

/// How many disputed nodes a view remembers, and how many reverted ones. Removed members count, too.
const NODES_MAX: usize = 32;

/// The part of a history that only the store of views needs. It is not sent to replicas, and a recovery clears most of it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, remote = "Self")]
pub struct Evidence {
    /// The view in which a copy last finished its resync. Every copy in sync has accepted that view, and no forerunner
    /// of a copy has.
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) resynced: ViewNumber,
    /// The latest resumptions, oldest first.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) resumptions: Vec<Resumption>,
    /// The node whose copy has writes that the copies in sync lack. No process may claim the volume while this is set.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) diverged: Option<NodeName>,
    /// The nodes whose copies have gone back in time, and are not in sync again. Their region tables prove nothing.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) reverted: Vec<NodeName>,
    /// The nodes whose copies may have flushed writes that the others lack, and are not in sync again. They save what
    /// differs, and sealblk does not delete them by itself.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) disputed: Vec<NodeName>,
    /// The last view that has gone on without a disputed copy for good, as its member was removed or has another copy. The
    /// drive with that copy may turn up on any node, so all copies from before this view count as disputed.
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) unsettled: ViewNumber,
    /// The first resumption whose disputes are on record. Release 0.8.0 records resumptions, but no disputes.
    #[serde(rename = "judged", skip_serializing_if = "Option::is_none")]
    pub(crate) judged_from: Option<ViewNumber>,
    /// True from a crash of all copies until a writer has compared them. Any of them may lack a flushed write meanwhile.
    #[serde(rename = "uncompared", skip_serializing_if = "is_default")]
    pub(crate) is_uncompared: bool,
    /// True if release 0.8.0 has dropped [doubts](Self::has_doubts), and no later release has claimed the volume since.
    #[serde(rename = "dropped", skip_serializing_if = "is_default")]
    pub(crate) has_dropped_doubts: bool,
    /// The last view that has gone on from [unreached](crate::Incarnation::UNREACHED) copies alone. A guest from before it may
    /// have read an unfinished write that these copies lack.
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) unread: ViewNumber,
    /// The last view in which a person has had lost blocks replaced with zeros. An older copy may still have these blocks.
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) zeroed: ViewNumber,
    /// The view with which the present [edition](crate::Edition) has begun. 0 if no writer has recorded one.
    #[serde(skip_serializing_if = "is_default")]
    pub(crate) edition: ViewNumber,
    /// True while a writer may be correcting the bytes of a snapshot. A new edition follows.
    #[serde(rename = "correcting", skip_serializing_if = "is_default")]
    pub(crate) is_correcting: bool,
    /// The record of which guests may go on: see [`View::ticket_record`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) tickets: Option<Box<TicketRecord>>,
}

/// A claim that went on without a copy in sync, and so could not compare that copy with the others.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Resumption {
    /// The first view without that copy.
    pub view: ViewNumber,
    /// The newest checkpoint of the copies that stayed.
    pub checkpoint: Checkpoint,
    /// True if the view had [doubts](Evidence::has_doubts) already, so that equal checkpoints do not prove equal data.
    #[serde(rename = "uncompared", default, skip_serializing_if = "is_default")]
    pub is_uncompared: bool,
}

/// How far a copy has come, by its own records.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Position {
    #[serde(flatten)]
    pub shown: Shown,
    /// The last checkpoint that the copy has noted.
    pub checkpoint: Checkpoint,
    /// True if the copy is known to have intents, and so may have writes beyond that checkpoint.
    #[serde(rename = "intents", default, skip_serializing_if = "is_default")]
    pub has_intents: bool,
}

impl Evidence {
    /// Records a resumption. Drops the oldest one if the list is full.
    pub fn resume(&mut self, resumption: Resumption) {
        self.judged_from.get_or_insert(resumption.view);
        self.resumptions.push(resumption);
        let surplus = self.resumptions.len().saturating_sub(RESUMPTIONS_MAX);
        self.resumptions.drain(..surplus);
    }

    /// Whether some copy is disputed, or would be if it left now.
    pub fn has_doubts(&self) -> bool {
        !self.disputed.is_empty() || self.unsettled != ViewNumber::NONE || self.is_uncompared || self.has_dropped_doubts
    }

    pub fn resumptions(&self) -> &[Resumption] {
        &self.resumptions
    }

    /// The node whose copy has diverged, until a person has chosen a side.
    pub fn diverged(&self) -> Option<&NodeName> {
        self.diverged.as_ref()
    }

    /// Records that the copy on `node` has diverged, unless another one is on record.
    pub fn note_diverged(&mut self, node: NodeName) {
        self.diverged.get_or_insert(node);
    }

    pub fn disputed(&self) -> &[NodeName] {
        &self.disputed
    }

    /// Replaces the list of disputed nodes. Of too many, the last ones stay.
    pub fn set_disputed(&mut self, nodes: Vec<NodeName>) {
        self.disputed = latest(nodes);
    }

    pub fn dispute(&mut self, node: NodeName) {
        self.disputed.push(node);
    }

    pub fn unsettled(&self) -> ViewNumber {
        self.unsettled
    }

    /// Records that `view` goes on without a disputed copy for good.
    pub fn leave_unsettled(&mut self, view: ViewNumber) {
        self.unsettled = view;
    }

    pub fn reverted(&self) -> &[NodeName] {
        &self.reverted
    }

    /// Replaces the list of reverted nodes. Of too many, the last ones stay.
    pub fn set_reverted(&mut self, nodes: Vec<NodeName>) {
        self.reverted = latest(nodes);
    }

    pub fn is_uncompared(&self) -> bool {
        self.is_uncompared
    }

    pub fn set_uncompared(&mut self, is_uncompared: bool) {
        self.is_uncompared = is_uncompared;
    }

    pub fn resynced(&self) -> ViewNumber {
        self.resynced
    }

    /// Records that a copy has finished its resync in `view`.
    pub fn note_resynced(&mut self, view: ViewNumber) {
        self.resynced = view;
    }

    /// Records that `view` goes on from unreached copies alone.
    pub fn note_unread(&mut self, view: ViewNumber) {
        self.unread = view;
    }

    /// Records that zeros replace lost blocks from `view` on.
    pub fn note_zeroed(&mut self, view: ViewNumber) {
        self.zeroed = view;
    }

    pub fn edition(&self) -> ViewNumber {
        self.edition
    }

    pub fn begin_edition(&mut self, view: ViewNumber) {
        self.edition = view;
    }

    pub fn is_correcting(&self) -> bool {
        self.is_correcting
    }

    pub fn set_correcting(&mut self, is_correcting: bool) {
        self.is_correcting = is_correcting;
    }

    pub fn tickets(&self) -> Option<&TicketRecord> {
        self.tickets.as_deref()
    }

    pub fn set_tickets(&mut self, record: Option<TicketRecord>) {
        self.tickets = record.map(Box::new);
    }

    /// Whether the disputes of a resumption are on record.
    fn has_judged(&self, resumed: &Resumption) -> bool {
        self.judged_from.is_some_and(|first| first <= resumed.view)
    }

    /// The resumption that has gone on without a copy. `None` if the copy has left long before the next one.
    fn resumption_without(&self, copy: Position) -> Option<&Resumption> {
        let next = self.resumptions.iter().find(|resumed| copy.shown.accepted < resumed.view);
        next.filter(|resumed| !copy.checkpoint.is_far_behind(resumed.checkpoint))
    }

    /// Whether no resumption after this view can have been dropped.
    pub(crate) fn reaches_back_to(&self, view: ViewNumber) -> bool {
        // The mark of the stored form may have taken one place.
        self.resumptions.len() < RESUMPTIONS_MAX - 1 || self.resumptions[0].view <= view
    }
}

impl View {
    /// Assumes the worst about doubts that were dropped: the copies in sync are uncompared, and all others are disputed.
    pub fn restore_doubts(&mut self) {
        if !self.history.evidence.has_dropped_doubts {
            return;
        }
        self.dispute_members_behind();
        let evidence = &mut self.history.evidence;
        evidence.has_dropped_doubts = false;
        evidence.is_uncompared = true;
        evidence.unsettled = self.number;
        for resumed in &mut evidence.resumptions {
            resumed.is_uncompared = true;
        }
    }

    /// Replaces a lost list of disputes with all members that have left the in-sync set.
    pub fn dispute_members_behind(&mut self) {
        let behind = self.members.iter().filter(|member| member.state == MemberState::Behind);
        self.history.evidence.disputed = behind.map(|member| member.node.clone()).collect();
    }

    /// Whether a member has a copy that is yet to be resynced.
    pub fn is_out_of_sync(&self, member: MemberIndex) -> bool {
        !self.is_retired(member) && self.in_sync().all(|other| other != member)
    }

    /// Whether a copy is too old to be one of the copies that this view calls in sync. A copy in sync may lack the last
    /// checkpoint, but not one that commits a snapshot or a fill.
    pub(crate) fn is_too_old(&self, copy: Position) -> bool {
        let committed = self.snapshots.iter().filter_map(|snapshot| snapshot.committed).max().unwrap_or_default();
        let resumed = self.history.evidence.resumptions.last().map(|resumed| resumed.checkpoint).unwrap_or_default();
        copy.shown.accepted < self.history.evidence.resynced
            || copy.checkpoint.is_far_behind(self.history.checkpoint.max(resumed))
            || copy.checkpoint < committed.max(self.filled_at())
    }

    /// Whether the volume has gone on from an older state than that of a copy, so that only the copy has some writes.
    pub(crate) fn has_bypassed(&self, copy: Position) -> bool {
        // A person has chosen the copy from which a recovery continues.
        if copy.shown.accepted < self.history.recovered {
            return false;
        }
        let mut resumptions = self.history.evidence.resumptions.iter();
        resumptions
            .any(|resumed| copy.shown.accepted < resumed.view && resumed.checkpoint.is_far_behind(copy.checkpoint))
    }

    /// Whether the copy on a node may be the only one with some flushed write, which nothing can prove or rule out.
    pub(crate) fn disputes(&self, node: &NodeName, copy: Position) -> bool {
        let is_named = self.history.evidence.disputed.contains(node);
        self.is_unsettled(copy) || (is_named && !self.was_left_at_rest(copy))
    }

    /// Whether a copy may be the one of an [unsettled](Evidence::unsettled) dispute, or of one that is not on record.
    pub(crate) fn is_unsettled(&self, copy: Position) -> bool {
        let evidence = &self.history.evidence;
        let is_unjudged = evidence.resumption_without(copy).is_some_and(|resumed| !evidence.has_judged(resumed));
        let is_from_before = is_unjudged || copy.shown.accepted < evidence.unsettled;
        evidence.has_dropped_doubts || (is_from_before && !self.was_left_at_rest(copy))
    }

    /// Whether a resumption has gone on without a copy that had no write beyond those of the others.
    fn was_left_at_rest(&self, copy: Position) -> bool {
        let resumed = self.history.evidence.resumption_without(copy).filter(|resumed| !resumed.is_uncompared);
        !copy.has_intents && resumed.is_some_and(|resumed| copy.checkpoint <= resumed.checkpoint)
    }
}

fn latest(mut nodes: Vec<NodeName>) -> Vec<NodeName> {
    nodes.drain(..nodes.len().saturating_sub(NODES_MAX));
    nodes
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Member;

    pub(super) fn resumption(view: u64, checkpoint: u64) -> Resumption {
        Resumption { view: ViewNumber(view), checkpoint: Checkpoint(checkpoint), is_uncompared: false }
    }

    fn position(accepted: u64, checkpoint: u64) -> Position {
        Position {
            shown: Shown { accepted: ViewNumber(accepted), attachment: None },
            checkpoint: Checkpoint(checkpoint),
            has_intents: false,
        }
    }

    #[test]
    fn copy_stays_reverted_after_a_recovery() {
        let mut view = View::example([Member::example("b", MemberState::Behind)]);
        view.history.evidence.reverted = vec![view.members[0].node.clone()];
        assert_eq!(view.recovered(ViewNumber(9)).history.evidence.reverted, view.history.evidence.reverted);
    }

    #[test]
    fn disputed_copy_is_cleared_only_if_it_was_at_rest_and_no_further_than_the_others() {
        let node: NodeName = "b".parse().unwrap();
        let mut view = View { number: ViewNumber(900), ..View::example([Member::example("a", MemberState::Behind)]) };
        view.history.evidence.resume(resumption(8, 20));
        assert!(!view.disputes(&node, position(6, 21)));
        view.history.evidence.disputed.push(node.clone());
        assert!(view.disputes(&node, position(6, 21)));
        assert!(view.disputes(&node, Position { has_intents: true, ..position(6, 20) }));
        assert!(!view.disputes(&node, position(6, 20)));
        assert!(view.disputes(&node, position(3, 10)), "a later claim says nothing about the copy");
    }

    #[test]
    fn resumption_whose_disputes_were_dropped_leaves_its_copy_unsettled() {
        let mut view = View { number: ViewNumber(900), ..View::example([Member::example("a", MemberState::Behind)]) };
        view.history.evidence.resume(resumption(8, 20));
        assert!(!view.is_unsettled(position(6, 21)));
        view.history.evidence.judged_from = None;
        view.history.evidence.resume(resumption(12, 30));
        assert!(view.is_unsettled(position(6, 21)));
        assert!(!view.is_unsettled(position(6, 20)), "the copy was at rest");
        assert!(!view.is_unsettled(position(3, 10)), "the copy had left before");
        assert!(!view.is_unsettled(position(10, 31)), "the later resumption is on record");
        view.history.evidence.judged_from = Some(ViewNumber::NONE);
        assert!(!view.is_unsettled(position(6, 21)));
    }

    #[test]
    fn copy_that_a_resumption_has_bypassed_is_never_superseded() {
        let mut view = View { number: ViewNumber(900), ..View::example([Member::example("a", MemberState::Behind)]) };
        view.history.checkpoint = Checkpoint(5000);
        view.history.evidence.resume(resumption(8, 20));
        assert!(!view.supersedes(position(6, 22)));
        assert!(view.supersedes(position(6, 21)), "a writer may end before all copies have its last checkpoint");
        assert!(view.supersedes(position(9, 22)), "the copy has taken part since");
        assert!(!view.supersedes(position(901, 22)), "the view is older than the copy");
        for number in 100..200 {
            view.history.evidence.resume(resumption(number, 4000));
        }
        assert!(!view.supersedes(position(6, 22)), "the view has forgotten the resumption");
    }
}

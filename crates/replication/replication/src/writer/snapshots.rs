//! Taking a snapshot. Deleting one is only a view without it.
//!
//! 1. **Flushing.** The copies flush while the guest goes on, so that little is left for the pause. Regions that a
//!    crash left different are reconciled first. If this takes too long, the snapshot is refused, and no write has
//!    waited for it.
//! 2. **The instant.** A view with the snapshot is stored. The guest's requests are held and drained, all copies flush,
//!    and then they accept the view and begin the new layer (see `view_change`). No earlier write is sent to any copy
//!    again, as it would go to the new layer.
//! 3. **Committing.** The guest goes on. The copies in sync note a checkpoint, and a second view names it with the
//!    snapshot. Copies that were lost in step 2 have left by then. Only now may the snapshot be read, and the operator
//!    gets the answer.
//!
//! Invariant: a committed snapshot is equal and durable on all copies in sync. A writer that finds an uncommitted one
//! drops it with its claim. No reader can have seen it.
//!
//! The flush of step 1 has the peer timeout like any other. A copy that exceeds it is lost, as it would be for the
//! flush that clears intents, and the refusal names it.

use super::{ChannelId, EditRefusal, Link, MemberSet, Payload, Phase, Purpose, Time, Writer};
use crate::message::{Reply, Request};
use model::{Checkpoint, Layer, MemberIndex, SNAPSHOTS_MAX, Snapshot, SnapshotName, View};

/// The snapshot that is being taken.
#[derive(Clone, Copy, Debug)]
pub struct Taking {
    since: Time,
    step: Step,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    Asked,
    Flushing,
    /// This copy has failed to flush, or was lost before it had.
    Failed(MemberIndex),
    /// The view in force has the snapshot, which is committed once the copies have noted this checkpoint.
    Committing(Checkpoint),
}

impl Taking {
    pub fn new(now: Time) -> Self {
        Self { since: now, step: Step::Asked }
    }
}

impl Writer {
    /// Takes the next step of the pending snapshot that needs no new view: the first flush, or the checkpoint that
    /// commits it. Called only while no change of the view is under way.
    pub(super) fn prepare_snapshot(&mut self, name: &SnapshotName) {
        let Some(Taking { step, .. }) = self.membership.taking else { return };
        // A view has just come into force, and a copy that restarted meanwhile must have its replay before any flush.
        if self.members.iter().any(|member| matches!(member.link, Link::Up { restarted: Some(_) })) {
            return;
        }
        match self.view.snapshot(name).map(|snapshot| snapshot.committed) {
            // The silent copies leave first, because a copy that leaves during the flush fails the snapshot.
            None if self.are_too_many_silent() => {}
            None if step == Step::Asked && self.view.snapshots.len() < SNAPSHOTS_MAX => {
                self.enter_step(Step::Flushing);
                // A copy that has yet to answer for an earlier attempt is not asked twice.
                for member in self.flushers().without(self.lost()).without(self.unflushed_copies()).iter() {
                    self.issue(member, ChannelId::CONTROL, Purpose::SnapshotFlush, Request::Flush, Payload::None);
                }
            }
            Some(None) => {
                if step == Step::Flushing {
                    // A copy that is away may have noted one checkpoint more than this writer has found.
                    let unused = self.intents.checkpoint().max(self.intents.attached_at().next()).next();
                    self.enter_step(Step::Committing(unused));
                }
                if self.commit_needs_checkpoint() {
                    self.flush_intents();
                }
            }
            _ => {}
        }
    }

    /// Checks the pending snapshot. Returns true if the next view can begin or commit it, and false if it has to wait.
    pub(super) fn check_snapshot(&self, name: &SnapshotName) -> Result<bool, EditRefusal> {
        if self.view.snapshot(name).is_some() {
            return Ok(true);
        }
        if self.view.snapshots.len() >= SNAPSHOTS_MAX {
            return Err(EditRefusal::TooManySnapshots);
        }
        match self.membership.taking.map(|taking| taking.step) {
            Some(Step::Failed(member)) => Err(self.slow_copy(member)),
            step => Ok(step == Some(Step::Flushing) && self.snapshot_obstacle().is_none()),
        }
    }

    fn snapshot_obstacle(&self) -> Option<EditRefusal> {
        let is_away = |&member: &MemberIndex| !self.answering().contains(member);
        let slow = self.unflushed_copies().iter().chain(self.remaining().iter().filter(is_away)).next();
        let is_reconciling = self.reconcile.pending_count() > 0;
        if let Some(member) = slow {
            Some(self.slow_copy(member))
        } else if is_reconciling {
            Some(EditRefusal::Reconciling)
        } else if self.room.has_torn_ranges() || self.room.is_local_leaving() {
            Some(EditRefusal::NoRoom)
        } else {
            None
        }
    }

    fn slow_copy(&self, member: MemberIndex) -> EditRefusal {
        EditRefusal::SlowCopy(self.view.members[usize::from(member.0)].node.clone())
    }

    /// The members that have yet to answer the snapshot's first flush.
    fn unflushed_copies(&self) -> MemberSet {
        let flushes = self.commands.iter().filter(|(_, command)| command.purpose == Purpose::SnapshotFlush);
        flushes.map(|(_, command)| command.member).collect()
    }

    pub(super) fn snapshot_flushed(&mut self, member: MemberIndex, reply: Reply) {
        if reply != Reply::Done {
            self.snapshot_flush_lost(member);
            // The last copy can be opened again only if the writer can replay what that may lose.
            if !self.is_last(member) || self.keeps_unflushed() {
                self.expect_done(member, reply);
            }
        }
        self.consider_change();
    }

    /// Notes that a member will not do the first flush. That fails the snapshot if the member is in sync; any other
    /// member just starts over.
    pub(super) fn snapshot_flush_lost(&mut self, member: MemberIndex) {
        let is_flushing = self.membership.taking.is_some_and(|taking| taking.step == Step::Flushing);
        if is_flushing && self.in_sync().contains(member) {
            self.enter_step(Step::Failed(member));
        }
    }

    /// Refuses a snapshot that is overdue, unless a view with it may be stored.
    pub(super) fn check_snapshot_time(&mut self) {
        let Some(Taking { since, .. }) = self.membership.taking else { return };
        let is_uncommitted = self.view.snapshots.last().is_some_and(|snapshot| snapshot.committed.is_none());
        let has_begun = self.change.begins_layer() || is_uncommitted && self.phase == Phase::Serving;
        if !has_begun && self.now.since_us(since) > SNAPSHOT_TIMEOUT_US {
            let refusal = self.snapshot_obstacle().unwrap_or(EditRefusal::SlowView);
            self.end_edit(Err(refusal));
        }
    }

    /// Adds the snapshot to the next view, or commits it there if all copies that stay in sync have noted the
    /// checkpoint.
    pub(super) fn apply_snapshot(&self, next: &mut View, name: &SnapshotName, taken_s: u64) {
        let noted = self.noted_by(next.in_sync().collect());
        match next.snapshots.iter_mut().find(|snapshot| snapshot.name == *name) {
            Some(snapshot) => {
                snapshot.committed = snapshot.committed.or(self.commit().filter(|&commit| commit <= noted))
            }
            None => {
                let layer = Layer(self.view.number.next().0);
                let size_bytes = next.size_bytes;
                next.snapshots.push(Snapshot { layer, name: name.clone(), taken_s, size_bytes, committed: None });
            }
        }
    }

    /// The checkpoint that commits the snapshot.
    fn commit(&self) -> Option<Checkpoint> {
        let Step::Committing(checkpoint) = self.membership.taking?.step else { return None };
        // The last checkpoint will do for a guest at rest, as nothing was written since.
        let is_unchanged = self.intents.is_at_rest() && self.is_clean();
        Some(if is_unchanged { self.intents.checkpoint() } else { checkpoint })
    }

    /// Whether the copies have to note a checkpoint even if no intent can be cleared.
    pub(super) fn commit_needs_checkpoint(&self) -> bool {
        self.commit().is_some_and(|commit| self.noted_by(self.remaining()) < commit)
    }

    pub(super) fn noted_by(&self, members: MemberSet) -> Checkpoint {
        members.iter().map(|member| self.member(member).checkpoint).min().unwrap_or_default()
    }

    /// Forgets the unflushed writes, now that all copies have flushed and are about to begin a new layer. None of them
    /// may be sent again, as it would land in the new layer.
    pub(super) fn layer_ended(&mut self) {
        self.release_unflushed(self.unflushed.mark());
        self.guest.note_flushed();
    }

    fn enter_step(&mut self, step: Step) {
        if let Some(taking) = &mut self.membership.taking {
            taking.step = step;
        }
    }
}

/// How long a snapshot may wait before its view is stored.
const SNAPSHOT_TIMEOUT_US: u64 = 5_000_000;

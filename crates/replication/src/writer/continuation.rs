//! A guest that goes on where it was, because it has lost only its connection, its migration has failed, or it was
//! migrated here.
//!
//! Such a guest has parts of its file systems in memory. If another guest has written to the volume meanwhile, it would
//! damage them. So the writer must not serve it if another writer has written since the one that served it last:
//!
//! 1. **The view** names the writers that have claimed the volume since. If there are none, nothing can have changed.
//!    If the view does not know any more, the writer stops before it claims the volume.
//! 2. **The region tables** of the copies show the view of each region's last write. They are complete only after the
//!    claim.
//!
//! A claim by others that wrote nothing does no harm, if the guest's own writer had cleared its intents: see
//! [`Writer::guest_stopped`]. A region with an intent gets the stamp of each view that its copy accepts, so it counts
//! as written in the last one. A claim that no copy has heard of does no harm either, nor does one that this writer's own
//! process has made and never used.
//!
//! The source of a migrated guest may go on as well, if its node believes that the migration has failed. It does so
//! under the claim that it had, so the view does not show it. But it was at rest, without any intent. If it has written
//! since, there are intents, or the copies have noted another checkpoint.
//!
//! A writer that finds a change **gives the volume back**: it stores a view that names the writer that it has replaced.
//! Otherwise the guest of that writer could not go on either, as its regions with an intent now have the stamp of this
//! claim.

use std::collections::BTreeMap;

use uuid::Uuid;

use super::claim::Phase;
use super::{Action, StopReason, Swapped, Time, Writer};
use crate::region::Row;
use model::{Checkpoint, MemberIndex, Since, View, ViewNumber, WriterId};

#[derive(Debug)]
pub struct Continuation {
    from: Origin,
    /// The claims that are known to have served no guest and no program.
    unused: Vec<Uuid>,
    /// The first view of another writer since the guest was last served.
    others_since: Option<ViewNumber>,
    /// The writer that the claim replaces.
    replaced: Option<WriterId>,
}

/// Where the guest was served last.
#[derive(Clone, Copy, Debug)]
enum Origin {
    /// The guest was served last by the writer with this attachment.
    Here(Uuid),
    /// The guest was migrated here when the copies had noted this checkpoint.
    Elsewhere(Checkpoint),
}

impl Writer {
    /// Declares that the guest continues where it was, and that the writer with the attachment `last` served it last.
    ///
    /// If another writer has written to the volume since, this one stops with [`StopReason::Changed`] before it serves.
    /// `unused` are claims that have served no guest and no program. Must be called right after [`attach`](Self::attach).
    pub fn continue_guest(&mut self, last: Uuid, unused: Vec<Uuid>) {
        self.continuation = Some(Continuation { from: Origin::Here(last), unused, others_since: None, replaced: None });
    }

    /// Declares that the guest was migrated here, and that no writer has served it here yet.
    ///
    /// When the guest's first queue started, the writer at the source was at rest, and the copies in sync had noted
    /// `checkpoint`. If any guest has written since, this writer stops with [`StopReason::Changed`] before it serves.
    /// Must be called right after [`attach`](Self::attach).
    pub fn continue_migrated(&mut self, checkpoint: Checkpoint) {
        let from = Origin::Elsewhere(checkpoint);
        self.continuation = Some(Continuation { from, unused: Vec::new(), others_since: None, replaced: None });
    }

    /// Whether the guest may continue, as far as the stored view shows. Called just before the claim.
    pub(super) fn may_continue(&mut self) -> bool {
        let Some(continuation) = &mut self.continuation else { return true };
        continuation.replaced = self.view.writer.clone();
        let Origin::Here(last) = continuation.from else { return true };
        if self.view.writer.as_ref().is_some_and(|writer| writer.attachment == last) {
            return true;
        }
        let history = &self.view.history;
        // An unused claim, too, may have gone on from copies that lack what the guest has read.
        if matches!(history.since(last), Since::Others(first) if first <= history.evidence.unread) {
            return false;
        }
        continuation.others_since = match history.since_apart_from(last, &continuation.unused) {
            Since::Nobody => None,
            Since::Others(first) => Some(first),
            Since::Unknown => return false,
        };
        true
    }

    /// Whether another guest has written since, by the region tables of copies in sync.
    pub(super) fn has_changed(&self, tables: &BTreeMap<MemberIndex, Vec<Row>>) -> bool {
        match self.continuation {
            Some(Continuation { from: Origin::Elsewhere(checkpoint), .. }) => {
                let is_later = |&member: &MemberIndex| self.member(member).checkpoint > checkpoint;
                tables.values().flatten().any(|row| row.intent) || tables.keys().any(is_later)
            }
            Some(Continuation { others_since: Some(first), .. }) => tables.iter().any(|(&member, rows)| {
                // The claim has given its own stamp to regions with an intent.
                let found = self.member(member).found;
                rows.iter().any(|row| if row.intent { found >= first } else { row.written.view() >= first })
            }),
            _ => false,
        }
    }

    /// Stores a view that names the writer before this one, and stops.
    pub(super) fn give_back(&mut self) {
        self.phase = Phase::GivingBack { since: self.now, retry_at: None };
        self.store_former_writer();
    }

    fn store_former_writer(&mut self) {
        let replaced = self.continuation.as_ref().and_then(|continuation| continuation.replaced.clone());
        let number = self.view.number.next();
        let mut next = View { number, writer: replaced, ..self.view.clone() };
        next.history.begin(number, next.writer.as_ref().map(|writer| writer.attachment));
        self.actions.push(Action::Swap { current: self.view.number, next: Box::new(next) });
    }

    pub(super) fn given_back(&mut self, since: Time, result: Swapped) {
        let is_late = self.now.since_us(since) > self.settings.peer_timeout_us;
        match result {
            Swapped::Unavailable | Swapped::Unknown if !is_late => {
                let retry_at = Some(self.now.after_us(self.settings.store_retry_us));
                self.phase = Phase::GivingBack { since, retry_at };
            }
            _ => self.stop(StopReason::Changed),
        }
    }

    pub(super) fn check_given_back(&mut self, since: Time) {
        self.phase = Phase::GivingBack { since, retry_at: None };
        self.store_former_writer();
    }
}

//! Begins a new [edition](model::Edition) when the stored bytes of a snapshot may have been corrected.
//!
//! - **A scrub repairs a snapshot.** This takes two views, however many blocks are wrong. The first says `correcting`,
//!   and is in force before any block is written, so no crash can hide a repair. The second begins the edition after
//!   the last write, so no reader of that edition has seen the wrong bytes. If the writer ends in between, the next
//!   writer stores the second view, once it has reconciled the copies.
//! - **A resync or a reconciliation finds that a snapshot differs** on copies that all had that snapshot. The same two
//!   views follow, but the piece does not wait for the first, because the guest may be waiting for the piece.
//! - **A member is removed, or its copy is made anew.** The view that removes the member, or that precedes its resync,
//!   begins an edition.

use super::{MemberSet, Stage, Time, Writer};
use model::{Checkpoint, Layer, MemberIndex, MemberState, View, ViewNumber};

/// The latest correction of a snapshot that this writer has made, or is about to make.
#[derive(Clone, Copy, Debug)]
pub struct Correction {
    noted_at: Time,
    /// The last view that was made without knowing of the correction.
    after: ViewNumber,
}

impl Writer {
    /// Notes that a snapshot is to be corrected, and asks for the view that says so.
    pub(super) fn note_correction(&mut self) {
        let after = match self.change.next() {
            Some(next) => next.number,
            None => self.view.number,
        };
        self.correction = Some(Correction { noted_at: self.now, after });
    }

    /// Whether the stored view says `correcting`, and will do so until a repair that begins now has ended.
    pub(super) fn may_correct(&self) -> bool {
        let is_correcting = |view: &View| view.history.evidence.is_correcting();
        is_correcting(&self.view) && self.change.next().is_none_or(is_correcting)
    }

    /// Whether a correction was noted that no view has recorded yet.
    pub(super) fn awaits_correcting_view(&self) -> bool {
        let Some(correction) = self.correction else { return false };
        !self.may_correct() && self.view.history.evidence.edition() <= correction.after
    }

    /// Whether some snapshot contains the bytes of `layer`.
    pub(super) fn is_in_snapshot(&self, layer: Layer) -> bool {
        self.view.snapshots.iter().any(|snapshot| snapshot.layer > layer)
    }

    /// Whether all `members` have received every write to `layer`, so that only rot can make them differ there.
    pub(super) fn is_complete_on(&self, members: MemberSet, layer: Layer) -> bool {
        if self.view.origin.is_some() && layer == Layer::LOWEST {
            return false;
        }
        let snapshot = self.view.snapshots.iter().find(|snapshot| snapshot.layer > layer);
        let Some(committed) = snapshot.and_then(|snapshot| snapshot.committed) else { return false };
        members.iter().all(|member| self.member(member).checkpoint >= committed)
    }

    /// Whether the resync of a member has to wait, because the view in force has not begun an edition for it.
    pub(super) fn awaits_edition(&self, member: MemberIndex) -> bool {
        self.is_made_anew(member) && self.view.history.evidence.edition() != self.view.number
    }

    /// Records corrections in the next view, whose members are final.
    pub(super) fn apply_edition(&self, next: &mut View) {
        let has_corrected = self.view.history.evidence.is_correcting() || self.awaits_correcting_view();
        let is_correcting = has_corrected && self.may_correct_more();
        let has_ended = has_corrected && !is_correcting;
        let loses_copy = self.everyone().any(|member| self.is_made_anew(member) || self.loses_copy_in(member, next));
        next.history.evidence.set_correcting(is_correcting);
        if has_ended || loses_copy {
            next.history.evidence.begin_edition(self.view.number.next());
        }
    }

    /// Whether a correction is under way, or another one is likely to follow.
    fn may_correct_more(&self) -> bool {
        if self.scrub.is_repairing_a_block() || self.reconcile.pending_count() > 0 {
            return true;
        }
        let Some(correction) = self.correction else { return false };
        let is_resyncing = self.everyone().any(|member| self.member(member).stage().is_some());
        self.now.since_us(correction.noted_at) < CORRECTING_US && (is_resyncing || self.has_ranges_to_scrub())
    }

    /// Whether a member that was in sync once is about to be resynced from nothing. A new copy notes its first
    /// checkpoint at the end of its resync.
    fn is_made_anew(&self, member: MemberIndex) -> bool {
        let entry = self.member(member);
        self.state_in_view(member) == MemberState::Behind
            && entry.stage() == Some(Stage::Prepared)
            && entry.checkpoint == Checkpoint::default()
    }

    /// Whether `next` removes a member that was in sync once, and so may have been read.
    fn loses_copy_in(&self, member: MemberIndex, next: &View) -> bool {
        next.is_retired(member) && matches!(self.state_in_view(member), MemberState::InSync(_) | MemberState::Behind)
    }

    fn state_in_view(&self, member: MemberIndex) -> MemberState {
        self.view.members[usize::from(member.0)].state
    }
}

/// How long the view keeps saying `correcting` after a correction, while the scrub or the resync goes on. A scrub may
/// take days, and every backup reads the whole disk until the new edition has begun.
const CORRECTING_US: u64 = 60_000_000;

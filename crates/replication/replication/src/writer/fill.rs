//! Notes in the view how far a clone is filled.
//!
//! The caller writes the origin's data by [`GuestOperation::Fill`](super::GuestOperation::Fill), and says how far it
//! is. The copies in sync then flush and note a new checkpoint, and the next view has both numbers. So the caller needs
//! no flush, and a copy that goes back to before it is found out.

use super::{Time, Writer};
use model::{Checkpoint, View};

/// What the next views are to say.
#[derive(Clone, Copy, Debug, Default)]
pub struct Fill {
    /// The progress that the view does not have yet: so many bytes are filled once the copies have noted the
    /// checkpoint.
    pending: Option<(u64, Checkpoint)>,
    drops_origin: bool,
}

impl Writer {
    /// Reports that all fills below `filled_bytes` have succeeded, and that none will follow there. A later
    /// [`view`](Self::view) records it. The call is ignored while an earlier one still waits for its view.
    pub fn note_filled(&mut self, now: Time, filled_bytes: u64) {
        if !self.enter(now) || self.phase != super::Phase::Serving || self.pending_fill().is_some() {
            return;
        }
        self.intents.guest_runs();
        // A copy that is away may have noted one checkpoint more than this writer has found.
        let unused = self.intents.checkpoint_after_this_flush().max(self.intents.attached_at().next()).next();
        let size_bytes = match &self.view.origin {
            Some(origin) => origin.size_bytes,
            None => 0,
        };
        self.fill.pending = Some((filled_bytes.min(size_bytes), unused));
    }

    /// Asks for a later view to drop the origin, once the clone is filled. The copies then merge the guest's writes
    /// into the lowest layer.
    pub fn drop_origin(&mut self, now: Time) {
        if self.enter(now) {
            self.fill.drops_origin = true;
            self.consider_change();
            self.advance();
        }
    }

    /// How far the clone is filled, with the progress that still waits for its view.
    pub fn filled_bytes(&self) -> u64 {
        match self.pending_fill() {
            Some((filled_bytes, _)) => filled_bytes,
            None => self.view.origin.as_ref().map_or(0, |origin| origin.filled_bytes),
        }
    }

    /// Whether a range of the lowest layer may still be filled. A range that is filled already must not be written
    /// again, because the guest's data may have been merged into it.
    pub(super) fn is_unfilled(&self, offset: u64, len: u64) -> bool {
        let unfilled = match &self.view.origin {
            Some(origin) => origin.unfilled(),
            None => 0..0,
        };
        self.filled_bytes().max(unfilled.start) <= offset && offset + len <= unfilled.end
    }

    /// Whether the copies have to note a checkpoint so that the fill's progress can be recorded. Never while the guest
    /// is at rest, as its fill has ended then.
    pub(super) fn fill_needs_checkpoint(&self) -> bool {
        if self.intents.is_at_rest() {
            return false;
        }
        let Some((_, checkpoint)) = self.pending_fill() else { return false };
        self.noted_by(self.remaining()) < checkpoint
    }

    /// Records the fill's progress in the next view, as far as it holds for all copies that stay in sync.
    pub(super) fn apply_fill(&self, next: &mut View) {
        if self.fill.drops_origin {
            next.drop_origin();
        }
        let noted = self.noted_by(next.in_sync().collect());
        if let Some((filled_bytes, committed)) = self.pending_fill().filter(|(_, committed)| *committed <= noted)
            && let Some(origin) = &mut next.origin
        {
            origin.filled_bytes = filled_bytes;
            origin.committed = committed;
        }
    }

    fn pending_fill(&self) -> Option<(u64, Checkpoint)> {
        let origin = self.view.origin.as_ref()?;
        self.fill.pending.filter(|(filled_bytes, _)| *filled_bytes > origin.filled_bytes)
    }
}

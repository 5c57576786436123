//! Notes in the view how far a clone is filled.
//!
//! The caller writes the origin's data by [`GuestOperation::Fill`](super::GuestOperation::Fill), and says how far it is. The copies
//! in sync then flush and note a new checkpoint, and the next view has both numbers. So the caller needs no flush, and a copy that
//! goes back to before it is found out.

use super::{Time, Writer};
use model::{Checkpoint, View};

/// What the next views are to say.
#[derive(Clone, Copy, Debug, Default)]
pub struct Fill {
    /// So many bytes are filled once the copies have noted the checkpoint.
    pending: Option<(u64, Checkpoint)>,
    drops_origin: bool,
}

impl Writer {
    /// All fills below this byte have ended well, and no other one will follow there. A later [`view`](Self::view) says so. This is
    /// ignored while an earlier call waits for its view.
    pub fn note_filled(&mut self, now: Time, filled_bytes: u64) {
        if !self.enter(now) || self.phase != super::Phase::Serving || self.pending_fill().is_some() {
            return;
        }
        self.intents.guest_runs();
        // A copy that is away may have noted one checkpoint more than this writer has found.
        let unused = self.intents.checkpoint_after_this_flush().max(self.intents.attached_at().next()).next();
        let size_bytes = self.view.origin.as_ref().map_or(0, |origin| origin.size_bytes);
        self.fill.pending = Some((filled_bytes.min(size_bytes), unused));
    }

    /// Has a later view drop the origin, once that is filled. Then the copies merge what the guest has written into it.
    pub fn drop_origin(&mut self, now: Time) {
        if self.enter(now) {
            self.fill.drops_origin = true;
            self.consider_change();
            self.advance();
        }
    }

    /// Whether a range of the lowest layer may be filled. Below, the guest's data may have been merged into it.
    pub(super) fn is_unfilled(&self, offset: u64, len: u64) -> bool {
        let start = self.pending_fill().map_or(0, |(filled_bytes, _)| filled_bytes);
        let unfilled = self.view.origin.as_ref().map_or(0..0, |origin| origin.unfilled());
        start.max(unfilled.start) <= offset && offset + len <= unfilled.end
    }

    /// The target of a migration would take a checkpoint at rest for a write of its source.
    pub(super) fn fill_needs_checkpoint(&self) -> bool {
        let pending = self.pending_fill().filter(|_| !self.intents.is_at_rest());
        pending.is_some_and(|(_, checkpoint)| self.noted_by(self.remaining()) < checkpoint)
    }

    /// Puts into the next view what holds for all copies that stay in sync.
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

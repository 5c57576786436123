//! Which checkpoints a busy guest is spared.
//!
//! A checkpoint is due once an interval, and flushes every drive. That slows a guest down which writes much and does
//! not flush. Such a guest has been promised nothing about those writes, so the writer **postpones** the checkpoint.
//! Three things end that:
//!
//! - **The guest flushes.** It takes two further checkpoints to expose a copy that goes back to before that flush.
//! - **The flush might take too long.** A copy that does not answer within the peer timeout is lost. So the load that a
//!   checkpoint covers at most doubles from one to the next, and only as far as the last flush was quick.
//! - **The guest goes quiet**, or something else waits for a checkpoint.

use super::{Time, Writer};
use model::Checkpoint;

/// The guest's writes since the last checkpoint, and how many of them the next one may cover.
#[derive(Debug, Default)]
pub struct CheckpointPace {
    /// How many writes have begun in this interval.
    writes: u64,
    /// The bytes that were written since the last flush began, with at least [`WRITE_LOAD_MIN`] for each write.
    load: u64,
    /// The load up to which checkpoints are postponed.
    load_max: u64,
    /// How many checkpoints in a row were postponed.
    postponed: u32,
    /// No checkpoint is postponed until this one is reached.
    awaited: Checkpoint,
    last_flush: BegunFlush,
}

/// The flush of a checkpoint.
#[derive(Debug, Default)]
struct BegunFlush {
    at: Time,
    load: u64,
}

impl CheckpointPace {
    pub fn write_begins(&mut self, len: u64) {
        self.writes += 1;
        self.load = self.load.saturating_add(len.max(WRITE_LOAD_MIN));
    }

    /// Forbids to postpone any checkpoint up to `checkpoint`.
    pub fn hurry_to(&mut self, checkpoint: Checkpoint) {
        self.awaited = self.awaited.max(checkpoint);
    }

    pub fn flush_begins(&mut self, now: Time) {
        self.last_flush = BegunFlush { at: now, load: self.load };
        self.writes = 0;
        self.load = 0;
        self.load_max = 0;
        self.postponed = 0;
    }

    /// Derives from the time of the last flush how much load the next one may cover.
    pub fn flush_ended(&mut self, now: Time, peer_timeout_us: u64) {
        let took_us = now.since_us(self.last_flush.at).max(1);
        let allowed_us = (peer_timeout_us / TIMEOUT_MARGIN).min(2 * took_us);
        let load_max = self.last_flush.load.saturating_mul(allowed_us) / took_us;
        self.load_max = load_max.min(LOAD_MAX);
    }
}

impl Writer {
    /// Whether the checkpoint that is due can wait for another interval.
    pub(super) fn may_postpone_checkpoint(&self) -> bool {
        let pace = &self.intents.pace;
        let is_busy = pace.writes >= self.settings.busy_writes && !self.intents.is_at_rest();
        let has_room = pace.load < pace.load_max && pace.postponed + 1 < INTERVALS_MAX;
        is_busy && has_room && !self.is_checkpoint_awaited()
    }

    pub(super) fn postpone_checkpoint(&mut self) {
        self.intents.pace.writes = 0;
        self.intents.pace.postponed += 1;
        self.intents.flush_after(self.now.after_us(self.settings.intent_flush_interval_us));
    }

    /// Whether anything depends on the next checkpoint, other than the guest's unflushed writes.
    fn is_checkpoint_awaited(&self) -> bool {
        let is_any_lost = !self.in_sync().and(self.lost()).is_empty();
        let is_any_resynced = self.members.iter().any(|entry| entry.stage().is_some());
        let are_copies_changing = is_any_lost || is_any_resynced || self.reconcile.pending_count() > 0;
        let is_log_incomplete = self.keeps_unflushed() && !self.unflushed.is_complete();
        self.intents.checkpoint() < self.intents.pace.awaited
            || are_copies_changing
            || is_log_incomplete
            || self.unflushed.has_failed_write()
            || self.commit_needs_checkpoint()
            || self.intents.open_count() > self.open_regions_max() / 2
    }
}

/// The most intervals between two checkpoints.
const INTERVALS_MAX: u32 = 30;
/// The load of a small write, which takes a drive longer than its share of a large one.
const WRITE_LOAD_MIN: u64 = 16 << 10;
/// The most load for which checkpoints are postponed. It bounds what a sequential writer leaves to compare after a crash.
const LOAD_MAX: u64 = 16 << 30;
/// How many times the peer timeout should be longer than the flush of a checkpoint.
const TIMEOUT_MARGIN: u64 = 6;

//! Remembers the task that was last offered for a volume, so that a task that keeps failing makes way for others.

use std::time::Duration;

use crate::needs::Need;
use crate::task::Task;

/// The attempts to meet one need of a volume.
#[derive(Clone, Debug)]
pub(crate) struct Offer {
    pub need: Need,
    pub task: Task,
    pub stage: Stage,
    /// Since when the volume has had this need, and no writer but repairs.
    pub unserved_since: Duration,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Stage {
    /// The task has been offered since this time, and has not begun.
    Open(Duration),
    /// A repair has claimed the volume.
    Running,
    /// The task has failed, and is not offered again before this time.
    Failed(Duration),
}

impl Offer {
    /// Notes that no repair runs, and that the need is still there.
    pub fn note_unmet(&mut self, now: Duration) {
        let has_failed = match self.stage {
            Stage::Open(since) => now.saturating_sub(since) >= BEGIN_TIME,
            Stage::Running => true,
            Stage::Failed(_) => false,
        };
        if has_failed {
            let pause = PAUSE_MIN.saturating_mul(1 << self.task.failures.min(16));
            self.task.failures += 1;
            let pause_max = if matches!(self.need, Need::Heal { .. }) { HEAL_PAUSE_MAX } else { PAUSE_MAX };
            self.stage = Stage::Failed(now + pause.min(pause_max));
        }
    }
}

/// How long a task may take to begin.
const BEGIN_TIME: Duration = Duration::from_secs(45);
const PAUSE_MIN: Duration = Duration::from_secs(2);
const PAUSE_MAX: Duration = Duration::from_secs(300);
/// An old copy that lacks a lost block will lack it for good.
const HEAL_PAUSE_MAX: Duration = Duration::from_secs(24 * 3600);

//! What an operator sees of a volume that is slow or stands still: what the guest's writes wait for, how long each
//! member takes to answer, and why it was last given up.
//!
//! Invariant: the writer never decides anything by these figures.

use super::{BelowMin, Command, Loss, MemberSet, Phase, Purpose, Time, Writer, is_no_room};
use model::MemberIndex;

/// What the guest's writes wait for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Obstacle {
    /// The volume is being attached, and these copies in sync have not accepted this writer yet.
    Attaching(MemberSet),
    /// Fewer copies are in sync and answer than the failure mode asks for.
    TooFew { in_sync: usize, min: usize },
    /// These members are silent or were given up, but the stored view still calls them in sync.
    View(MemberSet),
    /// These are all copies in sync, and none can be reached.
    Unreachable(MemberSet),
    /// These copies in sync have no room, and too few others have.
    Full(MemberSet),
}

/// How long a member takes to answer what the guest may be waiting for: smoothed, in microseconds.
#[derive(Clone, Copy, Debug, Default)]
pub struct AnswerTime {
    us: u64,
}

impl AnswerTime {
    fn took(&mut self, us: u64) {
        self.us = if self.us == 0 { us } else { self.us - self.us / WEIGHT + us / WEIGHT };
    }
}

impl Writer {
    /// What the guest's writes wait for, if anything.
    pub fn obstacle(&self) -> Option<Obstacle> {
        if self.phase != Phase::Serving {
            let missing = self.in_sync().iter().filter(|&member| !self.member(member).is_in_sync());
            return Some(Obstacle::Attaching(missing.collect()));
        }
        let lost = self.in_sync().and(self.lost()).or(self.silent()).or(self.faulty());
        let remaining = self.in_sync().without(lost);
        let min = self.view.in_sync_min();
        if remaining.is_empty() && !self.silent().is_empty() {
            Some(Obstacle::Unreachable(self.silent()))
        } else if remaining.len() < min {
            Some(Obstacle::TooFew { in_sync: remaining.len(), min })
        } else if !lost.is_empty() {
            Some(Obstacle::View(lost))
        } else if remaining.iter().all(|member| !self.member(member).is_up()) {
            let was_full = |member| {
                matches!(self.last_loss(member), Some((Loss::Failed(errno), at))
                if is_no_room(errno) && self.now.since_us(at) < FULL_FOR_US)
            };
            if remaining.iter().all(was_full) {
                Some(Obstacle::Full(remaining))
            } else {
                Some(Obstacle::Unreachable(remaining))
            }
        } else if !self.full_copies().is_empty() {
            Some(Obstacle::Full(self.full_copies()))
        } else {
            None
        }
    }

    /// What happens to writes while too few copies are in sync.
    pub fn below_min(&self) -> BelowMin {
        self.settings.below_min
    }

    /// How long a member takes to answer, in microseconds: the smoothed time, or the age of its oldest unanswered
    /// request if that is more.
    pub fn answer_us(&self, member: MemberIndex) -> u64 {
        let entry = self.member(member);
        if !entry.is_up() {
            return 0;
        }
        let unanswered = self.commands.to(member).filter(|command| command.is_timed());
        let oldest = unanswered.map(|command| self.now.since_us(command.sent)).max();
        entry.answers.us.max(oldest.unwrap_or_default())
    }

    /// Why and when the writer last gave a member up.
    pub fn last_loss(&self, member: MemberIndex) -> Option<(Loss, Time)> {
        self.member(member).last_loss
    }

    pub(super) fn note_answer_time(&mut self, command: &Command) {
        if command.is_timed() {
            let us = self.now.since_us(command.sent);
            self.member_mut(command.member).answers.took(us);
        }
    }

    /// Notes why a member is given up. `Left` and `Removed` only follow from an earlier reason, so they do not hide it.
    pub(super) fn note_loss(&mut self, member: MemberIndex, loss: Loss) {
        if !matches!(loss, Loss::Left | Loss::Removed) {
            let now = self.now;
            self.member_mut(member).last_loss = Some((loss, now));
        }
    }
}

impl Command {
    /// Whether the command's answer time is measured. It is for requests of the guest, and for the pings that stand in
    /// for them while the guest is idle.
    fn is_timed(&self) -> bool {
        matches!(self.purpose, Purpose::Guest(_) | Purpose::Ping)
    }
}

/// The smoothing of answer times: a new measurement has a weight of one in this many.
const WEIGHT: u64 = 8;
/// A full copy that is the last one in sync is tried again within this time.
const FULL_FOR_US: u64 = 5_000_000;

//! Chooses the best way to recover a volume.

use super::findings::{Findings, FoundCopy};
use super::plan::Plan;
use model::{Checkpoint, CopyState, NodeName};
use replication_io::recovery::RecoveryError;

/// The best way on, with what answers now. One that loses writes is worse than waiting for the
/// [awaited nodes](Findings::awaited_nodes).
#[derive(Debug)]
pub enum Advice {
    /// A copy in sync answers, and the stored view is right.
    NothingToDo,
    /// Only the view is lost or outdated.
    RestoreView(Box<Plan>),
    /// Each of these copies has writes that another one lacks, and only a person can tell which matter.
    Choose(Vec<FoundCopy>),
    /// No copy in sync is left, and this copy has the most.
    UseCopy(Box<FoundCopy>),
    /// No copy in sync is left, and the backup is newer than all copies.
    UseBackup,
    NothingLeft,
}

impl Findings {
    /// `backup_s` is the time of the newest backup, in seconds since 1970.
    pub fn advise(&self, backup_s: Option<u64>) -> Advice {
        let copies = self.copies();
        let has_copy_in_sync = copies.iter().any(|copy| copy.state == CopyState::InSync);
        let has_other_side = copies.iter().any(|copy| copy.state.needs_choice());
        let is_newer = |copy: &FoundCopy| copy.state == CopyState::Newer && self.rank(copy).is_some();
        match Plan::restore_view(self, None) {
            // A former copy knows a later view, so the newest one that was found proves nothing.
            _ if copies.iter().any(is_newer) => {}
            _ if has_other_side && has_copy_in_sync => return self.choice(copies),
            Ok(None) if has_copy_in_sync => return Advice::NothingToDo,
            Ok(Some(plan)) if has_copy_in_sync => return Advice::RestoreView(Box::new(plan)),
            Err(RecoveryError::Histories { .. }) => return self.choice(copies),
            Err(_) if has_copy_in_sync => return self.choice(copies),
            _ => {}
        }
        match self.best_of(copies) {
            Some(copy) if copy.is_older_than(backup_s) => Advice::UseBackup,
            Some(copy) => Advice::UseCopy(Box::new(copy)),
            None if backup_s.is_some() => Advice::UseBackup,
            None => Advice::NothingLeft,
        }
    }

    /// The copy or former copy that a person means by naming its node.
    pub fn best_on(&self, node: &NodeName) -> Option<FoundCopy> {
        let mut copies = self.copies();
        copies.retain(|copy| copy.node == *node && copy.records.is_ok());
        let is_recalled = self.newest_view().is_some_and(|view| view.diverged() == Some(node));
        let is_other_side =
            |copy: &&FoundCopy| if is_recalled { copy.former.is_none() } else { copy.state.needs_choice() };
        let other_side = copies.iter().find(is_other_side).cloned();
        other_side.or_else(|| self.best_of(copies))
    }

    fn choice(&self, mut copies: Vec<FoundCopy>) -> Advice {
        copies.retain(|copy| self.best_on(&copy.node).is_some_and(|best| best.former == copy.former));
        Advice::Choose(copies)
    }

    /// The copy with the most writes of the volume's own history.
    fn best_of(&self, copies: Vec<FoundCopy>) -> Option<FoundCopy> {
        let ranked = copies.into_iter().filter_map(|copy| Some((self.rank(&copy)?, copy)));
        ranked.max_by_key(|(rank, _)| *rank).map(|(_, copy)| copy)
    }

    /// `None` for a copy from which the volume cannot go on.
    fn rank(&self, copy: &FoundCopy) -> Option<Rank> {
        let history = self.newest_view().map(|view| view.history.clone()).unwrap_or_default();
        let position = copy.records.as_ref().ok()?.position;
        let has_no_checkpoint =
            position.checkpoint == Checkpoint::default() && history.checkpoint > position.checkpoint;
        // A copy with which the volume began may have dropped out before the first checkpoint.
        let present = self.copy_on(&copy.node).filter(|_| copy.former.is_none());
        let was_in_sync = present.is_some_and(|present| present.view.is_in_sync(&copy.node));
        let was_never_complete = has_no_checkpoint && !was_in_sync;
        let rank = Rank {
            is_of_history: copy.state.is_of_history() || copy.state == CopyState::Newer,
            is_since_recovery: position.shown.accepted >= history.recovered,
            checkpoint: position.checkpoint,
            is_newer: copy.state == CopyState::Newer,
            is_present: copy.former.is_none(),
        };
        (!was_never_complete).then_some(rank)
    }
}

impl FoundCopy {
    fn is_older_than(&self, time_s: Option<u64>) -> bool {
        self.records.as_ref().is_ok_and(|records| records.complete_s.or(records.written_s) < time_s)
    }
}

/// How good a copy is to go on from. The fields are in the order of their weight.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    is_of_history: bool,
    /// A recovery may have used the numbers of checkpoints again.
    is_since_recovery: bool,
    checkpoint: Checkpoint,
    is_newer: bool,
    is_present: bool,
}

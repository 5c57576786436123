//! The one verdict on a copy: what the copy is worth, by its own records and by the stored view.
//!
//! Writers, upkeep, the commands and the cluster all ask [`View::classify`]. The state says nothing about the other copies, so
//! it alone allows no deletion.

#[cfg(test)]
mod tests;

use crate::history::Kinship;
use crate::{Checkpoint, NodeName, Position, Shown, View};

/// What a copy is to its volume.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CopyState {
    /// A member's copy that has every flushed write.
    InSync,
    /// A member's copy that lacks writes, which a resync brings.
    Behind,
    /// A member's copy that the view calls in sync, and whose records show that it is old.
    RolledBack,
    /// An old copy, all of whose writes have reached the copies in sync.
    Superseded,
    /// A copy that may have flushed blocks which the copies in sync lack. A resync may reuse it.
    Disputed,
    /// An old copy that the view cannot account for, as it is from before a recovery or before the oldest evidence.
    Unaccounted,
    /// A copy that has writes without which the volume has gone on.
    Diverged,
    /// A copy of a history that a recovery has given up.
    Abandoned,
    /// A copy of another history, as after a restore of the store of views.
    Foreign,
    /// A copy that has accepted a later view. Either the view was read too early, or its store has gone back in time.
    Newer,
    /// A copy whose records cannot be read.
    Unreadable,
}

impl CopyState {
    /// Whether the copy is known to belong to the history of the view.
    pub fn is_of_history(self) -> bool {
        !matches!(self, Self::Abandoned | Self::Foreign | Self::Newer | Self::Unreadable)
    }

    /// Whether the copy has writes that the copies in sync lack, so that a person has to choose a side.
    pub fn needs_choice(self) -> bool {
        matches!(self, Self::Diverged | Self::Foreign)
    }

    /// Whether a recovery may have gone on without the writes of the copy.
    pub fn may_be_given_up(self) -> bool {
        matches!(self, Self::Abandoned | Self::Unaccounted)
    }

    /// Whether upkeep may make an old copy a member's copy again, and resync it.
    pub fn is_reusable(self) -> bool {
        matches!(self, Self::Superseded | Self::Disputed)
    }
}

impl View {
    /// The state of the present copy on `node`. The position is `None` if the copy's records cannot be read.
    pub fn classify(&self, node: &NodeName, position: Option<Position>) -> CopyState {
        self.checked_state(Some(node), position)
    }

    /// The state of a [former copy](crate::FormerCopy), which stands for no member.
    pub fn classify_former(&self, position: Option<Position>) -> CopyState {
        self.checked_state(None, position)
    }

    /// Whether a copy that shows this view is [newer](CopyState::Newer) or [foreign](CopyState::Foreign). A writer asks that
    /// before it knows the copy's position.
    pub fn is_contradicted_by(&self, shown: Shown) -> bool {
        shown.accepted > self.number || self.history.is_foreign(shown)
    }

    /// Whether a copy that cannot be asked may be disputed, although the view does not name its node.
    pub fn may_dispute_absent_copy(&self) -> bool {
        // The copy was in sync at the last resync, and was being written when it left.
        let shown = Shown { accepted: self.history.evidence.resynced, attachment: None };
        self.is_unsettled(Position { shown, checkpoint: Checkpoint(u64::MAX), has_intents: true })
    }

    /// The node whose copy has diverged. No process may claim the volume until a person has chosen a side.
    pub fn diverged(&self) -> Option<&NodeName> {
        self.history.evidence.diverged()
    }

    fn checked_state(&self, node: Option<&NodeName>, position: Option<Position>) -> CopyState {
        let Some(copy) = position else { return CopyState::Unreadable };
        let state = self.state(node, copy);
        let member = node.filter(|node| self.member_on(node).is_some());
        match state {
            CopyState::InSync => {
                assert!(member.is_some(), "only a member's copy is in sync");
                assert!(copy.shown.accepted <= self.number, "a view vouches for no later one");
            }
            CopyState::Behind | CopyState::RolledBack => assert!(member.is_some(), "only a member's copy is resynced"),
            CopyState::Superseded => {
                assert!(member.is_none(), "a member's copy is never superseded");
                let is_accounted = (self.history.recovered..=self.number).contains(&copy.shown.accepted);
                assert!(is_accounted, "the evidence is of the views since the last recovery");
            }
            CopyState::Abandoned => assert!(copy.shown.accepted < self.history.recovered, "only a recovery abandons"),
            _ => {}
        }
        state
    }

    fn state(&self, node: Option<&NodeName>, copy: Position) -> CopyState {
        if copy.shown.accepted > self.number {
            return CopyState::Newer;
        }
        match self.history.kinship(copy.shown) {
            Kinship::Same => {}
            Kinship::GivenUp => return CopyState::Abandoned,
            Kinship::Other => return CopyState::Foreign,
        }
        if self.has_bypassed(copy) {
            return CopyState::Diverged;
        }
        match node {
            Some(node) if self.member_on(node).is_some() => self.state_of_member(node, copy),
            _ => self.state_of_old_copy(node, copy),
        }
    }

    fn state_of_member(&self, node: &NodeName, copy: Position) -> CopyState {
        if self.is_in_sync(node) {
            return if self.is_too_old(copy) { CopyState::RolledBack } else { CopyState::InSync };
        }
        if self.disputes(node, copy) { CopyState::Disputed } else { CopyState::Behind }
    }

    fn state_of_old_copy(&self, node: Option<&NodeName>, copy: Position) -> CopyState {
        let evidence = &self.history.evidence;
        let accepted = copy.shown.accepted;
        // A recovery removes members that have writes which the others lack, and the next one may choose any side.
        if accepted < self.history.recovered || self.diverged().is_some() || !evidence.reaches_back_to(accepted) {
            return CopyState::Unaccounted;
        }
        let is_disputed = match node {
            Some(node) => self.disputes(node, copy),
            None => self.is_unsettled(copy),
        };
        if is_disputed || accepted < evidence.zeroed { CopyState::Disputed } else { CopyState::Superseded }
    }
}

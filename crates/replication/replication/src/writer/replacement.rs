//! Replacing one member by another.
//!
//! The new member is added first, and the view records whose place it is to take. Every writer of that view ends the
//! replacement by itself: it removes the old member when the new one is in sync. If the old copy was lost, and is back
//! in sync first, the writer removes the new member instead. So the volume never has fewer copies than before, and a
//! replacement outlasts the process that has ordered it.
//!
//! An order may be late, or come from two processes at once. Each order is therefore checked against the view in force.

use super::{EditRefusal, Loss, Phase, Time, Writer};
use model::{MemberIndex, NewMember, NodeName, Replacement, View};

/// An order to replace a member.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct ReplaceMember {
    pub old: NodeName,
    pub new: NewMember,
    /// See [`Replacement::is_planned`].
    #[serde(rename = "planned")]
    pub is_planned: bool,
}

impl ReplaceMember {
    /// The record of this replacement in a view.
    pub fn record(&self) -> Replacement {
        Replacement { old: self.old.clone(), new: self.new.node.clone(), is_planned: self.is_planned, uncompared: None }
    }

    /// Whether `view` has this replacement under way.
    pub fn has_begun(&self, view: &View) -> bool {
        view.replacements().any(|pair| pair.old == self.old && pair.new == self.new.node)
    }

    /// Checks that the replacement can begin in `view`.
    pub fn check(&self, view: &View) -> Result<(), EditRefusal> {
        if view.member_on(&self.old).is_none() {
            return Err(EditRefusal::NotAMember(self.old.clone()));
        }
        if view.replacement_of(&self.old).is_some() {
            return Err(EditRefusal::BeingReplaced(self.old.clone()));
        }
        if view.member_on(&self.new.node).is_some() {
            return Err(EditRefusal::IsMember(self.new.node.clone()));
        }
        if !self.is_planned && view.is_in_sync(&self.old) {
            return Err(EditRefusal::NotLost(self.old.clone()));
        }
        Ok(())
    }
}

/// Checks that `leaving` may end its replacement in `view`: the other member is in sync, or `leaving` is the new member
/// and is not in sync.
pub fn check_end_of_replacement(view: &View, leaving: &NodeName) -> Result<(), EditRefusal> {
    if let Some(pair) = view.replacement_of(leaving) {
        let is_abandoned = pair.new == *leaving && !view.is_in_sync(leaving);
        if is_abandoned || view.due_to_leave(pair) == Some(leaving) {
            return Ok(());
        }
    }
    Err(EditRefusal::StillNeeded(leaving.clone()))
}

/// Why a replacement does not end although its new copy is in sync.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Hindrance {
    #[error("the copies differ, and the old one may have the only good data: see `sealblk disk scrub`")]
    CopiesDiffer,
    #[error("the copies cannot be compared while node {0} does not answer")]
    Silent(NodeName),
    #[error("node {0} serves the volume, and without encryption only a member may do that: serve it on another node")]
    WriterMustStay(NodeName),
    #[error(transparent)]
    Removal(EditRefusal),
}

impl Writer {
    /// Keeps this writer's node a member, whatever replacement is due. The copies of a volume without encryption accept
    /// no other writer.
    pub fn stay_a_member(&mut self) {
        self.membership.must_stay = true;
    }

    /// Gives up a copy in sync whose folder was deleted while it was open. Returns false, and keeps the copy, unless
    /// another copy in sync is connected: the open files may be all that is left.
    pub fn give_up_deleted(&mut self, now: Time, member: MemberIndex) -> bool {
        if !self.enter(now) || self.phase != Phase::Serving {
            return false;
        }
        if !self.remaining().without(self.faulty()).iter().any(|other| other != member && self.member(other).is_up()) {
            return false;
        }
        self.overrule_silence();
        self.lose(member, Loss::Deleted);
        self.advance();
        true
    }

    /// What keeps a replacement from ending, other than work that is under way. Only the caller, which runs the
    /// comparison, knows of [`Hindrance::CopiesDiffer`].
    pub fn hindrance(&self, pair: &Replacement) -> Option<Hindrance> {
        if self.phase != Phase::Serving {
            return None;
        }
        if self.view.awaits_comparison(pair) {
            let silent = self.silent().iter().next()?;
            return Some(Hindrance::Silent(self.view.members[usize::from(silent.0)].node.clone()));
        }
        self.reason_to_keep(self.view.due_to_leave(pair)?)
    }

    /// Whether `new` was to replace the copy of this writer's node, which has to stay and is in sync.
    pub(super) fn has_own_copy_back(&self, view: &View, new: &NodeName) -> bool {
        let Some(pair) = view.replacement_of(new) else { return false };
        let replaces_own = pair.new == *new && pair.old == self.me.node && !pair.is_planned;
        self.membership.must_stay && replaces_own && view.is_in_sync(&pair.old)
    }

    fn reason_to_keep(&self, leaving: &NodeName) -> Option<Hindrance> {
        if self.membership.must_stay && *leaving == self.me.node {
            return Some(Hindrance::WriterMustStay(leaving.clone()));
        }
        // The failure mode may need this member until another replacement has ended.
        self.check_removal(leaving).err().map(Hindrance::Removal)
    }

    /// A member that has to leave now, because the other member of its replacement is in sync and connected.
    pub(super) fn next_to_leave(&self) -> Option<NodeName> {
        for pair in self.view.replacements() {
            let Some(leaving) = self.view.due_to_leave(pair) else { continue };
            let staying = if *leaving == pair.old { &pair.new } else { &pair.old };
            let Some(staying) = self.view.member_on(staying) else { continue };
            let is_kept = self.reason_to_keep(leaving).is_some();
            if self.remaining().contains(staying) && self.member(staying).is_up() && !is_kept {
                return Some(leaving.clone());
            }
        }
        None
    }
}

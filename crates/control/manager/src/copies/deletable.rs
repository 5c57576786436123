//! The one proof that a volume can do without an old copy.
//!
//! Upkeep asks twice: for its plan, and on the node just before the deletion. `replica clean` asks before and after its question.
//! The second time is [`Judge::prove`](super::leftovers::Judge::prove), which also has the blocks read.
//!
//! Invariant: no old copy of a volume that has a view is deleted without a [`Deletable`], and only [`may_delete`] makes one.

use std::io;
use std::path::{Path, PathBuf};

use uuid::Uuid;

use crate::site::Site;
use admin::client::{AskError, change_drive, delete_copy};
use admin::messages::{ChangeResult, DriveChange};
use model::{CopyState, FormerCopy, NodeName, Position, View};

/// A former copy, or the copy on a node that is no member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OldCopy {
    volume: Uuid,
    former: Option<FormerCopy>,
    pub state: CopyState,
    /// True if the copy has never been complete.
    pub is_unfinished: bool,
}

/// What the members of a volume have just answered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Members {
    /// The volume was deleted, or its creation has failed.
    Gone,
    /// A person has to choose between copies, or to restore the view.
    Undecided,
    /// No copy in sync answers.
    Lost,
    /// Some copies are good, and some are not.
    Incomplete(Blocks),
    /// Every member answers with a copy in sync, on a sound drive.
    Complete(Blocks),
}

/// What is known of the blocks of the copies in sync.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Blocks {
    Intact,
    /// No damage is known, and the only member is too old to read its blocks on request.
    Unverifiable,
    /// Some blocks are lost or differ, or a copy has noted damage that no writer has followed up.
    Damaged,
}

/// What a person has agreed to lose.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Consent {
    Nothing,
    /// The data that only an old copy has, as by `replica clean --given-up`.
    GivenUp,
}

/// The proof that an old copy may be deleted.
#[derive(Debug, PartialEq, Eq)]
pub struct Deletable {
    copy: OldCopy,
    members: Members,
}

/// Why an old copy stays. The text completes a sentence after "as".
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum KeepReason {
    #[error("its volume has changed meanwhile: see `sealblk replica status`")]
    Changed,
    #[error("it knows a later list of copies than the stored one: see `sealblk disk recover`")]
    NewerView,
    #[error("a person has to choose between the copies: see `sealblk disk recover`")]
    Choice,
    #[error("no copy in sync answers, so this may be the last one: see `sealblk disk recover`")]
    MayBeLast,
    #[error("not all members answer with a copy in sync")]
    Incomplete,
    #[error("it may have blocks that the copies in sync have lost: see `sealblk disk scrub`")]
    MayHaveLostBlocks,
    #[error(
        "the only member runs sealblk 0.9 or older, and cannot check its blocks: upgrade it, or see `replica clean --given-up`"
    )]
    OnlyMemberTooOld,
    #[error("it may have data that the copies lack: only `replica clean --given-up` deletes it")]
    MayHaveOtherData,
    #[error("its records are damaged, so its worth is unknown: only `replica clean --given-up` deletes it")]
    Unreadable,
    #[error("the volume's key has not signed its deletion: see `sealblk status`")]
    UnsignedDeletion,
    #[error("the volume's key has not signed its list of copies: see `sealblk status`")]
    UnsignedView,
    #[error("it knows none of the nodes that have taken its place: if you trust them, run `sealblk replica clean`")]
    NoWitness,
}

/// Why the replica has not deleted a copy.
#[derive(Debug, thiserror::Error)]
pub enum NotDeleted {
    #[error("no replica runs in {}", .0.display())]
    NoReplica(PathBuf),
    #[error("{0}")]
    Refused(String),
    #[error(transparent)]
    Unasked(#[from] io::Error),
    #[error(transparent)]
    Former(#[from] AskError),
}

/// Decides whether a volume can do without an old copy. No consent covers the last copy.
pub fn may_delete(copy: OldCopy, members: Members, consent: Consent) -> Result<Deletable, KeepReason> {
    let doubt = match members {
        _ if copy.state == CopyState::Newer => return Err(KeepReason::NewerView),
        // The deletion has not known of that history, which may have the snapshot of a clone.
        Members::Gone if copy.state == CopyState::Foreign => Some(KeepReason::MayHaveOtherData),
        Members::Gone => None,
        Members::Undecided => return Err(KeepReason::Choice),
        Members::Lost => return Err(KeepReason::MayBeLast),
        // No writer meets a former copy, so its deletion is the way to choose the other side.
        _ if copy.state.needs_choice() && copy.former.is_none() => return Err(KeepReason::Choice),
        Members::Complete(blocks) => copy.doubt(blocks),
        // Such a copy cannot stand in for the others, and may take the room of their rebuild.
        Members::Incomplete(blocks) if copy.is_unfinished || copy.state == CopyState::Unreadable => copy.doubt(blocks),
        // The node may be making this very copy anew.
        Members::Incomplete(_) if copy.former.is_some() => return Err(KeepReason::Incomplete),
        Members::Incomplete(blocks) => copy.doubt(blocks).or(Some(KeepReason::Incomplete)),
    };
    match doubt {
        Some(reason) if consent == Consent::Nothing => Err(reason),
        _ => Ok(Deletable { copy, members }),
    }
}

impl OldCopy {
    /// Classifies the present copy on `node`, or a `former` one. `None` for the copy of a member.
    pub fn of(view: &View, node: &NodeName, former: Option<FormerCopy>, position: Option<Position>) -> Option<OldCopy> {
        let state = match former {
            Some(_) => view.classify_former(position),
            None if view.member_on(node).is_some() => return None,
            None => view.classify(node, position),
        };
        Some(OldCopy { volume: view.volume, former, state, is_unfinished: false })
    }

    /// A copy of a volume that has no view any more, or never had one.
    pub fn without_view(volume: Uuid, former: Option<FormerCopy>) -> OldCopy {
        OldCopy { volume, former, state: CopyState::Unaccounted, is_unfinished: false }
    }

    /// Why the copy may have something that good copies with such `blocks` lack.
    fn doubt(self, blocks: Blocks) -> Option<KeepReason> {
        match self.state {
            _ if blocks == Blocks::Damaged => Some(KeepReason::MayHaveLostBlocks),
            CopyState::Superseded if blocks == Blocks::Unverifiable => Some(KeepReason::OnlyMemberTooOld),
            CopyState::Superseded => None,
            CopyState::Unreadable => Some(KeepReason::Unreadable),
            _ => Some(KeepReason::MayHaveOtherData),
        }
    }
}

impl Members {
    /// Sums up the answers of a surveyed site, in which a volume has so many `good` copies.
    pub fn of(view: &View, site: &Site, good: usize) -> Members {
        if view.is_deleted() {
            return Members::Gone;
        }
        if view.diverged().is_some() || site.stale.contains(&view.volume) {
            return Members::Undecided;
        }
        let is_damaged = view.wrong_bytes() > 0 || site.has_new_damage_notes(view);
        let blocks = if is_damaged { Blocks::Damaged } else { Blocks::Intact };
        match good {
            0 => Members::Lost,
            _ if good < view.present().count() => Members::Incomplete(blocks),
            _ => Members::Complete(blocks),
        }
    }
}

impl Deletable {
    pub fn is_of_deleted_volume(&self) -> bool {
        self.members == Members::Gone
    }

    /// Has the replica in `root` delete the copy.
    pub fn delete(self, root: &Path) -> Result<(), NotDeleted> {
        if let Some(former) = self.copy.former {
            return Ok(change_drive(root, DriveChange::DeleteFormer(former))?);
        }
        match delete_copy(root, self.copy.volume)? {
            Some(ChangeResult::Done) => Ok(()),
            Some(ChangeResult::Failed { reason }) => Err(NotDeleted::Refused(reason)),
            None => Err(NotDeleted::NoReplica(root.to_owned())),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::num::NonZeroU32;

    use super::*;
    use CopyState::*;
    use model::{DriveId, Member, MemberState};

    fn all_copies() -> Vec<OldCopy> {
        let volume = Uuid::nil();
        let mut copies = Vec::new();
        for state in [Superseded, Disputed, Unaccounted, Diverged, Abandoned, Foreign, Newer, Unreadable] {
            for former in [None, Some(FormerCopy { volume, drive: DriveId::ROOT, tag: NonZeroU32::MIN })] {
                copies.extend([false, true].map(|is_unfinished| OldCopy { volume, former, state, is_unfinished }));
            }
        }
        copies
    }

    #[test]
    fn without_consent_only_a_superseded_copy_of_an_intact_volume_goes() {
        for copy in all_copies() {
            let goes = |members| may_delete(copy, members, Consent::Nothing).is_ok();
            assert_eq!(goes(Members::Complete(Blocks::Intact)), copy.state == Superseded);
            assert_eq!(goes(Members::Incomplete(Blocks::Intact)), copy.state == Superseded && copy.is_unfinished);
            assert!(!goes(Members::Complete(Blocks::Damaged)) && !goes(Members::Incomplete(Blocks::Damaged)));
            assert!(!goes(Members::Lost) && !goes(Members::Undecided));
            assert_eq!(goes(Members::Gone), !matches!(copy.state, Newer | Foreign));
        }
    }

    #[test]
    fn consent_covers_neither_the_last_copy_nor_an_open_choice() {
        for copy in all_copies() {
            let goes = |members| may_delete(copy, members, Consent::GivenUp).is_ok();
            assert!(!goes(Members::Lost) && !goes(Members::Undecided));
            let is_open = copy.state == Newer || (copy.state.needs_choice() && copy.former.is_none());
            assert_eq!(goes(Members::Complete(Blocks::Damaged)), !is_open);
            let is_being_renewed = copy.former.is_some() && !copy.is_unfinished && copy.state != Unreadable;
            assert_eq!(goes(Members::Incomplete(Blocks::Intact)), !is_open && !is_being_renewed);
        }
    }

    #[test]
    fn copy_of_a_member_is_no_old_copy() {
        let view =
            View::example([Member::example("a", MemberState::Behind), Member::example("b", MemberState::Retired)]);
        assert_eq!(OldCopy::of(&view, &view.members[0].node, None, None), None);
        assert_eq!(OldCopy::of(&view, &view.members[1].node, None, None).unwrap().state, Unreadable);
    }
}

//! Recognizes copies that no volume needs any more.
//!
//! A copy is left over only if the stored view says so: its volume was deleted, or this node is no longer a member and
//! the members have all data. A missing view proves nothing, because it may have been lost, and this copy may be the
//! last one.

use std::path::{Path, PathBuf};

use uuid::Uuid;

use disk_format::RegionTableFile;
use disk_format::node_root::volume_of;
use model::{Checkpoint, NodeName, Position, Shown, View};

/// Why a copy is not needed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Leftover {
    /// The volume was deleted.
    Deleted,
    /// The node was removed from the members.
    Removed,
}

/// Lists the copies in `root`, each with its volume's id and its folder.
pub fn copies_in(root: &Path) -> std::io::Result<Vec<(Uuid, PathBuf)>> {
    let mut copies = Vec::new();
    for entry in std::fs::read_dir(root)? {
        let entry = entry?;
        if let Some(volume) = entry.file_name().to_str().and_then(volume_of) {
            copies.push((volume, entry.path()));
        }
    }
    copies.sort_unstable();
    Ok(copies)
}

/// Reads how far the copy in `dir` has come. `recorded` is the last view that the copy has accepted.
pub fn position_of(dir: &Path, recorded: &View) -> Position {
    let attachment = recorded.writer.as_ref().map(|writer| writer.attachment);
    let shown = Shown { accepted: recorded.number, attachment };
    match RegionTableFile::peek(dir, recorded.volume) {
        Ok(Some(table)) => {
            Position { shown, checkpoint: Checkpoint(table.checkpoint), has_intents: table.open_regions > 0 }
        }
        // A copy that cannot tell may be ahead of all others.
        Ok(None) | Err(_) => Position { shown, checkpoint: Checkpoint(u64::MAX), has_intents: true },
    }
}

/// Returns why a copy can be deleted, or `None` if it must stay.
///
/// `names` are those of the copy's node.
pub fn judge(copy: Position, stored: &View, names: &[NodeName]) -> Option<Leftover> {
    if stored.is_deleted() && copy.shown.accepted <= stored.number {
        return Some(Leftover::Deleted);
    }

    let is_member = names.iter().any(|name| stored.member_on(name).is_some());

    let is_disputed = names.iter().any(|name| stored.disputes(name, copy));
    let has_copy_in_sync = stored.in_sync().next().is_some();
    if names.is_empty() || is_member || is_disputed || !stored.supersedes(copy) || !has_copy_in_sync {
        return None;
    }
    Some(Leftover::Removed)
}

#[cfg(test)]
mod tests {
    use super::*;
    use model::{Incarnation, Member, MemberState, ViewNumber, WriterId};

    fn name(node: &str) -> NodeName {
        node.parse().unwrap()
    }

    /// View 5 of a volume with copies on nodes a and b.
    fn view() -> View {
        let in_sync = MemberState::InSync(Incarnation(Uuid::nil()));
        let writer = WriterId { node: name("a"), attachment: Uuid::from_u128(1) };
        let members = ["a", "b"].map(|node| Member::example(node, in_sync));
        let mut view = View { number: ViewNumber(5), writer: Some(writer.clone()), ..View::example(members) };
        view.history.begin(ViewNumber(5), Some(writer.attachment));
        view
    }

    #[test]
    fn only_copies_that_the_stored_view_gives_up_are_leftovers() {
        let recorded = view();
        let shown = Shown { accepted: recorded.number, attachment: Some(Uuid::from_u128(1)) };
        let copy = Position { shown, checkpoint: Checkpoint(3), has_intents: true };
        let b = [name("b")];
        assert_eq!(judge(copy, &recorded, &b), None, "a member");
        assert_eq!(judge(copy, &recorded.deleted(ViewNumber::NONE), &b), Some(Leftover::Deleted));

        let mut removed = View { number: ViewNumber(6), ..view() };
        removed.members[1].state = MemberState::Retired;
        assert_eq!(judge(copy, &removed, &b), Some(Leftover::Removed));
        assert_eq!(judge(copy, &removed, &[name("b"), name("a")]), None, "the node has a new name");
        assert_eq!(judge(copy, &removed, &[]), None, "the node has no name");

        let mut disputed = removed.clone();
        disputed.history.evidence.disputed.push(name("b"));
        assert_eq!(judge(copy, &disputed, &b), None, "it may have flushed writes of its own");

        let old = View { number: ViewNumber(4), ..removed.clone() };
        assert_eq!(judge(copy, &old, &b), None, "the store went back in time");
        let mut none_in_sync = removed.clone();
        none_in_sync.members[0].state = MemberState::Behind;
        assert_eq!(judge(copy, &none_in_sync, &b), None, "it may be the last one");
        let mut salvaged = removed.recovered(ViewNumber(6));
        salvaged.members[1].state = MemberState::Retired;
        assert_eq!(judge(copy, &salvaged, &b), None, "it may have writes that were given up");
        let mut other = removed;
        other.history.reigns[0].attachment = Some(Uuid::from_u128(2));
        assert_eq!(judge(copy, &other, &b), None, "another history");
    }
}

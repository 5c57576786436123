//! Tells which copies of a node no volume needs any more.

use std::path::{Path, PathBuf};

use uuid::Uuid;

use super::{ManagerError, Views};
use crate::catalog::ViewCatalog;
use crate::holds::is_garbage;
use disk_format::node_root;
use disk_format::{LockMode, Store};
use model::{Checkpoint, DiskName, FormerCopy, NodeName, Parent, Position, View, ViewNumber};
use replication_io::copy::{CopyError, recorded_view};
use replication_io::replica::leftover::{Leftover, judge, position_of};
use view_store::{RecordDamage, ViewStoreError};

/// A copy of this node, and whether its volume needs it.
pub struct Judged {
    pub volume: Uuid,
    /// The volume's name in the last view that the copy has accepted.
    pub name: Option<DiskName>,
    pub allocated_bytes: Option<u64>,
    pub verdict: Verdict,
}

/// Whether a volume needs one of its copies.
pub enum Verdict {
    Needed,
    Leftover(Leftover),
    /// The node is no member, and its copy may have writes that a person has given up in a recovery, or
    /// that a crash of the other copies has left in dispute.
    GivenUp,
    /// The copy has come with a drive of another node. It may be the very copy that the view calls in sync.
    Foreign,
    /// No writer has used the copy, and the store has no view of it. A failed creation leaves such a copy, but the view
    /// may also be in another store.
    Empty,
    /// That cannot be known, for this reason.
    Unknown(String),
}

/// Compares the copies in these folders with their stored views. `names` are the names of this node.
pub fn judge_copies(
    copies: Vec<(Uuid, PathBuf)>,
    names: &[NodeName],
    views: impl Fn(Uuid) -> Views,
) -> Result<Vec<Judged>, ManagerError> {
    let mut judged = Vec::new();
    for (volume, dir) in copies {
        let on_drive = node_root::on_drive(&dir);
        let copy = LocalCopy::read(&dir, volume);
        let verdict = match views(volume)().read() {
            Ok(_) if on_drive.is_err() => Verdict::Unknown("its drive is not mounted, or hangs".to_owned()),
            // The store has gone back in time.
            Ok(stored) if copy.view().is_some_and(|recorded| recorded.number > stored.number) => Verdict::Needed,
            // The volume's last clone has not got to destroy it.
            Ok(stored) if stored.is_kept && is_garbage(&mut ViewCatalog::for_reading(views(volume)))? => {
                Verdict::Leftover(Leftover::Deleted)
            }
            Ok(stored) => copy.judge_by(&dir, &stored, names),
            // An object of a cluster has the view of only one volume.
            Err(ViewStoreError::Damaged { reason: RecordDamage::OtherVolume { .. }, .. }) => continue,
            Err(ViewStoreError::NotFound { .. }) => copy.judge_without_view(&views),
            Err(error) => return Err(error.into()),
        };
        let name = copy.view().and_then(|view| view.name.clone());
        let allocated_bytes = copy.store.and_then(|store| store.allocated_bytes().ok());
        judged.push(Judged { volume, name, allocated_bytes, verdict });
    }
    Ok(judged)
}

/// Compares a former copy of this node with the stored view. It is needed until all members are in sync without a loss.
pub fn judge_former(root: &Path, former: FormerCopy, stored: &View) -> Verdict {
    let dir = node_root::former_dir(root, former);
    let position = match recorded_view(&dir, former.volume) {
        Ok(Some(recorded)) if recorded.number > stored.number => return Verdict::Needed,
        _ if stored.is_deleted() => return Verdict::Leftover(Leftover::Deleted),
        // A person has yet to choose a side.
        _ if stored.history.evidence.diverged.is_some() => return Verdict::Needed,
        Ok(Some(recorded)) => Some(position_of(&dir, &recorded)),
        Ok(None) | Err(_) => None,
    };
    let was_never_complete = position.is_some_and(|position| {
        position.checkpoint == Checkpoint::default() && stored.history.checkpoint > position.checkpoint
    });
    // The view of an idle volume does not know of a dead drive.
    let present = node_root::copy_dir(root, former.volume);
    let is_present_copy_lost = present.is_symlink() && !matches!(recorded_view(&present, former.volume), Ok(Some(_)));
    if (stored.copy_out_of_sync().is_some() || is_present_copy_lost) && !was_never_complete {
        return Verdict::Needed;
    }
    let is_superseded = |position: Position| stored.supersedes(position) && !stored.is_unsettled(position);
    if position.is_some_and(is_superseded) && stored.upkeep.lost.is_empty() {
        Verdict::Leftover(Leftover::Removed)
    } else {
        Verdict::GivenUp
    }
}

/// Whether a copy's own records show that it was made on another node. A removed member may know of its removal.
fn is_foreign(dir: &Path, recorded: &View, names: &[NodeName]) -> bool {
    let is_in_root = node_root::drive_of(dir).is_root();
    !names.iter().any(|name| recorded.member_on(name).is_some() || (is_in_root && recorded.place_of(name).is_some()))
}

/// Whether a recovery has made the volume go on without this node, and no decision is due. A copy that has `accepted` the
/// view of the recovery, or a later one, may have writes that nobody has decided on.
fn is_given_up(accepted: ViewNumber, stored: &View, names: &[NodeName]) -> bool {
    let is_member = names.is_empty() || names.iter().any(|name| stored.member_on(name).is_some());
    let is_decided = accepted < stored.history.recovered && stored.history.evidence.diverged.is_none();
    !is_member && is_decided && stored.in_sync().next().is_some()
}

/// Whether only a dispute keeps the copy of a former member.
fn is_disputed(copy: Position, stored: &View, names: &[NodeName]) -> bool {
    let mut settled = stored.clone();
    settled.history.evidence.settle();
    judge(copy, &settled, names).is_some()
}

/// What can be read of a copy on this node.
struct LocalCopy {
    /// The last view that the copy has accepted.
    recorded: Result<Option<View>, CopyError>,
    store: Option<Store>,
}

impl LocalCopy {
    fn read(dir: &Path, volume: Uuid) -> LocalCopy {
        LocalCopy { recorded: recorded_view(dir, volume), store: Store::open(dir, LockMode::Inspect).ok() }
    }

    fn view(&self) -> Option<&View> {
        self.recorded.as_ref().ok()?.as_ref()
    }

    fn judge_by(&self, dir: &Path, stored: &View, names: &[NodeName]) -> Verdict {
        match &self.recorded {
            Ok(Some(recorded)) => match judge(position_of(dir, recorded), stored, names) {
                Some(Leftover::Removed) if is_foreign(dir, recorded, names) => Verdict::Foreign,
                Some(leftover) => Verdict::Leftover(leftover),
                None if is_given_up(recorded.number, stored, names) => Verdict::GivenUp,
                None if is_disputed(position_of(dir, recorded), stored, names) => Verdict::GivenUp,
                None => Verdict::Needed,
            },
            _ if stored.is_deleted() => Verdict::Leftover(Leftover::Deleted),
            Ok(None) => Verdict::Unknown("it has no record of its view".to_owned()),
            Err(error) => Verdict::Unknown(error.to_string()),
        }
    }

    fn judge_without_view(&self, views: impl Fn(Uuid) -> Views) -> Verdict {
        if !self.is_empty() {
            return Verdict::Unknown("its list of copies is not there, so this may be the last copy".to_owned());
        }
        if let Some(parent) = self.view().and_then(View::parent)
            && may_be_last_way_to(parent, &views(parent.volume))
        {
            return Verdict::Unknown(format!(
                "its list of copies is not there, and {} may stay only for it",
                parent.name
            ));
        }
        Verdict::Empty
    }

    /// Whether no writer has ever used the copy.
    fn is_empty(&self) -> bool {
        let Some(view) = self.view() else { return false };
        let Some(store) = &self.store else { return false };
        view.number == ViewNumber(1) && store.parts_with_data(1 << 62, u64::MAX).is_ok_and(|parts| parts.is_empty())
    }
}

/// Whether the parent's snapshot may be stored but deleted. Then a clone has data that nothing else leads to, even if
/// the clone was never used.
fn may_be_last_way_to(parent: &Parent, views: &Views) -> bool {
    let Ok(view) = views().read() else { return true };
    // A recovery brings deleted snapshots back, but not the key of a deleted volume.
    let is_recovered = view.history.recovered != ViewNumber::NONE;
    view.snapshots.iter().any(|snapshot| parent.is(snapshot) && (snapshot.is_hidden() || is_recovered))
}

#[cfg(test)]
mod tests {
    use model::{Incarnation, Member, MemberState};

    use super::*;

    #[test]
    fn only_a_copy_from_before_the_recovery_is_given_up() {
        let first = View::example([Member::example("a", MemberState::InSync(Incarnation(Uuid::nil())))]);
        let recovered = first.recovered(ViewNumber(9));
        let names = ["b".parse().unwrap()];
        assert!(is_given_up(ViewNumber(9), &recovered, &names));
        assert!(!is_given_up(recovered.number, &recovered, &names));
        assert!(!is_given_up(first.number, &first, &names));
    }
}

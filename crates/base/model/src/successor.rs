//! A successor: a clone that takes the place of its parent before it is filled, as when a running disk gets a new key.
//!
//! A successor is known by the name of the snapshot from which it was cloned. Its origin records that name, so every
//! store keeps the fact, and processes of earlier releases pass it on unchanged.

use uuid::Uuid;

use crate::{SnapshotName, View};

impl SnapshotName {
    /// The name of the snapshot from which the successor with this id is cloned.
    pub fn for_successor(successor: Uuid) -> SnapshotName {
        let digits = successor.simple().to_string();
        format!("replaced-by-{}", &digits[..8]).parse().expect("letters, digits and hyphens")
    }
}

impl View {
    /// Whether this volume is a successor that still has its origin.
    pub fn is_successor(&self) -> bool {
        let Some(parent) = self.parent() else { return false };
        let snapshot = SnapshotName::for_successor(self.volume);
        parent.name.ends_with(&format!("@{snapshot}"))
    }

    /// Whether this volume still has the name under which `disk rekey` makes the new volume of a disk.
    pub fn is_draft(&self) -> bool {
        self.name.as_ref().is_some_and(|name| is_draft_name(&name.to_string()))
    }

    /// Whether this volume is a successor that has not replaced its parent. `site` are the views of all volumes.
    ///
    /// Such a volume already has its parent's name, and must not be taken for the disk of that name.
    pub fn is_unused_successor(&self, site: &[View]) -> bool {
        let Some(parent) = self.parent().filter(|_| self.is_successor()) else { return false };
        let Some(old) = site.iter().find(|view| view.volume == parent.volume) else { return false };
        if old.is_deleted() {
            return false;
        }
        // After a later snapshot, another successor may have replaced the parent.
        let is_last_snapshot = old.committed_snapshots().last().is_some_and(|last| parent.is(last));
        !old.is_kept || !is_last_snapshot
    }
}

/// Whether a name is `rekey-` with eight hexadecimal digits.
fn is_draft_name(name: &str) -> bool {
    let digits = name.strip_prefix("rekey-");
    digits.is_some_and(|digits| digits.len() == 8 && digits.bytes().all(|digit| digit.is_ascii_hexdigit()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Checkpoint, Layer, Member, MemberState, Origin, OriginSource, Snapshot, ViewNumber};

    fn snapshot(layer: u64) -> Snapshot {
        let name = format!("s{layer}").parse().unwrap();
        Snapshot { layer: Layer(layer), name, taken_s: 1, size_bytes: 1024, committed: Some(Checkpoint(1)) }
    }

    fn clone_of(snapshot: &str) -> View {
        let mut origin = Origin::example(1024);
        let OriginSource::Parent(parent) = &mut origin.source else { unreachable!() };
        parent.name = snapshot.to_owned();
        let volume = Uuid::parse_str("5f0c93a1-62b4-4f5e-9d55-3f2a9f2b8c11").unwrap();
        View { volume, origin: Some(origin.into()), ..View::example([Member::example("a", MemberState::Behind)]) }
    }

    #[test]
    fn successor_is_known_by_a_stable_name() {
        assert!(clone_of("vm-1@replaced-by-5f0c93a1").is_successor());
        assert!(!clone_of("vm-1@replaced-by-00000000").is_successor());
        assert!(!clone_of("vm-1@rekey-5f0c93a1").is_successor());
    }

    #[test]
    fn successor_is_in_use_from_the_deletion_of_its_unchanged_parent_on() {
        let successor = clone_of("vm-1@replaced-by-5f0c93a1");
        let parent = successor.parent().unwrap();
        let mut old = View { volume: parent.volume, origin: None, ..successor.clone() };
        old.snapshots.push(snapshot(parent.layer.0));
        assert!(successor.is_unused_successor(&[old.clone()]));
        assert!(!successor.is_unused_successor(&[old.kept(ViewNumber::NONE)]));
        assert!(!successor.is_unused_successor(&[old.deleted(ViewNumber::NONE)]));

        old.snapshots.push(snapshot(parent.layer.0 + 1));
        assert!(successor.is_unused_successor(&[old.kept(ViewNumber::NONE)]));
    }
}

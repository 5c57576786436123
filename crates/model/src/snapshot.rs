//! The snapshots of a volume, and the layers between them.
//!
//! A snapshot divides a volume into layers: the one below it has what was written before, and the one above what was written
//! since. A layer is known by the snapshot below it. When that snapshot is deleted, the layer becomes a part of the next lower one.
//!
//! A replicated snapshot is taken in two views. The first begins its layer. The second **commits** it, when it is equal and durable
//! on all copies in sync. Invariant: a copy that has noted the checkpoint of the commit has all of the snapshot.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::{Checkpoint, Member, MemberState, NodeName, SnapshotName, View};

/// The most snapshots that a volume may have.
pub const SNAPSHOTS_MAX: usize = 64;

/// The feature that a view with snapshots names, so that older programs refuse it.
pub const SNAPSHOTS_FEATURE: &str = "snapshots";

/// The state of a disk at one instant.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Snapshot {
    /// The layer that began with it. Later snapshots have higher numbers. For a replicated volume it is the number of the view that
    /// has the snapshot first.
    pub layer: Layer,
    pub name: SnapshotName,
    /// When it was taken, in seconds since 1970.
    pub taken_s: u64,
    /// The size that the disk had.
    pub size_bytes: u64,
    /// In a view: a copy that has noted this checkpoint has all of the snapshot. `None` while the snapshot is being taken. Then
    /// it is neither listed nor read, and the next writer drops it. A disk in one folder does not use this.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "sealed")]
    pub committed: Option<Checkpoint>,
}

impl Snapshot {
    /// Whether both are records of one snapshot. Its name and its commit may change.
    pub fn is(&self, other: &Snapshot) -> bool {
        (self.layer, self.taken_s, self.size_bytes) == (other.layer, other.taken_s, other.size_bytes)
    }

    /// Frees the name of a deleted snapshot, which clones may still need. No new clone is made of it.
    pub fn hide(&mut self) {
        self.name = self.hidden_name().parse().expect("letters, digits and hyphens");
    }

    /// Makes a hidden snapshot one that stays until it is deleted again. For a restored view, whose holds may be lost.
    pub fn unhide(&mut self) {
        if self.is_hidden() {
            self.name = format!("restored-{}-{}", self.layer, self.taken_s).parse().expect("as above");
        }
    }

    pub fn is_hidden(&self) -> bool {
        self.name.as_str() == self.hidden_name()
    }

    fn hidden_name(&self) -> String {
        format!("deleted-{}-{}", self.layer, self.taken_s)
    }
}

/// What was written between a snapshot and the next one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Layer(pub u64);

impl Layer {
    /// What was written before the oldest snapshot. A volume without snapshots has only this layer.
    pub const LOWEST: Layer = Layer(0);
}

impl fmt::Display for Layer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl View {
    /// The snapshots that users may see, oldest first.
    pub fn committed_snapshots(&self) -> impl Iterator<Item = &Snapshot> {
        self.snapshots.iter().filter(|snapshot| snapshot.committed.is_some())
    }

    /// The snapshot of a name, even if it is not committed.
    pub fn snapshot(&self, name: &SnapshotName) -> Option<&Snapshot> {
        self.snapshots.iter().find(|snapshot| snapshot.name == *name)
    }

    /// The logical layers, from the lowest to the top one.
    pub fn layers(&self) -> impl DoubleEndedIterator<Item = Layer> {
        let lowest = std::iter::once(Layer::LOWEST).chain(self.origin.as_ref().map(|_| Layer::ABOVE_ORIGIN));
        lowest.chain(self.snapshots.iter().map(|snapshot| snapshot.layer))
    }

    /// Whether there are more layers than the lowest one.
    pub fn has_layers(&self) -> bool {
        self.origin.is_some() || !self.snapshots.is_empty()
    }

    /// A copy that has noted this checkpoint has what the view calls filled.
    pub fn filled_at(&self) -> Checkpoint {
        self.origin.as_ref().map_or(Checkpoint::default(), |origin| origin.committed)
    }

    /// Whether the copy on `node` may serve reads of a snapshot. This is the view that the copy has accepted last, and `noted` is
    /// its checkpoint, both as they are durable. The answer holds for every range of the snapshot. The caller must ask again
    /// after each read, as the snapshot may have been deleted meanwhile.
    ///
    /// # Errors
    ///
    /// [`Unservable`] says why not.
    pub fn may_serve(&self, node: &NodeName, noted: Checkpoint, layer: Layer) -> Result<&Snapshot, Unservable> {
        let snapshot = self.snapshots.iter().find(|snapshot| snapshot.layer == layer).ok_or(Unservable::Unknown)?;
        let committed = snapshot.committed.ok_or(Unservable::BeingTaken)?;
        let is_in_sync = |member: &Member| member.node == *node && matches!(member.state, MemberState::InSync(_));
        if !self.members.iter().any(is_in_sync) {
            return Err(Unservable::NotInSync);
        }
        // A copy that has gone back in time accepts the claim of a writer before that writer finds out.
        if noted < committed {
            return Err(Unservable::WentBack);
        }
        if noted < self.filled_at() {
            return Err(Unservable::WentBack);
        }
        Ok(snapshot)
    }

    /// Drops the snapshots that a copy with this checkpoint may lack. For a view by which the volume continues from that copy.
    pub fn keep_snapshots_of(&mut self, noted: Checkpoint) {
        self.snapshots.retain(|snapshot| snapshot.committed.is_some_and(|committed| committed <= noted));
    }
}

/// Why a copy must not serve a snapshot. Another copy may be able to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Unservable {
    #[error("the copy does not have the snapshot: it was deleted, or the copy was offline when it was taken")]
    Unknown,
    #[error("the snapshot is still being taken")]
    BeingTaken,
    #[error("the copy is not in sync")]
    NotInSync,
    #[error("the copy has returned to a state from before the snapshot, as after restoring a backup")]
    WentBack,
}

#[cfg(test)]
mod tests {
    use uuid::Uuid;

    use super::*;
    use crate::{Incarnation, ViewFault, ViewNumber};

    fn view() -> View {
        let snapshot = |layer, name: &str, committed| Snapshot {
            layer: Layer(layer),
            name: name.parse().unwrap(),
            taken_s: 1,
            size_bytes: 512,
            committed,
        };
        let in_sync = MemberState::InSync(Incarnation(Uuid::nil()));
        let members = [Member::example("a", in_sync), Member::example("b", MemberState::Behind)];
        let snapshots = vec![snapshot(3, "old", Some(Checkpoint(5))), snapshot(9, "new", None)];
        View { number: ViewNumber(9), snapshots, ..View::example(members) }
    }

    #[test]
    fn json_names_the_feature_only_with_snapshots() {
        let text = serde_json::to_string(&view()).unwrap();
        let end = concat!(
            r#""lease_ms":1000,"snapshots":[{"layer":3,"name":"old","taken_s":1,"size_bytes":512,"sealed":5},"#,
            r#"{"layer":9,"name":"new","taken_s":1,"size_bytes":512}],"features":["snapshots"]}"#
        );
        assert!(text.ends_with(end), "{text}");
        assert_eq!(serde_json::from_str::<View>(&text).unwrap(), view());

        let deleted = view().deleted(ViewNumber(9));
        let text = serde_json::to_string(&deleted).unwrap();
        assert!(text.ends_with(r#""lease_ms":1000}"#), "{text}");
        assert_eq!(serde_json::from_str::<View>(&text).unwrap(), deleted);
    }

    #[test]
    fn invalid_snapshots_are_rejected() {
        assert_eq!(view().check(), Ok(()));
        let changes: [fn(&mut View); 8] = [
            |view| view.snapshots[0].layer = Layer::LOWEST,
            |view| view.snapshots[0].layer = Layer(9),
            |view| view.snapshots[1].layer = Layer(10),
            |view| view.snapshots[1].name = view.snapshots[0].name.clone(),
            |view| view.snapshots[1].size_bytes = view.size_bytes + 512,
            |view| view.snapshots[1].size_bytes = 0,
            |view| view.snapshots[0].committed = None,
            |view| {
                let first = view.snapshots[0].clone();
                let numbered =
                    |at| Snapshot { layer: Layer(at), name: at.to_string().parse().unwrap(), ..first.clone() };
                view.snapshots = (1..=SNAPSHOTS_MAX as u64 + 1).map(numbered).collect();
                view.number = ViewNumber(100);
            },
        ];
        for (index, change) in changes.into_iter().enumerate() {
            let mut view = view();
            change(&mut view);
            assert_eq!(view.check().map_err(|error| error.fault), Err(ViewFault::Snapshots), "{index}");
        }
    }

    #[test]
    fn only_a_copy_in_sync_with_the_checkpoint_serves_a_committed_snapshot() {
        let view = view();
        let ask = |node: &str, noted, layer| view.may_serve(&node.parse().unwrap(), Checkpoint(noted), Layer(layer));
        assert_eq!(ask("a", 5, 3), Ok(&view.snapshots[0]));
        assert_eq!(ask("a", 4, 3), Err(Unservable::WentBack));
        assert_eq!(ask("a", 5, 4), Err(Unservable::Unknown));
        assert_eq!(ask("a", 5, 9), Err(Unservable::BeingTaken));
        assert_eq!((ask("b", 5, 3), ask("c", 5, 3)), (Err(Unservable::NotInSync), Err(Unservable::NotInSync)));
    }

    #[test]
    fn recovery_keeps_the_snapshots_that_a_copy_has() {
        for (noted, kept) in [(4, 0), (5, 1)] {
            let mut view = view();
            view.keep_snapshots_of(Checkpoint(noted));
            assert_eq!(view.snapshots.len(), kept);
        }
    }
}

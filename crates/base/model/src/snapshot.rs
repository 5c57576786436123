//! The snapshots of a volume, and the layers between them.
//!
//! Snapshots divide a volume's data into layers. Taking a snapshot freezes the top layer, and begins a new one for
//! later writes. The snapshot's content is all layers below the new one. Deleting the snapshot merges the layer that it
//! began into the next lower layer.
//!
//! A snapshot of a replicated volume is taken in two views. The first view begins the new layer. The second **commits**
//! the snapshot, once its data is equal and durable on all copies in sync. Invariant: a copy that has recorded the
//! checkpoint of the commit contains the whole snapshot.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::{Checkpoint, Member, MemberState, NodeName, SnapshotName, View, ViewNumber};

/// The most snapshots that a volume may have.
pub const SNAPSHOTS_MAX: usize = 64;

/// The feature flag of a view that has snapshots. Programs that do not know snapshots refuse such a view.
pub const SNAPSHOTS_FEATURE: &str = "snapshots";

/// The record of one snapshot: a read-only state of a disk at one instant.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Snapshot {
    /// The layer that began when the snapshot was taken. Later snapshots have higher numbers. For a replicated volume
    /// it is the number of the first view that lists the snapshot.
    pub layer: Layer,
    pub name: SnapshotName,
    /// When it was taken, in seconds since 1970.
    pub taken_s: u64,
    /// The size of the disk when the snapshot was taken.
    pub size_bytes: u64,
    /// The checkpoint at which the snapshot became complete: a copy that has recorded it contains the whole snapshot.
    ///
    /// `None` in a view while the snapshot is being taken. Such a snapshot is neither listed nor read, and the next
    /// writer drops it. Unused for a volume without copies.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "sealed")]
    pub committed: Option<Checkpoint>,
}

impl Snapshot {
    /// Whether the snapshot was taken after a view. Its layer has the number of the view that began it.
    pub fn is_after(&self, view: ViewNumber) -> bool {
        self.layer.0 > view.0
    }

    /// Returns true if both records describe the same snapshot, even if its name or checkpoint has changed.
    pub fn is(&self, other: &Snapshot) -> bool {
        self.layer == other.layer && self.taken_s == other.taken_s && self.size_bytes == other.size_bytes
    }

    /// Marks the snapshot as deleted while clones may still need it, by renaming it to `deleted-LAYER-TIME`.
    ///
    /// The old name becomes free. No new clone is made from a hidden snapshot.
    pub fn hide(&mut self) {
        self.name = self.hidden_name().parse().expect("letters, digits and hyphens");
    }

    /// Renames a hidden snapshot to `restored-LAYER-TIME`, so that it stays until a user deletes it again.
    ///
    /// This protects the clones of a volume whose view was restored, and whose holds may have been lost.
    pub fn unhide(&mut self) {
        if self.is_hidden() {
            let name = format!("restored-{}-{}", self.layer, self.taken_s);
            self.name = name.parse().expect("letters, digits and hyphens");
        }
    }

    /// Returns true if the snapshot was deleted, and is only kept for clones: see [`hide`](Self::hide).
    pub fn is_hidden(&self) -> bool {
        self.name.as_str() == self.hidden_name()
    }

    fn hidden_name(&self) -> String {
        format!("deleted-{}-{}", self.layer, self.taken_s)
    }
}

/// The number of a layer: the data that was written between one snapshot and the next.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Layer(pub u64);

impl Layer {
    /// The layer below the oldest snapshot. A volume without snapshots or an origin has only this layer.
    pub const LOWEST: Layer = Layer(0);
}

impl fmt::Display for Layer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl View {
    /// The snapshots that are completely taken, oldest first. This includes hidden ones.
    pub fn committed_snapshots(&self) -> impl Iterator<Item = &Snapshot> {
        self.snapshots.iter().filter(|snapshot| snapshot.committed.is_some())
    }

    /// Finds a snapshot by its name, even if it is not committed yet.
    pub fn snapshot(&self, name: &SnapshotName) -> Option<&Snapshot> {
        self.snapshots.iter().find(|snapshot| snapshot.name == *name)
    }

    /// The logical layers, from the lowest to the top one.
    pub fn layers(&self) -> impl DoubleEndedIterator<Item = Layer> {
        let above_origin = self.origin.as_ref().filter(|origin| !origin.is_dropped).map(|_| Layer::ABOVE_ORIGIN);
        let above_snapshots = self.snapshots.iter().map(|snapshot| snapshot.layer);
        std::iter::once(Layer::LOWEST).chain(above_origin).chain(above_snapshots)
    }

    /// Whether there are more layers than the lowest one.
    pub fn has_layers(&self) -> bool {
        self.origin.is_some() || !self.snapshots.is_empty()
    }

    /// The checkpoint that a copy must have recorded to contain all filled data. 0 if the volume has no origin.
    pub fn filled_at(&self) -> Checkpoint {
        match &self.origin {
            Some(origin) => origin.committed,
            None => Checkpoint::default(),
        }
    }

    /// Returns the snapshot that began `layer` if the copy on `node` may serve reads of it.
    ///
    /// `self` must be the last view that the copy has durably accepted, and `noted` its durable checkpoint. The answer
    /// holds for every range of the snapshot. The caller must ask again after each read, because the snapshot may have
    /// been deleted meanwhile.
    pub fn may_serve(&self, node: &NodeName, noted: Checkpoint, layer: Layer) -> Result<&Snapshot, Unservable> {
        let snapshot = self.snapshots.iter().find(|snapshot| snapshot.layer == layer).ok_or(Unservable::Unknown)?;
        let committed = snapshot.committed.ok_or(Unservable::BeingTaken)?;
        let is_in_sync = |member: &Member| member.node == *node && matches!(member.state, MemberState::InSync(_));
        if !self.members.iter().any(is_in_sync) {
            return Err(Unservable::NotInSync);
        }
        // A copy that was restored from a backup can accept a view that calls it in sync, before the writer finds out.
        if noted < committed {
            return Err(Unservable::WentBack);
        }
        if noted < self.filled_at() {
            return Err(Unservable::WentBack);
        }
        Ok(snapshot)
    }

    /// Drops the snapshots that a copy with the checkpoint `noted` may lack.
    ///
    /// Call it on a view by which the volume continues from that copy alone.
    pub fn keep_snapshots_of(&mut self, noted: Checkpoint) {
        self.snapshots.retain(|snapshot| match snapshot.committed {
            Some(committed) => committed <= noted,
            None => false,
        });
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

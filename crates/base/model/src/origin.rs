//! The origin of a clone: the snapshot or image from which it reads the sectors that it has not copied yet.
//!
//! A clone has two layers from the start. Its guest writes the upper layer. The **fill** copies the origin into the
//! lowest layer, from the first byte to the last. So the fill never overwrites what the guest wrote, and the clone's
//! snapshots get the origin's data, too.
//!
//! Invariant: below [`Origin::filled_bytes`] the lowest layer is complete, durable on every copy in sync, and never
//! changes again. Beyond that offset it is never read for a guest, because a crash may have torn its sectors.

use std::fmt;
use std::ops::Range;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::check::SECTOR_BYTES;
use crate::{Checkpoint, Layer, NodeName, Snapshot, View, ViewNumber};

/// The feature flag of a record that has an origin. Programs that do not know clones refuse such a record.
pub const ORIGIN_FEATURE: &str = "origin";

/// The feature flag of a view that [is kept](View::is_kept) for its clones.
pub const KEPT_FEATURE: &str = "kept";

/// The record of where a clone's initial data comes from, and how much of it has been copied.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Origin {
    #[serde(flatten)]
    pub source: OriginSource,
    /// The size of the origin. If the clone is larger, the rest of it starts as zeros.
    pub size_bytes: u64,
    /// The offset up to which the origin has been copied into the clone.
    pub filled_bytes: u64,
    /// The checkpoint at which `filled_bytes` became durable: a copy that has recorded it contains all data below that
    /// offset. Unused for a volume without copies.
    #[serde(default)]
    #[serde(rename = "sealed")]
    pub committed: Checkpoint,
    /// The parent's key, or a digest of the image, encrypted with the clone's key and written in hexadecimal.
    pub wrapped: String,
    /// True in the records of a copy that keeps the origin until it is resynced, although the volume has dropped it. The
    /// copy's two lowest layers then count as one, but are not merged. Never set in a stored view.
    #[serde(default, rename = "dropped", skip_serializing_if = "std::ops::Not::not")]
    pub is_dropped: bool,
}

/// What a clone was made from.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum OriginSource {
    Parent(Parent),
    Image(ImageFile),
}

/// The snapshot of another volume from which a clone was made.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Parent {
    /// The id of the parent volume.
    pub volume: Uuid,
    /// The Kubernetes object that stores the parent's view, as NAMESPACE/NAME. `None` outside a cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub object: Option<String>,
    /// The snapshot's [`layer`](Snapshot::layer). With `taken_s` it identifies the snapshot, whose name changes on
    /// deletion.
    pub layer: Layer,
    /// When the snapshot was taken, in seconds since 1970.
    pub taken_s: u64,
    /// The snapshot's name when the clone was made, as DISK@NAME. Only for display.
    pub name: String,
    /// The number of ancestors that a read may have to pass: 1, or one more than for the parent if that is an unfilled
    /// clone.
    pub depth: u8,
}

/// The disk image file from which a clone was made.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImageFile {
    pub path: String,
    /// The node on which the file is. Set only for a replicated volume.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<NodeName>,
    /// True for a raw image, false for qcow2.
    pub raw: bool,
    /// The nanoseconds of the file's modification time, kept apart because archives may drop them. Version 0.6 does not
    /// record them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub nanoseconds: Option<u32>,
}

impl Layer {
    /// The layer that a clone's guest writes until the first snapshot of the clone.
    pub const ABOVE_ORIGIN: Layer = Layer(1);
}

impl Parent {
    /// Returns true if the clone has so many ancestors that it must be filled before it is used.
    pub fn is_too_deep(&self) -> bool {
        self.depth > DEPTH_MAX
    }

    /// Returns true if the clone was made from `snapshot`, which must be a snapshot of the parent volume.
    pub fn is(&self, snapshot: &Snapshot) -> bool {
        self.layer == snapshot.layer && self.taken_s == snapshot.taken_s
    }
}

impl Origin {
    /// The path of the image, if the origin is one, and the clone is not filled.
    pub fn needed_image(&self) -> Option<&str> {
        match &self.source {
            OriginSource::Image(image) if !self.is_filled() => Some(&image.path),
            _ => None,
        }
    }

    /// The byte range that has not been copied yet, in which reads may still need the origin.
    pub fn unfilled(&self) -> Range<u64> {
        self.filled_bytes..self.size_bytes
    }

    pub fn is_filled(&self) -> bool {
        self.unfilled().is_empty()
    }

    /// The parent snapshot, or `None` if the origin is an image.
    pub fn parent(&self) -> Option<&Parent> {
        match &self.source {
            OriginSource::Parent(parent) => Some(parent),
            OriginSource::Image(_) => None,
        }
    }

    /// Returns true if this record is consistent, and fits a volume of `volume_bytes`.
    pub fn is_valid(&self, volume_bytes: u64) -> bool {
        let source_text_bytes = match &self.source {
            OriginSource::Parent(Parent { name, object: Some(object), .. }) => name.len() + object.len(),
            OriginSource::Parent(Parent { name, object: None, .. }) => name.len(),
            OriginSource::Image(ImageFile { path, .. }) => path.len(),
        };
        source_text_bytes + self.wrapped.len() <= TEXT_BYTES_MAX
            && self.filled_bytes <= self.size_bytes
            && (1..=volume_bytes).contains(&self.size_bytes)
            && self.filled_bytes.is_multiple_of(SECTOR_BYTES)
            && self.size_bytes.is_multiple_of(SECTOR_BYTES)
    }
}

impl fmt::Display for OriginSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            OriginSource::Parent(Parent { name, .. }) => f.write_str(name),
            OriginSource::Image(ImageFile { path, .. }) => f.write_str(path),
        }
    }
}

impl View {
    /// The snapshot that the volume is a clone of.
    pub fn parent(&self) -> Option<&Parent> {
        self.origin.as_ref()?.parent()
    }

    /// Returns the view that marks the volume as deleted, but keeps its copies for clones that may need its snapshots.
    ///
    /// All committed snapshots become hidden. The new number is above `known`, the highest view number in use.
    pub fn kept(&self, known: ViewNumber) -> View {
        let mut next = View { number: self.number.max(known).next(), is_kept: true, ..self.clone() };
        next.snapshots.retain(|snapshot| snapshot.committed.is_some());
        for snapshot in &mut next.snapshots {
            snapshot.hide();
        }
        next
    }

    /// Removes the origin from the view if the fill is complete.
    ///
    /// The snapshots then depend on the filled data alone, so their checkpoints are raised to that of the fill.
    pub fn drop_origin(&mut self) {
        let Some(origin) = self.origin.take_if(|origin| origin.is_filled()) else { return };
        for snapshot in &mut self.snapshots {
            if let Some(committed) = &mut snapshot.committed {
                *committed = origin.committed.max(*committed);
            }
        }
    }

    /// Turns this view into the record of a copy that accepts it, has accepted `before`, and has noted a checkpoint.
    ///
    /// A copy that may lack filled data keeps its origin. Without the origin, it would read zeros after a salvage.
    pub fn keep_origin_until_resynced(&mut self, before: &View, noted: Checkpoint) {
        let Some(origin) = &before.origin else { return };
        // The checkpoint of a view without the origin is no older than that of the fill's end.
        let has_filled_data = noted >= self.history.checkpoint || origin.is_filled() && noted >= origin.committed;
        if self.origin.is_some() || has_filled_data {
            return;
        }
        self.keep_origin_of(before);
        self.origin = Some(Box::new(Origin { is_dropped: true, ..Origin::clone(origin) }));
    }

    /// Restarts the fill if `theirs` still has an origin, because a copy that accepted `theirs` may lack filled data.
    ///
    /// Call it on a view by which the volume continues from that copy alone. The snapshots get back the checkpoints
    /// that they have in `theirs`, which undoes [`drop_origin`](Self::drop_origin).
    pub fn keep_origin_of(&mut self, theirs: &View) {
        let Some(origin) = &theirs.origin else { return };
        let unfilled =
            Origin { filled_bytes: 0, committed: Checkpoint::default(), is_dropped: false, ..Origin::clone(origin) };
        self.origin = Some(Box::new(unfilled));
        for snapshot in &mut self.snapshots {
            let same = theirs.snapshots.iter().find(|same| same.is(snapshot));
            if let Some(same) = same
                && same.committed.is_some()
            {
                snapshot.committed = same.committed;
            }
        }
    }
}

/// The most ancestors that a clone may read through. Each one costs a read a round trip, and the process a connection.
const DEPTH_MAX: u8 = 8;
/// The limit on the total length of the strings in an origin. It leaves room for any usual path.
const TEXT_BYTES_MAX: usize = 1500;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Incarnation, Member, MemberState, Unservable, ViewFault, ViewNumber};

    fn view(filled_bytes: u64) -> View {
        let origin = Origin { filled_bytes, committed: Checkpoint(8), ..Origin::example(1024) };
        let name = "monday".parse().unwrap();
        let snapshot = Snapshot { layer: Layer(3), name, taken_s: 1, size_bytes: 1024, committed: Some(Checkpoint(5)) };
        let members = [Member::example("a", MemberState::InSync(Incarnation(Uuid::nil())))];
        View { number: ViewNumber(9), snapshots: vec![snapshot], origin: Some(origin.into()), ..View::example(members) }
    }

    #[test]
    fn json_names_the_features_of_a_clone_and_of_a_kept_volume() {
        let kept = view(512).kept(ViewNumber::NONE);
        let text = serde_json::to_string(&kept).unwrap();
        let end = concat!(
            r#""snapshots":[{"layer":3,"name":"deleted-3-1","taken_s":1,"size_bytes":1024,"sealed":5}],"#,
            r#""origin":{"parent":{"volume":"ffffffff-ffff-ffff-ffff-ffffffffffff","layer":7,"taken_s":1,"name":"golden@a","#,
            r#""depth":1},"size_bytes":1024,"filled_bytes":512,"sealed":8,"wrapped":"00"},"kept":true,"#,
            r#""features":["snapshots","origin","kept"]}"#
        );
        assert!(text.ends_with(end), "{text}");
        assert_eq!(serde_json::from_str::<View>(&text).unwrap(), kept);
        assert!(!serde_json::to_string(&kept.deleted(ViewNumber::NONE)).unwrap().contains("features"));
    }

    #[test]
    fn impossible_origins_are_rejected() {
        assert_eq!(view(1024).check(), Ok(()));
        let changes: [fn(&mut Origin); 5] = [
            |origin| origin.filled_bytes = 1536,
            |origin| origin.filled_bytes = 1,
            |origin| origin.size_bytes = 0,
            |origin| origin.size_bytes = 2 << 20,
            |origin| origin.wrapped = "0".repeat(2000),
        ];
        for change in changes {
            let mut view = view(0);
            change(view.origin.as_mut().unwrap());
            assert_eq!(view.check().map_err(|error| error.fault), Err(ViewFault::Origin));
        }
    }

    #[test]
    fn copy_from_before_a_fill_serves_no_snapshot_also_after_the_origin_has_gone() {
        let (mut view, node) = (view(1024), "a".parse().unwrap());
        for _ in 0..2 {
            assert_eq!(view.may_serve(&node, Checkpoint(7), Layer(3)), Err(Unservable::WentBack));
            assert!(view.may_serve(&node, Checkpoint(8), Layer(3)).is_ok());
            view.drop_origin();
        }
        assert_eq!(view.origin, None);
    }

    #[test]
    fn copy_that_lacks_filled_data_keeps_its_origin_for_a_salvage() {
        let mut stored = view(1024);
        stored.history.checkpoint = Checkpoint(8);
        stored.drop_origin();
        let mut record = stored.clone();
        record.keep_origin_until_resynced(&view(512), Checkpoint(6));
        assert!(record.layers().eq(stored.layers()));
        assert_eq!(record.check(), Ok(()));
        assert_eq!(record.recovered(ViewNumber::NONE).origin, None, "the copies in sync have dropped it");

        let mut salvaged = stored.clone();
        salvaged.keep_origin_of(&record);
        salvaged.keep_snapshots_of(Checkpoint(6));
        assert!(salvaged.layers().eq(view(0).layers()));

        let mut resynced = stored.clone();
        resynced.keep_origin_until_resynced(&record, Checkpoint(8));
        assert_eq!(resynced, stored);
    }

    #[test]
    fn salvaged_copy_from_before_the_end_of_the_fill_keeps_origin_and_snapshots() {
        let mut next = view(1024);
        next.drop_origin();
        next.keep_origin_of(&view(512));
        next.keep_snapshots_of(Checkpoint(6));
        assert_eq!((next.origin.unwrap().unfilled(), next.snapshots.len()), (0..1024, 1));
    }
}

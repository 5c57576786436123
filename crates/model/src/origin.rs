//! The origin of a clone: where it finds the sectors that it does not have yet.
//!
//! A clone has two layers from its first moment. Its guest writes the upper one. The **fill** copies the origin into the lowest
//! one, from the first byte to the last. So the two never meet, and the clone's snapshots get the origin's data, too.
//!
//! Invariant: below [`Origin::filled_bytes`] the lowest layer is complete and durable on every copy in sync, and changes no more.
//! Beyond, it is never read for a guest: a crash may have torn its sectors.

use std::fmt;
use std::ops::Range;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::{Checkpoint, Layer, NodeName, Snapshot, View};

/// The feature that a record with an origin names, so that older programs refuse it.
pub const ORIGIN_FEATURE: &str = "origin";

/// The feature of a view that [is kept](View::is_kept).
pub const KEPT_FEATURE: &str = "kept";

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Origin {
    #[serde(flatten)]
    pub source: OriginSource,
    /// How much of the clone it covers. The rest begins as zeros.
    pub size_bytes: u64,
    pub filled_bytes: u64,
    /// A copy that has noted this checkpoint has all below `filled_bytes`. A disk in one folder does not use this.
    #[serde(default)]
    #[serde(rename = "sealed")]
    pub committed: Checkpoint,
    /// The parent's key, or a digest of the image, under the clone's key. In hexadecimal digits.
    pub wrapped: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum OriginSource {
    Parent(Parent),
    Image(ImageFile),
}

/// A snapshot of another volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Parent {
    pub volume: Uuid,
    /// In a cluster, the object with its view: NAMESPACE/NAME.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub object: Option<String>,
    /// Those of the snapshot. Its name changes when it is deleted.
    pub layer: Layer,
    pub taken_s: u64,
    /// For people: DISK@NAME, as it was.
    pub name: String,
    /// Through how many volumes a read may have to go: 1, or one more than for the parent.
    pub depth: u8,
}

/// A disk image in a file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImageFile {
    pub path: String,
    /// The node that has the file, for a replicated volume.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<NodeName>,
    /// Whether the bytes of the file are the disk. Otherwise it is qcow2.
    pub raw: bool,
    /// The nanoseconds of the file's time of change, which an archive may drop. Version 0.6 does not record them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub nanoseconds: Option<u32>,
}

impl Layer {
    /// What the guest of a clone has written before its oldest snapshot.
    pub const ABOVE_ORIGIN: Layer = Layer(1);
}

impl Parent {
    /// Whether the clone is to be filled before it is used.
    pub fn is_too_deep(&self) -> bool {
        self.depth > DEPTH_MAX
    }

    /// Whether a snapshot of the parent is the one that the clone was made of.
    pub fn is(&self, snapshot: &Snapshot) -> bool {
        (self.layer, self.taken_s) == (snapshot.layer, snapshot.taken_s)
    }
}

impl Origin {
    /// Where the clone may still need it.
    pub fn unfilled(&self) -> Range<u64> {
        self.filled_bytes..self.size_bytes
    }

    pub fn is_filled(&self) -> bool {
        self.unfilled().is_empty()
    }

    pub fn parent(&self) -> Option<&Parent> {
        if let OriginSource::Parent(parent) = &self.source { Some(parent) } else { None }
    }

    /// Whether a volume of this size can have it.
    pub fn is_valid(&self, volume_bytes: u64) -> bool {
        let texts = match &self.source {
            OriginSource::Parent(Parent { object, name, .. }) => name.len() + object.as_ref().map_or(0, String::len),
            OriginSource::Image(ImageFile { path, .. }) => path.len(),
        };
        texts + self.wrapped.len() <= TEXT_BYTES_MAX
            && self.filled_bytes <= self.size_bytes
            && (1..=volume_bytes).contains(&self.size_bytes)
            && [self.filled_bytes, self.size_bytes].iter().all(|bytes| bytes.is_multiple_of(512))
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

    /// The view by which a volume is deleted while clones may need its snapshots, numbered above `known`.
    pub fn kept(&self, known: super::ViewNumber) -> View {
        let mut next = View { number: self.number.max(known).next(), is_kept: true, ..self.clone() };
        next.snapshots.retain(|snapshot| snapshot.committed.is_some());
        next.snapshots.iter_mut().for_each(Snapshot::hide);
        next
    }

    /// Drops an origin that is filled. From then on a snapshot is whole only on a copy that has all of the fill.
    pub fn drop_origin(&mut self) {
        let Some(origin) = self.origin.take_if(|origin| origin.is_filled()) else { return };
        let commits = self.snapshots.iter_mut().filter_map(|snapshot| snapshot.committed.as_mut());
        commits.for_each(|committed| *committed = origin.committed.max(*committed));
    }

    /// Has the fill begin anew if the copy that has accepted `theirs` may lack parts of it. For a view by which the volume continues
    /// from that copy.
    pub fn keep_origin_of(&mut self, theirs: &View) {
        let Some(origin) = &theirs.origin else { return };
        self.origin =
            Some(Box::new(Origin { filled_bytes: 0, committed: Checkpoint::default(), ..Origin::clone(origin) }));
        for snapshot in &mut self.snapshots {
            let same = theirs.snapshots.iter().find(|same| same.is(snapshot));
            snapshot.committed = same.and_then(|same| same.committed).or(snapshot.committed);
        }
    }
}

/// Each volume that a read goes through costs it a round trip, and its process a connection.
const DEPTH_MAX: u8 = 8;
/// Enough for paths as people have them.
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
    fn salvaged_copy_from_before_the_end_of_the_fill_keeps_origin_and_snapshots() {
        let mut next = view(1024);
        next.drop_origin();
        next.keep_origin_of(&view(512));
        next.keep_snapshots_of(Checkpoint(6));
        assert_eq!((next.origin.unwrap().unfilled(), next.snapshots.len()), (0..1024, 1));
    }
}

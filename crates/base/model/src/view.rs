//! The view of a replicated volume: which nodes have a copy, which copies are in sync, and which process writes.
//!
//! A view is never edited in place. Each change makes a new view with a higher number. The methods of [`View`] for
//! snapshots, for the origin and for validation are in the files of those topics.

use std::fmt;

use serde::{Deserialize, Deserializer, Serialize, Serializer};
use uuid::Uuid;

use crate::{
    CLASS_FEATURE, DIVERGED_FEATURE, DiskName, Evidence, FailureMode, History, KEPT_FEATURE, Member, MemberIndex,
    MemberState, NodeName, ORIGIN_FEATURE, Origin, Placement, SNAPSHOTS_FEATURE, Snapshot, Spread, Upkeep,
};

/// The configuration of a replicated volume. Every change makes a new view.
///
/// The parser ignores unknown JSON fields. A view whose fields must not be ignored lists [features](Self::features),
/// which a reader checks before it parses the view.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub struct View {
    pub volume: Uuid,
    /// The name that users know the disk by. It need not be unique: the id identifies the volume.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<DiskName>,
    /// The number of this view, which grows with each change.
    pub number: ViewNumber,
    /// The recent writers, by which a copy that has diverged is recognized.
    #[serde(default, skip_serializing_if = "History::is_empty")]
    pub history: History,
    /// The process that may write the volume. `None` before the first attach, and after a recovery.
    pub writer: Option<WriterId>,
    /// The nodes that store a copy: at most [`MEMBERS_MAX`](crate::MEMBERS_MAX), including removed members whose
    /// entries have not been reused.
    pub members: Vec<Member>,
    pub failure_mode: FailureMode,
    /// The size of the volume, which only grows. Each copy in sync is at least as long. 0 in a view of the first
    /// release, whose volumes did not grow: their superblocks have the size. See [`sized`](Self::sized).
    #[serde(default, skip_serializing_if = "is_zero")]
    pub size_bytes: u64,
    /// How long a writer may serve reads after the other copies have last answered. A new writer waits for as long if
    /// it cannot reach all copies.
    pub lease_ms: u32,
    /// The snapshots, oldest first. The last one may still be being taken: see [`Snapshot::committed`].
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub snapshots: Vec<Snapshot>,
    /// Where a clone reads the data that it has not copied yet. `None` for other volumes, and once the clone is
    /// independent.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub origin: Option<Box<Origin>>,
    /// True if the volume was deleted, but its copies stay because clones need them. Only a repair can claim it.
    #[serde(rename = "kept", default, skip_serializing_if = "std::ops::Not::not")]
    pub is_kept: bool,
    #[serde(default, skip_serializing_if = "Upkeep::is_empty")]
    pub upkeep: Upkeep,
    #[serde(default, skip_serializing_if = "ViewSignature::is_absent")]
    pub signature: ViewSignature,
}

impl View {
    /// The feature flags that a program must know to use this view.
    pub fn features(&self) -> Vec<&'static str> {
        let mut features = Vec::new();
        if !self.snapshots.is_empty() {
            features.push(SNAPSHOTS_FEATURE);
        }
        if self.origin.is_some() {
            features.push(ORIGIN_FEATURE);
        }
        if self.is_kept {
            features.push(KEPT_FEATURE);
        }
        if self.history.evidence.diverged.is_some() {
            features.push(DIVERGED_FEATURE);
        }
        if !self.class().is_default() {
            features.push(CLASS_FEATURE);
        }
        features
    }

    /// Fills in the size from the volume's superblock if the view, being of the first release, records none.
    pub fn sized(mut self, superblock_bytes: u64) -> View {
        if self.size_bytes == 0 {
            self.size_bytes = superblock_bytes;
        }
        self
    }

    /// The indexes of the members whose copies are in sync.
    pub fn in_sync(&self) -> impl Iterator<Item = MemberIndex> {
        self.members.iter().enumerate().filter_map(|(index, member)| match member.state {
            MemberState::InSync(_) => Some(MemberIndex(index as u8)),
            _ => None,
        })
    }

    /// The index of the member on `node`, or `None` if the node is no member or was removed.
    pub fn member_on(&self, node: &NodeName) -> Option<MemberIndex> {
        self.place_of(node).filter(|&index| !self.is_retired(index))
    }

    /// Returns true if `node` may write this volume without a key: it is a member, or one of the `writers` that the
    /// superblock names.
    ///
    /// This applies to unencrypted volumes only. The writer of an encrypted volume proves that it has the key.
    pub fn may_write(&self, node: &NodeName, writers: &[String]) -> bool {
        self.member_on(node).is_some() || writers.iter().any(|writer| writer == node.as_str())
    }

    /// The index of the member on `node`, even if that member was removed.
    pub fn place_of(&self, node: &NodeName) -> Option<MemberIndex> {
        let index = self.members.iter().position(|member| member.node == *node)?;
        Some(MemberIndex(index as u8))
    }

    /// Whether a member was removed.
    pub fn is_retired(&self, member: MemberIndex) -> bool {
        matches!(self.members.get(usize::from(member.0)), Some(Member { state: MemberState::Retired, .. }))
    }

    /// The members that were not removed.
    pub fn present(&self) -> impl Iterator<Item = &Member> {
        self.members.iter().filter(|member| member.state != MemberState::Retired)
    }

    /// The node of some copy that is not in sync. Such a copy may have a block that all others have lost.
    pub fn copy_out_of_sync(&self) -> Option<&NodeName> {
        let member = self.present().find(|member| !matches!(member.state, MemberState::InSync(_)))?;
        Some(&member.node)
    }

    /// Returns the view that continues from this one after the store of views has lost the volume.
    ///
    /// The new number is above `known`, the highest view number in use. Copies that accepted later views than this one
    /// are abandoned.
    pub fn recovered(&self, known: ViewNumber) -> View {
        let number = self.number.max(known).next();
        let mut next = View { number, writer: None, ..self.clone() };
        next.history.begin(self.number.next(), None);
        next.history.recovered = number;
        next.origin.take_if(|origin| origin.is_dropped);
        // The region table of a reverted copy proves nothing after a recovery either.
        let reverted = self.history.evidence.reverted.clone();
        next.history.evidence = Evidence { reverted, ..Evidence::default() };
        next.upkeep.lender = None;
        next.upkeep.last_server = self.last_serving_node().cloned();
        next
    }

    /// Returns the view that deletes the volume. No process can claim the volume afterwards.
    ///
    /// The new number is above `known`, the highest view number that was seen. The members, all marked as removed, are the
    /// nodes that may still have a copy. The history ends here, so a copy that has gone further
    /// [contradicts](Self::is_contradicted_by) the deletion.
    pub fn deleted(&self, known: ViewNumber) -> View {
        let members = self.present().map(|member| Member { state: MemberState::Retired, ..member.clone() });
        let number = self.number.max(known).next();
        let mut history = self.history.clone();
        history.begin(number, None);
        View {
            number,
            history,
            writer: None,
            members: members.collect(),
            snapshots: Vec::new(),
            origin: None,
            is_kept: false,
            upkeep: Upkeep::default(),
            ..self.clone()
        }
    }

    /// Returns true if the volume was deleted. Only then is every member removed, because a live volume cannot lose its
    /// last copy in sync.
    pub fn is_deleted(&self) -> bool {
        self.present().next().is_none()
    }

    /// Whether a recovery may have given up a copy with snapshots that this view lacks.
    pub fn may_get_snapshots_back(&self) -> bool {
        self.history.recovered != ViewNumber::NONE && !self.is_deleted()
    }

    /// How the copies in sync are spread over zones.
    pub fn spread(&self) -> Spread {
        let in_sync = self.members.iter().filter(|member| matches!(member.state, MemberState::InSync(_)));
        Spread::of(in_sync.map(|member| Placement { node: member.node.as_str(), zone: member.zone.as_ref() }))
    }

    /// The number of copies to which the failure mode applies. New members count once they have been in sync.
    pub fn counted(&self) -> usize {
        self.present().filter(|member| member.state != MemberState::Added).count()
    }

    /// How many copies must be in sync for a write.
    pub fn in_sync_min(&self) -> usize {
        self.failure_mode.in_sync_min(self.counted())
    }

    /// Whether writes wait as soon as one copy is missing.
    pub fn needs_all_copies(&self) -> bool {
        self.in_sync_min() >= self.counted()
    }
}

impl Serialize for View {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        #[derive(Serialize)]
        struct WithFeatures<'a> {
            #[serde(flatten, serialize_with = "View::serialize")]
            view: &'a View,
            #[serde(skip_serializing_if = "Vec::is_empty")]
            features: Vec<&'static str>,
        }
        WithFeatures { view: self, features: self.features() }.serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for View {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<View, D::Error> {
        // This calls the inherent function that `serde(remote = "Self")` derives, and does not recurse.
        View::deserialize(deserializer)
    }
}

/// The signature by which the volume's key vouches for the rest of a view, in hexadecimal. Views in etcd have one, and those of copies.
///
/// It is no part of what the view says, so all signatures compare as equal. A view that is derived from a signed one keeps a
/// signature that does not fit.
#[derive(Clone, Debug, Default, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct ViewSignature(pub Option<Box<str>>);

impl ViewSignature {
    pub fn is_absent(&self) -> bool {
        self.0.is_none()
    }
}

impl PartialEq for ViewSignature {
    fn eq(&self, _: &ViewSignature) -> bool {
        true
    }
}

/// The number of a view. The first view has number 1.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct ViewNumber(pub u64);

impl ViewNumber {
    /// A number below that of every view.
    pub const NONE: ViewNumber = ViewNumber(0);
    /// The highest possible number. A row of the region table stores view numbers in 63 bits.
    pub const MAX: ViewNumber = ViewNumber(u64::MAX >> 1);

    pub fn next(self) -> ViewNumber {
        ViewNumber(self.0 + 1)
    }
}

impl fmt::Display for ViewNumber {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// The identity of a process that writes a volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WriterId {
    pub node: NodeName,
    /// A random id that the process chooses when it attaches the volume.
    pub attachment: Uuid,
}

fn is_zero(bytes: &u64) -> bool {
    *bytes == 0
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Incarnation;

    #[test]
    fn removed_and_new_members_do_not_count() {
        let incarnation = MemberState::InSync(Incarnation(Uuid::nil()));
        let states = [incarnation, MemberState::Behind, MemberState::Added, MemberState::Retired];
        let members = (0..).zip(states).map(|(index, state)| Member::example(&format!("n{index}"), state));
        let view = View { failure_mode: FailureMode::Hard, ..View::example(members) };
        assert_eq!((view.in_sync_min(), view.present().count(), view.in_sync().count()), (2, 3, 1));
        let on = |node: &str| view.member_on(&node.parse().unwrap());
        assert_eq!((on("n2"), on("n3")), (Some(MemberIndex(2)), None));
        assert_eq!(view.place_of(&"n3".parse().unwrap()), Some(MemberIndex(3)));

        let deleted = view.deleted(ViewNumber(7));
        assert_eq!((view.is_deleted(), deleted.is_deleted(), deleted.number), (false, true, ViewNumber(8)));
        assert_eq!((deleted.members.len(), deleted.check()), (3, Ok(())), "only nodes that may have a copy");
    }

    #[test]
    fn copy_that_has_gone_further_contradicts_a_deletion() {
        let writer = Some(Uuid::from_u128(1));
        let mut view = View { number: ViewNumber(5), ..View::example([Member::example("a", MemberState::Behind)]) };
        view.history.begin(ViewNumber(2), writer);
        let deleted = view.deleted(view.number);
        let contradicts =
            |number, attachment| deleted.is_contradicted_by(crate::Shown { accepted: ViewNumber(number), attachment });
        assert_eq!([1, 2, 5, 6, 7].map(|number| contradicts(number, writer)), [false, false, false, true, true]);
        assert!(contradicts(4, Some(Uuid::from_u128(2))), "another writer of the same view");
    }
}

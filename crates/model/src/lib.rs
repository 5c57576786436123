//! The types that describe a volume: names, snapshots, the origin of a clone, and the [`View`] of a replicated volume.
//!
//! The disk format, the protocol and the stores of views all use these types. This crate does no I/O.

#![forbid(unsafe_code)]

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Deserializer, Serialize, Serializer};
use uuid::Uuid;

mod check;
mod checkpoint;
mod claim_kind;
#[cfg(any(test, feature = "testing"))]
mod example;
mod history;
mod name;
mod origin;
mod snapshot;
mod zone;

pub use check::{LEASE_MS_MAX, ViewError, ViewFault, is_address};
pub use checkpoint::Checkpoint;
pub use claim_kind::ClaimKind;
pub use history::{History, Kinship, REIGNS_MAX, Reign, Shown, Since};
pub use name::{DiskName, DiskNameError, SnapshotName, SnapshotNameError};
pub use origin::{ImageFile, KEPT_FEATURE, ORIGIN_FEATURE, Origin, OriginSource, Parent};
pub use snapshot::{Layer, SNAPSHOTS_FEATURE, SNAPSHOTS_MAX, Snapshot, Unservable};
pub use zone::{Placement, Spread, Zone, ZoneError};

/// The most copies that a volume may have.
pub const MEMBERS_MAX: usize = 8;

/// The number of a view. The first view has number 1.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct ViewNumber(pub u64);

impl ViewNumber {
    pub const NONE: ViewNumber = ViewNumber(0);
    /// The last number: a row of the region table has 63 bits for it.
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

/// The name of a node: a DNS name in lower case, as in the node's certificate.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct NodeName(String);

impl NodeName {
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl FromStr for NodeName {
    type Err = NodeNameError;

    fn from_str(text: &str) -> Result<Self, NodeNameError> {
        let label = |label: &str| {
            let bytes = label.as_bytes();
            let inner = |byte: &u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || *byte == b'-';
            (1..=63).contains(&bytes.len())
                && bytes.iter().all(inner)
                && bytes.first() != Some(&b'-')
                && bytes.last() != Some(&b'-')
        };
        if text.len() <= NODE_NAME_BYTES_MAX && text.split('.').all(label) {
            Ok(Self(text.to_owned()))
        } else {
            Err(NodeNameError { name: text.chars().take(NODE_NAME_BYTES_MAX).collect() })
        }
    }
}

impl TryFrom<String> for NodeName {
    type Error = NodeNameError;

    fn try_from(text: String) -> Result<Self, NodeNameError> {
        text.parse()
    }
}

impl From<NodeName> for String {
    fn from(name: NodeName) -> String {
        name.0
    }
}

impl fmt::Display for NodeName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{name:?} is not a node name: use a DNS name in lower case, of letters, digits, '-' and '.'")]
pub struct NodeNameError {
    name: String,
}

/// One run of a copy, from when a process opens it to the end of that process or to the first failed flush. A copy in a new
/// incarnation may have lost writes that it had not flushed in the old one. A process that gives the copy up to another one of
/// its node, after a last flush, passes the incarnation on.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Incarnation(pub Uuid);

/// A process that writes a volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WriterId {
    pub node: NodeName,
    /// A random id that the process chooses when it attaches the volume.
    pub attachment: Uuid,
}

/// The index of a member in [`View::members`]. It stays the same as long as the node is a member. After a removal another node may
/// get it in a later view.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct MemberIndex(pub u8);

/// The configuration of a volume. Every change makes a new view.
///
/// The parser ignores members that it does not know. A view that must not be read like that names a feature, which whoever reads
/// it checks first.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(remote = "Self")]
pub struct View {
    pub volume: Uuid,
    /// For people. Nothing depends on it, and other volumes may have the same.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<DiskName>,
    /// Grows by one with each change.
    pub number: ViewNumber,
    /// The writers of earlier views that some copy may have accepted last.
    #[serde(default, skip_serializing_if = "History::is_empty")]
    pub history: History,
    /// `None` before the first attach, and after a recovery.
    pub writer: Option<WriterId>,
    /// At most [`MEMBERS_MAX`], including removed members whose places are not used again.
    pub members: Vec<Member>,
    pub failure_mode: FailureMode,
    /// The size of the volume, which only grows. Each copy in sync is at least as long. 0 in a view of the first release,
    /// whose volumes did not grow: their superblocks have the size. See [`sized`](Self::sized).
    #[serde(default, skip_serializing_if = "is_zero")]
    pub size_bytes: u64,
    /// How long a writer may serve reads after the other copies have last answered. A new writer waits for as long if it cannot
    /// reach all copies.
    pub lease_ms: u32,
    /// Oldest first. The last one may still be being taken: see [`Snapshot::sealed`].
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub snapshots: Vec<Snapshot>,
    /// Of a clone, until it needs that no more.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub origin: Option<Box<Origin>>,
    /// The volume was deleted, and its copies stay for its clones. No process can claim it.
    #[serde(rename = "kept", default, skip_serializing_if = "std::ops::Not::not")]
    pub is_kept: bool,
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
        // The derived one.
        View::deserialize(deserializer)
    }
}

/// A node with a copy of the volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    pub node: NodeName,
    /// Where its replica listens: HOST:PORT.
    pub address: String,
    /// The zone of the node, if that was given when the node was added.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub zone: Option<Zone>,
    pub state: MemberState,
}

impl Member {
    /// What one has to add to get the same member.
    pub fn as_new(&self) -> NewMember {
        NewMember { node: self.node.clone(), address: self.address.clone(), zone: self.zone.clone() }
    }
}

/// A node that will get a copy.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewMember {
    pub node: NodeName,
    /// Where its replica listens: HOST:PORT.
    pub address: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub zone: Option<Zone>,
}

/// The state of a copy in a view.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum MemberState {
    /// The copy has every acknowledged write while it is in this incarnation. In a later one it has every flushed write.
    InSync(Incarnation),
    /// The copy may lack writes.
    Behind,
    /// The member was added, and has not been in sync yet. Until then it does not count for the failure mode, so that no write has to
    /// wait because a member is added.
    Added,
    /// The member was removed. Only its place is kept.
    Retired,
}

impl View {
    /// What a reader has to know.
    pub fn features(&self) -> Vec<&'static str> {
        let all = [
            (SNAPSHOTS_FEATURE, !self.snapshots.is_empty()),
            (ORIGIN_FEATURE, self.origin.is_some()),
            (KEPT_FEATURE, self.is_kept),
        ];
        all.into_iter().filter_map(|(feature, is_used)| is_used.then_some(feature)).collect()
    }

    /// This view, with the size of the volume's superblock if it has none.
    pub fn sized(mut self, superblock_bytes: u64) -> View {
        if self.size_bytes == 0 {
            self.size_bytes = superblock_bytes;
        }
        self
    }

    pub fn in_sync(&self) -> impl Iterator<Item = MemberIndex> {
        let indexed = (0u8..).zip(&self.members);
        indexed
            .filter(|(_, member)| matches!(member.state, MemberState::InSync(_)))
            .map(|(index, _)| MemberIndex(index))
    }

    /// The member on a node, unless that was removed.
    pub fn member_on(&self, node: &NodeName) -> Option<MemberIndex> {
        self.place_of(node).filter(|&index| !self.is_retired(index))
    }

    /// Whether a node may write an unencrypted volume. Members may, and the writers that its superblock names. For an encrypted
    /// volume the writer proves that it has the key.
    pub fn may_write(&self, node: &NodeName, writers: &[String]) -> bool {
        self.member_on(node).is_some() || writers.iter().any(|writer| writer == node.as_str())
    }

    /// The place of a node, even if it was removed.
    pub fn place_of(&self, node: &NodeName) -> Option<MemberIndex> {
        (0u8..).zip(&self.members).find(|(_, member)| member.node == *node).map(|(index, _)| MemberIndex(index))
    }

    /// Whether a member was removed.
    pub fn is_retired(&self, member: MemberIndex) -> bool {
        self.members.get(usize::from(member.0)).is_some_and(|member| member.state == MemberState::Retired)
    }

    /// The members that were not removed.
    pub fn present(&self) -> impl Iterator<Item = &Member> {
        self.members.iter().filter(|member| member.state != MemberState::Retired)
    }

    /// The view that continues from this one when the store of views has lost it. Its number is above `known`, the highest number
    /// in use. Copies that have accepted other views since this one are given up.
    pub fn recovered(&self, known: ViewNumber) -> View {
        let number = self.number.max(known).next();
        let mut next = View { number, writer: None, ..self.clone() };
        next.history.begin(self.number.next(), None);
        next.history.recovered = number;
        next
    }

    /// The view by which the volume is deleted, numbered above `known`, the highest number in use. Its members are the nodes that may
    /// still have a copy. No process can claim the volume any more, and no copy can bring it back.
    pub fn deleted(&self, known: ViewNumber) -> View {
        let members = self.present().map(|member| Member { state: MemberState::Retired, ..member.clone() });
        let number = self.number.max(known).next();
        View {
            number,
            writer: None,
            members: members.collect(),
            snapshots: Vec::new(),
            origin: None,
            is_kept: false,
            ..self.clone()
        }
    }

    /// Whether the volume was deleted. Any other volume has a member, as the last copy in sync cannot be removed.
    pub fn is_deleted(&self) -> bool {
        self.present().next().is_none()
    }

    /// How the copies in sync are spread over zones.
    pub fn spread(&self) -> Spread {
        let in_sync = self.members.iter().filter(|member| matches!(member.state, MemberState::InSync(_)));
        Spread::of(in_sync.map(|member| Placement { node: member.node.as_str(), zone: member.zone.as_ref() }))
    }

    /// How many copies count for the failure mode.
    pub fn counted(&self) -> usize {
        self.present().filter(|member| member.state != MemberState::Added).count()
    }

    /// How many copies must be in sync for a write.
    pub fn in_sync_min(&self) -> usize {
        self.failure_mode.in_sync_min(self.counted())
    }
}

/// How many copies must be in sync for a write, with the names of the StorageOS label `storageos.com/failure-mode`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub enum FailureMode {
    /// All copies.
    Hard,
    /// All copies but one, and at least one.
    Soft,
    /// One copy.
    AlwaysOn,
    /// This many copies, or all if there are fewer.
    AtLeast(u8),
}

impl FailureMode {
    /// How many of `members` copies must be in sync; at least one.
    pub fn in_sync_min(self, members: usize) -> usize {
        match self {
            Self::Hard => members,
            Self::Soft => members.saturating_sub(1),
            Self::AlwaysOn => 1,
            Self::AtLeast(count) => usize::from(count).min(members),
        }
        .max(1)
    }
}

impl FromStr for FailureMode {
    type Err = FailureModeError;

    fn from_str(text: &str) -> Result<Self, FailureModeError> {
        match text {
            "hard" => Ok(Self::Hard),
            "soft" => Ok(Self::Soft),
            "alwayson" => Ok(Self::AlwaysOn),
            _ => match text.parse() {
                Ok(count) if (1..=MEMBERS_MAX).contains(&usize::from(count)) => Ok(Self::AtLeast(count)),
                _ => Err(FailureModeError),
            },
        }
    }
}

impl fmt::Display for FailureMode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Hard => f.write_str("hard"),
            Self::Soft => f.write_str("soft"),
            Self::AlwaysOn => f.write_str("alwayson"),
            Self::AtLeast(count) => count.fmt(f),
        }
    }
}

impl TryFrom<String> for FailureMode {
    type Error = FailureModeError;

    fn try_from(text: String) -> Result<Self, FailureModeError> {
        text.parse()
    }
}

impl From<FailureMode> for String {
    fn from(mode: FailureMode) -> String {
        mode.to_string()
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("write hard, soft, alwayson, or how many copies must be in sync (1 to {MEMBERS_MAX})")]
pub struct FailureModeError;

fn is_zero(bytes: &u64) -> bool {
    *bytes == 0
}

const NODE_NAME_BYTES_MAX: usize = 253;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failure_mode_sets_the_minimum_in_sync() {
        for (text, members, min) in [
            ("hard", 3, 3),
            ("hard", 1, 1),
            ("soft", 3, 2),
            ("soft", 2, 1),
            ("soft", 1, 1),
            ("alwayson", 5, 1),
            ("2", 3, 2),
            ("3", 2, 2),
        ] {
            let mode: FailureMode = text.parse().unwrap();
            assert_eq!(mode.in_sync_min(members), min, "{text} of {members}");
            assert_eq!(mode.to_string(), text);
        }
        for text in ["", "0", "9", "Hard", "-1", "1.5"] {
            assert!(text.parse::<FailureMode>().is_err(), "{text:?}");
        }
    }

    #[test]
    fn member_states_have_stable_json() {
        let incarnation = Incarnation(Uuid::from_bytes([1; 16]));
        for (state, text) in [
            (MemberState::InSync(incarnation), r#"{"in-sync":"01010101-0101-0101-0101-010101010101"}"#),
            (MemberState::Behind, r#""behind""#),
            (MemberState::Added, r#""added""#),
            (MemberState::Retired, r#""retired""#),
        ] {
            assert_eq!(serde_json::to_string(&state).unwrap(), text);
            assert_eq!(serde_json::from_str::<MemberState>(text).unwrap(), state);
        }
    }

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
    fn node_names_are_dns_names() {
        for name in ["a", "node-1", "node-1.rack2.example", "10.0.0.1"] {
            assert_eq!(name.parse::<NodeName>().unwrap().as_str(), name);
        }
        for name in ["", ".", "a.", "-a", "a-", "Node", "a_b", "a/b", "..", &"a".repeat(64), &"a.".repeat(150)] {
            assert!(name.parse::<NodeName>().is_err(), "{name:?}");
        }
    }
}

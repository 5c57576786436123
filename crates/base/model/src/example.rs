//! Views and members for tests. A test spells out only the fields that matter to it:
//! `View { failure_mode: FailureMode::Hard, ..View::example(members) }`.

use uuid::Uuid;

use super::{FailureMode, Layer, Member, MemberState, Origin, OriginSource, Parent, View, ViewNumber};

impl View {
    /// View 1 of a volume of 1 MiB that no writer has claimed.
    pub fn example(members: impl IntoIterator<Item = Member>) -> View {
        View {
            volume: Uuid::nil(),
            name: None,
            number: ViewNumber(1),
            history: Default::default(),
            writer: None,
            members: members.into_iter().collect(),
            failure_mode: FailureMode::Soft,
            size_bytes: 1 << 20,
            lease_ms: 1000,
            snapshots: Vec::new(),
            origin: None,
            is_kept: false,
            signature: Default::default(),
            upkeep: Default::default(),
        }
    }
}

impl Origin {
    /// The origin of a clone of the snapshot `golden@a`, before the fill has begun.
    pub fn example(size_bytes: u64) -> Origin {
        let name = "golden@a".to_owned();
        let parent = Parent { volume: Uuid::max(), object: None, layer: Layer(7), taken_s: 1, name, depth: 1 };
        let source = OriginSource::Parent(parent);
        Origin {
            source,
            size_bytes,
            filled_bytes: 0,
            committed: Default::default(),
            wrapped: "00".to_owned(),
            is_dropped: false,
        }
    }
}

impl Member {
    /// A member whose replica listens on port 7420.
    pub fn example(node: &str, state: MemberState) -> Member {
        let name = node.parse().expect("the name of a node");
        Member { node: name, address: format!("{node}:7420"), zone: None, state }
    }
}

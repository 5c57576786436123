//! The members of a view: the nodes that store a copy of the volume, and the state of each copy.

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::{NodeName, Zone};

/// The most copies that a volume may have.
pub const MEMBERS_MAX: usize = 8;

/// A node with a copy of the volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    pub node: NodeName,
    /// The address on which the node's replica listens, as HOST:PORT.
    pub address: String,
    /// The zone of the node, if that was given when the node was added.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub zone: Option<Zone>,
    pub state: MemberState,
}

impl Member {
    /// Returns the node, address and zone, as they are given to add this member to a volume.
    pub fn as_new(&self) -> NewMember {
        NewMember { node: self.node.clone(), address: self.address.clone(), zone: self.zone.clone() }
    }
}

/// A node that is to be added to a volume, and get a copy of it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewMember {
    pub node: NodeName,
    /// The address on which the node's replica listens, as HOST:PORT.
    pub address: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub zone: Option<Zone>,
}

/// The state of a copy in a view.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum MemberState {
    /// The copy is up to date. It contains every acknowledged write while it is in this incarnation, and every flushed
    /// write in a later incarnation.
    InSync(Incarnation),
    /// The copy may lack writes.
    Behind,
    /// The member was added, and has not been in sync yet. Until then it does not count for the failure mode, so that
    /// no write has to wait because a member is added.
    Added,
    /// The member was removed. Its entry stays so that the indexes of the other members do not change.
    Retired,
}

/// The id of one uninterrupted run of a copy, during which it has lost no write.
///
/// An incarnation begins when a process opens the copy, and ends with that process or with the first failed flush. In
/// the next incarnation the copy may lack writes that were not flushed. A process that flushes the copy and hands it to
/// another process of the same node passes the incarnation on.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Incarnation(pub Uuid);

impl Incarnation {
    /// What a view records for a copy in sync whose writer has served a guest without reaching it. No copy has this value.
    pub const UNREACHED: Incarnation = Incarnation(Uuid::max());
}

/// The index of a member in [`View::members`](crate::View::members).
///
/// It stays the same as long as the node is a member. After the node is removed, a later view may give the index to
/// another node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct MemberIndex(pub u8);

#[cfg(test)]
mod tests {
    use super::*;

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
}

//! The health of a volume: what its view says of each copy, checked against what the nodes have answered.

use std::collections::HashSet;
use std::fmt;

use serde::{Deserialize, Serialize};

use super::site::{Answer, Site};
use model::{Member, MemberState, NodeName, View};

/// The copies that a volume really has.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Health {
    /// How many copies the volume is meant to have.
    pub wanted: usize,
    /// One entry for each member.
    pub copies: Vec<CopyHealth>,
    /// The copies of the parent, for a clone that is not filled yet.
    pub origin: Option<CopyCount>,
    /// How many bytes a scrub has found wrong, and could not repair.
    pub wrong_bytes: u64,
    /// What upkeep does about the volume. `None` if there is nothing to do.
    pub outlook: Option<Outlook>,
}

/// The condition of the copy on one node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CopyHealth {
    pub node: NodeName,
    pub condition: Condition,
}

/// The condition of a member's copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Condition {
    /// The node has the copy, and the view calls it in sync.
    InSync,
    /// The node has the copy, which lacks writes.
    Behind,
    /// The node answers, and has no such copy.
    Missing,
    /// The node has the copy, and no writer can open it.
    Damaged,
    /// The node does not answer, and may return.
    Away,
    /// The node does not answer. It was deleted, or has been away for too long.
    Lost,
}

/// How many copies of a volume are in sync and answer, of how many.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CopyCount {
    pub in_sync: usize,
    pub wanted: usize,
}

/// What upkeep does about a volume that lacks a copy, or has one on a node that is leaving.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outlook {
    Repairing,
    /// A command has seen that the volume needs a repair, and that no host has begun one.
    Due,
    /// The nodes are busy with other repairs, or a command has the volume.
    Queued,
    /// A node is away, and its copy is not replaced yet.
    AwaitsReturn,
    /// Too many nodes are away for any copy to be replaced.
    Halted,
    /// No node can take a new copy.
    NoNode,
    /// No copy in sync answers.
    NoSource,
    /// The replica on this node is too old to take part in a repair.
    Outdated(NodeName),
    /// The last attempt, on this node, has failed or never began.
    Failing(NodeName),
    /// The volume is not upkeep's to repair.
    Unmanaged,
}

impl Health {
    /// Judges the copies of a volume. `lost` are the silent nodes that are not expected back.
    pub(super) fn of(view: &View, site: &Site, lost: &HashSet<&NodeName>) -> Health {
        let judge =
            |member: &Member| CopyHealth { node: member.node.clone(), condition: condition(member, view, site, lost) };
        Health {
            wanted: view.wanted_copies(),
            copies: view.present().map(judge).collect(),
            origin: None,
            wrong_bytes: view.upkeep.scrub.unwrap_or_default().wrong_bytes,
            outlook: None,
        }
    }

    /// The nodes whose copies have this condition.
    pub fn nodes_with(&self, condition: Condition) -> impl Iterator<Item = &NodeName> {
        self.copies.iter().filter(move |copy| copy.condition == condition).map(|copy| &copy.node)
    }

    pub fn count(&self) -> CopyCount {
        CopyCount { in_sync: self.nodes_with(Condition::InSync).count().min(self.wanted), wanted: self.wanted }
    }

    /// Whether every member's copy is in sync and answers.
    pub fn is_whole(&self) -> bool {
        self.copies.iter().all(|copy| copy.condition == Condition::InSync)
    }

    /// The condition of the copy on `node`, if that is a member.
    pub fn condition_of(&self, node: &NodeName) -> Option<Condition> {
        self.copies.iter().find(|copy| copy.node == *node).map(|copy| copy.condition)
    }

    /// Says what is wrong with the volume, and what upkeep does about it. Empty if all is well.
    pub fn remarks(&self) -> String {
        let mut remarks = Vec::new();
        for CopyHealth { node, condition } in &self.copies {
            if *condition != Condition::InSync {
                remarks.push(format!("{node} {condition}"));
            }
        }
        if let Some(origin) = self.origin
            && !origin.is_complete()
        {
            remarks.push(format!("the origin has {} of {} copies", origin.in_sync, origin.wanted));
        }
        if self.wrong_bytes > 0 {
            remarks.push(format!("a scrub could not repair {}", block_io::size::rounded(self.wrong_bytes)));
        }
        if let Some(outlook) = &self.outlook {
            remarks.push(outlook.to_string());
        }
        remarks.join("; ")
    }
}

fn condition(member: &Member, view: &View, site: &Site, lost: &HashSet<&NodeName>) -> Condition {
    let as_in_view = match member.state {
        MemberState::InSync(_) => Condition::InSync,
        MemberState::Behind | MemberState::Added | MemberState::Retired => Condition::Behind,
    };
    match site.nodes.get(&member.node).map(|node| &node.answer) {
        None | Some(Answer::Silent) if lost.contains(&member.node) => Condition::Lost,
        None | Some(Answer::Silent) => Condition::Away,
        Some(Answer::Outdated) => as_in_view,
        Some(Answer::Inventory(inventory)) => match inventory.copies.get(&view.volume) {
            None => Condition::Missing,
            Some(copy) if copy.is_damaged => Condition::Damaged,
            Some(_) => as_in_view,
        },
    }
}

impl Condition {
    /// Whether waiting does not bring the copy back.
    pub fn is_lost(self) -> bool {
        matches!(self, Condition::Missing | Condition::Damaged | Condition::Lost)
    }
}

impl CopyCount {
    pub fn is_complete(self) -> bool {
        self.in_sync >= self.wanted
    }
}

impl Outlook {
    /// One word for programs, such as the label of a metric.
    pub fn name(&self) -> &'static str {
        match self {
            Outlook::Repairing => "repairing",
            Outlook::Due => "due",
            Outlook::Queued => "queued",
            Outlook::AwaitsReturn => "awaits-return",
            Outlook::Halted => "halted",
            Outlook::NoNode => "no-node",
            Outlook::NoSource => "no-source",
            Outlook::Outdated(_) => "outdated",
            Outlook::Failing(_) => "failing",
            Outlook::Unmanaged => "unmanaged",
        }
    }
}

impl fmt::Display for Condition {
    /// Completes a sentence that begins with the node's name.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Condition::InSync => "is in sync",
            Condition::Behind => "is not in sync",
            Condition::Missing => "has no copy",
            Condition::Damaged => "has a damaged copy",
            Condition::Away => "does not answer",
            Condition::Lost => "is lost",
        })
    }
}

impl fmt::Display for CopyCount {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.in_sync, self.wanted)
    }
}

impl fmt::Display for Outlook {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Outlook::Repairing => f.write_str("a repair is under way"),
            Outlook::Due => f.write_str(
                "a repair is due: if it does not begin, see `journalctl -u sealblk-upkeep` on a host with the volume's key",
            ),
            Outlook::Queued => f.write_str("the repair waits for its turn"),
            Outlook::AwaitsReturn => f.write_str("a copy is replaced if its node stays away"),
            Outlook::Halted => f.write_str("no copy is replaced while half of the nodes do not answer"),
            Outlook::NoNode => f.write_str("no node can take a new copy: add a node, or make room"),
            Outlook::NoSource => {
                f.write_str("no copy in sync answers: bring a node back, or see `sealblk volume salvage`")
            }
            Outlook::Outdated(node) => write!(f, "the repair waits until sealblk is upgraded on {node}"),
            Outlook::Failing(node) => {
                write!(f, "the repair on {node} has failed, and is tried again: see the log there")
            }
            Outlook::Unmanaged => f.write_str("the CSI driver has not made the volume, and does not repair it"),
        }
    }
}

//! A task: one step in the upkeep of one volume, and the node that is to take it.

use std::fmt;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use admin::messages::MemberRepair;
use model::{NodeName, View};

/// Work that upkeep offers to a node. Each round offers it again, until it has begun.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Task {
    pub volume: Uuid,
    pub step: Step,
    pub runner: Runner,
    /// How many earlier attempts at this step have failed.
    pub failures: u32,
}

/// What is to be done with a volume.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Step {
    /// Change the members, and bring the copies in sync.
    Members(MemberRepair),
    /// Bring the copy on this node in sync. Every writer does that unasked, so only an idle volume needs this step.
    CatchUp(NodeName),
    /// Compare the copies of an idle volume, and repair them by majority.
    Scrub {
        /// The byte from which the scrub goes on. Each part of a long scrub is thus a task of its own.
        position: u64,
    },
}

/// The process that takes a step.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Runner {
    /// The `sealblk serve` on this node, which is the volume's writer.
    Writer(NodeName),
    /// A [`Repair`](manager::repair::Repair), because the volume has no writer. It is best run on `node`.
    Repair {
        node: NodeName,
        /// See [`Repair::is_writer_lost`](manager::repair::Repair::is_writer_lost).
        is_writer_lost: bool,
    },
}

impl Step {
    /// The node whose copy the step brings in sync.
    pub fn receiver(&self) -> Option<&NodeName> {
        match self {
            Step::Members(MemberRepair::Replace(order)) => Some(&order.new.node),
            Step::Members(MemberRepair::Add { new, .. }) => Some(&new.node),
            Step::Members(
                MemberRepair::Recreate { node } | MemberRepair::Renew { node, .. } | MemberRepair::Mirror { node, .. },
            )
            | Step::CatchUp(node) => Some(node),
            Step::Members(
                MemberRepair::Abandon { .. }
                | MemberRepair::Compare { .. }
                | MemberRepair::SwitchToMirror { .. }
                | MemberRepair::Heal { .. }
                | MemberRepair::Readdress { .. }
                | MemberRepair::Remove { .. },
            )
            | Step::Scrub { .. } => None,
        }
    }

    /// The node that the step removes from the members.
    pub(crate) fn removed(&self) -> Option<&NodeName> {
        if let Step::Members(MemberRepair::Remove { node, .. }) = self { Some(node) } else { None }
    }

    /// Whether `view` shows that the step was taken, or has lost its purpose.
    pub fn is_outdated(&self, view: &View) -> bool {
        match self {
            Step::Members(MemberRepair::Replace(order)) => {
                let is_replaced = view.member_on(&order.old).is_none() || view.replacement_of(&order.old).is_some();
                is_replaced || view.member_on(&order.new.node).is_some()
            }
            Step::Members(MemberRepair::Recreate { node } | MemberRepair::Renew { node, .. }) => {
                view.member_on(node).is_none()
            }
            Step::Members(MemberRepair::Abandon { node }) => view.replacement_of(node).is_none(),
            Step::Members(MemberRepair::Readdress { node, address }) => {
                view.present().all(|member| member.node != *node || member.address == *address)
            }
            Step::Members(
                MemberRepair::Compare { node }
                | MemberRepair::Mirror { node, .. }
                | MemberRepair::SwitchToMirror { node },
            ) => !view.is_in_sync(node),
            Step::Members(MemberRepair::Heal { .. }) => view.upkeep.lost.is_empty(),
            Step::Members(MemberRepair::Add { new, copies }) => {
                view.member_on(&new.node).is_some() || view.wanted_copies() >= *copies
            }
            Step::Members(MemberRepair::Remove { node, copies }) => {
                view.member_on(node).is_none() || view.wanted_copies() <= *copies
            }
            Step::CatchUp(node) if view.replacement_of(node).is_some() => false,
            Step::CatchUp(node) => view.member_on(node).is_none() || view.is_in_sync(node),
            Step::Scrub { position } => {
                let has_moved_on = view.upkeep.scrub.unwrap_or_default().position != *position;
                has_moved_on || view.in_sync().count() < view.present().count()
            }
        }
    }
}

impl Runner {
    pub fn node(&self) -> &NodeName {
        match self {
            Runner::Writer(node) | Runner::Repair { node, .. } => node,
        }
    }
}

impl fmt::Display for Step {
    /// Describes the step as an imperative.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Step::Members(MemberRepair::Replace(order)) => {
                write!(f, "replace the copy on {} by one on {}", order.old, order.new.node)
            }
            Step::Members(MemberRepair::Recreate { node }) => write!(f, "make the copy on {node} anew"),
            Step::Members(MemberRepair::Abandon { node }) => write!(f, "give up the new copy on {node}"),
            Step::Members(MemberRepair::Readdress { node, address }) => write!(f, "follow {node} to {address}"),
            Step::Members(MemberRepair::Compare { node }) => {
                write!(f, "compare the copies before that on {node} leaves its drive")
            }
            Step::Members(MemberRepair::Mirror { node, .. }) => write!(f, "mirror the copy on {node} to another drive"),
            Step::Members(MemberRepair::SwitchToMirror { node }) => {
                write!(f, "switch the copy on {node} to its mirror")
            }
            Step::Members(MemberRepair::Heal { .. }) => f.write_str("look for lost blocks in old copies"),
            Step::Members(MemberRepair::Renew { node, from, to, .. }) if *to == Some(*from) => {
                write!(f, "rebuild the copy on {node} in place")
            }
            Step::Members(MemberRepair::Renew { node, .. }) => {
                write!(f, "make the copy on {node} anew on another drive")
            }
            Step::Members(MemberRepair::Add { new, .. }) => write!(f, "add a copy on {}", new.node),
            Step::Members(MemberRepair::Remove { node, .. }) => write!(f, "remove the copy on {node}"),
            Step::CatchUp(node) => write!(f, "bring the copy on {node} in sync"),
            Step::Scrub { .. } => f.write_str("compare the copies"),
        }
    }
}

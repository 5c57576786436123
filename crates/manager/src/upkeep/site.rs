//! The input of a round of upkeep: the nodes and the volumes of a site.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;

use uuid::Uuid;

use model::{NewMember, NodeName, View, Zone};
use replication_io::wire::ListedCopy;

/// The nodes and the volumes of a cluster, or of the hosts that share a store of views.
///
/// The views must have been read before the nodes were asked. Otherwise a copy that was made in between would look lost.
#[derive(Clone, Debug, Default)]
pub struct Site {
    pub nodes: BTreeMap<NodeName, Node>,
    pub volumes: Vec<SiteVolume>,
    /// Volumes that were destroyed with their views, and of which a node may still have a copy.
    pub destroyed: HashSet<Uuid>,
}

/// A volume with copies, or the view that a deleted volume has left.
#[derive(Clone, Debug)]
pub struct SiteVolume {
    pub view: Arc<View>,
    /// False if upkeep only reports on the volume, and changes nothing.
    pub is_managed: bool,
    /// True if the node of the last writer no longer exists.
    pub is_writer_gone: bool,
}

/// A node that keeps copies, or may get some.
#[derive(Clone, Debug)]
pub struct Node {
    /// The address on which the node's replica listens, as HOST:PORT.
    pub address: String,
    /// The addresses that the node has left, and that views may still have.
    pub left_addresses: Vec<String>,
    pub zone: Option<Zone>,
    pub standing: Standing,
    pub drain: Drain,
    pub answer: Answer,
}

/// What the site's administrators have decided for a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Standing {
    /// The node keeps its copies, and takes new ones.
    Open,
    /// The node keeps its copies, and takes no new ones: it is cordoned, or not ready.
    Closed,
    /// All copies are to move off the node.
    Leaving,
    /// The node was deleted. Its replica may still answer.
    Gone,
    /// A view names the node, and nobody has entered it.
    Unlisted,
}

/// How far `kubectl drain` has come with a node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Drain {
    #[default]
    None,
    /// The node is cordoned, and a drain has to wait.
    Held,
    /// A drain may pass at any moment.
    Allowed,
    /// A drain has passed. The node may go down at any moment.
    Passed,
}

/// What a node has answered in this round.
#[derive(Clone, Debug, Default)]
pub enum Answer {
    /// The node has not answered, or was not asked yet.
    #[default]
    Silent,
    /// The node's replica runs, and is too old to list its copies.
    Outdated,
    Inventory(Inventory),
}

/// The copies that a node has.
#[derive(Clone, Debug, Default)]
pub struct Inventory {
    pub free_bytes: u64,
    pub copies: HashMap<Uuid, ListedCopy>,
}

impl Site {
    /// Adds the nodes that views name and the site lacks, each with the standing that `standing_of` returns.
    pub fn add_other_members(&mut self, standing_of: impl Fn(&NodeName) -> Standing) {
        for volume in &self.volumes {
            for member in volume.view.present() {
                if !self.nodes.contains_key(&member.node) {
                    let node = Node::new(member.address.clone(), member.zone.clone(), standing_of(&member.node));
                    self.nodes.insert(member.node.clone(), node);
                }
            }
        }
    }

    /// The copy of a volume that a node has listed.
    pub fn listed(&self, node: &NodeName, volume: Uuid) -> Option<&ListedCopy> {
        self.nodes.get(node)?.inventory()?.copies.get(&volume)
    }
}

impl Node {
    /// A node that was not asked yet.
    pub fn new(address: String, zone: Option<Zone>, standing: Standing) -> Node {
        Node { address, left_addresses: Vec::new(), zone, standing, drain: Drain::None, answer: Answer::Silent }
    }

    pub fn inventory(&self) -> Option<&Inventory> {
        match &self.answer {
            Answer::Inventory(inventory) => Some(inventory),
            Answer::Silent | Answer::Outdated => None,
        }
    }

    pub fn is_silent(&self) -> bool {
        matches!(self.answer, Answer::Silent)
    }

    /// Whether all copies have to move off the node.
    pub fn is_leaving(&self) -> bool {
        matches!(self.standing, Standing::Leaving | Standing::Gone)
    }

    /// The node as a new member of a volume.
    pub fn as_member(&self, name: &NodeName) -> NewMember {
        NewMember { node: name.clone(), address: self.address.clone(), zone: self.zone.clone() }
    }
}

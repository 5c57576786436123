//! Counts the repairs that each node takes part in, so that one node's loss does not overload the others.

use std::collections::HashMap;

use crate::health::Condition;
use crate::needs::Case;
use model::NodeName;

/// The work of all nodes in one round: what runs, and what is offered.
pub(crate) struct Load {
    nodes: HashMap<NodeName, NodeLoad>,
    /// How many copies a node receives at a time.
    rebuilds_max: usize,
}

#[derive(Clone, Copy, Default)]
struct NodeLoad {
    receiving: usize,
    /// The rebuilds that may read from the node.
    sending: usize,
    scrubs: usize,
    /// The bytes that the node is yet to receive.
    awaited_bytes: u64,
}

impl Load {
    pub fn new(rebuilds_max: usize) -> Load {
        Load { nodes: HashMap::new(), rebuilds_max }
    }

    pub fn add_rebuild(&mut self, case: &Case<'_>, receiver: &NodeName) {
        // A copy that is about to be renewed begins with nothing.
        let goes_on = case.health.condition_of(receiver).is_none_or(|condition| condition == Condition::Behind);
        let has_bytes = match case.site.listed(receiver, case.view().volume) {
            Some(copy) if goes_on => copy.bytes,
            _ => 0,
        };
        let load = self.nodes.entry(receiver.clone()).or_default();
        load.receiving += 1;
        load.awaited_bytes = load.awaited_bytes.saturating_add(case.copy_bytes().saturating_sub(has_bytes));
        for source in case.health.nodes_with(Condition::InSync) {
            self.nodes.entry(source.clone()).or_default().sending += 1;
        }
    }

    pub fn add_scrub(&mut self, case: &Case<'_>) {
        for copy in &case.health.copies {
            self.nodes.entry(copy.node.clone()).or_default().scrubs += 1;
        }
    }

    /// Whether the nodes have time for one more rebuild.
    pub fn allows_rebuild(&self, case: &Case<'_>, receiver: &NodeName) -> bool {
        // A rebuild reads from only one of its sources at a time, and counts for each of them.
        let mut sources = case.health.nodes_with(Condition::InSync);
        let can_send = sources.all(|source| self.of(source).sending < 2 * self.rebuilds_max);
        can_send && self.of(receiver).receiving < self.rebuilds_max
    }

    /// Whether none of a volume's nodes has other work of upkeep.
    pub fn allows_scrub(&self, case: &Case<'_>) -> bool {
        let mut loads = case.health.copies.iter().map(|copy| self.of(&copy.node));
        loads.all(|load| load.receiving + load.sending + load.scrubs == 0)
    }

    pub fn awaited_bytes(&self, node: &NodeName) -> u64 {
        self.of(node).awaited_bytes
    }

    fn of(&self, node: &NodeName) -> NodeLoad {
        self.nodes.get(node).copied().unwrap_or_default()
    }
}

//! The last error of each member's connections and of the view's store, for `sealblk volume status`.
//!
//! The writer's state machine knows why it gave a member up, but not why a connection broke or could not be made.

use std::collections::BTreeMap;

use model::{NodeName, View};
use replication::writer::Time;

/// The last error of each member's connections, and that of the store of views.
#[derive(Debug, Default)]
pub(crate) struct LastErrors {
    members: BTreeMap<NodeName, LastError>,
    /// For each member that was added or got a new address, when that happened. Its earlier errors are outdated.
    forgotten: BTreeMap<NodeName, Time>,
    /// Why the last attempt to change the view failed. `None` if it succeeded.
    pub(crate) store: Option<String>,
}

/// One error.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct LastError {
    pub(crate) at: Time,
    pub(crate) reason: String,
    /// True if an operator has to act, because waiting does not help.
    pub(crate) is_lasting: bool,
}

impl LastErrors {
    /// Notes an error of a node's connections.
    pub(crate) fn note(&mut self, view: &View, node: &NodeName, error: LastError) {
        self.members.insert(node.clone(), error);
        // Errors of removed nodes must not pile up.
        self.members.retain(|node, _| view.member_on(node).is_some());
    }

    /// Makes the errors of a node before `at` outdated.
    pub(crate) fn forget(&mut self, view: &View, node: &NodeName, at: Time) {
        self.forgotten.insert(node.clone(), at);
        self.forgotten.retain(|node, _| view.member_on(node).is_some());
    }

    /// Whether an error is from before the node was added, or got its present address.
    pub(crate) fn is_outdated(&self, node: &NodeName, error: &LastError) -> bool {
        self.forgotten.get(node).is_some_and(|&at| error.at < at)
    }

    /// The last error of a node's connections.
    pub(crate) fn of(&self, node: &NodeName) -> Option<&LastError> {
        self.members.get(node)
    }
}

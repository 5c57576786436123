//! Tracks nodes whose address has changed since it was written into a view.
//!
//! Only the writer changes an address in a view, and for that it needs the copies in sync. If all of them have moved, a
//! process has to learn their addresses elsewhere. A wrong address does no harm, because the certificate of a replica
//! says which node it is.

use std::collections::BTreeMap;
use std::sync::OnceLock;

use serde::{Deserialize, Serialize};

use model::NodeName;

/// The addresses of each node: the present one first, and then the earlier ones, latest first.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Moves(BTreeMap<String, Vec<String>>);

impl Moves {
    /// Returns the present address of `node`, if `address` is one that it has left.
    ///
    /// An unknown address is not replaced, because a person may have chosen it for one volume.
    pub fn after(&self, node: &str, address: &str) -> Option<&str> {
        let (present, before) = self.0.get(node)?.split_first()?;
        if before.iter().any(|one| one == address) { Some(present) } else { None }
    }

    /// The address that a node has now.
    pub fn present(&self, node: &str) -> Option<&str> {
        self.0.get(node)?.first().map(String::as_str)
    }

    /// Keeps only the nodes whose address has changed.
    pub fn of_moved(mut self) -> Moves {
        self.0.retain(|_, addresses| addresses.len() > 1);
        self
    }

    /// Records the present address of a node.
    pub fn note(&mut self, node: &str, address: &str) {
        let addresses = self.0.entry(node.to_owned()).or_default();
        addresses.retain(|one| one != address);
        addresses.insert(0, address.to_owned());
        addresses.truncate(ADDRESSES_MAX);
    }

    /// Forgets the nodes that no longer exist, but only if there are very many, because one may return under its name.
    pub fn bound(&mut self, exists: impl Fn(&str) -> bool) {
        if self.0.len() > NODES_MAX {
            self.0.retain(|node, _| exists(node));
        }
    }
}

/// Makes every new connection of this process consult `moves` for the peer's address. Only the first call has an
/// effect.
pub fn follow_moves(moves: impl Fn() -> Moves + Send + Sync + 'static) {
    let _ = SOURCE.set(Box::new(moves));
}

/// Returns the address at which to reach a node that a view lists at `address`.
pub(super) fn address_of(node: &NodeName, address: &str) -> String {
    let moves = SOURCE.get().map(|moves| moves()).unwrap_or_default();
    moves.after(node.as_str(), address).unwrap_or(address).to_owned()
}

static SOURCE: OnceLock<Box<dyn Fn() -> Moves + Send + Sync>> = OnceLock::new();

/// How many addresses of a node are remembered. A volume that was not served while its node moved more often must be
/// corrected by hand.
const ADDRESSES_MAX: usize = 32;
const NODES_MAX: usize = 2000;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_addresses_that_a_node_has_left_are_replaced() {
        let mut moves = Moves::default();
        for address in ["a:1", "b:1", "c:1", "a:1"] {
            moves.note("node", address);
        }
        let after = ["a:1", "b:1", "c:1", "chosen:1"].map(|address| moves.after("node", address));
        assert_eq!(after, [None, Some("a:1"), Some("a:1"), None]);
        assert_eq!(moves.after("other", "b:1"), None);
        (0..100).for_each(|port| moves.note("node", &format!("d:{port}")));
        assert_eq!((moves.0["node"].len(), moves.present("node")), (ADDRESSES_MAX, Some("d:99")));
    }

    #[test]
    fn nodes_that_are_gone_are_kept_while_there_are_few() {
        let mut moves = Moves::default();
        for count in 1..=NODES_MAX + 1 {
            moves.note(&count.to_string(), "a:1");
            moves.bound(|node| node == "1");
            assert_eq!(moves.0.len(), if count <= NODES_MAX { count } else { 1 });
        }
    }
}

//! The marks of the volumes that a person has taken off a host. Such a volume loses nothing with that host.

use std::collections::HashMap;

use uuid::Uuid;

use model::{NodeName, View};
use view_store::ViewStoreError;
use view_store::site::{RecordKind, SiteStore};

/// The node on which each marked volume was detached.
#[derive(Default)]
pub struct Detached(HashMap<Uuid, NodeName>);

impl Detached {
    /// Reads all marks. A damaged record is left out.
    pub fn read(store: &mut dyn SiteStore) -> Result<Detached, ViewStoreError> {
        let records = store.list(RecordKind::Detached)?.into_iter();
        let marks =
            records.filter_map(|record| record.name.parse().ok().zip(serde_json::from_slice(&record.content).ok()));
        Ok(Detached(marks.collect()))
    }

    /// Stores that a node has detached a volume.
    pub fn note(store: &mut dyn SiteStore, volume: Uuid, node: &NodeName) -> Result<(), ViewStoreError> {
        store.put(RecordKind::Detached, &volume.to_string(), &serde_json::to_vec(node).expect("a string"))
    }

    /// Whether a volume was detached on the node at which it is at home.
    pub fn has(&self, view: &View) -> bool {
        self.0.get(&view.volume).is_some_and(|node| view.home_node() == Some(node))
    }
}

//! What the hosts of a site keep beside their views, in the same folder or etcd: a record for each node and each
//! host, wrapped keys, and the moves of a rebalance.
//!
//! Only its own host, or a command of an administrator, changes most records, so the last change wins. Any host may change a deed.

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::{ViewStoreError, record};
use model::{NodeName, View, Zone};

/// The store of views of a site as a whole.
pub trait SiteStore: Send {
    /// Reads the views of all volumes, also those of deleted volumes.
    fn views(&mut self) -> Result<AllViews, ViewStoreError>;

    /// Reads all records of a kind, in the order of their names.
    fn list(&mut self, kind: RecordKind) -> Result<Vec<SiteRecord>, ViewStoreError>;

    /// Reads the content of one record. `None` if there is no such record.
    fn get(&mut self, kind: RecordKind, name: &str) -> Result<Option<Vec<u8>>, ViewStoreError>;

    /// Creates or replaces a record, durably.
    fn put(&mut self, kind: RecordKind, name: &str, content: &[u8]) -> Result<(), ViewStoreError>;

    /// Stores a record if that still has the content `before`. Returns false otherwise. Only etcd does that in one step.
    fn replace(
        &mut self,
        kind: RecordKind,
        name: &str,
        before: Option<&[u8]>,
        content: &[u8],
    ) -> Result<bool, ViewStoreError> {
        if self.get(kind, name)?.as_deref() != before {
            return Ok(false);
        }
        self.put(kind, name, content)?;
        Ok(true)
    }

    /// Removes a record, if it exists.
    fn remove(&mut self, kind: RecordKind, name: &str) -> Result<(), ViewStoreError>;
}

/// The kinds of records. The name of a record must be valid as a file name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RecordKind {
    /// A node, under its name.
    Node,
    /// The wrapped key of a volume, under the volume's id.
    Key,
    /// The address at which a host takes orders, under the name of its node.
    Host,
    /// A copy that a rebalance moves to another node.
    Move,
    /// The mark of a node that was invited without the site's keys, under the node's name.
    StorageOnly,
    /// The settings of a volume's disk, under the volume's id.
    Settings,
    /// What a host says of its certificates and its etcd, under the name of its node.
    HostState,
    /// A new certificate for a host that cannot make one, under the name of its node.
    Certificate,
    /// A certificate that etcd refuses, under its serial number.
    Revoked,
    /// A fact about the site as a whole.
    Site,
    /// The mark of a volume that is meant to have a single copy, under the volume's id.
    SingleCopy,
    /// The mark of a volume whose host was installed anew, under the volume's id.
    Orphan,
    /// The mark of a volume that a person has taken off its host, under the volume's id.
    Detached,
    /// The number of copies that a volume is meant to have, under the volume's id.
    Copies,
    /// What the key of a volume has signed of it, under the volume's id. It outlasts the volume.
    Deed,
    /// The last signed wrapped key of a volume whose record has been changed since, under the volume's id.
    SpareKey,
}

impl RecordKind {
    /// The kinds whose records belong to a volume, and go when it is destroyed.
    pub const OF_VOLUMES: [RecordKind; 7] = [
        RecordKind::Key,
        RecordKind::SpareKey,
        RecordKind::Settings,
        RecordKind::SingleCopy,
        RecordKind::Orphan,
        RecordKind::Detached,
        RecordKind::Copies,
    ];

    /// The subfolder, or the part of an etcd key, that has the records of this kind.
    pub(crate) fn folder(self) -> &'static str {
        match self {
            RecordKind::Node => "nodes",
            RecordKind::Key => "keys",
            RecordKind::Host => "hosts",
            RecordKind::Move => "moves",
            RecordKind::StorageOnly => "storage-only",
            RecordKind::Settings => "settings",
            RecordKind::HostState => "host-states",
            RecordKind::Certificate => "certificates",
            RecordKind::Revoked => "revoked",
            RecordKind::Site => "site",
            RecordKind::SingleCopy => "single-copy",
            RecordKind::Orphan => "orphans",
            RecordKind::Detached => "detached",
            RecordKind::Copies => "copies",
            RecordKind::Deed => "deeds",
            RecordKind::SpareKey => "spare-keys",
        }
    }
}

/// One record, as it is stored.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SiteRecord {
    pub name: String,
    pub content: Vec<u8>,
}

/// The views of a site.
#[derive(Debug, Default)]
pub struct AllViews {
    pub views: Vec<View>,
    /// The errors of the views that are damaged, or of a newer sealblk.
    pub unreadable: Vec<ViewStoreError>,
}

impl AllViews {
    /// Parses the stored view of a volume, and adds it or its error. `place` names the file or the key.
    pub(crate) fn add(&mut self, volume: Uuid, content: &[u8], place: String) {
        match record::parse(content, volume) {
            Ok(view) => self.views.push(view),
            Err(reason) => self.unreadable.push(ViewStoreError::of_record(place, reason)),
        }
    }
}

/// The record of a node, whose replica can keep copies. It is stored as JSON under the node's name.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeRecord {
    /// The address on which the node's replica listens, as HOST:PORT.
    pub address: String,
    /// The addresses that the node has left. Upkeep replaces these in all views.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub left_addresses: Vec<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub zone: Option<Zone>,
    pub state: NodeState,
}

/// What an administrator has decided for a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum NodeState {
    /// The node keeps its copies, and takes new ones.
    Active,
    /// All copies are to move off the node.
    Draining,
    /// The node is lost for good. Nothing waits for it.
    Removed,
}

/// Whether the record of a node says that the node is lost for good. False if the record cannot be read.
pub(crate) fn is_removed(site: &mut dyn SiteStore, node: &NodeName) -> bool {
    let Ok(Some(content)) = site.get(RecordKind::Node, node.as_str()) else { return false };
    matches!(serde_json::from_slice(&content), Ok(NodeRecord { state: NodeState::Removed, .. }))
}

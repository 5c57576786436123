//! The nodes of a site and their records, as one dump has them.

use std::collections::BTreeMap;

use crate::SiteError;
use crate::host_state::HostState;
use manager::site::hosts::HostSite;
use model::NodeName;
use tls::certificate::Certificate;
use view_store::dump::Dump;
use view_store::site::{NodeRecord, NodeState, RecordKind};

/// A dump of the site's etcd, with its nodes.
pub(crate) struct Roster {
    pub dump: Dump,
    pub nodes: BTreeMap<NodeName, NodeRecord>,
}

impl Roster {
    pub fn of(dump: Dump) -> Result<Roster, SiteError> {
        let nodes = HostSite::of_dump(dump.clone()).nodes()?;
        Ok(Roster { dump, nodes })
    }

    /// The nodes that are not removed.
    pub fn present(&self) -> impl Iterator<Item = &NodeName> {
        self.nodes.iter().filter(|(_, node)| node.state != NodeState::Removed).map(|(name, _)| name)
    }

    pub fn removed(&self) -> impl Iterator<Item = &NodeName> {
        self.nodes.iter().filter(|(_, node)| node.state == NodeState::Removed).map(|(name, _)| name)
    }

    /// What the host of each node that is not removed says of itself.
    pub fn states(&self) -> impl Iterator<Item = (&NodeName, Option<HostState>)> {
        self.present().map(|name| (name, HostState::of(&self.dump, name)))
    }

    pub fn is_revoked(&self, certificate: &Certificate) -> bool {
        self.dump.record(RecordKind::Revoked, &certificate.serial).is_some()
    }
}

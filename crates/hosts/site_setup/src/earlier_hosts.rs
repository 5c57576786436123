//! The hosts whose node a new host has become, with other drives.
//!
//! The new host overwrites all records of its node. But the old drive still needs its wrapping key, and the old host may return.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::dump_file::DumpFile;
use crate::host_state::HostState;
use crate::invitation::Invitation;
use crate::roster::Roster;
use crate::{SiteError, install, places};
use host_disks::Host;
use manager::orders::site::AskedHost;
use manager::site::hosts::HostSite;
use model::NodeName;
use view_store::dump::Dump;
use view_store::site::{RecordKind, SiteStore};

/// A host that the site has no node for any more.
#[derive(PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct EarlierHost {
    pub node: NodeName,
    /// The address of its replica.
    pub address: String,
    /// The keys of the authorities that it trusts.
    pub trusts: BTreeSet<String>,
    /// The record with the address at which it takes orders.
    orders: Option<String>,
}

impl EarlierHost {
    /// The host that a node has, or has had until its removal.
    pub fn of_node(roster: &Roster, node: &NodeName) -> Option<EarlierHost> {
        Some(EarlierHost {
            node: node.clone(),
            address: roster.nodes.get(node)?.address.clone(),
            trusts: HostState::of(&roster.dump, node).unwrap_or_default().trusts,
            orders: roster.dump.record(RecordKind::Host, node.as_str()).map(str::to_owned),
        })
    }

    /// The hosts that were replaced, and that no user has given up.
    pub fn replaced(roster: &Roster) -> Vec<EarlierHost> {
        let records = roster.dump.records(RecordKind::Site).filter(|(name, _)| name.starts_with(RECORD));
        records.flat_map(|(_, content)| serde_json::from_str::<Vec<EarlierHost>>(content).unwrap_or_default()).collect()
    }

    pub fn to_ask(&self) -> Result<Vec<AskedHost>, SiteError> {
        let mut dump = Dump::default();
        if let Some(orders) = &self.orders {
            dump.set_record(RecordKind::Host, self.node.as_str(), orders.clone());
        }
        Ok(AskedHost::look_up(&mut dump, vec![self.node.clone()])?)
    }
}

/// Records the host that the invited node has had, unless this host has its drive. `roster` is the site before the join.
pub(crate) fn note(host: &Host, roster: &Roster, invitation: &Invitation) -> Result<(), SiteError> {
    let node = &invitation.node.name;
    let Some(earlier) = EarlierHost::of_node(roster, node) else { return Ok(()) };
    // An interrupted join has entered this very host.
    let is_own = HostState::of(&roster.dump, node)
        .is_some_and(|state| state.certificate.trim() == invitation.certificate.certificate.trim());
    let mut all = EarlierHost::replaced(roster);
    if is_own || all.contains(&earlier) || places::is_drive_given_up(roster, node) || has_drive_of(host, node)? {
        return Ok(());
    }
    all.retain(|one| one.node == *node);
    all.push(earlier);
    let content = serde_json::to_vec(&all).expect("a record of strings");
    let mut site = HostSite::open(&install::options_of_services(host)?)?;
    Ok(site.store().put(RecordKind::Site, &record(node), &content)?)
}

pub(crate) fn give_up(store: &mut dyn SiteStore, node: &NodeName) -> Result<(), SiteError> {
    store.remove(RecordKind::Site, &record(node))?;
    Ok(())
}

fn has_drive_of(host: &Host, node: &NodeName) -> Result<bool, SiteError> {
    Ok(DumpFile::of_node(&host.root.replica_root())?.is_some_and(|file| file.node.name == *node))
}

fn record(node: &NodeName) -> String {
    format!("{RECORD}{node}")
}

const RECORD: &str = "earlier-hosts-";

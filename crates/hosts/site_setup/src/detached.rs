//! The marks of the volumes that a person has taken off a host. Such a volume loses nothing with that host.

use std::collections::HashMap;

use uuid::Uuid;

use crate::record::HostRecord;
use crate::{SiteError, SiteFiles, install};
use host_disks::Host;
use manager::site::hosts::HostSite;
use model::NodeName;
use view_store::site::{RecordKind, SiteStore};

/// Stores that this host has detached a volume. Does nothing outside a site that `sealblk site` has set up.
pub fn note(host: &Host, volume: Uuid) -> Result<(), SiteError> {
    let Some(record) = HostRecord::read(&SiteFiles::new(&host.root))? else { return Ok(()) };
    let content = serde_json::to_vec(&record.node.name).expect("a string");
    let mut site = HostSite::open(&install::options_of_services(host)?)?;
    Ok(site.store().put(RecordKind::Detached, &volume.to_string(), &content)?)
}

/// Reads which node has detached each volume. A damaged record is left out.
pub fn read_all(store: &mut dyn SiteStore) -> Result<HashMap<Uuid, NodeName>, SiteError> {
    let records = store.list(RecordKind::Detached)?.into_iter();
    Ok(records
        .filter_map(|record| record.name.parse().ok().zip(serde_json::from_slice(&record.content).ok()))
        .collect())
}

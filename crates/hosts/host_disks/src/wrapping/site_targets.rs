//! The site's list of all targets in which any of its hosts has stored keys.
//!
//! The list is in the site's store, and so in the dump on each drive. It outlasts the hosts, and only a user gives a target up.

use serde::{Deserialize, Serialize};

use super::ledger::KnownTarget;
use super::with_own_defaults;
use crate::{DiskError, Host};
use manager::wrapped_keys::site_of;
use model::NodeName;
use view_store::ViewStoreError;
use view_store::site::{RecordKind, SiteStore};

/// The record of one target.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SiteTarget {
    #[serde(flatten)]
    pub target: KnownTarget,
    /// The node whose host has the target at that place.
    pub node: NodeName,
    /// True if no rotation waits for the target. The record stays, as a host's state may still name the target.
    pub is_given_up: bool,
}

impl SiteTarget {
    /// Reads all records, those of targets that are given up included.
    pub fn read_all(store: &mut dyn SiteStore) -> Result<Vec<SiteTarget>, ViewStoreError> {
        let records = store.list(RecordKind::Site)?;
        Ok(records.iter().filter_map(|record| SiteTarget::parse(&record.name, &record.content)).collect())
    }

    /// Parses a record of the kind [`RecordKind::Site`]. `None` if it is not that of a target.
    pub fn parse(name: &str, content: &[u8]) -> Option<SiteTarget> {
        name.strip_prefix(RECORD)?;
        serde_json::from_slice(content).ok()
    }

    pub fn store(&self, store: &mut dyn SiteStore) -> Result<(), ViewStoreError> {
        let content = serde_json::to_vec(self).expect("a record of strings");
        store.put(RecordKind::Site, &format!("{RECORD}{}", self.target.label), &content)
    }
}

/// The targets of the site that are not given up, and are not among this host's `own`. Empty for a host without a site.
pub fn of_other_hosts(host: &Host, own: &[KnownTarget]) -> Result<Vec<SiteTarget>, DiskError> {
    let Some(mut site) = site_of(&with_own_defaults(host).options)? else { return Ok(Vec::new()) };
    let mut targets = SiteTarget::read_all(&mut *site)?;
    targets.retain(|one| !one.is_given_up && !own.iter().any(|own| own.label == one.target.label));
    Ok(targets)
}

const RECORD: &str = "target-";

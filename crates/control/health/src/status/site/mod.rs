//! What the store and the nodes of a site or a cluster have answered, and the proofs of the site as a whole.
//!
//! | module | contents |
//! | --- | --- |
//! | [`etcd`], `nodes`, `authority` | the site's proofs |
//! | `drives` | the problems of the nodes' drives |
//! | [`membership`] | this host's place in its site |
//! | [`other_hosts`] | asks the other hosts for their reports |
//! | [`cluster`] | what only a cluster has |

mod authority;
pub mod cluster;
mod deeds_and_views;
mod drives;
pub mod etcd;
pub mod membership;
mod nodes;
pub mod other_hosts;

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::mpsc::Receiver;

use uuid::Uuid;

use super::ReadError;
use super::acceptance::Accepted;
use super::hosts::SeenHost;
use super::report::Report;
use crate::problem::Finding;
use crate::proof::Guarantee;
use cluster::ClusterFacts;
use manager::deeds::{self, Doubt, Statement};
use manager::orders::site::HostAnswer;
use manager::site::Node;
use manager::site::detached::Detached;
use manager::site::hosts::{HostSite, Reading};
use manager::site::wishes::CopyWish;
use model::{NodeName, View};
use site_setup::{Signing, replace_ca, signing_of_hosts};
use tls::Configs;
use upkeep::Plan;
use view_store::site::{NodeState, RecordKind, SiteStore};

pub use nodes::state_of;

/// What the store and the nodes have answered.
pub struct SiteState {
    pub reading: Reading,
    pub plan: Plan,
    /// What people call each volume.
    pub labels: HashMap<Uuid, String>,
    /// The names in the certificate of this host.
    pub own_names: Vec<NodeName>,
    /// True for a site that `sealblk site` has set up.
    pub is_tended: bool,
    pub source: Source,
    /// The answers of the other hosts, which may still be on their way.
    pub host_answers: Receiver<Vec<HostAnswer>>,
}

/// What a store has beside nodes and views.
pub enum Source {
    Hosts(Box<SiteRecords>),
    Cluster(Box<ClusterFacts>),
}

/// The records of a site of hosts.
#[derive(Default)]
pub struct SiteRecords {
    pub wishes: HashMap<Uuid, CopyWish>,
    /// The volumes whose host was installed anew.
    pub orphans: HashSet<Uuid>,
    pub detached: Detached,
    /// The volumes that have a wrapped key, whether that opens or not.
    pub wrapped_keys: HashSet<Uuid>,
    pub deeds: HashMap<Uuid, Statement>,
    /// The unsigned views that a copy contradicts.
    pub contradicted_views: HashMap<Uuid, Doubt>,
    pub removed: HashSet<NodeName>,
    pub signing: BTreeMap<NodeName, Signing>,
    pub is_replacing_authority: bool,
    pub accepted: Accepted,
}

/// Adds the site's nodes and its own proofs to a report, except that of etcd. `unseen` are the hosts that have sent no report.
pub fn prove(state: &SiteState, hosts: &[SeenHost], unseen: Vec<Finding>, report: &mut Report) {
    let of_nodes = nodes::prove(state, hosts, report).and(unseen);
    report.add_site_proof(Guarantee::Hosts, of_nodes);
    report.disks.copies_to_move = state.reading.site.moves.len().saturating_sub(state.plan.ended_moves.len());
    match &state.source {
        Source::Hosts(records) => {
            deeds_and_views::compare(&state.reading.site, records).into_iter().for_each(|one| report.add(one));
            report.add_site_proof(Guarantee::Certificates, authority::prove_certificates(state, records, hosts));
            if state.is_tended {
                report.add_site_proof(Guarantee::Invitations, authority::prove_invitations(state, records, hosts));
            }
        }
        Source::Cluster(facts) => cluster::judge(facts, report),
    }
}

impl SiteState {
    pub fn is_cluster(&self) -> bool {
        matches!(self.source, Source::Cluster(_))
    }

    /// The node that this host is in a site of hosts.
    pub fn own_node(&self) -> Option<NodeName> {
        let listed = self.own_names.iter().find(|name| self.reading.site.nodes.contains_key(name));
        listed.or(self.own_names.first()).filter(|_| !self.is_cluster()).cloned()
    }

    /// Tries this host's key of the authority, as the host's record may be some seconds behind.
    pub fn add_own_signing(&mut self) {
        if let Some(node) = self.own_node().filter(|_| self.is_tended)
            && let Source::Hosts(records) = &mut self.source
            && let Ok(signing) = Signing::of_host(&host_disks::Root::new("/"))
        {
            records.signing.insert(node, signing);
        }
    }

    /// Whether the host of a node runs, whatever its replica does.
    pub fn is_up(&self, node: &NodeName, hosts: &[SeenHost]) -> bool {
        self.has_reported(node, hosts) || (!self.is_cluster() && self.own_names.contains(node))
    }

    pub fn has_reported(&self, node: &NodeName, hosts: &[SeenHost]) -> bool {
        hosts.iter().any(|host| host.is(node) || (host.is_own && !self.is_cluster() && self.own_names.contains(node)))
    }

    /// Whether a view deletes a volume that has copies, and its deed does not.
    pub fn is_deletion_denied(&self, view: &View) -> bool {
        let Source::Hosts(records) = &self.source else { return false };
        let statement = records.deeds.get(&view.volume);
        statement.is_some_and(|statement| deeds_and_views::is_deletion_denied(&self.reading.site, view, statement))
    }

    /// Whether a node is silent, and has not been given up.
    fn is_missed(&self, name: &NodeName, node: &Node) -> bool {
        node.is_silent() && node.is_expected(self.reading.volumes_on(name).count())
    }

    /// The view of a volume of this site, by the text of its id.
    pub fn view_of(&self, volume: &str) -> Option<&View> {
        self.reading.view_of(volume.parse().ok()?)
    }
}

impl SiteRecords {
    pub fn read(site: &mut HostSite, configs: &Configs) -> Result<SiteRecords, ReadError> {
        let mut nodes = site.nodes()?;
        nodes.retain(|_, node| node.state == NodeState::Removed);
        let store = site.store();
        Ok(SiteRecords {
            wishes: CopyWish::read_all(store)?,
            orphans: volumes_with(store, RecordKind::Orphan)?,
            detached: Detached::read(store)?,
            wrapped_keys: volumes_with_wrapped_key(store)?,
            deeds: deeds::statements(store)?,
            contradicted_views: deeds::contradicted_views(store, configs)?,
            removed: nodes.into_keys().collect(),
            signing: signing_of_hosts(store)?,
            is_replacing_authority: replace_ca::is_under_way(store)?,
            accepted: Accepted::of_site(store)?,
        })
    }
}

fn volumes_with_wrapped_key(store: &mut dyn SiteStore) -> Result<HashSet<Uuid>, ReadError> {
    let mut records = store.list(RecordKind::Key)?;
    records.retain(|record| !keys::wrapped::WrappedKey::is_withdrawn(&record.content));
    Ok(records.iter().filter_map(|record| record.name.parse().ok()).collect())
}

fn volumes_with(store: &mut dyn SiteStore, kind: RecordKind) -> Result<HashSet<Uuid>, ReadError> {
    Ok(store.list(kind)?.iter().filter_map(|record| record.name.parse().ok()).collect())
}

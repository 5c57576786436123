//! The list of volumes that were destroyed while a node may still have had a copy.
//!
//! A copy whose `Volume` is missing is never deleted for that reason alone, because the object may come back from a
//! backup. So the controller notes such volumes in a ConfigMap: each id is a key, and its value is the time.

use std::collections::HashSet;
use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::ConfigMap;
use kube::api::{Patch, PatchParams};
use kube::{Api, Client};
use serde_json::{Map, Value, json};
use tokio::runtime::Handle;
use uuid::Uuid;

use super::watched::Objects;
use super::{Failure, request};
use crate::controller::ControllerService;
use crate::notices::get_or_create;
use admin::snapshots::now_s;
use kubernetes::name::Namespace;
use manager::site::Site;
use model::{MemberState, NodeName, View};
use process::locks::lock;

/// What upkeep has read of the list.
#[derive(Default)]
pub struct Known {
    destroyed: HashSet<Uuid>,
    /// The copies without a `Volume` that the nodes had when the list was read.
    unknown: HashSet<Uuid>,
    read_at: Option<Instant>,
}

impl Known {
    /// Tells the site which of the copies without a `Volume` are those of destroyed volumes. The list is read only if
    /// the nodes have such copies.
    pub fn update(
        &mut self,
        client: &Client,
        namespace: &Namespace,
        objects: &Objects,
        site: &mut Site,
    ) -> Result<(), Failure> {
        let volumes: HashSet<Uuid> = objects.volumes.iter().map(|volume| volume.view.volume).collect();
        let listed = site.nodes.values().filter_map(|node| node.inventory()).flat_map(|found| found.all_copies());
        let unknown: HashSet<Uuid> = listed.map(|copy| copy.volume).filter(|id| !volumes.contains(id)).collect();
        let is_old = self.read_at.is_none_or(|time| time.elapsed() > READ_INTERVAL);
        if !unknown.is_empty() && (is_old || !unknown.is_subset(&self.unknown)) {
            let maps = Api::<ConfigMap>::namespaced(client.clone(), namespace.as_str());
            let entries = request(maps.get_opt(NAME))?.and_then(|map| map.data).unwrap_or_default();
            self.destroyed = entries.keys().filter_map(|id| id.parse().ok()).collect();
            self.read_at = Some(Instant::now());
        }
        site.destroyed = unknown.intersection(&self.destroyed).copied().collect();
        self.unknown = unknown;
        Ok(())
    }
}

/// The nodes on which the deletion of a volume may leave a former copy, or a copy on a drive that is away.
pub fn nodes_with_remains(site: &Site) -> HashSet<NodeName> {
    let mut nodes = HashSet::new();
    for (name, node) in &site.nodes {
        if node
            .drives()
            .iter()
            .any(|drive| drive.fault.is_some() || drive.former_copies > 0 || drive.state.is_leaving())
        {
            nodes.insert(name.clone());
        }
    }
    nodes
}

impl ControllerService {
    /// Adds a volume that is being destroyed to the list, unless all nodes that ever had a copy are there to delete it.
    pub(in crate::controller) fn note_destroyed(&self, view: &View) {
        let deletes_all =
            |node: &NodeName| self.upkeep.watched.is_open(node) && !lock(&self.upkeep.with_remains).contains(node);
        // A renewal may have left a former copy since the last round.
        let is_certain = view.upkeep.renewal.is_none()
            && view.members.iter().all(|member| member.state != MemberState::Retired && deletes_all(&member.node));
        if !is_certain && let Err(error) = self.add_to_destroyed(view.volume) {
            log::warn!("a node that is away may keep its copy of volume {}: {error}", view.volume);
        }
    }

    fn add_to_destroyed(&self, volume: Uuid) -> Result<(), Failure> {
        let client = Handle::current().block_on(kubernetes::connect(&self.cluster.access))?;
        let maps = Api::<ConfigMap>::namespaced(client, self.namespace.as_str());
        let mut entries: Vec<_> = request(get_or_create(&maps, NAME))?.data.unwrap_or_default().into_iter().collect();
        entries.sort_by_key(|(_, time)| time.parse::<u64>().unwrap_or(0));
        entries.truncate((entries.len() + 1).saturating_sub(ENTRIES_MAX));
        let mut data: Map<String, Value> = entries.into_iter().map(|(oldest, _)| (oldest, Value::Null)).collect();
        data.insert(volume.to_string(), json!(now_s().to_string()));
        request(maps.patch(NAME, &PatchParams::default(), &Patch::Merge(json!({"data": data}))))?;
        Ok(())
    }
}

const NAME: &str = "sealblk-destroyed";
/// A ConfigMap holds 1 MiB, and an entry takes some 100 bytes with the record of its owner.
const ENTRIES_MAX: usize = 5000;
const READ_INTERVAL: Duration = Duration::from_secs(600);

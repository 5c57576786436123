//! Tells `sealblk status` which workloads wait on lost nodes, by a ConfigMap.
//!
//! So the command gives the controller's own reasons, and needs no right to list pods. The controller renews the record
//! while a node is lost. A record that is old, or that is of an earlier loss, says nothing about a node.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::ConfigMap;
use k8s_openapi::jiff::Timestamp;
use kube::api::{Patch, PatchParams};
use kube::{Api, Client};
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::controller::upkeep::{Failure, Round, request};
use crate::notices::get_or_create;
use admin::snapshots::now_s;
use keys::names::SYSTEM_NAMESPACE;
use upkeep::{Waiting, WaitingWorkload};

/// The content of the ConfigMap.
#[derive(Default, Serialize, Deserialize)]
pub struct Record {
    /// When the controller wrote the record, in seconds since 1970.
    time_s: u64,
    nodes: BTreeMap<String, NodeRecord>,
}

/// The result of a look at a lost node.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct NodeRecord {
    /// When Kubernetes lost the node, in seconds since 1970.
    lost_at_s: i64,
    waiting: Vec<WaitingWorkload>,
}

/// The controller's side of the ConfigMap.
pub(super) struct Publisher {
    written: BTreeMap<String, NodeRecord>,
    written_at: Instant,
}

impl Record {
    /// Reads the record. It is empty if no controller has written one.
    pub async fn read(client: Client) -> Result<Record, kube::Error> {
        let map = Api::<ConfigMap>::namespaced(client, SYSTEM_NAMESPACE).get_opt(NAME).await?;
        let text = map.and_then(|map| map.data?.remove(FIELD)).unwrap_or_default();
        Ok(serde_json::from_str(&text).unwrap_or_default())
    }

    /// Makes a record of as many nodes as a ConfigMap has room for.
    fn of(mut nodes: BTreeMap<String, NodeRecord>) -> Record {
        let mut bytes = 0;
        nodes.retain(|name, node| {
            bytes += json!([name, node]).to_string().len();
            bytes <= BYTES_MAX
        });
        Record { time_s: now_s(), nodes }
    }

    /// The nodes on which the controller has found no workload that waits.
    pub fn vacated(&self) -> BTreeSet<String> {
        vacated(&self.nodes)
    }

    /// What waits on the nodes that were lost at these times.
    pub fn waiting_on(mut self, lost: &BTreeMap<String, Timestamp>) -> Waiting {
        let is_fresh = now_s().abs_diff(self.time_s) <= AGE_MAX.as_secs();
        let mut waiting = Waiting::default();
        for (name, lost_at) in lost {
            match self.nodes.remove(name) {
                Some(node) if is_fresh && node.lost_at_s == lost_at.as_second() => {
                    waiting.workloads.extend(node.waiting)
                }
                _ => waiting.unseen_nodes.push(name.clone()),
            }
        }
        waiting
    }
}

impl NodeRecord {
    pub fn new(lost_at: Timestamp, mut waiting: Vec<WaitingWorkload>) -> NodeRecord {
        waiting.sort_by(|one, other| one.subject.cmp(&other.subject));
        NodeRecord { lost_at_s: lost_at.as_second(), waiting }
    }
}

impl Publisher {
    pub fn new() -> Publisher {
        Publisher { written: BTreeMap::new(), written_at: Instant::now() }
    }

    /// See [`Record::vacated`].
    pub fn vacated(&self) -> BTreeSet<String> {
        vacated(&self.written)
    }

    /// Writes the record if it has changed, or if it has to be renewed.
    pub fn publish(&mut self, round: &Round<'_>, nodes: BTreeMap<String, NodeRecord>) -> Result<(), Failure> {
        if nodes == self.written && (nodes.is_empty() || self.written_at.elapsed() < RENEWAL) {
            return Ok(());
        }
        let maps = Api::<ConfigMap>::namespaced(round.client.clone(), round.service.namespace.as_str());
        let text = json!(Record::of(nodes.clone())).to_string();
        request(get_or_create(&maps, NAME))?;
        request(maps.patch(NAME, &PatchParams::default(), &Patch::Merge(json!({"data": {FIELD: text}}))))?;
        self.written = nodes;
        self.written_at = Instant::now();
        Ok(())
    }
}

fn vacated(nodes: &BTreeMap<String, NodeRecord>) -> BTreeSet<String> {
    nodes.iter().filter(|(_, node)| node.waiting.is_empty()).map(|(name, _)| name.clone()).collect()
}

pub const NAME: &str = "sealblk-waiting";
const FIELD: &str = "record";
const RENEWAL: Duration = Duration::from_secs(60);
const AGE_MAX: Duration = Duration::from_secs(180);
/// A ConfigMap holds 1 MiB.
const BYTES_MAX: usize = 900 << 10;

#[cfg(test)]
mod tests {
    use super::*;

    fn record(remedy_bytes: usize) -> Record {
        let workload =
            WaitingWorkload { subject: "a".into(), description: "b".into(), remedy: "c".repeat(remedy_bytes) };
        Record::of([("node-a".to_owned(), NodeRecord::new(Timestamp::UNIX_EPOCH, vec![workload]))].into())
    }

    #[test]
    fn node_is_unseen_if_its_record_is_missing_old_too_large_or_of_an_earlier_loss() {
        let lost = BTreeMap::from([("node-a".to_owned(), Timestamp::UNIX_EPOCH)]);
        let seen = record(1).waiting_on(&lost);
        assert!(seen.workloads.len() == 1 && seen.unseen_nodes.is_empty());

        let old = Record { time_s: now_s() - 2 * AGE_MAX.as_secs(), ..record(1) };
        for useless in [Record::default(), old, record(BYTES_MAX)] {
            assert_eq!(useless.waiting_on(&lost).unseen_nodes, ["node-a"]);
        }
        let lost_again = BTreeMap::from([("node-a".to_owned(), Timestamp::now())]);
        assert_eq!(record(1).waiting_on(&lost_again).unseen_nodes, ["node-a"]);
    }
}

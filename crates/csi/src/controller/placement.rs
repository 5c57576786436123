//! Chooses the nodes for a volume's copies.
//!
//! Candidates are the nodes that carry the label of the replicas, are ready and not cordoned, and whose replicas
//! answer. A copy goes only where the whole volume fits at that moment. Disks are thin, so together they may later need
//! more space than there is. During an upgrade, replicas of an older version cannot tell their free space: they may get
//! copies, too.
//!
//! The first copy goes to the node of the first pod that uses the volume, if that node is known. Copies are spread over
//! as many zones as possible. Beyond that chance decides, and a node with twice the free space is twice as likely. So
//! new volumes do not all go to the emptiest node.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::{Node, PersistentVolumeClaim};
use kube::api::ListParams;
use kube::{Api, ResourceExt};
use sha2::{Digest, Sha256};
use tokio::runtime::Handle;
use tonic::Status;
use uuid::Uuid;

use crate::request::unavailable;
use kubernetes::{self, Access};
use model::NewMember;
use replication_io::each;
use replication_io::transport::{self, OpenError};
use replication_io::wire::FreeSpace;
use tls::Configs;

/// A node that can keep copies.
#[derive(Clone, Debug)]
struct Candidate {
    member: NewMember,
    /// How likely the node is chosen, compared with others. A node of infinite weight is always chosen if it has space.
    weight: f64,
}

/// The node that the scheduler has chosen for the first pod with this PVC. `None` if the StorageClass does not wait for
/// that pod (`volumeBindingMode`).
pub fn consumer(pvc: &PersistentVolumeClaim) -> Option<&str> {
    pvc.annotations().get(CONSUMER).map(String::as_str)
}

/// Chooses `count` nodes for a volume, `consumer` among them if it can keep a copy.
///
/// UNAVAILABLE if the API server or the replicas do not answer. RESOURCE_EXHAUSTED if too few nodes have space.
pub fn choose(
    access: &Access,
    configs: &Configs,
    count: usize,
    size_bytes: u64,
    consumer: Option<&str>,
) -> Result<Vec<NewMember>, Status> {
    let members = members(access)?;
    let ready = members.len();
    if ready < count {
        return Err(Status::resource_exhausted(format!(
            "a volume needs {count} nodes for its copies, and {ready} are ready: label more nodes with {LABEL}, or use \
             a StorageClass with fewer `replicas`"
        )));
    }
    let candidate = |member: NewMember, weight: f64| {
        let is_consumer = consumer == Some(member.node.as_str());
        Candidate { member, weight: if is_consumer { f64::INFINITY } else { weight } }
    };

    // In a large cluster only some nodes are asked. This order puts nodes of all zones among the first.
    let candidates = members.into_iter().map(|member| candidate(member, 1.0)).collect();
    let order = spread(candidates, &seed(), ready);
    let mut fitting = Vec::new();
    let mut failures = Vec::new();
    for batch in order.chunks(ASKED_AT_ONCE) {
        for (member, free_bytes) in measure(batch, configs, size_bytes) {
            match free_bytes {
                Ok(bytes) if bytes >= size_bytes => fitting.push(candidate(member, bytes as f64)),
                Ok(_) => {}
                Err(error) => failures.push(error.to_string()),
            }
        }
        if fitting.len() >= count {
            return Ok(spread(fitting, &seed(), count));
        }
    }

    if fitting.len() + failures.len() >= count {
        // The PVC shows this message, which has to stay short also if a large cluster has lost its network.
        failures.truncate(count);
        return Err(unavailable(format!("too few nodes for {count} copies: {}", failures.join("; "))));
    }
    Err(Status::resource_exhausted(format!(
        "a volume of {} needs {count} nodes with as much free space, and {} have it: make room, or label more nodes \
         with {LABEL}",
        block_io::size::rounded(size_bytes),
        fitting.len()
    )))
}

/// The size in bytes of the largest volume with `count` copies that can be made now, at most [`BYTES_MAX`]. Nodes that
/// do not answer do not count.
pub fn capacity(access: &Access, configs: &Configs, count: usize) -> Result<u64, Status> {
    let mut free_bytes = Vec::new();
    for batch in members(access)?.chunks(ASKED_AT_ONCE) {
        for (_, answer) in measure(batch, configs, BYTES_MAX) {
            free_bytes.extend(answer.ok());
        }
    }
    free_bytes.sort_unstable();
    free_bytes.reverse();
    Ok(free_bytes.get(count - 1).copied().unwrap_or(0))
}

/// Lists the nodes that may keep copies.
fn members(access: &Access) -> Result<Vec<NewMember>, Status> {
    let nodes = Handle::current().block_on(async {
        let client = kubernetes::connect(access).await.map_err(unavailable)?;
        let nodes = Api::<Node>::all(client).list(&ListParams::default().labels(LABEL)).await;
        nodes.map_err(|error| unavailable(format!("cannot list the nodes: {error}")))
    })?;
    Ok(nodes.iter().filter(|node| is_usable(node)).filter_map(member).collect())
}

/// Asks replicas how many bytes their file systems have left. An older replica cannot tell, and is taken to have
/// `unknown` bytes.
fn measure(members: &[NewMember], configs: &Configs, unknown: u64) -> Vec<(NewMember, Result<u64, OpenError>)> {
    let deadline = Instant::now() + ANSWER_TIME;
    each(members.to_vec(), |member| {
        let room = transport::measure(&member.address, &member.node, configs, None, deadline);
        (member, free_bytes(room, unknown))
    })
}

fn free_bytes(answer: Result<FreeSpace, OpenError>, unknown: u64) -> Result<u64, OpenError> {
    match answer {
        Ok(room) => Ok(room.free_bytes.min(BYTES_MAX)),
        Err(error) if error.is_not_understood() => Ok(unknown),
        Err(error) => Err(error),
    }
}

/// Whether a node is ready, and is neither cordoned nor being deleted.
fn is_usable(node: &Node) -> bool {
    let is_cordoned = node.spec.as_ref().and_then(|spec| spec.unschedulable).unwrap_or(false);
    if is_cordoned || node.metadata.deletion_timestamp.is_some() {
        return false;
    }
    let Some(conditions) = node.status.as_ref().and_then(|status| status.conditions.as_ref()) else { return false };
    conditions.iter().any(|condition| condition.type_ == "Ready" && condition.status == "True")
}

/// The node as a member: its replica listens at the address in the annotation, or else at the node's own.
pub fn member(node: &Node) -> Option<NewMember> {
    let address = match node.annotations().get(ADDRESS) {
        Some(address) => address.clone(),
        None => {
            let addresses = node.status.as_ref()?.addresses.as_ref()?;
            let own = &addresses.iter().find(|address| address.type_ == "InternalIP")?.address;
            if own.contains(':') { format!("[{own}]:{PORT}") } else { format!("{own}:{PORT}") }
        }
    };
    let zone = node.labels().get("topology.kubernetes.io/zone").and_then(|zone| zone.parse().ok());
    Some(NewMember { node: node.name_any().parse().ok()?, address, zone })
}

/// Draws `count` candidates by their weights. Each one comes from a zone that has the fewest copies so far.
fn spread(mut candidates: Vec<Candidate>, seed: &str, count: usize) -> Vec<NewMember> {
    candidates.sort_by_cached_key(|candidate| lot(candidate, seed));
    let mut chosen = Vec::new();
    let mut copies = BTreeMap::new();
    while chosen.len() < count && !candidates.is_empty() {
        let in_zone = |candidate: &Candidate| copies.get(&zone(&candidate.member)).copied().unwrap_or(0);
        let next = (0..candidates.len()).min_by_key(|&index| in_zone(&candidates[index])).unwrap_or(0);
        let Candidate { member, .. } = candidates.remove(next);
        *copies.entry(zone(&member)).or_insert(0) += 1;
        chosen.push(member);
    }
    chosen
}

/// Draws a random number for a candidate. The chance that this number is the lowest is the candidate's share of all
/// weights.
fn lot(candidate: &Candidate, seed: &str) -> u64 {
    let digest = Sha256::digest(format!("{seed} {}", candidate.member.node));
    let (random, _) = digest.split_first_chunk().expect("32 bytes");
    // Above 0 and below 1.
    let uniform = ((u64::from_le_bytes(*random) >> 12) as f64 + 0.5) / (1u64 << 52) as f64;
    // Positive numbers have the order of their bits.
    (-uniform.ln() / candidate.weight).to_bits()
}

fn seed() -> String {
    Uuid::new_v4().to_string()
}

fn zone(member: &NewMember) -> Option<String> {
    member.zone.as_ref().map(ToString::to_string)
}

/// How many replicas are asked at the same time.
const ASKED_AT_ONCE: usize = 32;
const ANSWER_TIME: Duration = Duration::from_secs(3);
/// The largest number in an answer of the driver. Some network file systems, and replicas that lie, have more room.
const BYTES_MAX: u64 = i64::MAX as u64;
/// The label of the nodes that run a replica. It is also in `deploy/replicas`.
pub const LABEL: &str = "node-restriction.kubernetes.io/sealblk-replica=true";
/// The annotation of a PVC in which the scheduler names the node of the first pod.
const CONSUMER: &str = "volume.kubernetes.io/selected-node";
/// Annotation of a node whose replica listens elsewhere than on the node's own address: HOST:PORT.
const ADDRESS: &str = "sealblk.io/replica-address";
const PORT: u16 = 7420;

#[cfg(test)]
mod tests {
    use std::collections::{HashMap, HashSet};

    use super::*;
    use replication_io::wire::{OpeningRefusal, RefusalCode};

    fn nodes(zones: &[&str]) -> Vec<Candidate> {
        let node = |(index, zone): (usize, &&str)| NewMember {
            node: format!("node-{index}").parse().unwrap(),
            address: format!("10.0.0.{index}:7420"),
            zone: zone.parse().ok(),
        };
        zones.iter().enumerate().map(node).map(|member| Candidate { member, weight: 1.0 }).collect()
    }

    #[test]
    fn copies_are_spread_over_zones() {
        for volume in 0..20 {
            let chosen = spread(nodes(&["a", "a", "a", "a", "b", "c"]), &volume.to_string(), 3);
            assert_eq!(chosen.iter().map(zone).collect::<HashSet<_>>().len(), 3);
        }
        assert_eq!(spread(nodes(&["a", "a"]), "v", 2).len(), 2);
    }

    #[test]
    fn older_replicas_get_copies_and_no_answer_is_too_large() {
        let refused =
            |code| Err(OpenError::Refused { node: "node-a".parse().unwrap(), refusal: OpeningRefusal::new(code, "") });
        assert_eq!(free_bytes(refused(RefusalCode::Malformed), 5).unwrap(), 5);
        assert!(free_bytes(refused(RefusalCode::Internal), 5).is_err());
        for (answered, counted) in [(0, 0), (1 << 40, 1 << 40), (u64::MAX, i64::MAX as u64)] {
            assert_eq!(free_bytes(Ok(FreeSpace { free_bytes: answered, ..FreeSpace::default() }), 5).unwrap(), counted);
        }
    }

    #[test]
    fn volumes_are_spread_over_nodes_by_their_free_space() {
        let copies = |candidates: &[Candidate], count| {
            let mut copies: HashMap<String, usize> = HashMap::new();
            for volume in 0..1000 {
                for member in spread(candidates.to_vec(), &volume.to_string(), count) {
                    *copies.entry(member.node.to_string()).or_default() += 1;
                }
            }
            copies
        };
        let mut candidates = nodes(&["a"; 10]);
        let even = copies(&candidates, 3);
        assert!(even.len() == 10 && even.values().all(|count| (200..400).contains(count)), "{even:?}");

        // As much as all others together.
        candidates[0].weight = 9.0;
        let uneven = copies(&candidates, 1);
        assert!(uneven.len() == 10 && (400..600).contains(&uneven["node-0"]), "{uneven:?}");

        candidates[0].weight = f64::INFINITY;
        assert_eq!(copies(&candidates, 3)["node-0"], 1000);
    }
}

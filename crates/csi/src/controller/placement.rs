//! Chooses the nodes for a volume's copies.
//!
//! Candidates are the nodes with the label of the replicas that are ready and not cordoned, and whose replicas answer. A copy
//! goes only where the whole volume has room at that moment. Disks are thin, so later they may want more than there is. During
//! an upgrade of the cluster, replicas of an older version do not know how much room they have: they may get copies, too.
//!
//! The first copy goes to the node of the first pod that uses the volume, if that is known. Copies are spread over as many
//! zones as possible. Beyond that chance decides, and a node with twice the free space is twice as likely. So new volumes do not
//! all go to the emptiest node.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::{Node, PersistentVolumeClaim};
use kube::api::ListParams;
use kube::{Api, ResourceExt};
use sha2::{Digest, Sha256};
use tokio::runtime::Handle;
use tonic::Status;
use uuid::Uuid;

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
    /// How likely the node is chosen, compared with others. The node of an infinite weight always is, if it has room.
    weight: f64,
}

/// The node that the scheduler has chosen for the first pod with this PVC. There is none if the class does not wait for that pod
/// (`volumeBindingMode`).
pub fn consumer(pvc: &PersistentVolumeClaim) -> Option<String> {
    pvc.annotations().get(CONSUMER).cloned()
}

/// Chooses `count` nodes for a volume, `consumer` among them if it can keep a copy.
///
/// # Errors
///
/// UNAVAILABLE if the API server or the replicas do not answer, and RESOURCE_EXHAUSTED if too few nodes have room.
pub fn choose(
    access: &Access,
    configs: &Configs,
    count: usize,
    size_bytes: u64,
    consumer: Option<String>,
) -> Result<Vec<NewMember>, Status> {
    let weight = |member: &NewMember, others: f64| match &consumer {
        Some(consumer) if member.node.as_str() == consumer => f64::INFINITY,
        _ => others,
    };
    let weigh = |member: NewMember| Candidate { weight: weight(&member, 1.0), member };
    let candidates: Vec<Candidate> = members(access)?.into_iter().map(weigh).collect();
    let found = candidates.len();
    if found < count {
        return Err(Status::resource_exhausted(format!(
            "a volume needs {count} nodes for its copies, and {found} are ready: label more nodes with {LABEL}, or use a \
             StorageClass with fewer `replicas`"
        )));
    }
    let (mut fitting, mut failures) = (Vec::new(), Vec::new());
    // Not all nodes of a large cluster are asked, but nodes of all zones.
    for some in spread(candidates, &seed(), found).chunks(ASKED_AT_ONCE) {
        for (member, free_bytes) in measure(some, configs, size_bytes) {
            match free_bytes {
                Ok(bytes) if bytes >= size_bytes => {
                    fitting.push(Candidate { weight: weight(&member, bytes as f64), member });
                }
                Ok(_) => {}
                Err(error) => failures.push(error.to_string()),
            }
        }
        if fitting.len() >= count {
            return Ok(spread(fitting, &seed(), count));
        }
    }
    let fitting = fitting.len();
    if fitting + failures.len() >= count {
        // PVCs show the message, and a large cluster may have lost its network.
        failures.truncate(count);
        return Err(Status::unavailable(format!("too few nodes for {count} copies: {}", failures.join("; "))));
    }
    Err(Status::resource_exhausted(format!(
        "a volume of {} needs {count} nodes with as much free space, and {fitting} have it: make room, or \
         label more nodes with {LABEL}",
        block_io::size::rounded(size_bytes)
    )))
}

/// The size in bytes of the largest volume with `count` copies that can be made now, at most [`BYTES_MAX`]. Nodes that do not
/// answer do not count.
///
/// # Errors
///
/// UNAVAILABLE if the API server does not answer.
pub fn capacity(access: &Access, configs: &Configs, count: usize) -> Result<u64, Status> {
    let members = members(access)?;
    let answers = members.chunks(ASKED_AT_ONCE).flat_map(|some| measure(some, configs, BYTES_MAX));
    let mut free_bytes: Vec<u64> = answers.filter_map(|(_, free_bytes)| free_bytes.ok()).collect();
    free_bytes.sort_unstable();
    Ok(free_bytes.iter().nth_back(count - 1).copied().unwrap_or(0))
}

/// The nodes that may keep copies.
fn members(access: &Access) -> Result<Vec<NewMember>, Status> {
    let nodes = Handle::current().block_on(async {
        let client = kubernetes::connect(access).await.map_err(|error| Status::unavailable(error.to_string()))?;
        let labelled = ListParams::default().labels(LABEL);
        let nodes = Api::<Node>::all(client).list(&labelled).await;
        nodes.map_err(|error| Status::unavailable(format!("cannot list the nodes: {error}")))
    })?;
    Ok(nodes.iter().filter(|node| is_usable(node)).filter_map(member).collect())
}

/// Asks replicas how many bytes their file systems have left. An older replica cannot tell, and counts as one with `unknown`.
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

fn is_usable(node: &Node) -> bool {
    let is_cordoned = node.spec.as_ref().and_then(|spec| spec.unschedulable).unwrap_or(false);
    let conditions = node.status.as_ref().and_then(|status| status.conditions.as_ref());
    let is_ready = conditions.is_some_and(|all| all.iter().any(|one| one.type_ == "Ready" && one.status == "True"));
    is_ready && !is_cordoned && node.metadata.deletion_timestamp.is_none()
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

/// Takes the next node each time from a zone that has the fewest copies so far.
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

/// A random number. The chance that a candidate has the lowest is its share of all weights.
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
/// Nodes with this label have a replica. It is also in `deploy/replicas`.
pub const LABEL: &str = "node-restriction.kubernetes.io/sealblk-replica=true";
/// Annotation of a PVC, which the scheduler writes.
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

//! Chooses the nodes for a volume's copies.
//!
//! Candidates are the nodes that carry the label of the replicas, are ready and not cordoned, and whose replicas
//! answer. A copy goes only where the whole volume, or the data of a restore, fits on one drive of its class at that moment. Disks are thin, so
//! together they may later need more space than there is. During an upgrade, replicas of an older version cannot tell
//! their free space: they may get copies of the default class, too.
//!
//! The first copy goes to the node of the first pod that uses the volume, if that node is known. The others are
//! [spread](manager::site::placement) over zones and free space. Drives that keep rotting come last.
//!
//! If too few nodes are left, one that is cordoned or not ready becomes a member without a copy. So the failure mode counts all members from the start.

use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::{Node, PersistentVolumeClaim};
use kube::api::ListParams;
use kube::{Api, ResourceExt};
use tokio::runtime::Handle;
use tonic::Status;
use uuid::Uuid;

use super::redundancy::TRUE;
use crate::request::unavailable;
use kubernetes::{self, Access};
use manager::site::placement::{Candidate, spread};
use model::{DriveClass, FailureMode, Member, NewMember, NodeName, View};
use replication_io::transport::{self, OpenError};
use replication_io::wire::FreeSpace;
use replication_io::{drive_choice, each};
use tls::Configs;

/// The node that the scheduler has chosen for the first pod with this PVC. `None` if the StorageClass does not wait for
/// that pod (`volumeBindingMode`).
pub fn consumer(pvc: &PersistentVolumeClaim) -> Option<&str> {
    pvc.annotations().get(CONSUMER).map(String::as_str)
}

/// What a volume needs of its nodes.
pub struct Demand<'a> {
    pub copies: usize,
    pub failure_mode: FailureMode,
    pub class: &'a DriveClass,
    /// The free space that each copy needs.
    pub bytes: u64,
    /// The node that is to have a copy, if it can keep one.
    pub consumer: Option<&'a str>,
}

/// The nodes of a new volume.
pub struct Placement {
    pub members: Vec<NewMember>,
    /// The members that get their copies later.
    pub absent: Vec<NodeName>,
}

/// Chooses the nodes for a volume.
///
/// UNAVAILABLE if the API server or the replicas do not answer. RESOURCE_EXHAUSTED if too few nodes have space.
/// FAILED_PRECONDITION while a node is too old for the class.
pub fn choose(access: &Access, configs: &Configs, demand: &Demand<'_>) -> Result<Placement, Status> {
    let &Demand { copies: count, failure_mode, class, bytes: size_bytes, consumer } = demand;
    let nodes = storage_nodes(access)?;
    check_releases(class, &nodes, configs)?;
    let members = usable_members(&nodes);
    let ready = members.len();
    let resting = resting_members(&nodes, configs, class);
    let needed = needed_at_once(count, failure_mode, &resting);
    if ready < needed {
        let remedy = if ready + resting.len() >= count { "uncordon or start a node, " } else { "" };
        return Err(Status::resource_exhausted(format!(
            "a volume needs {needed} nodes for its copies, and {ready} are ready: {remedy}label more nodes with {LABEL}, or use \
             a StorageClass with fewer `replicas`"
        )));
    }
    let candidate = |member: NewMember, weight: f64, is_rotting: bool| {
        let is_consumer = consumer == Some(member.node.as_str());
        Candidate { member, weight: if is_consumer { f64::INFINITY } else { weight }, is_rotting }
    };

    // In a large cluster only some nodes are asked. This order puts nodes of all zones among the first.
    let candidates = members.into_iter().map(|member| candidate(member, 1.0, false)).collect();
    let order = spread(candidates, Uuid::new_v4(), ready);
    let mut fitting = Vec::new();
    let mut failures = Vec::new();
    for batch in order.chunks(ASKED_AT_ONCE) {
        for (member, answer) in measure(batch, configs, class, size_bytes) {
            match answer {
                // A node without a drive of the class has no free byte.
                Ok(room) if room.free_bytes >= size_bytes.max(1) => {
                    fitting.push(candidate(member, room.free_bytes as f64, room.is_rotting));
                }
                Ok(_) => {}
                Err(error) => failures.push(error.to_string()),
            }
        }
        if fitting.iter().filter(|candidate| !candidate.is_rotting).count() >= count {
            break;
        }
    }
    if fitting.len() >= needed {
        let present = count.min(fitting.len());
        let mut members = spread(fitting, Uuid::new_v4(), present);
        let resting = resting.into_iter().map(|member| candidate(member, 1.0, false)).collect();
        let later = spread(resting, Uuid::new_v4(), count - present);
        let absent = later.iter().map(|member| member.node.clone()).collect();
        members.extend(later);
        return Ok(Placement { members, absent });
    }

    if fitting.len() + failures.len() >= needed {
        // The PVC shows this message, which has to stay short also if a large cluster has lost its network.
        failures.truncate(count);
        let can_begin = fitting.len() >= failure_mode.in_sync_min(count);
        let remedy = if can_begin { "; to begin without a node, cordon it" } else { "" };
        return Err(unavailable(format!("too few nodes for {count} copies: {}{remedy}", failures.join("; "))));
    }
    let hint = if class.is_default() { "" } else { "check the name of the class, " };
    Err(Status::resource_exhausted(format!(
        "a volume of {} needs {needed} nodes with as much free space on one drive of the class {class}, and {} have it: \
         {hint}make room, add drives, or label more nodes with {LABEL}",
        block_io::size::rounded(size_bytes),
        fitting.len()
    )))
}

/// The size in bytes of the largest volume with `count` copies that can be made now, at most [`BYTES_MAX`]. Nodes that
/// do not answer do not count.
pub fn capacity(
    access: &Access,
    configs: &Configs,
    count: usize,
    failure_mode: FailureMode,
    class: &DriveClass,
) -> Result<u64, Status> {
    let nodes = storage_nodes(access)?;
    let needed = needed_at_once(count, failure_mode, &resting_members(&nodes, configs, class));
    if check_releases(class, &nodes, configs).is_err() {
        return Ok(0);
    }
    let mut free_bytes = Vec::new();
    for batch in usable_members(&nodes).chunks(ASKED_AT_ONCE) {
        for (_, answer) in measure(batch, configs, class, BYTES_MAX) {
            free_bytes.extend(answer.ok().map(|room| room.free_bytes));
        }
    }
    free_bytes.sort_unstable();
    free_bytes.reverse();
    Ok(free_bytes.get(needed - 1).copied().unwrap_or(0))
}

/// Lists the nodes that have the label of the replicas.
pub fn storage_nodes(access: &Access) -> Result<Vec<Node>, Status> {
    let nodes = Handle::current().block_on(async {
        let client = kubernetes::connect(access).await.map_err(unavailable)?;
        let nodes = Api::<Node>::all(client).list(&ListParams::default().labels(LABEL)).await;
        nodes.map_err(|error| unavailable(format!("cannot list the nodes: {error}")))
    })?;
    Ok(nodes.items)
}

/// The nodes that may get new copies.
fn usable_members(nodes: &[Node]) -> Vec<NewMember> {
    nodes.iter().filter(|node| is_usable(node)).filter_map(member).collect()
}

/// The nodes that take no copy now, and are meant to return. A node that has no drive of the class is left out, if it says so.
fn resting_members(nodes: &[Node], configs: &Configs, class: &DriveClass) -> Vec<NewMember> {
    let resting = nodes.iter().filter(|node| !is_usable(node) && !is_evacuated(node));
    let resting: Vec<NewMember> = resting.filter_map(member).collect();
    if class.is_default() {
        return resting;
    }
    let answers = resting.chunks(ASKED_AT_ONCE).flat_map(|batch| measure(batch, configs, class, 0));
    answers
        .filter(|(_, answer)| !answer.as_ref().is_ok_and(|room| room.free_bytes == 0))
        .map(|(member, _)| member)
        .collect()
}

/// How many of `count` copies a new volume must begin with.
fn needed_at_once(count: usize, failure_mode: FailureMode, resting: &[NewMember]) -> usize {
    failure_mode.in_sync_min(count).max(count.saturating_sub(resting.len()))
}

/// The space that the largest copy of a volume takes. `None` if no copy in sync answers.
pub fn copy_bytes(view: &View, configs: &Configs) -> Option<u64> {
    let deadline = Instant::now() + ANSWER_TIME;
    let in_sync = view.present().filter(|member| view.is_in_sync(&member.node)).collect();
    let ask = |member: &Member| transport::measure(&member.address, &member.node, configs, Some(view.volume), deadline);
    each(in_sync, ask).into_iter().flatten().map(|space| space.copy_bytes).max()
}

/// Fails if the release on a node would refuse the view of a volume with this class. A node that does not answer is passed
/// over, because one dead node must not stop all new volumes.
fn check_releases(class: &DriveClass, nodes: &[Node], configs: &Configs) -> Result<(), Status> {
    if class.is_default() {
        return Ok(());
    }
    let members: Vec<NewMember> = nodes.iter().filter_map(member).collect();
    for batch in members.chunks(ASKED_AT_ONCE) {
        for (member, answer) in measure(batch, configs, class, 0) {
            if answer.is_ok_and(|room| !room.knows_classes) {
                let reason =
                    format!("the class {class} cannot be used until sealblk is upgraded on node {}", member.node);
                return Err(Status::failed_precondition(reason));
            }
        }
    }
    Ok(())
}

/// The room on a node's best drive of one class.
struct Room {
    /// At most [`BYTES_MAX`], and 0 if no drive of the class takes copies.
    free_bytes: u64,
    is_rotting: bool,
    /// False for a replica up to 0.8.0.
    knows_classes: bool,
}

/// Asks replicas for their room. An older replica cannot tell, and is taken to have `unknown` bytes.
fn measure(
    members: &[NewMember],
    configs: &Configs,
    class: &DriveClass,
    unknown: u64,
) -> Vec<(NewMember, Result<Room, OpenError>)> {
    let deadline = Instant::now() + ANSWER_TIME;
    each(members.to_vec(), |member| {
        let answer = transport::measure(&member.address, &member.node, configs, None, deadline);
        (member, room_of(answer, class, unknown))
    })
}

fn room_of(answer: Result<FreeSpace, OpenError>, class: &DriveClass, unknown: u64) -> Result<Room, OpenError> {
    let space = match answer {
        Err(error) if error.is_not_understood() => FreeSpace { free_bytes: unknown, ..FreeSpace::default() },
        answer => answer?,
    };
    let knows_classes = !space.drives.is_empty();
    let (free_bytes, is_rotting) = match drive_choice::best(&space.drives, class) {
        Some(drive) => (drive.free_bytes, drive.is_rotting),
        None if !knows_classes && class.is_default() => (space.free_bytes, space.is_rotting),
        None => (0, false),
    };
    Ok(Room { free_bytes: free_bytes.min(BYTES_MAX), is_rotting, knows_classes })
}

/// Whether a node has the label of the replicas.
pub fn is_labelled(node: &Node) -> bool {
    let Some((name, value)) = LABEL.split_once('=') else { return false };
    node.labels().get(name).is_some_and(|found| found == value)
}

/// Whether a node is cordoned, or an autoscaler is about to drain it.
pub fn is_cordoned(node: &Node) -> bool {
    let Some(spec) = &node.spec else { return false };
    let mut taints = spec.taints.iter().flatten();
    spec.unschedulable == Some(true) || taints.any(|taint| DRAIN_TAINTS.contains(&taint.key.as_str()))
}

/// Whether a node is to give up its copies: it has the annotation for that, or is being deleted.
pub fn is_evacuated(node: &Node) -> bool {
    let is_annotated = node.annotations().get(EVACUATE).is_some_and(|value| TRUE.contains(&value.as_str()));
    is_annotated || node.metadata.deletion_timestamp.is_some()
}

/// Whether a node is ready, and is neither cordoned nor evacuated.
pub fn is_usable(node: &Node) -> bool {
    if is_cordoned(node) || is_evacuated(node) {
        return false;
    }
    let Some(conditions) = node.status.as_ref().and_then(|status| status.conditions.as_ref()) else { return false };
    conditions.iter().any(|condition| condition.type_ == "Ready" && condition.status == "True")
}

/// The node as a member: its replica listens at the address in the annotation, or else at the node's own.
pub fn member(node: &Node) -> Option<NewMember> {
    let address = replica_address(node)?;
    let zone = node.labels().get("topology.kubernetes.io/zone").and_then(|zone| zone.parse().ok());
    Some(NewMember { node: node.name_any().parse().ok()?, address, zone })
}

/// The address at which the replica of a node listens, if the node has a replica. `None` while the node has no address.
pub fn replica_address(node: &Node) -> Option<String> {
    if let Some(address) = node.annotations().get(ADDRESS) {
        return Some(address.clone());
    }
    let addresses = node.status.as_ref()?.addresses.as_ref()?;
    let own = &addresses.iter().find(|address| address.type_ == "InternalIP")?.address;
    Some(if own.contains(':') { format!("[{own}]:{PORT}") } else { format!("{own}:{PORT}") })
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
/// Annotation of a node that is to give up all its copies.
const EVACUATE: &str = "sealblk.io/evacuate";
/// The taints that the cluster autoscaler and Karpenter give a node in place of a cordon.
const DRAIN_TAINTS: [&str; 3] = ["ToBeDeletedByClusterAutoscaler", "karpenter.sh/disrupted", "karpenter.sh/disruption"];
const PORT: u16 = 7420;

#[cfg(test)]
mod tests {
    use super::*;
    use replication_io::wire::{OpeningRefusal, RefusalCode};

    #[test]
    fn older_replicas_get_copies_and_no_answer_is_too_large() {
        let free_bytes = |answer, unknown| room_of(answer, DriveClass::DEFAULT, unknown).map(|room| room.free_bytes);
        let refused =
            |code| Err(OpenError::Refused { node: "node-a".parse().unwrap(), refusal: OpeningRefusal::new(code, "") });
        assert_eq!(free_bytes(refused(RefusalCode::Malformed), 5).unwrap(), 5);
        assert!(free_bytes(refused(RefusalCode::Internal), 5).is_err());
        for (answered, counted) in [(0, 0), (1 << 40, 1 << 40), (u64::MAX, i64::MAX as u64)] {
            assert_eq!(free_bytes(Ok(FreeSpace { free_bytes: answered, ..FreeSpace::default() }), 5).unwrap(), counted);
        }
    }
}

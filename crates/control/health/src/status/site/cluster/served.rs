//! Proves that the writer of a cluster's volume can write, on a node that is ready and has its driver.

use super::{DiskFacts, NodeFacts, Readiness, VolumeFacts};
use crate::problem::{Finding, Problem};
use crate::proof::Proof;
use crate::status::disks::SiteDisk;
use crate::status::host::served::problems_of_process;
use admin::snapshots::now_s;
use admin::volume_status::VolumeStatus;
use model::{ClaimKind, NodeName};
use upkeep::{Condition, Outlook};

pub(super) fn prove(disk: SiteDisk<'_>, volume: &VolumeFacts, facts: &DiskFacts) -> Proof {
    let handle = format!("{}/{}", volume.namespace, volume.name);
    let lost_pvc = volume.is_pvc_lost.then(|| Problem::PvcLost { handle, own: volume.secret_for_pods() });
    if disk.view.is_kept || volume.is_retired {
        // Without a bound PVC, the revival would have the volume's key shredded.
        let bound_pvc = volume.is_bound.then(|| Problem::PvcOnDeletedVolume { remedy: revival(disk, volume) });
        return Proof::unneeded("it is deleted, and stays for its snapshots or clones").and(bound_pvc).and(lost_pvc);
    }
    // The writer of a volume that a person has made needs neither a kubelet nor a driver.
    let node_of = |name: &NodeName| facts.nodes.get(name.as_str()).filter(|_| volume.is_of_driver);
    let has_too_few = disk.health.nodes_with(Condition::InSync).count() < disk.view.in_sync_min();
    let mut proof = match (server(disk), disk.view.last_serving_node()) {
        (Some(_), _) if has_too_few => Problem::WritesWait { disk: disk.argument() }.into(),
        (Some(name), _) => Proof::proven(format!("{name} is its writer, with enough copies in sync for writes")),
        (None, _) if has_too_few => Proof::failed("too few copies are in sync for a writer"),
        (None, Some(name)) if node_of(name).is_some_and(|node| node.readiness == Readiness::Lost) => {
            Proof::unknown(format!("{name} has served it last and is not ready, so its pod may wait there"))
        }
        (None, _) => Proof::unneeded("no node serves it"),
    };
    if let Some(name) = server(disk)
        && let Some(node) = node_of(name)
    {
        if node.readiness != Readiness::Ready {
            proof.add(Problem::WriterNotReady { node: name.clone() });
        }
        proof = proof.and(judge_driver(name.as_str(), node));
    }
    if let Some(name) = server(disk).filter(|name| volume.is_of_driver && node_of(name).is_none()) {
        proof.add(Problem::WriterWithoutNode { node: name.clone() });
    }
    proof = proof.and(lost_pvc).and(volume.second_pvc.clone().map(|pvc| Problem::PvcTwice { pvc }));
    if disk.health.outlook == Some(Outlook::StaleView) {
        proof.add(Proof::failed("its list of copies is outdated"));
    }
    if disk.health.origin.is_some_and(|count| count.in_sync == 0) {
        proof.add(Proof::failed("no copy of its origin answers"));
    }
    let mut troubles = troubles_on_nodes(volume, facts);
    if has_too_few && server(disk).is_some() {
        let reported = Problem::WritesWait { disk: disk.argument() }.without_subject().description;
        troubles.retain(|problem| !matches!(problem, Problem::DiskFails { reason, .. } if *reason == reported));
    }
    proof.and(troubles)
}

/// The way out for a PVC that is bound to a deleted volume.
fn revival(disk: SiteDisk<'_>, volume: &VolumeFacts) -> String {
    if disk.view.is_kept {
        return "delete the PVC, and restore it from a backup, or clone one of its clones".to_owned();
    }
    let VolumeFacts { namespace, name, .. } = volume;
    format!(
        r#"kubectl -n {namespace} patch volumes.sealblk.io {name} --type=merge -p '{{"spec":{{"keptForSnapshots":false}}}}'"#
    )
}

/// What the drivers of the nodes that are ready have said against a volume.
fn troubles_on_nodes(volume: &VolumeFacts, facts: &DiskFacts) -> Vec<Problem> {
    let id = format!("{}/{}", volume.namespace, volume.name);
    let mut problems = Vec::new();
    for (name, node) in facts.nodes.iter().filter(|(_, node)| node.readiness == Readiness::Ready) {
        if let Some(reason) = node.heartbeat.as_ref().and_then(|beat| beat.troubles.get(&id)) {
            problems.push(Problem::DiskFails { node: name.clone(), reason: reason.clone() });
        }
    }
    problems
}

/// What keeps a guest from a process that answers, for the heartbeat of its node.
pub fn trouble_of_process(status: &VolumeStatus) -> Option<String> {
    let problem = problems_of_process("", status).into_iter().next()?;
    Some(problem.without_subject().description)
}

/// The node that serves a volume now. A repair or a command uses the copies, too.
pub(super) fn server(disk: SiteDisk<'_>) -> Option<&NodeName> {
    let is_served = disk.view.claim_kind() == Some(ClaimKind::Service) && disk.site.is_in_use(disk.view);
    disk.view.serving_node().filter(|_| is_served)
}

/// Judges the driver of a node that is ready.
pub(super) fn judge_driver(name: &str, node: &NodeFacts) -> Option<Finding> {
    let problem = match node.heartbeat.as_ref().map(|beat| beat.time_s) {
        _ if node.readiness != Readiness::Ready => return None,
        Some(time_s) if now_s().abs_diff(time_s) <= HEARTBEAT_AGE_MAX_S => return None,
        Some(_) => Problem::DriverStopped { node: name.to_owned() },
        None => Problem::NoHeartbeat,
    };
    Some(problem.of(format!("node {name}")))
}

const HEARTBEAT_AGE_MAX_S: u64 = 60;

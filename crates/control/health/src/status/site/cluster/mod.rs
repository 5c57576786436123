//! What only a cluster has: its controller and drivers, the pods that wait on its lost nodes, and the proofs of its volumes.

mod backup;
mod facts;
mod key;
mod served;
#[cfg(test)]
mod tests;
mod wrapping;

use uuid::Uuid;

use crate::limits::{ROUND_AGE_MAX_S, SCRUB_EVERY_S};
use crate::problem::Problem;
use crate::problem::remedies::{further_node, uncordon};
use crate::proof::{DiskProofs, Proof};
use crate::status::ReadError;
use crate::status::disks::copies::cordoned_node_without_copy;
use crate::status::disks::data::Scrubs;
use crate::status::disks::{SiteDisk, copies, data};
use crate::status::report::Report;
use admin::snapshots::now_s;
use block_io::statistics::PvcRef;
use manager::site::placement::USUAL_COPIES;
use model::FailureMode;
use upkeep::{Waiting, WaitingWorkload};

pub use facts::{
    ClusterFacts, ControllerFacts, Coverage, DiskFacts, Heartbeat, KeyState, NodeFacts, PodSecret, Readiness,
    UpkeepFacts, ViewlessVolume, VolumeFacts,
};
pub use served::trouble_of_process;
pub use wrapping::{BackupKey, KeyFacts, KeyWrapping, RecordFacts, WrappingFacts};

pub(super) fn judge(facts: &ClusterFacts, report: &mut Report) {
    report.is_cluster = true;
    judge_workloads(facts.waiting.as_ref(), report);
    backup::judge(&facts.disks, report);
    facts.viewless.iter().for_each(|volume| prove_viewless(volume, report));
    for PvcRef { namespace, name } in &facts.pending_pvcs {
        let problem = Problem::PvcPending { namespace: namespace.clone(), name: name.clone() };
        report.add(problem.of(format!("disk {namespace}/{name}")));
    }
    let upkeep = facts.controller.as_ref().ok().and_then(|controller| controller.as_ref()?.upkeep.as_ref());
    for (node, &count) in upkeep.iter().flat_map(|upkeep| &upkeep.without_drive) {
        report.add(Problem::DriveForgotten { node: node.to_string(), count }.of(format!("node {node}")));
    }
    // A cluster whose volumes were all made by hand needs no driver.
    let needs_driver = !facts.pending_pvcs.is_empty() || facts.disks.volumes.values().any(|volume| volume.is_of_driver);
    if matches!(facts.controller, Ok(Some(_))) || needs_driver {
        judge_drivers(facts, report);
        facts.disks.keys.findings().into_iter().for_each(|finding| report.add(finding));
    }
}

fn prove_viewless(volume: &ViewlessVolume, report: &mut Report) {
    let subject = format!("volume {}", volume.object);
    let Some(reason) = volume.loss.clone() else { return report.add(Problem::NoCopiesYet.of(subject)) };
    let copies = Problem::VolumeViewLost { reason }.into();
    report.disks.in_site += 1;
    report.add_disk(
        subject,
        None,
        DiskProofs { copies, ..DiskProofs::all(Proof::unknown("it has no list of copies")) },
    );
}

/// Proves a volume of a cluster, for the status.
pub fn prove_disk(disk: SiteDisk<'_>, facts: &ClusterFacts) -> DiskProofs {
    prove_volume(disk, &facts.disks)
}

/// Proves a volume of a cluster, from the facts that the controller has, too.
pub fn prove_volume(disk: SiteDisk<'_>, facts: &DiskFacts) -> DiskProofs {
    let Some(volume) = facts.volumes.get(&disk.view.volume) else {
        return DiskProofs::all(Proof::unknown("its object was not read"));
    };
    let scrubs = match served::server(disk) {
        _ if !volume.is_of_driver => Scrubs::Unscheduled,
        Some(_) => Scrubs::Every(SCRUB_EVERY_S).max(facts.idle_scrubs),
        None => facts.idle_scrubs,
    };
    DiskProofs {
        served: served::prove(disk, volume, facts)
            .and(twin(volume))
            .and(volume.is_stray_clone.then(|| Problem::StrayClone { object: volume.object() }))
            .and(volume.moved_to.clone().map(|pvc| Problem::PvcMoved { pvc })),
        copies: copies::prove(disk).and(single_copy(disk, volume)).and(space_for_lost_clone(disk, volume)),
        data: data::prove(disk, scrubs, &|_, node| Proof::unknown(format!("{node} has its image"))),
        key: key::prove(disk, volume, facts.keys.wrapping.as_ref().ok()).and(key::judge_pod_secret(volume)),
        backup: backup::prove(volume, facts),
    }
}

fn twin(volume: &VolumeFacts) -> Option<Problem> {
    let one = volume.twin.clone()?;
    Some(Problem::VolumeTwice { one, other: volume.object() })
}

/// A clone that still has copies is a problem of its own, which a recovery mends.
fn space_for_lost_clone(disk: SiteDisk<'_>, volume: &VolumeFacts) -> Option<Problem> {
    let has_no_copy = |clone: &Uuid| disk.site.node_with_copy(*clone).is_none();
    volume.lost_clones.iter().any(has_no_copy).then(|| Problem::HeldForLostClone { object: volume.object() })
}

fn single_copy(disk: SiteDisk<'_>, volume: &VolumeFacts) -> Option<Problem> {
    let copies = disk.site.open_nodes().min(USUAL_COPIES);
    // One copy behaves alike in every mode. With several in the mode `hard`, each drain would wait for the pod.
    let mode = if disk.view.failure_mode == FailureMode::Hard { " --failure-mode soft" } else { "" };
    let remedy = if !volume.is_of_driver {
        "see `sealblk disk add-member --help`".to_owned()
    } else if copies < 2
        && let Some(node) = cordoned_node_without_copy(disk)
    {
        uncordon(node)
    } else if copies < 2 {
        further_node(true)
    } else {
        format!("sealblk disk set {} --copies {copies}{mode}", disk.argument())
    };
    let is_live = !disk.view.is_kept && !volume.is_retired;
    (is_live && disk.health.wanted == 1).then_some(Problem::OneCopy { remedy })
}

/// Adds the problems of the controllers, and of the driver's service on each node.
fn judge_drivers(facts: &ClusterFacts, report: &mut Report) {
    let problem = match &facts.controller {
        Ok(Some(controller)) => controller.problem(),
        Ok(None) => Some(Problem::NoController),
        Err(error) => Some(Problem::unseen(error, OTHER_RIGHTS)),
    };
    if let Some(problem) = problem {
        report.add(problem.of("sealblk-csi"));
    }
    if facts.is_operator_down {
        report.add(Problem::NoOperator.of("sealblk-controller"));
    }
    match &facts.pvcs_without_volume {
        Some(pvcs) => pvcs.iter().for_each(|pvc| report.add(Problem::VolumeGone.of(format!("disk {pvc}")))),
        None => report.add(Problem::unseen("cannot be read", OTHER_RIGHTS).of("the PVCs or their PersistentVolumes")),
    }
    for (name, node) in &facts.disks.nodes {
        if (node.is_for_storage || node.heartbeat.is_some())
            && let Some(finding) = served::judge_driver(name, node)
        {
            report.add(finding);
        }
    }
}

impl ControllerFacts {
    /// Whether a controller keeps the conditions of the volumes current.
    pub fn keeps_conditions(&self) -> bool {
        self.upkeep.is_some() && self.problem().is_none()
    }

    fn problem(&self) -> Option<Problem> {
        let Some(renewed_s) = self.renewed_s.filter(|time_s| now_s().abs_diff(*time_s) <= LEASE_AGE_MAX_S) else {
            return Some(Problem::NoController);
        };
        let upkeep = self.upkeep.as_ref()?;
        if renewed_s.saturating_sub(upkeep.round_s) > ROUND_AGE_MAX_S {
            return Some(Problem::ControllerStalls);
        }
        (upkeep.round_s.saturating_sub(upkeep.unwritten_s?) >= UNWRITTEN_MAX_S).then_some(Problem::ConditionsStale)
    }
}

/// Adds a problem for each workload that waits, and for each lost node whose workloads are not known.
fn judge_workloads(waiting: Result<&Waiting, &ReadError>, report: &mut Report) {
    let waiting = match waiting {
        Ok(waiting) => waiting,
        Err(error) => {
            let remedy = "kubectl -n sealblk-system auth can-i get configmap/sealblk-waiting";
            return report.add(Problem::unseen(error, remedy).of("the pods of lost nodes"));
        }
    };
    for WaitingWorkload { subject, description, remedy } in waiting.workloads.iter().cloned() {
        report.add(Problem::WorkloadWaits { reason: description, remedy }.of(subject));
    }
    for node in &waiting.unseen_nodes {
        let reason = "is not ready, and sealblk-csi has not reported which pods wait there";
        let remedy = "kubectl -n sealblk-system logs -l app.kubernetes.io/component=csi -c csi";
        report.add(Problem::unseen(reason, remedy).of(format!("node {node}")));
    }
}

const OTHER_RIGHTS: &str = "apply deploy/tools of this release, whose account may read it";
/// How long the writes of conditions may fail, as while the API server restarts.
const UNWRITTEN_MAX_S: u64 = 30;
/// The time within which the second controller has taken over.
const LEASE_AGE_MAX_S: u64 = 30;

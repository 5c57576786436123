//! Decides whether a workload moves off its lost node.

use std::path::Path;
use std::time::Duration;

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim, PersistentVolumeSpec, Pod};
use k8s_openapi::jiff::Timestamp;
use kube::{Api, ResourceExt};

use super::obstacle::Obstacle;
use super::workload::Workload;
use super::{FencedPods, LABEL};
use crate::controller::upkeep::{Failure, Round, request};
use crate::pods;
use keys::names::CSI_DRIVER;
use model::{MemberState, View};
use replication::presence::Availability;
use replication_io::presence;
use upkeep::{Condition, Health, Outlook};
use view_store::kubernetes::WatchedVolume;

/// One look at the pods of a lost node.
pub struct Look<'a> {
    pub round: &'a Round<'a>,
    pub scope: FencedPods,
    pub node: &'a str,
    pub lost_at: Timestamp,
    pub are_many: bool,
}

/// What becomes of a workload on a lost node.
pub enum Verdict {
    /// The workload has no volume of sealblk, or does not wait for another node.
    Unconcerned,
    Waits(Obstacle),
    Moves,
}

/// The PVCs of a workload.
#[derive(Default)]
struct Pvcs<'a> {
    own: Vec<PodVolume<'a>>,
    foreign: Vec<ForeignPvc>,
}

/// A PVC of a pod that is bound to a volume of the driver.
struct PodVolume<'a> {
    pvc: String,
    /// `None` if the volume's object cannot be read.
    volume: Option<&'a WatchedVolume>,
}

/// A PVC that is bound to a volume of another driver.
struct ForeignPvc {
    name: String,
    /// True if Kubernetes gives the volume to a second node while the first may still write.
    is_shared: bool,
}

impl Look<'_> {
    pub fn judge(&self, workload: &Workload<'_>) -> Result<Verdict, Failure> {
        if !workload.needs_a_node() {
            return Ok(Verdict::Unconcerned);
        }
        let pvcs = self.read_pvcs(workload)?;
        if pvcs.own.is_empty() {
            return Ok(Verdict::Unconcerned);
        }
        Ok(match self.lasting_obstacle(workload, &pvcs.foreign) {
            Some(_) if is_replaced(workload.pod) => Verdict::Unconcerned,
            Some(obstacle) => Verdict::Waits(obstacle),
            None => self.passing_obstacle(&pvcs.own).map_or(Verdict::Moves, Verdict::Waits),
        })
    }

    /// Finds the volumes of a workload's PVCs. Leaves out those without a volume, to which nothing can write.
    fn read_pvcs(&self, workload: &Workload<'_>) -> Result<Pvcs<'_>, Failure> {
        let namespace = workload.pod.namespace().unwrap_or_default();
        let mut pvcs = Pvcs::default();
        for pvc in workload.pvcs() {
            let Some(spec) = self.persistent_volume(&namespace, &pvc)? else { continue };
            if let Some(source) = spec.csi.filter(|source| source.driver == CSI_DRIVER) {
                let mut volumes = self.round.volumes.values().copied();
                let volume = volumes.find(|volume| volume.name.to_string() == source.volume_handle);
                pvcs.own.push(PodVolume { pvc, volume });
            } else {
                let is_shared = spec.access_modes.iter().flatten().any(|mode| mode == "ReadWriteMany");
                pvcs.foreign.push(ForeignPvc { name: pvc, is_shared });
            }
        }
        Ok(pvcs)
    }

    /// Reads the PersistentVolume of a PVC. `None` if the PVC is not bound. A missing object counts as another driver's.
    fn persistent_volume(&self, namespace: &str, pvc: &str) -> Result<Option<PersistentVolumeSpec>, Failure> {
        let client = self.round.client;
        let found = request(Api::<PersistentVolumeClaim>::namespaced(client.clone(), namespace).get_opt(pvc))?;
        let Some(found) = found else { return Ok(Some(PersistentVolumeSpec::default())) };
        let Some(name) = found.spec.and_then(|spec| spec.volume_name) else { return Ok(None) };
        let found = request(Api::<PersistentVolume>::all(client.clone()).get_opt(&name))?;
        Ok(Some(found.and_then(|found| found.spec).unwrap_or_default()))
    }

    /// The obstacle in the workload itself, which only a person can remove.
    fn lasting_obstacle(&self, workload: &Workload<'_>, foreign: &[ForeignPvc]) -> Option<Obstacle> {
        let pod = workload.pod;
        if pod.metadata.deletion_grace_period_seconds == Some(0) {
            return Some(Obstacle::Finalizer);
        }
        // Only a pod that names its node is put on a lost one.
        if pod.creation_timestamp().is_some_and(|created| created.0 > self.lost_at) {
            return Some(Obstacle::HasComeLater);
        }
        let asked_by = asked_by(pod, self.scope);
        // The label vouches for the volumes of other drivers, but no disk survives two guests.
        let is_at_risk = |pvc: &&ForeignPvc| {
            asked_by != Some(FencedPods::Labelled) || (pvc.is_shared && workload.has_guest_that_writes(&pvc.name))
        };
        if let Some(pvc) = foreign.iter().find(is_at_risk) {
            return Some(Obstacle::ForeignPvc(pvc.name.clone()));
        }
        match asked_by {
            Some(_) => None,
            None if pods::controller_kind(pod).is_none() => Some(Obstacle::NoController),
            None => Some(Obstacle::NotLabelled),
        }
    }

    /// The obstacle in the state of the nodes and the copies.
    fn passing_obstacle(&self, volumes: &[PodVolume<'_>]) -> Option<Obstacle> {
        if self.are_many {
            return Some(Obstacle::ManyLost);
        }
        let mut storage_nodes = self.round.site.nodes.iter();
        if storage_nodes.any(|(name, node)| name.as_str() == self.node && !node.is_silent()) {
            return Some(Obstacle::ReplicaAnswers);
        }
        volumes.iter().find_map(|volume| self.obstacle_of(volume))
    }

    fn obstacle_of(&self, PodVolume { pvc, volume }: &PodVolume<'_>) -> Option<Obstacle> {
        let too_few = Some(Obstacle::TooFewCopies(pvc.clone()));
        let Some(WatchedVolume { view, .. }) = volume else { return too_few };
        let Some(health) = self.round.plan.health.get(&view.volume) else { return too_few };
        if !can_be_served(view, health) {
            return too_few;
        }
        // As the target of a migration, a pod has a volume that another node writes.
        let is_writer = view.holder().is_some_and(|writer| writer.node.as_str() == self.node);
        if is_writer && self.ask_copies(view, health) != Availability::Free {
            return Some(Obstacle::StillServed(pvc.clone()));
        }
        None
    }

    /// Asks the copies that have answered in this round whether the volume's writer is alive.
    fn ask_copies(&self, view: &View, health: &Health) -> Availability {
        let mut answering = view.clone();
        for member in &mut answering.members {
            if health.condition_of(&member.node) != Some(Condition::InSync) {
                member.state = MemberState::Behind;
            }
        }
        let service = self.round.service;
        // This process has no copy.
        presence::ask(&answering, &service.name, Path::new(""), &service.tls.current(), ANSWER_TIME).0
    }
}

/// The narrowest scope that has this pod. `None` if `scope` does not have it.
fn asked_by(pod: &Pod, scope: FencedPods) -> Option<FencedPods> {
    match pod.labels().get(LABEL) {
        // StorageOS reads the label as Go does.
        Some(value) if ["true", "True", "TRUE", "t", "T", "1"].contains(&value.as_str()) => Some(FencedPods::Labelled),
        None if scope == FencedPods::All && pods::controller_kind(pod).is_some() => Some(FencedPods::All),
        _ => None,
    }
}

/// Whether the pod's controller has made another pod already, as it does not wait for the end of a deleted one.
fn is_replaced(pod: &Pod) -> bool {
    pod.metadata.deletion_timestamp.is_some() && matches!(pods::controller_kind(pod), Some("ReplicaSet" | "Job"))
}

/// Whether a node could read and write the volume with the copies that answer.
///
/// The next writer brings a copy that is behind into sync. After a blackout no repair does, as the old writer may still live.
fn can_be_served(view: &View, health: &Health) -> bool {
    let in_sync = health.count().in_sync;
    let catching_up = health.nodes_with(Condition::Behind).filter(|node| !health.causes.contains_key(*node)).count();
    let has_copies = in_sync > 0 && in_sync + catching_up >= view.in_sync_min();
    let has_origin = health.origin.is_none_or(|origin| origin.in_sync > 0);
    let is_in_doubt = matches!(health.outlook, Some(Outlook::Diverged(_) | Outlook::StaleView));
    has_copies && has_origin && !is_in_doubt
}

const ANSWER_TIME: Duration = Duration::from_secs(3);

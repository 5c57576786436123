//! Guards each storage node against a drain that would cost a volume too many copies.
//!
//! A drain passes over the pods of DaemonSets. So each storage node gets a **guard**: a pod that does nothing, with a
//! disruption budget that forbids its eviction. The budget is removed while the plan lets the drain pass.
//!
//! A node also keeps the label [`COPIES_LABEL`] until its last copy has moved, so that its replica outlasts the label
//! that an administrator has taken away.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::{Node, ObjectReference, Pod, PodTemplate, Toleration};
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::api::{DeleteParams, Patch, PatchParams, PostParams};
use kube::{Api, Resource};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::json;
use uuid::Uuid;

use super::watched::{GuardObjects, GuardPod};
use super::{Failure, Round, request};
use crate::events;
use crate::notices::tag;
use manager::site::Drain;
use model::NodeName;
use upkeep::DrainVerdict;

/// The label of the guards' pods and budgets. Its value is the name of the guard.
pub const GUARD_LABEL: &str = "sealblk.io/guard";
/// The label of the nodes that have copies, or may get some. It is also in `deploy/replicas`.
pub const COPIES_LABEL: &str = "node-restriction.kubernetes.io/sealblk-copies";

/// What upkeep remembers of the guards.
#[derive(Default)]
pub struct Guards {
    /// When to try again, after a failure.
    next_attempt: Option<Instant>,
    /// When each node whose drain waits got its last event.
    told: HashMap<String, Instant>,
}

/// The name of a node's guard. The node's own name may be too long for a label.
pub fn name_for(node: &str) -> String {
    format!("sealblk-guard-{}", tag(node))
}

/// Whether a toleration is for every taint. Karpenter neither evicts a pod that tolerates its taint, nor waits for it.
pub fn tolerates_all(toleration: &Toleration) -> bool {
    toleration.key.is_none() && toleration.effect.is_none()
}

impl Guards {
    /// Brings the guards and the labels of the nodes in line with the plan.
    pub fn update(&mut self, round: &Round<'_>) -> Result<(), Failure> {
        if self.next_attempt.is_some_and(|time| Instant::now() < time) {
            return Ok(());
        }
        let storage = storage_nodes(round);
        let labelled = update_labels(round, &storage);
        let guarded = match &round.objects.guards {
            Some(objects) => update_guards(round, objects, &storage),
            None => Ok(()),
        };
        let updated = labelled.and(guarded).and(self.tell_waiting_drains(round));
        self.next_attempt = if updated.is_err() { Some(Instant::now() + RETRY_PAUSE) } else { None };
        updated
    }

    /// Gives each node whose drain waits an event with the reason, from time to time.
    fn tell_waiting_drains(&mut self, round: &Round<'_>) -> Result<(), Failure> {
        let earlier = std::mem::take(&mut self.told);
        for (node, verdict) in &round.plan.drains {
            let DrainVerdict::Waits(volumes) = verdict else { continue };
            let time = match earlier.get(node.as_str()) {
                Some(time) if time.elapsed() < EVENT_INTERVAL => *time,
                _ => {
                    send_event(round, node.as_str(), why_drain_waits(round, node, volumes))?;
                    Instant::now()
                }
            };
            self.told.insert(node.to_string(), time);
        }
        Ok(())
    }
}

/// The nodes that have the label of the replicas, are members of a volume, or have a copy to delete.
fn storage_nodes<'a>(round: &'a Round<'_>) -> BTreeSet<&'a str> {
    let mut used: HashSet<&str> = round.plan.leftovers.iter().map(|leftover| leftover.node.as_str()).collect();
    for volume in &round.site.volumes {
        used.extend(volume.view.present().map(|member| member.node.as_str()));
    }
    let nodes = round.objects.nodes.iter();
    let storage = nodes.filter(|(name, node)| node.is_labelled || used.contains(name.as_str()));
    storage.map(|(name, _)| name.as_str()).collect()
}

fn update_labels(round: &Round<'_>, storage: &BTreeSet<&str>) -> Result<(), Failure> {
    let nodes = Api::<Node>::all(round.client.clone());
    for (name, node) in &round.objects.nodes {
        let is_storage = storage.contains(name.as_str());
        if is_storage != node.has_copies_label {
            let value = if is_storage { json!("true") } else { json!(null) };
            let patch = Patch::Merge(json!({"metadata": {"labels": {COPIES_LABEL: value}}}));
            request(nodes.patch(name, &PatchParams::default(), &patch))?;
        }
    }
    Ok(())
}

fn update_guards(round: &Round<'_>, objects: &GuardObjects, storage: &BTreeSet<&str>) -> Result<(), Failure> {
    let mut maker = GuardMaker { round, template: None };
    let nodes: BTreeMap<String, &str> = storage.iter().map(|node| (name_for(node), *node)).collect();
    let is_passing = |node: &str| {
        let verdict = node.parse().ok().and_then(|node| round.plan.drains.get(&node));
        verdict == Some(&DrainVerdict::Passes)
    };
    // Budgets are made before others are removed, so that no two drains pass that exclude each other.
    for (guard, node) in &nodes {
        if !objects.budgets.contains_key(guard) && !is_passing(node) {
            maker.make_budget(guard)?;
        }
        // A drain that has evicted the guard must not find another.
        if !objects.pods.contains_key(guard) && !round.objects.nodes[*node].is_cordoned {
            maker.make_pod(guard, node)?;
        }
    }
    for guard in objects.budgets.keys() {
        if nodes.get(guard).is_none_or(|node| is_passing(node)) {
            delete::<PodDisruptionBudget>(round, guard)?;
        }
    }
    for (guard, pod) in &objects.pods {
        let is_useless = match nodes.get(guard) {
            None => **pod != GuardPod::Terminating,
            Some(node) => {
                matches!(**pod, GuardPod::Ended | GuardPod::Outdated) && !round.objects.nodes[*node].is_cordoned
            }
        };
        if is_useless {
            delete::<Pod>(round, guard)?;
        }
    }
    Ok(())
}

/// Makes the objects of guards. They belong to the PodTemplate, and so go when sealblk is removed from the cluster.
struct GuardMaker<'a> {
    round: &'a Round<'a>,
    /// The template, once it was read in this round.
    template: Option<PodTemplate>,
}

impl GuardMaker<'_> {
    fn make_budget(&mut self, guard: &str) -> Result<(), Failure> {
        let spec = json!({"minAvailable": 1, "selector": {"matchLabels": {GUARD_LABEL: guard}}});
        let metadata = self.metadata(guard)?;
        create(self.round, &PodDisruptionBudget { metadata, spec: serde_json::from_value(spec)?, status: None })
    }

    fn make_pod(&mut self, guard: &str, node: &str) -> Result<(), Failure> {
        let metadata = self.metadata(guard)?;
        let mut spec = self.template()?.template.clone().unwrap_or_default().spec.unwrap_or_default();
        spec.node_name = Some(node.to_owned());
        // The template may still be that of 0.7.
        for toleration in spec.tolerations.iter_mut().flatten().filter(|toleration| tolerates_all(toleration)) {
            toleration.effect = Some("NoExecute".to_owned());
        }
        create(self.round, &Pod { metadata, spec: Some(spec), status: None })
    }

    fn metadata(&mut self, guard: &str) -> Result<ObjectMeta, Failure> {
        let template = self.template()?;
        let mut metadata = template.template.clone().unwrap_or_default().metadata.unwrap_or_default();
        metadata.name = Some(guard.to_owned());
        metadata.labels.get_or_insert_default().insert(GUARD_LABEL.to_owned(), guard.to_owned());
        // Without --force, `kubectl drain` refuses a pod that has no controller.
        metadata.owner_references = Some(template.controller_owner_ref(&()).into_iter().collect());
        for owner in metadata.owner_references.iter_mut().flatten() {
            owner.block_owner_deletion = None;
        }
        Ok(metadata)
    }

    fn template(&mut self) -> Result<&PodTemplate, Failure> {
        let template = match self.template.take() {
            Some(template) => template,
            None => request(api::<PodTemplate>(self.round).get(TEMPLATE))?,
        };
        Ok(self.template.insert(template))
    }
}

/// A kind of object in the controller's namespace.
trait Own:
    Resource<Scope = k8s_openapi::NamespaceResourceScope, DynamicType = ()>
    + Clone
    + DeserializeOwned
    + Serialize
    + std::fmt::Debug
{
}

impl Own for Pod {}
impl Own for PodDisruptionBudget {}
impl Own for PodTemplate {}

fn api<K: Own>(round: &Round<'_>) -> Api<K> {
    Api::namespaced(round.client.clone(), round.service.namespace.as_str())
}

/// Creates an object, unless it exists and the watch has not shown it yet.
fn create<K: Own>(round: &Round<'_>, object: &K) -> Result<(), Failure> {
    request(async {
        match api::<K>(round).create(&PostParams::default(), object).await {
            Err(kube::Error::Api(status)) if status.is_already_exists() => Ok(()),
            created => created.map(drop),
        }
    })
}

fn delete<K: Own>(round: &Round<'_>, name: &str) -> Result<(), Failure> {
    request(async {
        match api::<K>(round).delete(name, &DeleteParams::default()).await {
            Err(kube::Error::Api(status)) if status.is_not_found() => Ok(()),
            deleted => deleted.map(drop),
        }
    })
}

fn why_drain_waits(round: &Round<'_>, drained: &NodeName, volumes: &[Uuid]) -> String {
    let mut reasons = Vec::new();
    for id in volumes.iter().take(VOLUMES_NAMED) {
        let health = &round.plan.health[id];
        let volume = round.volumes[id];
        let mut remarks = health.remarks();
        let is_drained = |node: &NodeName| matches!(round.site.nodes[node].drain, Drain::Allowed | Drain::Passed);
        let is_other_drained = volume.view.present().any(|member| member.node != *drained && is_drained(&member.node));
        if health.is_whole() && health.wanted > 1 && volume.view.needs_all_copies() && !is_other_drained {
            let mode = format!("its writes need all copies in the failure mode {}", volume.view.failure_mode);
            remarks = if remarks.is_empty() { mode } else { format!("{mode}; {remarks}") };
        } else if remarks.is_empty() {
            remarks = "another of its nodes is being drained".to_owned();
        }
        reasons.push(format!("{} ({}: {remarks})", volume.name, health.count()));
    }
    if volumes.len() > VOLUMES_NAMED {
        reasons.push(format!("and {} more", volumes.len() - VOLUMES_NAMED));
    }
    let advice = if round.site.open_nodes() == 0 { SHUTDOWN_ADVICE } else { "" };
    format!("A drain waits for the volumes that cannot spare this node's copy: {}{advice}", reasons.join(", "))
}

fn send_event(round: &Round<'_>, node: &str, message: String) -> Result<(), Failure> {
    log::info!("node {node}: {message}");
    let object = ObjectReference {
        api_version: Some("v1".to_owned()),
        kind: Some("Node".to_owned()),
        name: Some(node.to_owned()),
        uid: round.objects.nodes.get(node).and_then(|node| node.uid.clone()),
        ..ObjectReference::default()
    };
    request(events::warn(round.client, object, "DrainWaits", &message))
}

/// The name of the PodTemplate in `deploy/csi/guard.yaml`.
const TEMPLATE: &str = "sealblk-guard";
const SHUTDOWN_ADVICE: &str =
    ". To shut all nodes down with their drives, give the drain --pod-selector='app.kubernetes.io/name!=sealblk'";
const RETRY_PAUSE: Duration = Duration::from_secs(10);
const EVENT_INTERVAL: Duration = Duration::from_secs(300);
const VOLUMES_NAMED: usize = 3;

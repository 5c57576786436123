//! Groups the pods of a node that move together.
//!
//! Most pods move alone. A KubeVirt VM has several pods on its node:
//!
//! - The **launcher** runs QEMU. Its controller is the VirtualMachineInstance.
//! - A finished launcher remains of each migration away from the node. KubeVirt takes the newest launcher on the VM's node
//!   for the present one, even if that has finished. So the VM restarts only when all of them are gone.
//! - An **attachment pod**, `hp-volume-…`, has the hotplugged PVCs. Its controller is a launcher.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use kube::{Client, ResourceExt};

use super::machine::{INSTANCE_KIND, Machine};
use crate::controller::backups::User;
use crate::controller::upkeep::{Failure, request};
use crate::pods;

/// A pod, or all pods of a VM on one node.
pub struct Workload<'a> {
    /// The pod whose labels count. For a VM, that is its present launcher.
    pub pod: &'a Pod,
    /// The earlier launchers and the attachment pods of a VM.
    companions: Vec<&'a Pod>,
    /// The VM, once it is [read](Self::read_machine). `None` unless KubeVirt expects the VM on this node.
    pub machine: Option<Machine>,
}

impl<'a> Workload<'a> {
    /// Puts each pod of a node into one workload.
    pub fn group(pods: &'a [Pod]) -> Vec<Workload<'a>> {
        let mut workloads = Vec::new();
        let mut machines: BTreeMap<_, Vec<&Pod>> = BTreeMap::new();
        for pod in pods {
            let controlling_pod = pods.iter().find(|other| controls(other, pod));
            match instance_of(controlling_pod.unwrap_or(pod)) {
                // A tenant can write any UID into a pod, and must not join the VM of another namespace by that.
                Some(instance) => machines.entry((pod.namespace(), &instance.uid)).or_default().push(pod),
                None => workloads.push(Workload { pod, companions: Vec::new(), machine: None }),
            }
        }
        for mut companions in machines.into_values() {
            companions
                .sort_by_key(|pod| (instance_of(pod).is_some(), !pods::has_finished(pod), pod.creation_timestamp()));
            if let Some(pod) = companions.pop() {
                workloads.push(Workload { pod, companions, machine: None });
            }
        }
        workloads
    }

    /// Reads the VM of a launcher. The VM of a migration's target, or of a former source, is on another node.
    pub fn read_machine(&mut self, client: &Client, node: &str) -> Result<(), Failure> {
        let Some(instance) = instance_of(self.pod) else { return Ok(()) };
        let machine = request(Machine::read(client, &self.pod.namespace().unwrap_or_default(), instance))?;
        self.machine = machine.filter(|machine| machine.is_on(node));
        Ok(())
    }

    /// Whether the workload should run, and could do so on another node.
    pub fn needs_a_node(&self) -> bool {
        if pods::has_finished(self.pod) {
            return self.machine.as_ref().is_some_and(|machine| !machine.has_ended());
        }
        pods::controller_kind(self.pod) != Some("DaemonSet")
    }

    /// What people call the workload, such as `VM vms/debian`.
    pub fn name(&self) -> String {
        match &self.machine {
            Some(machine) => format!("VM {}", machine.full_name()),
            None => format!("pod {}", pods::full_name(self.pod)),
        }
    }

    /// The workload as the user of its volumes.
    pub fn user(&self) -> User {
        match instance_of(self.pod) {
            Some(instance) => User::Machine(instance.name.clone()),
            None => User::Pod(self.pod.name_any()),
        }
    }

    /// The names of all PVCs that the workload may be using.
    pub fn pvcs(&self) -> BTreeSet<String> {
        let running = self.companions.iter().copied().filter(|pod| !pods::has_finished(pod));
        let mut names: BTreeSet<String> = running.flat_map(pvcs_of).collect();
        names.extend(pvcs_of(self.pod));
        names.extend(self.machine.iter().flat_map(Machine::pvcs).map(|pvc| pvc.name));
        names
    }

    /// Whether the workload is a VM that has this PVC as a writable disk.
    pub fn has_guest_that_writes(&self, name: &str) -> bool {
        self.machine.iter().flat_map(Machine::pvcs).any(|pvc| pvc.name == name && pvc.is_writable_disk)
    }

    /// All pods. The one whose labels count is the last, so that the next look finishes an interrupted deletion.
    pub fn pods_to_delete(&self) -> impl Iterator<Item = &'a Pod> {
        self.companions.iter().copied().chain([self.pod])
    }
}

/// The VirtualMachineInstance of a launcher. `None` for any other pod.
fn instance_of(pod: &Pod) -> Option<&OwnerReference> {
    pods::controller(pod).filter(|owner| owner.kind == INSTANCE_KIND)
}

/// Whether `owner` is the controller of `pod`.
fn controls(owner: &Pod, pod: &Pod) -> bool {
    let Some(controller) = pods::controller(pod) else { return false };
    owner.metadata.uid.as_ref() == Some(&controller.uid) && owner.metadata.namespace == pod.metadata.namespace
}

/// The names of a pod's PVCs.
fn pvcs_of(pod: &Pod) -> Vec<String> {
    let mut names = Vec::new();
    for volume in pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten()) {
        if let Some(source) = &volume.persistent_volume_claim {
            names.push(source.claim_name.clone());
        } else if volume.ephemeral.is_some() {
            names.push(format!("{}-{}", pod.name_any(), volume.name));
        }
    }
    names
}

//! The objects of a VM, as KubeVirt's controller makes and reads them.

use serde_json::{Value, json};

use crate::csi::fencing::Tenant;
use crate::kubernetes::machines::definition;
use crate::volumes::fixture::name;

/// A VirtualMachine, and its VirtualMachineInstance.
pub struct Machine<'a> {
    tenant: &'a Tenant<'a>,
    name: &'a str,
    disks: Disks<'a>,
    pub machine: Value,
    pub instance: Value,
}

/// The PVCs of a VM. Each volume has the name of its PVC.
#[derive(Clone, Copy)]
pub struct Disks<'a> {
    pub fixed: &'a [&'a str],
    pub hotplugged: &'a [&'a str],
}

/// Lets the cluster store VMs.
pub fn define_kinds(tenant: &Tenant<'_>) {
    tenant.cluster.create(&definition("VirtualMachine", "vm"));
    tenant.cluster.create(&definition("VirtualMachineInstance", "vmi"));
    tenant.cluster.kubectl(&["wait", "--for=condition=Established", "crd", "--all"]);
}

impl<'a> Machine<'a> {
    /// Makes a VM without pods. `fenced` is the value of its label `storageos.com/fenced`.
    pub fn define(tenant: &'a Tenant<'a>, name: &'a str, fenced: Option<&str>, disks: Disks<'a>) -> Machine<'a> {
        let mut volumes = Vec::new();
        let mut devices = Vec::new();
        let mut statuses = Vec::new();
        for pvc in disks.fixed {
            volumes.push(volume(pvc));
            devices.push(json!({"name": pvc, "disk": {"bus": "virtio"}}));
            statuses.push(json!({"name": pvc, "persistentVolumeClaimInfo": {"claimName": pvc}}));
        }
        for pvc in disks.hotplugged {
            volumes.push(json!({"name": pvc, "dataVolume": {"name": pvc, "hotpluggable": true}}));
            devices.push(json!({"name": pvc, "disk": {"bus": "scsi"}}));
            statuses.push(json!({
                "name": pvc, "phase": "Ready", "persistentVolumeClaimInfo": {"claimName": pvc},
                "hotplugVolume": {"attachPodName": format!("hp-volume-{name}")},
            }));
        }
        let labels = fenced.map(|value| json!({"storageos.com/fenced": value}));
        let spec = json!({"volumes": volumes, "domain": {"devices": {"disks": devices}}});
        let machine = tenant.cluster.create(&json!({
            "apiVersion": "kubevirt.io/v1", "kind": "VirtualMachine",
            "metadata": {"namespace": tenant.namespace, "name": name},
            "spec": {"runStrategy": "Always", "template": {"metadata": {"labels": labels}, "spec": spec}},
        }));
        let instance = tenant.cluster.create(&json!({
            "apiVersion": "kubevirt.io/v1", "kind": "VirtualMachineInstance",
            "metadata": {
                "namespace": tenant.namespace, "name": name, "labels": labels, "ownerReferences": controlled_by(&machine),
            },
            "spec": spec, "status": {"phase": "Running", "volumeStatus": statuses},
        }));
        Machine { tenant, name, disks, machine, instance }
    }

    /// Starts the VM on the first of these nodes, and migrates it to each of the others. The launchers get the names
    /// `virt-launcher-NAME-0`, `virt-launcher-NAME-1`, and so on.
    pub fn run_on(self, nodes: &[usize]) -> Machine<'a> {
        let (&last, earlier) = nodes.split_last().expect("a node");
        for (number, &node) in earlier.iter().enumerate() {
            self.create_launcher(number, node, "Succeeded");
        }
        let launcher = self.create_launcher(earlier.len(), last, "Running");
        if !self.disks.hotplugged.is_empty() {
            let metadata = json!({
                "name": format!("hp-volume-{}", self.name), "labels": {"kubevirt.io": "hotplug-disk"},
                "ownerReferences": controlled_by(&launcher),
            });
            self.create_pod(metadata, last, self.disks.hotplugged, "Running");
        }
        self.patch_instance(&json!({"status": {"nodeName": name(last)}}));
        self
    }

    /// Makes a launcher, which has the labels of the instance, and none of the hotplugged PVCs.
    pub fn create_launcher(&self, number: usize, node: usize, phase: &str) -> Value {
        let mut labels = self.instance["metadata"]["labels"].clone();
        labels["kubevirt.io"] = json!("virt-launcher");
        labels["kubevirt.io/created-by"] = self.instance["metadata"]["uid"].clone();
        let metadata = json!({
            "name": format!("virt-launcher-{}-{number}", self.name), "labels": labels,
            "ownerReferences": controlled_by(&self.instance),
        });
        self.create_pod(metadata, node, self.disks.fixed, phase)
    }

    /// Takes the hotplugged disks out of the spec. Their status stays until the node has unplugged them.
    pub fn begin_to_unplug(&self) {
        let volumes: Value = self.disks.fixed.iter().copied().map(volume).collect();
        self.patch_instance(&json!({"spec": {"volumes": volumes}}));
    }

    fn create_pod(&self, mut metadata: Value, node: usize, pvcs: &[&str], phase: &str) -> Value {
        let Tenant { cluster, namespace } = self.tenant;
        metadata["namespace"] = json!(namespace);
        let volumes: Value = pvcs.iter().copied().map(volume).collect();
        let containers = json!([{"name": "compute", "image": "virt-launcher"}]);
        let spec =
            json!({"nodeName": name(node), "restartPolicy": "Never", "containers": containers, "volumes": volumes});
        let pod = cluster.create(&json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec}));
        let status = json!({"status": {"phase": phase}}).to_string();
        let pod_name = metadata["name"].as_str().expect("a name");
        cluster.kubectl(&["-n", namespace, "patch", "pod", pod_name, "--subresource=status", "-p", &status]);
        pod
    }

    fn patch_instance(&self, patch: &Value) {
        self.tenant.cluster.patch(self.tenant.namespace, &format!("vmi/{}", self.name), patch);
    }
}

fn volume(pvc: &str) -> Value {
    json!({"name": pvc, "persistentVolumeClaim": {"claimName": pvc}})
}

/// The owner references of an object that `owner` controls.
fn controlled_by(owner: &Value) -> Value {
    json!([{
        "apiVersion": owner["apiVersion"], "kind": owner["kind"], "name": owner["metadata"]["name"],
        "uid": owner["metadata"]["uid"], "controller": true, "blockOwnerDeletion": true,
    }])
}

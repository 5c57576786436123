//! Reads the disks of a KubeVirt VM from its VirtualMachineInstance.
//!
//! The VM's pods do not tell all: QEMU keeps a hotplugged disk when Kubernetes evicts the attachment pod of a lost node.

use k8s_openapi::api::core::v1::ObjectReference;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use kube::api::{ApiResource, DynamicObject, GroupVersionKind};
use kube::{Api, Client, Resource, ResourceExt};
use serde_json::Value;

/// A VirtualMachineInstance.
pub struct Machine(DynamicObject);

/// A PVC that a VM names.
pub struct MachinePvc {
    pub name: String,
    /// False for a read-only disk, and for a file system that the guest shares with others.
    pub is_writable_disk: bool,
}

impl Machine {
    /// Reads the controller of a launcher. `None` if that has gone.
    pub async fn read(
        client: &Client,
        namespace: &str,
        owner: &OwnerReference,
    ) -> Result<Option<Machine>, kube::Error> {
        let instances = Api::<DynamicObject>::namespaced_with(client.clone(), namespace, &resource());
        match instances.get(&owner.name).await {
            Ok(found) if found.metadata.uid.as_ref() == Some(&owner.uid) => Ok(Some(Machine(found))),
            Ok(_) => Ok(None),
            // A cluster without KubeVirt gives this code without a reason.
            Err(kube::Error::Api(status)) if status.code == 404 => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// The VM as `NAMESPACE/NAME`.
    pub fn full_name(&self) -> String {
        format!("{}/{}", self.0.namespace().unwrap_or_default(), self.0.name_any())
    }

    /// Whether a launcher on this node is the VM's own. KubeVirt names the node only once the first launcher is ready.
    pub fn is_on(&self, node: &str) -> bool {
        self.0.data["status"]["nodeName"].as_str().is_none_or(|name| name == node)
    }

    pub fn has_ended(&self) -> bool {
        matches!(self.0.data["status"]["phase"].as_str(), Some("Succeeded" | "Failed"))
    }

    /// The objects that get the VM's events: the instance, and its VirtualMachine, which outlasts a restart.
    pub fn objects(&self) -> Vec<ObjectReference> {
        let mut objects = vec![self.0.object_ref(&resource())];
        if let Some(owner) = self.0.owner_references().iter().find(|owner| owner.kind == "VirtualMachine") {
            objects.push(ObjectReference {
                api_version: Some(owner.api_version.clone()),
                kind: Some(owner.kind.clone()),
                namespace: self.0.namespace(),
                name: Some(owner.name.clone()),
                uid: Some(owner.uid.clone()),
                ..ObjectReference::default()
            });
        }
        objects
    }

    /// The PVCs of the VM's volumes, hotplugged or not.
    pub fn pvcs(&self) -> Vec<MachinePvc> {
        let volumes = items(&self.0.data["spec"]["volumes"]);
        let mut pvcs = Vec::new();
        for volume in volumes {
            let of_pvc = volume["persistentVolumeClaim"]["claimName"].as_str();
            if let Some(name) = of_pvc.or(volume["dataVolume"]["name"].as_str()) {
                pvcs.push(MachinePvc { name: name.to_owned(), is_writable_disk: self.is_writable_disk(volume) });
            }
        }
        // A disk that is being unplugged has left the spec, and the guest still has it.
        for status in items(&self.0.data["status"]["volumeStatus"]) {
            if status["hotplugVolume"].is_object()
                && volumes.iter().all(|volume| volume["name"] != status["name"])
                && let Some(name) = status["persistentVolumeClaimInfo"]["claimName"].as_str()
            {
                pvcs.push(MachinePvc { name: name.to_owned(), is_writable_disk: true });
            }
        }
        pvcs
    }

    fn is_writable_disk(&self, volume: &Value) -> bool {
        let disks = items(&self.0.data["spec"]["domain"]["devices"]["disks"]);
        let Some(disk) = disks.iter().find(|disk| disk["name"] == volume["name"]) else {
            // KubeVirt makes a disk of each volume that no device names.
            let file_systems = items(&self.0.data["spec"]["domain"]["devices"]["filesystems"]);
            return file_systems.iter().all(|file_system| file_system["name"] != volume["name"]);
        };
        if disk["cdrom"].is_object() {
            return disk["cdrom"]["readonly"] == false;
        }
        disk["disk"]["readonly"] != true && disk["lun"]["readonly"] != true
    }
}

fn resource() -> ApiResource {
    ApiResource::from_gvk(&GroupVersionKind::gvk("kubevirt.io", "v1", INSTANCE_KIND))
}

/// The items of a list, which may be missing.
fn items(list: &Value) -> &[Value] {
    list.as_array().map_or(&[], Vec::as_slice)
}

pub const INSTANCE_KIND: &str = "VirtualMachineInstance";

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn read_only_disks_and_shared_file_systems_are_no_writable_disks() {
        let is_writable = |devices: Value| {
            let spec = json!({"volumes": [{"name": "a", "dataVolume": {"name": "b"}}], "domain": {"devices": devices}});
            let machine = Machine(DynamicObject::new("vm", &resource()).data(json!({"spec": spec})));
            machine.pvcs()[0].is_writable_disk
        };
        assert!(is_writable(json!({})));
        assert!(is_writable(json!({"disks": [{"name": "a", "lun": {}, "shareable": true}]})));
        assert!(is_writable(json!({"disks": [{"name": "a", "cdrom": {"readonly": false}}]})));
        assert!(!is_writable(json!({"disks": [{"name": "a", "cdrom": {}}]})));
        assert!(!is_writable(json!({"disks": [{"name": "a", "disk": {"readonly": true}}]})));
        assert!(!is_writable(json!({"filesystems": [{"name": "a", "virtiofs": {}}]})));
    }
}

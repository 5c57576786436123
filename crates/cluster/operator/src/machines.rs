//! Tells KubeVirt which disks of a virtual machine are sealblk's, so that users name the PVC and nothing else.
//!
//! KubeVirt's plugin (`deploy/kubevirt/plugin.yaml`) points such disks to their sockets. The plugin sees the machine's
//! volumes, but not their PVCs. So this webhook adds [`DISKS_ANNOTATION`] to the machine.
//!
//! No machine is ever refused, and a machine without a PVC of sealblk stays as it is. If the annotation is missing
//! because the operator was down, KubeVirt uses the volume's file `disk.img`.

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use kube::core::NotUsed;
use kube::core::object::Object;
use kube::{Api, Client, ResourceExt};
use serde::Deserialize;
use serde_json::{Value, json};

use crate::classes;
use crate::pvc::Pvc;
use crate::review::{BadReview, admit, annotation_path, parse};
use keys::names::{KIND_ATTRIBUTE, Namespace, ObjectName};

/// Annotation of a VirtualMachineInstance: the names of its volumes that have a socket, separated by commas.
pub const DISKS_ANNOTATION: &str = "sealblk.io/disks";

/// Answers the review of a VirtualMachineInstance.
pub async fn review(client: &Client, body: &[u8]) -> Result<Vec<u8>, BadReview> {
    let request = parse::<Machine>(body)?;
    let Some(machine) = &request.object else { return admit(&request, None) };
    // Everybody on the network can send a review, and this name goes into the paths of requests.
    let Ok(namespace) = request.namespace.as_deref().unwrap_or_default().parse::<Namespace>() else {
        return admit(&request, None);
    };
    match disks(client, &namespace, machine).await {
        Ok(disks) => admit(&request, annotate(machine, &disks)),
        Err(error) => {
            let name = &request.name;
            log::warn!(
                "cannot read the PVCs of virtual machine {namespace}/{name}, whose disks are slower until it \
                 restarts: {error}"
            );
            admit(&request, None)
        }
    }
}

/// A VirtualMachineInstance with the few fields that matter here.
type Machine = Object<MachineSpec, NotUsed>;

#[derive(Clone, Debug, Deserialize)]
struct MachineSpec {
    #[serde(default)]
    volumes: Vec<MachineVolume>,
}

/// An entry of a machine's `spec.volumes`.
#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct MachineVolume {
    pub name: String,
    persistent_volume_claim: Option<PvcSource>,
    data_volume: Option<PvcSource>,
    ephemeral: Option<EphemeralSource>,
}

/// A PVC that is only read. The machine writes to a file in its pod, whose backing file is the PVC's `disk.img`.
#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct EphemeralSource {
    persistent_volume_claim: Option<PvcSource>,
}

/// A PVC, or a DataVolume, whose PVC has the same name.
#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct PvcSource {
    #[serde(alias = "claimName")]
    name: String,
    /// KubeVirt attaches the volume later, as a file.
    #[serde(default)]
    hotpluggable: bool,
    #[serde(default)]
    read_only: bool,
}

impl MachineVolume {
    /// The name of the PVC, if the machine sees its folder and may write there.
    pub fn pvc(&self) -> Option<&str> {
        let source = self.source()?;
        if source.hotpluggable || source.read_only || self.is_ephemeral() {
            return None;
        }
        self.any_pvc()
    }

    /// The name of the PVC, however the machine uses it. `None` unless the name is valid, as it goes into a URL.
    pub fn any_pvc(&self) -> Option<&str> {
        let name = &self.source()?.name;
        if name.parse::<ObjectName>().is_ok() { Some(name) } else { None }
    }

    pub fn is_hotplugged(&self) -> bool {
        self.source().is_some_and(|source| source.hotpluggable)
    }

    pub fn is_ephemeral(&self) -> bool {
        self.ephemeral.is_some()
    }

    fn source(&self) -> Option<&PvcSource> {
        let backing = self.ephemeral.as_ref().and_then(|ephemeral| ephemeral.persistent_volume_claim.as_ref());
        self.persistent_volume_claim.as_ref().or(self.data_volume.as_ref()).or(backing)
    }
}

/// The names of the machine's volumes that are sealblk's.
async fn disks<'a>(client: &Client, namespace: &Namespace, machine: &'a Machine) -> Result<Vec<&'a str>, kube::Error> {
    let mut disks = Vec::new();
    for volume in machine.spec.volumes.iter().take(VOLUMES_MAX) {
        if let Some(pvc) = volume.pvc()
            && is_disk(client, namespace, pvc).await?
        {
            disks.push(volume.name.as_str());
        }
    }
    Ok(disks)
}

/// Whether there is a PVC of this name with a disk of sealblk. A block device or a file system has no socket.
pub async fn is_disk(client: &Client, namespace: &Namespace, pvc: &str) -> Result<bool, kube::Error> {
    let object = Api::<PersistentVolumeClaim>::namespaced(client.clone(), namespace.as_str()).get_opt(pvc).await?;
    let Some(pvc) = object.as_ref().and_then(Pvc::new) else { return Ok(false) };
    let storage = classes::storage(client, pvc.class_name()).await?;
    if !storage.is_of_driver() {
        return Ok(false);
    }
    let spec = pvc.object.spec.clone().unwrap_or_default();
    if let Some(name) = &spec.volume_name
        && name.parse::<ObjectName>().is_ok()
        && let Some(volume) = Api::<PersistentVolume>::all(client.clone()).get_opt(name).await?
    {
        let attributes = volume.spec.and_then(|spec| spec.csi?.volume_attributes).unwrap_or_default();
        return Ok(!attributes.contains_key(KIND_ATTRIBUTE));
    }
    // The volume is not made yet. Only a disk can be ReadWriteMany.
    let is_shared = spec.access_modes.iter().flatten().any(|mode| mode == "ReadWriteMany");
    let is_block = spec.volume_mode.as_deref() == Some("Block");
    Ok(!is_block && (is_shared || !storage.names_file_system()))
}

/// A JSON patch that names the disks on the machine. `None` if there are none, or if it names them already.
fn annotate(machine: &Machine, disks: &[&str]) -> Option<Value> {
    let disks = disks.join(",");
    if disks.is_empty() || machine.annotations().get(DISKS_ANNOTATION) == Some(&disks) {
        return None;
    }
    Some(match machine.metadata.annotations {
        None => json!([{ "op": "add", "path": "/metadata/annotations", "value": { DISKS_ANNOTATION: disks } }]),
        Some(_) => json!([{ "op": "add", "path": annotation_path(DISKS_ANNOTATION), "value": disks }]),
    })
}

/// The most volumes that KubeVirt allows a machine. Each volume costs three requests.
pub const VOLUMES_MAX: usize = 256;

#[cfg(test)]
mod tests {
    use super::*;

    fn machine(annotations: Value, volumes: Value) -> Machine {
        let metadata = json!({ "namespace": "vms", "name": "vm", "annotations": annotations });
        serde_json::from_value(
            json!({ "metadata": metadata, "spec": { "volumes": volumes }, "status": {"phase": "Pending"} }),
        )
        .unwrap()
    }

    #[test]
    fn only_volumes_whose_folder_the_machine_sees_have_a_socket() {
        let machine = machine(
            Value::Null,
            json!([
                { "name": "root", "dataVolume": { "name": "vm-root" } },
                { "name": "data", "persistentVolumeClaim": { "claimName": "data" } },
                { "name": "later", "persistentVolumeClaim": { "claimName": "later", "hotpluggable": true } },
                { "name": "fixed", "persistentVolumeClaim": { "claimName": "fixed", "readOnly": true } },
                { "name": "cloud-init", "cloudInitNoCloud": { "userData": "#cloud-config" } },
                { "name": "path", "persistentVolumeClaim": { "claimName": "../secrets/key" } },
                { "name": "overlay", "ephemeral": { "persistentVolumeClaim": { "claimName": "golden" } } },
            ]),
        );
        let pvcs: Vec<_> = machine.spec.volumes.iter().map(MachineVolume::pvc).collect();
        assert_eq!(pvcs, [Some("vm-root"), Some("data"), None, None, None, None, None]);
    }

    #[test]
    fn machine_is_patched_only_to_name_its_disks() {
        let bare = machine(Value::Null, json!([]));
        assert_eq!(annotate(&bare, &[]), None);
        let patch = annotate(&bare, &["root", "data"]).unwrap();
        assert_eq!(patch[0]["value"], json!({ DISKS_ANNOTATION: "root,data" }));

        let annotated = machine(json!({ DISKS_ANNOTATION: "root", "other": "kept" }), json!([]));
        assert_eq!(annotate(&annotated, &["root"]), None);
        let patch = annotate(&annotated, &["data"]).unwrap();
        assert_eq!(patch, json!([{ "op": "add", "path": "/metadata/annotations/sealblk.io~1disks", "value": "data" }]));
    }
}

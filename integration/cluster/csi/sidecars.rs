//! What the containers `provisioner` and `resizer` of `deploy/csi` do, in their order: they read claims and Secrets, call the
//! driver, and write objects.

use std::collections::HashMap;
use std::process::{Command, Output};
use std::thread;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use csi::messages::volume_capability::access_mode::Mode;
use csi::messages::volume_capability::{AccessMode, AccessType, BlockVolume, MountVolume};
use csi::messages::*;
use serde::Serialize;
use serde_json::{Value, json};
use support::cluster::Cluster;
use support::wait_until;

use super::client::Client;

pub struct Sidecars<'a> {
    pub cluster: &'a Cluster,
    /// The driver's controller.
    pub driver: Client,
}

/// A volume that was made for a claim.
pub struct Volume {
    pub id: String,
    /// Of the PersistentVolume.
    pub name: String,
}

impl Sidecars<'_> {
    /// Makes the volume for a claim, and waits until Kubernetes has bound them.
    pub fn provision(&self, claim: &Value) -> Volume {
        self.provision_by(claim, |request| self.create_volume(request))
    }

    /// The same, where `create_volume` does the driver's part.
    pub fn provision_by(
        &self,
        claim: &Value,
        create_volume: impl FnOnce(&CreateVolumeRequest) -> csi::messages::Volume,
    ) -> Volume {
        let volume = self.make_volume(claim, create_volume);
        wait_until("a bound claim", || self.now(claim)["status"]["phase"] == "Bound");
        volume
    }

    /// Runs a command that restores PVCs, and provisions their helpers meanwhile.
    pub fn provision_during(&self, command: &mut Command) -> Output {
        thread::scope(|scope| {
            let running = scope.spawn(|| command.output().expect("running the restore"));
            while !running.is_finished() {
                for helper in self.cluster.get("sealblk-system", "pvc")["items"].as_array().expect("PVCs") {
                    let volume = format!("pv/pvc-{}", text(&helper["metadata"]["uid"]));
                    let is_waiting = helper["status"]["phase"] == "Pending" && helper["spec"]["volumeName"].is_null();
                    if is_waiting
                        && helper["metadata"]["deletionTimestamp"].is_null()
                        && !self.cluster.exists("", &volume)
                    {
                        self.make_volume(helper, |request| self.create_volume(request));
                    }
                }
                thread::sleep(Duration::from_millis(200));
            }
            running.join().expect("its output")
        })
    }

    /// Calls CreateVolume for a claim once, and makes no PersistentVolume.
    pub fn try_create(&self, claim: &Value) -> Result<CreateVolumeResponse, tonic::Status> {
        self.driver.call("Controller/CreateVolume", &self.request_for(claim))
    }

    /// The call of the provisioner for a claim.
    fn request_for(&self, claim: &Value) -> CreateVolumeRequest {
        let class = self.class_of(claim);
        let mut claim = claim.clone();
        // With the first key that it finds.
        wait_until("an order, and a key for it", || {
            claim = self.now(&claim);
            let is_there = |secret: SecretRef| {
                !secret.name.contains('$') && self.cluster.exists(&secret.namespace, &format!("secret/{}", secret.name))
            };
            claim["metadata"]["annotations"]["volume.kubernetes.io/storage-provisioner"] == "csi.sealblk.io"
                && SecretRef::of(&class, &claim, "provisioner").is_none_or(is_there)
        });
        let claim = &claim;
        let secret = SecretRef::of(&class, claim, "provisioner");
        let fs_type = class["parameters"]["csi.storage.k8s.io/fstype"].as_str().unwrap_or_default();

        let name = format!("pvc-{}", text(&claim["metadata"]["uid"]));
        let parameters: HashMap<String, String> =
            serde_json::from_value(class["parameters"].clone()).expect("parameters");
        let own = parameters.into_iter().filter(|(name, _)| !name.starts_with("csi.storage.k8s.io/"));
        let of_claim = [("namespace", "namespace"), ("name", "name")].map(|(name, field)| {
            (format!("csi.storage.k8s.io/pvc/{name}"), text(&claim["metadata"][field]).to_owned())
        });
        CreateVolumeRequest {
            name,
            capacity_range: Some(CapacityRange { required_bytes: requested_bytes(claim), limit_bytes: 0 }),
            volume_capabilities: vec![capability_of(claim, fs_type)],
            parameters: own.chain(of_claim).collect(),
            secrets: secret.as_ref().map(|secret| self.secrets(&secret.namespace, &secret.name)).unwrap_or_default(),
            volume_content_source: self.source(claim),
            ..CreateVolumeRequest::default()
        }
    }

    /// Makes the volume and the PersistentVolume for a claim.
    fn make_volume(
        &self,
        claim: &Value,
        create_volume: impl FnOnce(&CreateVolumeRequest) -> csi::messages::Volume,
    ) -> Volume {
        let request = self.request_for(claim);
        let claim = &self.now(claim);
        let made = create_volume(&request);
        let name = request.name;
        let class = self.class_of(claim);
        let secret = SecretRef::of(&class, claim, "provisioner").unwrap_or_default();
        let fs_type = class["parameters"]["csi.storage.k8s.io/fstype"].as_str().unwrap_or_default();
        let volume = json!({
            "apiVersion": "v1",
            "kind": "PersistentVolume",
            "metadata": {
                "name": name,
                "annotations": {
                    "pv.kubernetes.io/provisioned-by": "csi.sealblk.io",
                    "volume.kubernetes.io/provisioner-deletion-secret-namespace": secret.namespace,
                    "volume.kubernetes.io/provisioner-deletion-secret-name": secret.name,
                },
            },
            "spec": {
                "accessModes": claim["spec"]["accessModes"],
                "capacity": {"storage": made.capacity_bytes.to_string()},
                "claimRef": {
                    "apiVersion": "v1", "kind": "PersistentVolumeClaim", "uid": claim["metadata"]["uid"],
                    "namespace": claim["metadata"]["namespace"], "name": claim["metadata"]["name"],
                },
                "csi": {
                    "driver": "csi.sealblk.io",
                    "volumeHandle": made.volume_id,
                    "volumeAttributes": made.volume_context,
                    "nodeStageSecretRef": SecretRef::of(&class, claim, "node-stage"),
                    "nodePublishSecretRef": SecretRef::of(&class, claim, "node-publish"),
                    "fsType": if is_block(claim) { "" } else { fs_type },
                },
                "persistentVolumeReclaimPolicy": class["reclaimPolicy"],
                "storageClassName": claim["spec"]["storageClassName"],
                "mountOptions": class["mountOptions"],
                "volumeMode": claim["spec"]["volumeMode"],
            },
        });
        self.cluster.create(&volume);
        Volume { id: made.volume_id, name }
    }

    fn create_volume(&self, request: &CreateVolumeRequest) -> csi::messages::Volume {
        let mut made = None;
        // The first replicas may not be ready yet.
        wait_until("a volume", || {
            let answer = self.driver.call::<CreateVolumeResponse>("Controller/CreateVolume", request);
            if let Err(refused) = &answer {
                assert_ne!(
                    refused.code(),
                    tonic::Code::InvalidArgument,
                    "the provisioner would now wait for minutes: {refused}"
                );
                println!("not created yet: {refused}");
            }
            made = answer.ok();
            made.is_some()
        });
        made.and_then(|answer| answer.volume).expect("a volume")
    }

    /// Makes a volume as large as its claim asks for, and waits until the kubelet has enlarged the disk, too.
    pub fn expand(&self, volume: &Volume, claim: &Value) {
        let range = CapacityRange { required_bytes: requested_bytes(&self.now(claim)), limit_bytes: 0 };
        let request = ControllerExpandVolumeRequest {
            volume_id: volume.id.clone(),
            capacity_range: Some(range),
            ..Default::default()
        };
        let expanded = self.driver.call_as_resizer("Controller/ControllerExpandVolume", &request);
        let expanded: ControllerExpandVolumeResponse = expanded.expect("a larger volume");
        assert!(expanded.node_expansion_required);
        let capacity = json!({"spec": {"capacity": {"storage": expanded.capacity_bytes.to_string()}}});
        self.cluster.kubectl(&["patch", "pv", &volume.name, "-p", &capacity.to_string()]);
        wait_until("a larger disk", || {
            bytes(&self.now(claim)["status"]["capacity"]["storage"]) == expanded.capacity_bytes
        });
    }

    /// Deletes the volume of a claim that was deleted.
    pub fn delete(&self, volume: &Volume) {
        let object = || self.cluster.get("", &format!("pv/{}", volume.name));
        wait_until("a released volume", || object()["status"]["phase"] == "Released");
        let annotations = &object()["metadata"]["annotations"];
        let [namespace, secret] = ["namespace", "name"]
            .map(|part| text(&annotations[format!("volume.kubernetes.io/provisioner-deletion-secret-{part}")]));
        let secrets = self.secrets(namespace, secret);
        let request = DeleteVolumeRequest { volume_id: volume.id.clone(), secrets };
        wait_until("the volume's end", || {
            let deleted = self.driver.call::<()>("Controller/DeleteVolume", &request);
            deleted.inspect_err(|refused| println!("not deleted yet: {refused}")).is_ok()
        });
        self.cluster.kubectl(&["delete", "pv", &volume.name]);
    }

    /// The snapshot or the volume that a claim is to be a clone of.
    fn source(&self, claim: &Value) -> Option<VolumeContentSource> {
        let source = &claim["spec"]["dataSource"];
        if source["kind"] == "PersistentVolumeClaim" {
            let parent = self.cluster.get(of(claim)[3], &format!("pvc/{}", text(&source["name"])));
            let volume = self.cluster.get("", &format!("pv/{}", text(&parent["spec"]["volumeName"])));
            return Some(super::snapshot_calls::volume_source(text(&volume["spec"]["csi"]["volumeHandle"])));
        }
        let source = Some(source).filter(|source| source["kind"] == "VolumeSnapshot")?;
        let snapshot = self.cluster.get(of(claim)[3], &format!("volumesnapshots/{}", text(&source["name"])));
        let content = format!("volumesnapshotcontents/{}", text(&snapshot["status"]["boundVolumeSnapshotContentName"]));
        Some(super::snapshot_calls::source(text(&self.cluster.get("", &content)["status"]["snapshotHandle"])))
    }

    /// The values of a Secret, which gRPC passes as text.
    pub fn secrets(&self, namespace: &str, name: &str) -> HashMap<String, String> {
        let secret = self.cluster.get(namespace, &format!("secret/{name}"));
        let data: HashMap<String, String> = serde_json::from_value(secret["data"].clone()).expect("values");
        let decode = |value| String::from_utf8(STANDARD.decode(value).expect("base64")).expect("text");
        data.into_iter().map(|(name, value)| (name, decode(value))).collect()
    }

    fn class_of(&self, claim: &Value) -> Value {
        self.cluster.get("", &format!("storageclass/{}", text(&claim["spec"]["storageClassName"])))
    }

    /// The claim as it is now.
    fn now(&self, claim: &Value) -> Value {
        let [_, name, _, namespace] = of(claim);
        self.cluster.get(namespace, &format!("pvc/{name}"))
    }
}

/// The arguments by which kubectl finds a claim.
pub fn of(claim: &Value) -> [&str; 4] {
    let metadata = &claim["metadata"];
    ["pvc", text(&metadata["name"]), "-n", text(&metadata["namespace"])]
}

/// A Secret that a StorageClass names.
#[derive(Default, Serialize)]
struct SecretRef {
    namespace: String,
    name: String,
}

impl SecretRef {
    /// The Secret for a purpose, such as `node-stage`, or else the one for all purposes.
    fn of(class: &Value, claim: &Value, purpose: &str) -> Option<SecretRef> {
        [format!("{purpose}-secret"), "secret".to_owned()].into_iter().find_map(|prefix| {
            let part =
                |part| Some(fill(class["parameters"][format!("csi.storage.k8s.io/{prefix}-{part}")].as_str()?, claim));
            Some(SecretRef { namespace: part("namespace")?, name: part("name")? })
        })
    }
}

fn is_block(claim: &Value) -> bool {
    claim["spec"]["volumeMode"] == "Block"
}

fn capability_of(claim: &Value, fs_type: &str) -> VolumeCapability {
    let access_type = if is_block(claim) {
        AccessType::Block(BlockVolume {})
    } else {
        AccessType::Mount(MountVolume { fs_type: fs_type.to_owned(), ..MountVolume::default() })
    };
    let is_shared = claim["spec"]["accessModes"][0] == "ReadWriteMany";
    let mode = if is_shared { Mode::MultiNodeMultiWriter } else { Mode::SingleNodeWriter };
    VolumeCapability { access_type: Some(access_type), access_mode: Some(AccessMode { mode: mode.into() }) }
}

/// Fills in the variables of a StorageClass.
fn fill(template: &str, claim: &Value) -> String {
    let metadata = &claim["metadata"];
    let mut filled = template.replace("${pvc.namespace}", text(&metadata["namespace"]));
    for (name, value) in metadata["annotations"].as_object().expect("annotations") {
        filled = filled.replace(&format!("${{pvc.annotations['{name}']}}"), text(value));
    }
    filled
}

fn requested_bytes(claim: &Value) -> i64 {
    bytes(&claim["spec"]["resources"]["requests"]["storage"])
}

/// A quantity in bytes, `Mi`, `Gi` or `Ti`.
fn bytes(quantity: &Value) -> i64 {
    let quantity = text(quantity);
    let (number, unit) = [("Mi", 1 << 20), ("Gi", 1 << 30), ("Ti", 1 << 40), ("", 1)]
        .into_iter()
        .find_map(|(suffix, unit)| Some((quantity.strip_suffix(suffix)?, unit)))
        .expect("the last one fits");
    number.parse::<i64>().expect("a quantity") * unit
}

pub fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_else(|| panic!("{value} is no text"))
}

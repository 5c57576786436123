//! A cluster in which claims get keys and volumes: Kubernetes' own controllers, `sealblk controller` with its webhooks, and the
//! driver. A test does what the provisioner does, and what tenants and their programs do.

use std::fs;
use std::thread;

use serde_json::{Value, json};
use support::cluster::{Cluster, Program};
use support::pattern::pattern;
use support::wait_until;

use super::fixture::Fixture;
use super::sidecars::{Sidecars, Volume};
use crate::kubernetes::controller::{Controller, SYSTEM, await_key, condition, touch};
use crate::volumes::fixture::{NODES, name, succeed};

pub struct Platform<'a> {
    pub fixture: &'a Fixture,
    pub cluster: &'a Cluster,
    pub controller: Controller<'a>,
    _manager: Program,
}

/// A function that runs beside others on one platform, and its name.
pub type Story = (&'static str, fn(&Platform<'_>));

impl<'a> Platform<'a> {
    pub fn start(fixture: &'a Fixture) -> Platform<'a> {
        let cluster = &fixture.cluster.cluster;
        // They name a Service, which cannot be reached here. The controller gets the same with its address.
        cluster.kubectl(&["delete", "validatingwebhookconfiguration,mutatingwebhookconfiguration", "--all"]);
        // The controllers run as processes here, so the status would miss their pods.
        cluster.kubectl(&[
            "-n",
            SYSTEM,
            "delete",
            "deployment",
            "sealblk-controller",
            "sealblk-csi",
            "--ignore-not-found",
        ]);
        let manager = cluster.start_controller_manager();
        let platform = Platform { fixture, cluster, controller: Controller::start(cluster, &[]), _manager: manager };
        // The API server reads a new configuration with a short delay.
        let csi = json!({"driver": "csi.sealblk.io", "volumeHandle": "a/b", "volumeAttributes": {"sealblk.io/key-secret": "a/b"}});
        let spec = json!({"accessModes": ["ReadWriteOnce"], "capacity": {"storage": "1"}, "csi": csi});
        let trial =
            json!({"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": "trial"}, "spec": spec});
        wait_until("the webhook", || {
            let answer = cluster.feed(&["create", "--dry-run=server", "-o", "json", "-f", "-"], &trial.to_string());
            String::from_utf8_lossy(&answer.stdout).contains("nodeStageSecretRef")
        });
        platform
    }

    /// The same with webhooks for every namespace, as an installation has them.
    pub fn start_for_all_namespaces(fixture: &'a Fixture) -> Platform<'a> {
        let platform = Platform::start(fixture);
        for kind in ["validatingwebhookconfiguration", "mutatingwebhookconfiguration"] {
            let name = format!("{kind}/{}", platform.controller.configuration);
            let mut webhooks = platform.cluster.get("", &name)["webhooks"].clone();
            for webhook in webhooks.as_array_mut().expect("webhooks") {
                webhook["namespaceSelector"] = json!({});
            }
            platform.cluster.patch("", &name, &json!({ "webhooks": webhooks }));
        }
        platform
    }

    /// Runs all stories at once, as they mostly wait.
    pub fn tell(&self, stories: &[Story]) {
        thread::scope(|scope| {
            for &(name, story) in stories {
                thread::Builder::new()
                    .name(name.to_owned())
                    .spawn_scoped(scope, move || story(self))
                    .expect("a thread");
            }
        });
    }

    pub fn sidecars(&self) -> Sidecars<'_> {
        Sidecars { cluster: self.cluster, driver: self.fixture.controller() }
    }

    /// Creates a claim of the class `sealblk`, with more in its metadata and its spec.
    pub fn claim(&self, (namespace, name): (&str, &str), metadata: &Value, spec: &Value) -> Value {
        let mut claim = json!({
            "apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"namespace": namespace, "name": name},
            "spec": {"accessModes": ["ReadWriteMany"], "resources": {"requests": {"storage": "1Mi"}}, "storageClassName": "sealblk"},
        });
        for (part, more) in [("metadata", metadata), ("spec", spec)] {
            for (field, value) in more.as_object().into_iter().flatten() {
                claim[part][field] = value.clone();
            }
        }
        self.cluster.create(&claim)
    }

    /// A new claim with a volume that has the content of this number.
    pub fn disk(&self, claim: (&str, &str), metadata: &Value, content: u64) -> Volume {
        let volume = self.sidecars().provision(&self.claim(claim, metadata, &Value::Null));
        self.fill(claim, content);
        volume
    }

    /// Provisions a claim as the driver did up to version 0.3. The `Volume` is in the claim's namespace, and finds its key by the
    /// claim's name. It has neither a Secret of its own nor the field `claim`, and the PersistentVolume has no attributes.
    pub fn provision_beside_claim(&self, claim: &Value) -> Volume {
        let namespace = text(&claim["metadata"]["namespace"]);
        let claim_name = text(&claim["metadata"]["name"]);
        self.sidecars().provision_by(claim, |request| {
            let volume_id = format!("{namespace}/{}", request.name);
            let capacity_bytes = request.capacity_range.expect("a size").required_bytes;
            let mut create = self.fixture.administer("create");
            create.arg(format!("--view=kubernetes:{volume_id}"));
            create.arg(format!("--key=pvc:{namespace}/{claim_name}"));
            create.arg(format!("--size={capacity_bytes}"));
            create.args(["--sector-size=512", "--failure-mode=soft", "--lease=4s"]);
            for node in 0..NODES {
                create.arg(format!("--member={}={}", name(node), self.fixture.cluster.address(node)));
            }
            succeed(&mut create);

            let object = self.cluster.get(namespace, &format!("volumes.sealblk.io/{}", request.name));
            assert_eq!(object["spec"]["key"], json!({"claimName": claim_name}));
            assert_eq!(object["spec"]["claim"], Value::Null);
            csi::messages::Volume { capacity_bytes, volume_id, ..csi::messages::Volume::default() }
        })
    }

    /// Writes the content of this number to the disk of a claim, with the key that the claim names.
    pub fn fill(&self, (namespace, name): (&str, &str), content: u64) {
        await_key(self.cluster, namespace, name);
        let image = self.fixture.path(&format!("{namespace}-{name}.img"));
        fs::write(&image, pattern(content, BYTES)).expect("an image");
        let mut import = self.fixture.administer("import");
        succeed(
            import
                .arg(format!("kubernetes:{namespace}/{name}"))
                .arg(image)
                .arg(format!("--key=pvc:{namespace}/{name}")),
        );
    }

    /// Waits until the claim has the volume and one Secret, with its label. Checks that this Secret opens the disk, and so does the one
    /// that nodes get. Returns the name of the claim's Secret.
    pub fn assert_has(&self, (namespace, name): (&str, &str), volume: &Volume, content: u64) -> String {
        let mut secret = String::new();
        wait_until("a claim with its volume, and with one Secret", || {
            let claim = self.cluster.get(namespace, &format!("pvc/{name}"));
            secret = claim["metadata"]["annotations"][SECRET_NAME].as_str().unwrap_or_default().to_owned();
            let told = condition(&claim, "sealblk.io/KeyReady");
            claim["spec"]["volumeName"] == volume.name.as_str()
                && claim["metadata"]["annotations"][SECRET_NAMESPACE] == namespace
                && (&told["reason"], &told["message"]) == (&json!("KeyFound"), &json!(secret))
                && self.is_held_by(volume, &claim)
                && self.labelled(namespace, name) == [secret.clone()]
        });
        let staged = self.cluster.get("", &format!("pv/{}", volume.name))["spec"]["csi"]["nodeStageSecretRef"].clone();
        let staged = format!("kubernetes:{}/{}", text(&staged["namespace"]), text(&staged["name"]));
        for key in [format!("pvc:{namespace}/{name}"), staged] {
            let mut export = self.fixture.administer("export");
            let image = succeed(export.args([&format!("kubernetes:{}", volume.id), "-", "--key", &key])).stdout;
            assert!(image == pattern(content, BYTES), "{key} does not open the disk");
        }
        secret
    }

    /// Whether the `Volume` names the claim. One of an earlier version may be unable to.
    fn is_held_by(&self, volume: &Volume, claim: &Value) -> bool {
        let (namespace, name) = volume.id.split_once('/').expect("an id");
        let holder = &self.cluster.get(namespace, &format!("volumes.sealblk.io/{name}"))["spec"]["claim"];
        holder.is_null() || holder["uid"] == claim["metadata"]["uid"] && holder["namespaceUid"].is_string()
    }

    /// The names of the Secrets that have volume keys.
    pub fn keys(&self, namespace: &str) -> Vec<String> {
        self.secrets(namespace, "app.kubernetes.io/component", "volume-key")
    }

    /// The names of the Secrets whose label names a claim.
    pub fn labelled(&self, namespace: &str, claim: &str) -> Vec<String> {
        self.secrets(namespace, "storageos.com/pvc", claim)
    }

    fn secrets(&self, namespace: &str, label: &str, value: &str) -> Vec<String> {
        let secrets = self.cluster.get(namespace, "secrets");
        let all = secrets["items"].as_array().expect("Secrets").iter().map(|secret| &secret["metadata"]);
        all.filter(|found| found["labels"][label] == value).map(|found| text(&found["name"]).to_owned()).collect()
    }

    /// Changes the spec of a PersistentVolume.
    pub fn change(&self, volume: &Volume, spec: &Value) {
        self.cluster.patch("", &format!("pv/{}", volume.name), &json!({ "spec": spec }));
    }

    /// Deletes an object, and waits for its end.
    pub fn delete(&self, namespace: &str, what: &str) {
        self.cluster.delete(namespace, what);
        wait_until(&format!("the end of {what}"), || !self.cluster.exists(namespace, what));
    }

    /// A Secret as a backup has it.
    pub fn backup(&self, namespace: &str, secret: &str) -> Value {
        let mut backup = self.cluster.get(namespace, &format!("secret/{secret}"));
        backup["metadata"] = json!({"namespace": namespace, "name": secret, "labels": backup["metadata"]["labels"]});
        backup
    }

    /// Deletes a Secret although its finalizers would keep it.
    pub fn lose(&self, namespace: &str, secret: &str) {
        let what = format!("secret/{secret}");
        self.cluster.delete(namespace, &what);
        self.cluster.patch(namespace, &what, &json!({"metadata": {"finalizers": null}}));
    }

    /// Has the controller compare a claim now, and not within a minute.
    pub fn touch(&self, (namespace, name): (&str, &str)) {
        touch(self.cluster, namespace, name);
    }
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_else(|| panic!("{value} is no text"))
}

pub const SECRET_NAME: &str = "storageos.com/encryption-secret-name";
pub const SECRET_NAMESPACE: &str = "storageos.com/encryption-secret-namespace";
const BYTES: usize = 1 << 20;

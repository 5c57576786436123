//! The key of a claim cannot be lost while the claim exists, and nothing keeps a Secret or a namespace that nobody needs.
//! Kubernetes' own controllers run, too.

use std::sync::LazyLock;
use std::time::Duration;

use serde_json::{Value, json};
use support::cluster::{Cluster, Program};
use support::wait_until;

use super::admission::{keys, secret_name};
use super::controller::{self, Controller, SYSTEM, await_deletion_noticed, await_key, encrypted};
use super::https::Pair;
use super::tenant::assert_success;

/// A cluster with a controller manager, for tests whose controller always runs.
pub fn managed() -> &'static Cluster {
    static MANAGED: LazyLock<(Cluster, Program)> = LazyLock::new(start_managed);
    &MANAGED.0
}

pub fn start_managed() -> (Cluster, Program) {
    let cluster = Cluster::start(&[]);
    let manager = cluster.start_controller_manager();
    (cluster, manager)
}

#[test]
fn finalizer_keeps_deleted_key_until_claim_is_gone() {
    let cluster = managed();
    let controller = Controller::start(cluster, &[]);
    let namespace = controller.namespace("deleted");
    let secret = secret_name(&controller.claim(&namespace, "disk"));
    cluster.kubectl(&["-n", &namespace, "delete", "secret", &secret, "--wait=false"]);
    await_deletion_noticed(cluster, &namespace, "disk");
    let kept = cluster.get(&namespace, &format!("secret/{secret}"));
    assert!(kept["metadata"]["deletionTimestamp"].is_string());
    assert!(kept["data"]["key"].is_string(), "the key is gone");
    cluster.get(&namespace, &format!("secret/{secret}-text"));
    cluster.kubectl(&["-n", &namespace, "delete", "pvc", "disk"]);
    await_end(cluster, &namespace, &secret);
    // The garbage collector takes the copy along.
    await_end(cluster, &namespace, &format!("{secret}-text"));
}

/// `helm --force` does the same.
#[test]
fn kubectl_replace_does_not_separate_claim_from_its_key() {
    let cluster = managed();
    let controller = Controller::start(cluster, &[]);
    let namespace = controller.namespace("replaced");
    let claim = controller.claim(&namespace, "disk");
    let secret = secret_name(&claim);
    let bare = json!({
        "apiVersion": "v1", "kind": "PersistentVolumeClaim",
        "metadata": {"namespace": namespace, "name": "disk"}, "spec": claim["spec"],
    });
    for _ in 0..3 {
        assert_success(&cluster.try_with_manifest("replace", &bare.to_string()));
        cluster.kubectl(&["-n", &namespace, "delete", "secret", &secret, "--wait=false"]);
        wait_until("the annotation", || {
            let claim = cluster.get(&namespace, "pvc/disk");
            claim["metadata"]["annotations"]["storageos.com/encryption-secret-name"] == secret.as_str()
        });
        assert!(exists(cluster, &namespace, &secret), "the key was deleted under its claim");
    }
    cluster.kubectl(&["-n", &namespace, "delete", "pvc", "disk"]);
    await_end(cluster, &namespace, &secret);
}

/// A pod that starts again needs the key, also after somebody has deleted the claim.
#[test]
fn key_of_deleted_claim_stays_while_pod_uses_it() {
    let cluster = managed();
    let controller = Controller::start(cluster, &[]);
    let namespace = controller.namespace("used");
    let secret = secret_name(&controller.claim(&namespace, "disk"));
    let pod = json!({
        "apiVersion": "v1", "kind": "Pod", "metadata": {"namespace": namespace, "name": "machine"},
        "spec": {
            "nodeName": "node-a", "automountServiceAccountToken": false,
            "containers": [{"name": "machine", "image": "machine"}],
            "volumes": [{"name": "disk", "persistentVolumeClaim": {"claimName": "disk"}}],
        },
    });
    wait_until("the default account", || cluster.try_with_manifest("create", &pod.to_string()).status.success());
    cluster.kubectl(&["-n", &namespace, "delete", "pvc/disk", &format!("secret/{secret}"), "--wait=false"]);
    // The controller takes claims up in the order of their changes, and this one goes the whole way after the first.
    controller.claim(&namespace, "later");
    cluster.kubectl(&["-n", &namespace, "delete", "pvc", "later"]);
    assert!(exists(cluster, &namespace, &secret), "the key was deleted under a pod");
    cluster.kubectl(&["-n", &namespace, "delete", "pod", "machine", "--force", "--grace-period=0"]);
    await_end(cluster, &namespace, &secret);
}

#[test]
fn key_outlives_claim_and_is_protected_again_by_new_claim() {
    let (cluster, _manager) = &start_managed();
    let mut controller = Controller::start(cluster, &[]);
    let namespace = controller.namespace("orphans");
    let secret = secret_name(&controller.claim(&namespace, "disk"));
    // Other finalizers stay.
    let patch = json!({"metadata": {"finalizers": ["example.com/other"]}}).to_string();
    cluster.kubectl(&["-n", &namespace, "patch", "secret", &secret, "-p", &patch]);

    // The claim is deleted while no controller runs. The next one notices.
    controller.remove_replica();
    cluster.kubectl(&["-n", &namespace, "delete", "pvc", "disk", "--wait=false"]);
    wait_until("the end of Kubernetes' own protection", || {
        !cluster.get(&namespace, "pvc/disk")["metadata"]["finalizers"].to_string().contains("pvc-protection")
    });
    assert_eq!(finalizers(cluster, &namespace, &secret).len(), 2);
    controller.add_replica();
    wait_until("the Secret's release", || finalizers(cluster, &namespace, &secret) == ["example.com/other"]);

    // New claims may name the Secret. Each protects it for itself.
    let mut metadata = encrypted();
    metadata["annotations"] = json!({"storageos.com/encryption-secret-name": secret});
    for name in ["again", "copy"] {
        assert_success(&controller.try_claim(&namespace, name, &metadata, Some("")));
        await_key(cluster, &namespace, name);
    }
    assert_eq!(finalizers(cluster, &namespace, &secret).len(), 3);
    cluster.kubectl(&["-n", &namespace, "delete", "pvc", "again"]);
    assert_eq!(finalizers(cluster, &namespace, &secret).len(), 2);
    cluster.kubectl(&["-n", &namespace, "delete", "pvc", "copy"]);
    assert_eq!(finalizers(cluster, &namespace, &secret), ["example.com/other"]);
    assert!(exists(cluster, &namespace, &secret), "the key was deleted with its claim");
}

/// CDI fills a disk under a claim of its own, and then binds the volume to the user's claim. That one has to name the key that
/// opens the disk.
#[test]
fn claim_with_volume_of_another_names_its_key() {
    let cluster = managed();
    let controller = Controller::start(cluster, &[]);
    let namespace = controller.namespace("adopted");
    let secret = secret_name(&controller.claim(&namespace, "helper"));
    let own = secret_name(&controller.claim(&namespace, "disk"));
    assert_ne!(secret, own);
    cluster.kubectl(&["apply", "-f", concat!(env!("CARGO_MANIFEST_DIR"), "/../deploy/volumes.yaml")]);
    let volume = json!({
        "apiVersion": "sealblk.io/v1alpha1", "kind": "Volume", "metadata": {"namespace": namespace, "name": "a"},
        "spec": {"size": "1Gi", "members": [{"node": "a", "address": "a:1"}], "key": {"claimName": "helper"}},
    });
    wait_until("the kind Volume", || cluster.try_with_manifest("apply", &volume.to_string()).status.success());
    let volume = json!({
        "apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": namespace},
        "spec": {
            "accessModes": ["ReadWriteOnce"], "capacity": {"storage": "1Gi"},
            "claimRef": {"namespace": namespace, "name": "disk"},
            "csi": {
                "driver": "csi.sealblk.io", "volumeHandle": format!("{namespace}/a"),
                "nodeStageSecretRef": {"namespace": namespace, "name": format!("{secret}-text")},
            },
        },
    });
    cluster.apply(&volume.to_string());
    wait_until("the volume's key", || secret_name(&cluster.get(&namespace, "pvc/disk")) == secret);
    assert_eq!(secret_name(&await_key(cluster, &namespace, "disk")), secret);
    assert_eq!(cluster.get(&namespace, "volumes.sealblk.io/a")["spec"]["key"]["claimName"], "disk");
    cluster.kubectl(&["-n", &namespace, "delete", "pvc", "helper"]);
    assert_eq!(finalizers(cluster, &namespace, &secret).len(), 1);
}

/// The driver needs the key after the claim is gone, and Kubernetes deletes everything in the namespace at once.
#[test]
fn key_outlives_its_namespace_until_volume_is_deleted() {
    let cluster = managed();
    let controller = Controller::start(cluster, &[]);
    let namespace = controller.namespace("tenant");
    let key = format!("{}-text", secret_name(&controller.claim(&namespace, "disk")));
    let data = cluster.get(&namespace, &format!("secret/{key}"))["data"].clone();
    let place = "volume.kubernetes.io/provisioner-deletion-secret";
    let volume = json!({
        "apiVersion": "v1", "kind": "PersistentVolume",
        "metadata": {
            "name": namespace,
            "annotations": {format!("{place}-name"): key, format!("{place}-namespace"): namespace},
        },
        "spec": {
            "accessModes": ["ReadWriteOnce"], "capacity": {"storage": "1Gi"}, "persistentVolumeReclaimPolicy": "Delete",
            "claimRef": {"namespace": namespace, "name": "disk"},
            "csi": {"driver": "csi.sealblk.io", "volumeHandle": format!("{namespace}/disk")},
        },
    });
    cluster.apply(&volume.to_string());
    wait_until("a bound claim", || cluster.get(&namespace, "pvc/disk")["status"]["phase"] == "Bound");

    cluster.kubectl(&["delete", "namespace", &namespace, "--timeout=180s"]);
    let annotations = cluster.get("", &format!("pv/{namespace}"))["metadata"]["annotations"].clone();
    assert_eq!(annotations[format!("{place}-namespace")], SYSTEM);
    let copy = format!("secret/{}", annotations[format!("{place}-name")].as_str().expect("a name"));
    assert_eq!(cluster.get(SYSTEM, &copy)["data"], data);
    cluster.kubectl(&["delete", "pv", &namespace]);
    let secrets = || cluster.kubectl(&["-n", SYSTEM, "get", "secrets", "-o", "name"]);
    wait_until("the end of the copy", || !secrets().contains(&copy));
}

/// As people do when a claim hangs in Terminating.
#[test]
fn claim_removed_by_force_leaves_no_protected_key() {
    let cluster = managed();
    let controller = Controller::start(cluster, &[]);
    let namespace = controller.namespace("forced");
    let secret = secret_name(&controller.claim(&namespace, "disk"));
    let bare = r#"{"metadata":{"finalizers":null}}"#;
    cluster.kubectl(&["-n", &namespace, "delete", "pvc", "disk", "--wait=false"]);
    cluster.try_kubectl(&["-n", &namespace, "patch", "pvc", "disk", "--type=merge", "-p", bare]);
    wait_until("the Secret's release", || finalizers(cluster, &namespace, &secret).is_empty());
}

/// The API server refuses a claim after it has asked the webhook.
#[test]
fn refused_claim_leaves_nothing() {
    let cluster = managed();
    let controller = Controller::start(cluster, &[]);
    let namespace = controller.namespace("quota");
    cluster.kubectl(&["-n", &namespace, "create", "quota", "none", "--hard=persistentvolumeclaims=0"]);
    for _ in 0..3 {
        assert!(!controller.try_claim(&namespace, "disk", &encrypted(), Some("")).status.success());
    }
    controller.claim(&controller.namespace("later"), "disk");
    assert_eq!(keys(cluster, &namespace).len(), 0);
}

mod tier_long {
    use super::*;

    /// The controller may be anywhere in its work when the claims, the Secrets and the right to create new ones go.
    #[test]
    fn namespace_can_be_deleted_at_any_moment() {
        let cluster = managed();
        let pair = Pair::make(Duration::from_secs(3600));
        let controller = Controller::start_with(cluster, 2, pair.into(), &[]);
        let namespaces: Vec<String> = (0..12).map(|_| controller.namespace("leaving")).collect();
        std::thread::scope(|scope| {
            for (number, namespace) in namespaces.iter().enumerate() {
                let controller = &controller;
                scope.spawn(move || {
                    let claims = (0..5)
                        .map(|claim| controller::claim(namespace, &format!("disk-{claim}"), &encrypted(), Some("")));
                    let list = json!({"apiVersion": "v1", "kind": "List", "items": claims.collect::<Vec<_>>()});
                    let manifest = list.to_string();
                    scope.spawn(move || controller.cluster.try_with_manifest("create", &manifest));
                    std::thread::sleep(Duration::from_millis(100 * number as u64));
                    controller.cluster.kubectl(&["delete", "namespace", namespace, "--wait=false"]);
                });
            }
        });
        for namespace in &namespaces {
            wait_until("the namespace's end", || {
                !cluster.try_kubectl(&["get", "namespace", namespace]).status.success()
            });
        }
    }
}

fn finalizers(cluster: &Cluster, namespace: &str, secret: &str) -> Vec<String> {
    let secret = cluster.get(namespace, &format!("secret/{secret}"));
    let finalizers = secret["metadata"]["finalizers"].as_array().cloned().unwrap_or_default();
    finalizers.iter().map(|name: &Value| name.as_str().expect("a name").to_owned()).collect()
}

fn exists(cluster: &Cluster, namespace: &str, secret: &str) -> bool {
    cluster.try_kubectl(&["-n", namespace, "get", "secret", secret]).status.success()
}

fn await_end(cluster: &Cluster, namespace: &str, secret: &str) {
    wait_until("the Secret's end", || !exists(cluster, namespace, secret));
}

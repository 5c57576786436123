//! Claims that come back from a backup or are copies of others: each has the key that its data is encrypted with, or waits
//! for it, and never gets another one.

use std::process::Command;

use serde_json::{Value, json};
use support::cluster::Cluster;
use support::paths::sealblk_program;
use support::wait_until;

use super::admission::{keys, secret_name};
use super::commands::{documented, replaced, run_commands};
use super::controller::{Controller, await_deletion_noticed, await_key, await_obstacle, encrypted};
use super::protection::managed;
use super::tenant::{NAMESPACE_KEY, assert_success, bytes};

/// Velero restores claims before Secrets.
#[test]
fn restored_claim_waits_for_its_own_key() {
    let cluster = managed();
    let controller = Controller::start(cluster, &[]);
    for form in ["clear", "wrapped"] {
        let namespace = controller.namespace("restored");
        let labels = json!({"storageos.com/encryption": "true", "sealblk.io/key-form": form});
        assert_success(&controller.try_claim(&namespace, "disk", &json!({"labels": labels}), Some("")));
        let claim = await_key(cluster, &namespace, "disk");
        let (secret, backup) = (secret_name(&claim), keys(cluster, &namespace));
        let volume = cluster.get(&namespace, &format!("secret/{secret}"));
        cluster.kubectl(&["-n", &namespace, "delete", "pvc", "disk"]);
        cluster.kubectl(&["-n", &namespace, "delete", "secret", "--all"]);

        cluster.apply(&restored(&claim, &namespace).to_string());
        let told = await_obstacle(cluster, &namespace, "disk", "does not exist");
        assert!(told.starts_with(&format!("KeyAwaited: {secret}: ")), "{told}");
        // It still waits for the same key after its annotations are gone.
        let bare = json!({
            "apiVersion": "v1", "kind": "PersistentVolumeClaim", "spec": claim["spec"],
            "metadata": {"namespace": namespace, "name": "disk", "labels": labels},
        });
        assert_success(&cluster.try_with_manifest("replace", &bare.to_string()));
        // A new claim would need a new namespace key, and the old one could not be restored after that.
        assert_success(&controller.try_claim(&namespace, "new", &encrypted(), Some("")));
        await_obstacle(cluster, &namespace, "new", NAMESPACE_KEY);
        assert_eq!(keys(cluster, &namespace).len(), 0, "a restored claim was given another key");

        for secret in backup.iter().rev() {
            cluster.apply(&restored(secret, &namespace).to_string());
        }
        assert_eq!(secret_name(&await_key(cluster, &namespace, "disk")), secret);
        assert_eq!(cluster.get(&namespace, &format!("secret/{secret}"))["data"], volume["data"]);
        await_key(cluster, &namespace, "new");
        assert_verified(cluster, &namespace);
    }
}

/// With the commands of docs/kubernetes/keys.md. The other namespace has a key already, which does not open the
/// restored ones.
#[test]
fn keys_can_be_carried_to_another_namespace() {
    let cluster = managed();
    let controller = Controller::start(cluster, &[]);
    let (from, to) = (controller.namespace("from"), controller.namespace("to"));
    let own = secret_name(&controller.claim(&to, "own"));
    let mut claims = Vec::new();
    for form in ["clear", "wrapped"] {
        let labels = json!({"storageos.com/encryption": "true", "sealblk.io/key-form": form});
        assert_success(&controller.try_claim(&from, form, &json!({"labels": labels}), Some("")));
        let claim = await_key(cluster, &from, form);
        let secret = cluster.get(&from, &format!("secret/{}", secret_name(&claim)));
        cluster.apply(&restored(&claim, &to).to_string());
        cluster.apply(&restored(&secret, &to).to_string());
        claims.push(claim);
    }
    // A clear key needs nothing more.
    let clear = await_key(cluster, &to, "clear");
    assert_eq!(clear["metadata"]["annotations"]["storageos.com/encryption-secret-namespace"], to.as_str());
    await_obstacle(cluster, &to, "wrapped", "wrapped under another key");

    let commands = documented("kubernetes/keys.md", "## Restore into another namespace");
    run_commands(cluster, &replaced(&commands, "from=vms to=vms-2", &format!("from={from} to={to}")));

    await_key(cluster, &to, "wrapped");
    assert_verified(cluster, &to);
    for claim in &claims {
        let secret = format!("secret/{}", secret_name(claim));
        assert_eq!(cluster.get(&to, &secret)["data"]["key"], cluster.get(&from, &secret)["data"]["key"]);
    }
    cluster.get(&to, &format!("secret/{own}"));
}

#[test]
fn cloned_claim_gets_key_of_its_own_and_copied_manifest_shares_one() {
    let cluster = managed();
    let controller = Controller::start(cluster, &[]);
    let namespace = controller.namespace("cloned");
    let source = controller.claim(&namespace, "source");
    let secret = secret_name(&source);
    let mut clone = super::controller::claim(&namespace, "clone", &encrypted(), Some(""));
    clone["spec"]["dataSource"] = json!({"kind": "PersistentVolumeClaim", "name": "source"});
    cluster.apply(&clone.to_string());
    assert_ne!(secret_name(&await_key(cluster, &namespace, "clone")), secret);

    // As with `kubectl get -o yaml`, another name and `kubectl create`.
    let mut copy = source.clone();
    copy["metadata"]["name"] = "copy".into();
    copy["metadata"].as_object_mut().expect("metadata").remove("resourceVersion");
    assert_success(&cluster.try_with_manifest("create", &copy.to_string()));
    assert_eq!(secret_name(&await_key(cluster, &namespace, "copy")), secret);
    cluster.kubectl(&["-n", &namespace, "delete", "pvc", "source"]);
    cluster.kubectl(&["-n", &namespace, "delete", "secret", &secret, "--wait=false"]);
    await_deletion_noticed(cluster, &namespace, "copy");
    assert!(bytes(&cluster.get(&namespace, &format!("secret/{secret}")), "key").len() == 64);
    cluster.kubectl(&["-n", &namespace, "delete", "pvc", "copy"]);
    wait_until("the Secret's end", || {
        !cluster.try_kubectl(&["-n", &namespace, "get", "secret", &secret]).status.success()
    });
}

#[test]
fn immutable_secret_is_protected_and_released() {
    let cluster = managed();
    let controller = Controller::start(cluster, &[]);
    let (from, to) = (controller.namespace("mutable"), controller.namespace("immutable"));
    controller.claim(&to, "own");
    let claim = controller.claim(&from, "disk");
    let secret = secret_name(&claim);
    // Wrapped under the key of another namespace, which cannot be changed either.
    let mut immutable = restored(&cluster.get(&from, &format!("secret/{secret}")), &to);
    immutable["immutable"] = true.into();
    cluster.apply(&immutable.to_string());
    cluster.apply(&restored(&claim, &to).to_string());
    await_key(cluster, &to, "disk");
    cluster.kubectl(&["-n", &to, "delete", "secret", &secret, "--wait=false"]);
    await_deletion_noticed(cluster, &to, "disk");
    cluster.get(&to, &format!("secret/{secret}"));
    cluster.kubectl(&["-n", &to, "delete", "pvc", "disk"]);
    wait_until("the Secret's end", || !cluster.try_kubectl(&["-n", &to, "get", "secret", &secret]).status.success());
}

/// An object as a backup restores it: with its names, labels and annotations, and without a status.
fn restored(object: &Value, namespace: &str) -> Value {
    let mut restored = object.clone();
    let metadata = &object["metadata"];
    restored["metadata"] = json!({
        "namespace": namespace, "name": metadata["name"], "labels": metadata["labels"],
        "annotations": metadata["annotations"],
    });
    restored.as_object_mut().expect("an object").remove("status");
    restored
}

fn assert_verified(cluster: &Cluster, namespace: &str) {
    let mut command = Command::new(sealblk_program());
    command.args(["key", "verify", namespace, "--kubeconfig"]).arg(cluster.admin_kubeconfig());
    let output = command.output().expect("running sealblk");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stdout));
}

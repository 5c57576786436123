//! The reconciler reaches the same result from every state: after a kill at any request, with many claims, with several
//! controllers, and from what the first release has left.

use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use support::cluster::Cluster;
use support::{PATIENCE, wait_until};
use tempfile::TempDir;

use super::admission::{keys, list, secret_name};
use super::controller::{
    Controller, DEPLOY, NODE_ACCOUNT, SYSTEM, await_key, await_obstacle, claim, encrypted, start_process,
};
use super::protection::{managed, start_managed};
use super::proxy::Proxy;
use super::tenant::{altered, assert_success};

/// A webhook that runs after sealblk's, or a person, may add the label.
#[test]
fn claim_that_is_labelled_later_gets_key() {
    let cluster = managed();
    let controller = Controller::start(cluster, &[]);
    let namespace = controller.namespace("labelled");
    assert_success(&controller.try_claim(&namespace, "disk", &json!({}), Some("")));
    cluster.kubectl(&["-n", &namespace, "label", "pvc", "disk", "storageos.com/encryption=true"]);
    await_key(cluster, &namespace, "disk");

    assert_success(&controller.try_claim(&namespace, "bad", &json!({}), Some("")));
    cluster.kubectl(&["-n", &namespace, "label", "pvc", "bad", "storageos.com/encryption=maybe"]);
    await_obstacle(cluster, &namespace, "bad", "`maybe`");
    cluster.kubectl(&["-n", &namespace, "label", "pvc", "bad", "storageos.com/encryption=true", "--overwrite"]);
    await_key(cluster, &namespace, "bad");
}

/// A key would not encrypt what is there.
#[test]
fn volume_without_key_gets_none_later() {
    let cluster = managed();
    let controller = Controller::start(cluster, &[]);
    let namespace = controller.namespace("bound");
    let class = format!("class-{namespace}");
    cluster.apply(
        &json!({
            "apiVersion": "storage.k8s.io/v1", "kind": "StorageClass", "metadata": {"name": class},
            "provisioner": "csi.sealblk.io",
        })
        .to_string(),
    );
    let volume = json!({
        "apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": namespace},
        "spec": {
            "accessModes": ["ReadWriteOnce"], "capacity": {"storage": "1Gi"}, "storageClassName": class,
            "hostPath": {"path": "/nonexistent"},
        },
    });
    cluster.apply(&volume.to_string());
    assert_success(&controller.try_claim(&namespace, "disk", &json!({}), Some(&class)));
    cluster.kubectl(&["-n", &namespace, "wait", "pvc/disk", "--for=jsonpath={.status.phase}=Bound", "--timeout=180s"]);
    cluster.kubectl(&["-n", &namespace, "label", "pvc", "disk", "storageos.com/encryption=true"]);
    await_obstacle(cluster, &namespace, "disk", "is not encrypted");
    assert_eq!(keys(cluster, &namespace).len(), 0);
}

/// Whether one claim is gone and another one has its key.
fn is_done(cluster: &Cluster, namespace: &str, old: &str, new: &str) -> bool {
    let told = cluster.kubectl(&["-n", namespace, "get", "pvc", "-o", "jsonpath={.items}"]);
    !told.contains(&format!("\"{old}\"")) && told.contains("KeyFound") && told.contains(&format!("\"{new}\""))
}

/// What the first release has left: a Role, a RoleBinding and a finalizer for each key, also of claims that were
/// refused or are gone. Hosts that run virtual machines beside the cluster read their keys by those Roles.
#[test]
fn state_of_version_0_1_is_migrated_at_start() {
    let (cluster, _manager) = &start_managed();
    let mut controller = Controller::start(cluster, &[]);
    let namespace = controller.namespace("upgraded");
    let (used, left) = (secret_name(&controller.claim(&namespace, "disk")), "storageos-volume-key-left");
    let key = cluster.get(&namespace, &format!("secret/{used}"))["data"].clone();
    cluster.kubectl(&["-n", &namespace, "delete", "pvc", "disk"]);
    controller.remove_replica();

    let labels = json!({"app.kubernetes.io/managed-by": "sealblk", "app.kubernetes.io/component": "volume-key"});
    let api = "rbac.authorization.k8s.io/v1";
    for name in [&used, left] {
        let metadata = json!({"name": name, "namespace": namespace, "labels": labels, "finalizers": [OLD_FINALIZER]});
        cluster.apply(&json!({"apiVersion": "v1", "kind": "Secret", "metadata": metadata, "data": key}).to_string());
        let uid = &cluster.get(&namespace, &format!("secret/{name}"))["metadata"]["uid"];
        let owner = json!([{"apiVersion": "v1", "kind": "Secret", "name": name, "uid": uid}]);
        let metadata = json!({"name": name, "namespace": namespace, "labels": labels, "ownerReferences": owner});
        let rules = json!([{"apiGroups": [""], "resources": ["secrets"], "resourceNames": [name], "verbs": ["get"]}]);
        cluster.apply(&json!({"apiVersion": api, "kind": "Role", "metadata": metadata, "rules": rules}).to_string());
        let role = json!({"apiGroup": "rbac.authorization.k8s.io", "kind": "Role", "name": name});
        let nodes = json!([{"kind": "ServiceAccount", "namespace": SYSTEM, "name": NODE_ACCOUNT}]);
        let binding =
            json!({"apiVersion": api, "kind": "RoleBinding", "metadata": metadata, "roleRef": role, "subjects": nodes});
        cluster.apply(&binding.to_string());
    }
    let mut old = claim(&namespace, "disk", &json!({}), Some(""));
    old["metadata"]["annotations"] = json!({
        "storageos.com/encryption-secret-name": used, "storageos.com/encryption-secret-namespace": namespace,
    });
    assert_success(&cluster.try_with_manifest("create", &old.to_string()));
    // Somebody has tried to delete the Secret without a claim.
    cluster.kubectl(&["-n", &namespace, "delete", "secret", left, "--wait=false"]);

    cluster.kubectl(&["apply", "-f", &format!("{DEPLOY}/clean-up.yaml")]);
    controller.await_permission(&["list", "secrets", "--all-namespaces"]);
    controller.add_replica();
    assert_eq!(secret_name(&await_key(cluster, &namespace, "disk")), used);
    wait_until("the end of what nobody needs", || {
        let has = |what: &[&str]| cluster.try_kubectl(&[&["-n", &namespace, "get"], what].concat()).status.success();
        !["secret", "role", "rolebinding"].iter().any(|kind| has(&[kind, left]))
    });
    assert_success(
        &cluster.try_kubectl_as(&cluster.kubeconfig(SYSTEM, NODE_ACCOUNT), &["-n", &namespace, "get", "secret", &used]),
    );
    let secret = cluster.get(&namespace, &format!("secret/{used}"));
    let finalizers = secret["metadata"]["finalizers"].as_array().expect("finalizers");
    assert!(!finalizers.is_empty() && !finalizers.contains(&Value::from(OLD_FINALIZER)), "{finalizers:?}");
    assert_eq!(secret["data"], key);
}

mod tier_long {
    use super::*;

    /// A proxy lets one piece more of what the controller sends through each time. Then the controller is killed, and
    /// another one goes on.
    #[test]
    fn controller_killed_after_any_request_leaves_nothing_behind() {
        let (cluster, _manager) = &start_managed();
        let mut controller = Controller::start(cluster, &[]);
        let namespace = controller.namespace("killed");
        let mut stops = 0;
        for allowed in 1.. {
            assert!(allowed < 300, "the controller does not come to an end");
            // One claim to be deleted, and one to be made. While no controller runs, only a claim without a label can
            // be created.
            let (old, new) = (format!("old-{allowed}"), format!("new-{allowed}"));
            let old_secret = secret_name(&controller.claim(&namespace, &old));
            controller.remove_replica();
            cluster.kubectl(&["-n", &namespace, "delete", "pvc", &old, "--wait=false"]);
            let unlabelled = claim(&namespace, &new, &json!({}), Some(""));
            assert_success(&cluster.try_with_manifest("create", &unlabelled.to_string()));
            cluster.kubectl(&["-n", &namespace, "label", "pvc", &new, "storageos.com/encryption=true"]);

            let (seen, is_open) = (Arc::new(AtomicUsize::new(0)), Arc::new(AtomicBool::new(false)));
            let (counter, gate) = (seen.clone(), is_open.clone());
            let proxy = Proxy::start(cluster.port(), move || {
                if counter.fetch_add(1, Ordering::SeqCst) >= allowed {
                    while !gate.load(Ordering::SeqCst) {
                        std::thread::sleep(Duration::from_millis(5));
                    }
                }
            });
            let name = format!("through-{allowed}");
            let kubeconfig = altered(&controller.kubeconfig, &name, &cluster.url(), &proxy.url());
            let folder = TempDir::new_in(env!("CARGO_TARGET_TMPDIR")).expect("a directory");
            let killed = start_process(&kubeconfig, controller.arguments(), folder.path());
            let is_stopped = || seen.load(Ordering::SeqCst) > allowed;
            wait_until("a stop or the end", || is_stopped() || is_done(cluster, &namespace, &old, &new));
            let is_finished = !is_stopped();
            drop(killed);
            is_open.store(true, Ordering::SeqCst);

            controller.add_replica();
            let secret = secret_name(&await_key(cluster, &namespace, &new));
            wait_until("the end of the old claim", || is_done(cluster, &namespace, &old, &new));
            let finalizers = |secret: &str| {
                let secret = cluster.get(&namespace, &format!("secret/{secret}"));
                secret["metadata"]["finalizers"].as_array().map_or(0, Vec::len)
            };
            assert_eq!((finalizers(&old_secret), finalizers(&secret)), (0, 1), "after {allowed}");
            // Two keys and the namespace's.
            assert_eq!(keys(cluster, &namespace).len(), 3, "after {allowed}");
            cluster.kubectl(&["-n", &namespace, "delete", "pvc", &new]);
            cluster.kubectl(&["-n", &namespace, "delete", "secret", &secret, &old_secret]);
            if is_finished {
                break;
            }
            stops += 1;
        }
        assert!(stops >= 12, "only {stops} stops");
    }

    /// All claims of a cluster at once, when its first controller starts, or the first after a long time.
    #[test]
    fn many_claims_get_their_keys_at_start() {
        let (cluster, _manager) = &start_managed();
        let mut controller = Controller::start(cluster, &[]);
        controller.remove_replica();
        // Not one of the controller's namespaces: the API server would ask its webhook.
        let namespace = cluster.namespace("many");
        let claims: Vec<_> =
            (0..CLAIMS).map(|number| claim(&namespace, &format!("disk-{number}"), &encrypted(), Some(""))).collect();
        std::thread::scope(|scope| {
            for claims in claims.chunks(CLAIMS / 4) {
                let manifest = json!({"apiVersion": "v1", "kind": "List", "items": claims}).to_string();
                scope.spawn(move || assert_success(&cluster.try_with_manifest("create", &manifest)));
            }
        });
        let (begin, asked) = (Instant::now(), cluster.requests().len());
        controller.add_replica();
        let path = r#"jsonpath={.items[*].status.conditions[?(@.type=="sealblk.io/KeyReady")].reason}"#;
        // Ten times as long as it takes on two cores that have nothing else to do.
        let deadline = Instant::now() + 5 * PATIENCE;
        let mut with_key = 0;
        while with_key < CLAIMS {
            assert!(Instant::now() < deadline, "only {with_key} claims have a key");
            std::thread::sleep(Duration::from_secs(1));
            let told = cluster.kubectl(&["-n", &namespace, "get", "pvc", "-o", path]);
            with_key = told.split(' ').filter(|reason| *reason == "KeyFound").count();
            println!("{:.0} s: {with_key}", begin.elapsed().as_secs_f64());
        }
        let requests = cluster.requests().len() - asked;
        let status = std::fs::read_to_string(format!("/proc/{}/status", controller.replicas()[0].program.pid()));
        let status = status.expect("the controller's status");
        let memory = status.lines().find(|line| line.starts_with("VmHWM")).expect("its memory");
        println!("{CLAIMS} new claims: {:.1} s, {requests} requests, {memory}", begin.elapsed().as_secs_f64());
        let names: HashSet<_> = list(cluster, &namespace, "pvc").iter().map(secret_name).collect();
        assert_eq!((names.len(), keys(cluster, &namespace).len()), (CLAIMS, CLAIMS + 1));

        // The next controller has nothing to write, and a new claim does not wait behind the others for long.
        controller.remove_replica();
        controller.add_replica();
        let begin = Instant::now();
        controller.claim(&controller.namespace("one-more"), "disk");
        println!("one more claim at the next start: {:.1} s", begin.elapsed().as_secs_f64());
    }
}

const OLD_FINALIZER: &str = "sealblk.io/pvc-protection";
const CLAIMS: usize = 3000;

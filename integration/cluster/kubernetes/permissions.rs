//! Permissions, checked by the authorizer of a real API server: the controller and the nodes have those that they need,
//! and replicas have none.

use std::path::{Path, PathBuf};
use std::process::Output;

use serde_json::json;
use support::PATIENCE;
use support::cluster::Cluster;
use support::helm::Helm;

use super::admission::{list, secret_name};
use super::controller::{
    CONTROLLER_ACCOUNT, Controller, DEPLOY, NODE_ACCOUNT, SYSTEM, await_obstacle, bind_keys, encrypted,
};
use super::replicas::{self, REPLICAS};
use super::tenant::assert_success;

/// A ServiceAccount whose permissions a test checks.
struct Account<'a> {
    cluster: &'a Cluster,
    kubeconfig: PathBuf,
}

#[test]
fn controller_role_cannot_list_secrets_or_escalate() {
    let cluster = Cluster::shared();
    let controller = Controller::start(cluster, &[]);
    let account = Account { cluster, kubeconfig: controller.kubeconfig.clone() };
    let namespace = controller.namespace("controller-may");
    cluster.kubectl(&["-n", &namespace, "create", "secret", "generic", "known", "--from-literal=a=b"]);

    account.is_allowed(&["-n", &namespace, "get", "secret", "known"]);
    for denied in [
        &["-n", &namespace, "get", "secrets"][..],
        &["get", "secrets", "--all-namespaces"],
        &["get", "--raw", &format!("/api/v1/namespaces/{namespace}/secrets?watch=1&timeoutSeconds=1")],
        &["delete", "--raw", &format!("/api/v1/namespaces/{namespace}/secrets")],
        &["delete", "validatingadmissionpolicy", "another"],
        &["-n", &namespace, "delete", "pvc", "disk"],
        &["-n", &namespace, "get", "configmaps"],
        &["-n", &namespace, "get", "pods"],
        &["get", "nodes"],
        &["get", "clusterroles"],
        &["get", "validatingwebhookconfigurations"],
        &["get", "validatingwebhookconfiguration", "another"],
        &["delete", "validatingwebhookconfiguration", "sealblk"],
        &["-n", &namespace, "get", "roles"],
    ] {
        account.is_forbidden(denied);
    }
    let role = |verbs: serde_json::Value, resource: &str| {
        let rules = json!([{ "apiGroups": [""], "resources": [resource], "verbs": verbs }]);
        let metadata = json!({ "name": "more", "namespace": namespace });
        json!({ "apiVersion": RBAC, "kind": "Role", "metadata": metadata, "rules": rules }).to_string()
    };
    for (verbs, resource) in [(json!(["get"]), "secrets"), (json!(["list"]), "secrets"), (json!(["get"]), "pods")] {
        account.creation_is_forbidden(&role(verbs, resource));
    }
    // It cannot bind a role either.
    let name = format!("admin-of-{namespace}");
    let binding = json!({
        "apiVersion": RBAC, "kind": "RoleBinding", "metadata": { "name": name, "namespace": namespace },
        "roleRef": { "apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": "cluster-admin" },
        "subjects": [{ "kind": "ServiceAccount", "name": CONTROLLER_ACCOUNT, "namespace": SYSTEM }],
    });
    account.creation_is_forbidden(&binding.to_string());
    let binding = binding.to_string().replace("\"RoleBinding\"", "\"ClusterRoleBinding\"");
    account.creation_is_forbidden(&binding.replace(&format!(",\"namespace\":\"{namespace}\""), ""));
}

#[test]
fn controller_can_be_limited_to_namespaces() {
    let cluster = Cluster::start(&[]);
    let controller = Controller::start(&cluster, &[]);
    let (inside, outside) = (controller.namespace("inside"), controller.namespace("outside"));
    cluster.apply(
        &json!({
            "apiVersion": "storage.k8s.io/v1", "kind": "StorageClass", "metadata": { "name": "plain" },
            "provisioner": "example.com/none",
        })
        .to_string(),
    );
    cluster.kubectl(&["delete", "clusterrolebinding", KEYS]);
    let account = format!("--serviceaccount={SYSTEM}:{CONTROLLER_ACCOUNT}");
    cluster.kubectl(&["-n", &inside, "create", "rolebinding", "keys", "--clusterrole", KEYS, &account]);
    let account = Account { cluster: &cluster, kubeconfig: controller.kubeconfig.clone() };
    account.is_allowed(&["-n", &inside, "auth", "can-i", "create", "secrets"]);
    account.is_no_longer_allowed(&["-n", &outside, "auth", "can-i", "create", "secrets"]);

    controller.claim(&inside, "sealed");
    assert_success(&controller.try_claim(&outside, "sealed", &encrypted(), Some("")));
    await_obstacle(&cluster, &outside, "sealed", "forbidden");
    // It can still read the storage classes of the cluster.
    assert_success(&controller.try_claim(&outside, "plain", &json!({}), Some("plain")));
}

#[test]
fn backup_job_and_tools_have_no_right_on_pods_and_no_way_to_another_account() {
    let cluster = Cluster::shared();
    let _controller = Controller::start(cluster, &[]);
    cluster.kubectl(&["apply", "-k", &format!("{DEPLOY}/backup")]);
    let [job, tools] = ["cronjob/sealblk-backup", "deployment/sealblk-tools"].map(|workload| {
        let name = cluster.kubectl(&["-n", SYSTEM, "get", workload, "-o", "jsonpath={..serviceAccountName}"]);
        Account { cluster, kubeconfig: cluster.kubeconfig(SYSTEM, &name) }
    });
    for account in [&job, &tools] {
        account.is_allowed(&["get", "namespaces"]);
        for right in ["delete pods", "list pods", "create pods", "create secrets", "list secrets", "patch nodes"] {
            assert!(!account.may(right, SYSTEM), "{right}");
        }
    }
    for right in ["create persistentvolumeclaims", "patch persistentvolumes", "delete secrets"] {
        assert!(tools.may(right, SYSTEM) && !job.may(right, SYSTEM), "{right}");
    }
}

/// The kubelet hands a node its keys. The nodes' own account reads none, except where an administrator has bound the
/// documented role.
#[test]
fn node_role_reads_keys_only_where_bound() {
    let cluster = Cluster::shared();
    let controller = Controller::start(cluster, &[]);
    let account = Account { cluster, kubeconfig: cluster.kubeconfig(SYSTEM, NODE_ACCOUNT) };
    let (bound, other) = (controller.namespace("bound"), controller.namespace("not-bound"));
    let [secret, elsewhere] = [&bound, &other].map(|namespace| secret_name(&controller.claim(namespace, "disk")));
    account.is_allowed(&["-n", &bound, "get", "pvc", "disk"]);
    account.is_forbidden(&["-n", &bound, "get", "secret", &secret]);
    bind_keys(cluster, &bound);
    account.is_allowed(&["-n", &bound, "get", "secret", &secret]);
    let patch = ["-n", &bound, "patch", "secret", &secret, "--type=merge", "-p", r#"{"data":{"key":"AAAA"}}"#];
    for denied in [
        &["-n", &other, "get", "secret", &elsewhere][..],
        &["-n", &bound, "get", "secrets"],
        &["get", "secrets", "--all-namespaces"],
        &["-n", SYSTEM, "get", "secret", "sealblk-controller-tls"],
        &["-n", &bound, "delete", "secret", &secret],
        &patch,
        &["-n", &bound, "get", "pvc"],
        &["-n", &bound, "delete", "pvc", "disk"],
        &["-n", &bound, "get", "roles"],
        &["-n", &bound, "create", "secret", "generic", "more"],
    ] {
        account.is_forbidden(denied);
    }
}

/// Prevents people who may only create claims from giving others access to Secrets.
#[test]
fn claim_that_names_foreign_secret_shares_nothing() {
    let cluster = Cluster::shared();
    let controller = Controller::start(cluster, &[]);
    let namespace = controller.namespace("foreign");
    cluster.kubectl(&["-n", &namespace, "create", "secret", "generic", "password", "--from-literal=key=value"]);
    let mut metadata = encrypted();
    metadata["annotations"] = json!({ "storageos.com/encryption-secret-name": "password" });
    assert_success(&controller.try_claim(&namespace, "disk", &metadata, Some("")));
    let told = await_obstacle(cluster, &namespace, "disk", "password");
    assert!(!told.contains("value") && !told.contains("dmFsdWU"), "{told}");
    controller.claim(&namespace, "later");
    for kind in ["role", "rolebinding"] {
        assert_eq!(list(cluster, &namespace, kind), [json!(null); 0], "a claim has made a {kind}");
    }
    let secret = cluster.get(&namespace, "secret/password");
    assert!(secret["metadata"]["finalizers"].is_null(), "{secret}");
    assert!(!cluster.try_kubectl(&["-n", &namespace, "get", "secret", "password-text"]).status.success());
}

/// Only what every authenticated account may do.
#[test]
fn replica_role_has_no_permissions() {
    let cluster = Cluster::shared();
    replicas::apply();
    cluster.service_account(REPLICAS, "nobody");
    let rights = |account: &str| {
        let output = cluster.try_kubectl_as(&cluster.kubeconfig(REPLICAS, account), &["auth", "can-i", "--list"]);
        assert_success(&output);
        String::from_utf8(output.stdout).expect("text")
    };
    assert!(rights("nobody").contains("selfsubjectaccessreviews"), "{}", rights("nobody"));
    assert_eq!(rights("sealblk-replica"), rights("nobody"));

    let account = Account { cluster, kubeconfig: cluster.kubeconfig(REPLICAS, "sealblk-replica") };
    for denied in [
        &["get", "secrets", "--all-namespaces"][..],
        &["get", "--raw", "/apis/sealblk.io/v1alpha1/volumes"],
        &["-n", REPLICAS, "get", "configmap", "sealblk-authorities"],
        &["-n", REPLICAS, "get", "pods"],
        &["get", "nodes"],
    ] {
        account.is_forbidden(denied);
    }
    let event = json!({
        "apiVersion": "v1", "kind": "Event", "metadata": { "name": "event", "namespace": REPLICAS },
        "involvedObject": { "kind": "Volume", "namespace": REPLICAS, "name": "disk" },
    });
    account.creation_is_forbidden(&event.to_string());

    // The node's account has no rights in the namespace of the replicas: a pod there is root on a node.
    Controller::start(cluster, &[]);
    let account = Account { cluster, kubeconfig: cluster.kubeconfig(SYSTEM, NODE_ACCOUNT) };
    let pod = json!({
        "apiVersion": "v1", "kind": "Pod", "metadata": { "name": "more", "namespace": REPLICAS },
        "spec": { "containers": [{ "name": "more", "image": "more" }] },
    });
    account.creation_is_forbidden(&pod.to_string());
    account.is_forbidden(&["-n", REPLICAS, "get", "secret", "sealblk-ca"]);
}

mod tier_long {
    use super::*;

    #[test]
    fn chart_keeps_keys_and_metrics_to_the_namespaces_in_its_values() {
        let cluster = Cluster::start(&[]);
        let helm = Helm::new(&cluster);
        let inside = cluster.namespace("inside");
        helm.run(&["install", "sealblk", &helm.chart, "--set", "backup.enabled=true"]);
        assert!(!cluster.exists(REPLICAS, "networkpolicy/sealblk-metrics"));
        let names = [CONTROLLER_ACCOUNT, "sealblk-csi", "sealblk-tools", "sealblk-backup"];
        let accounts = names.map(|name| Account { cluster: &cluster, kubeconfig: cluster.kubeconfig(SYSTEM, name) });
        let elsewhere = ["-n", "kube-system", "auth", "can-i", "get", "secrets"];
        accounts.iter().for_each(|account| account.is_allowed(&elsewhere));

        let values = format!("keyNamespaces={{{inside}}},monitoring.scraperNamespaces={{one,two}}");
        helm.run(&["upgrade", "sealblk", &helm.chart, "--reuse-values", "--set", &values]);
        for account in &accounts {
            account.is_no_longer_allowed(&elsewhere);
            assert!(account.may("get secrets", &inside) && account.may("get secrets", SYSTEM));
        }
        let _manager = cluster.start_controller_manager();
        let values = format!("keyNamespaces={{{inside},deleted}}");
        cluster.kubectl(&["create", "namespace", "deleted"]);
        helm.run(&["upgrade", "sealblk", &helm.chart, "--reuse-values", "--set", &values]);
        // No controller runs here that would answer the webhook.
        cluster.kubectl(&["-n", "deleted", "delete", "rolebinding", KEYS]);
        cluster.kubectl(&["delete", "namespace", "deleted"]);
        let said = helm.run(&["upgrade", "sealblk", &helm.chart, "--reuse-values"]);
        assert!(said.contains("the namespace deleted of keyNamespaces does not exist"), "{said}");
        for (namespace, workload) in [
            (REPLICAS, "daemonset/sealblk-exporter"),
            (REPLICAS, "daemonset/sealblk-storage-exporter"),
            (SYSTEM, "deployment/sealblk-csi"),
        ] {
            let policy = &cluster.get(namespace, "networkpolicy/sealblk-metrics")["spec"];
            let labels = &cluster.get(namespace, workload)["spec"]["template"]["metadata"]["labels"];
            let selected = policy["podSelector"]["matchLabels"].as_object().expect("labels");
            assert!(selected.iter().all(|(label, value)| labels[label] == *value), "{workload}");
            let ports = cluster.kubectl(&["-n", namespace, "get", workload, "-o", "jsonpath={..ports[*].name}"]);
            let rule = &policy["ingress"][0];
            assert_eq!(rule["ports"][0]["port"], ports);
            assert_eq!(rule["from"][0]["namespaceSelector"]["matchExpressions"][0]["values"], json!(["one", "two"]));
        }
    }
}

impl Account<'_> {
    fn is_allowed(&self, arguments: &[&str]) {
        let deadline = std::time::Instant::now() + PATIENCE;
        loop {
            // The authorizer applies a new permission with a short delay.
            let output = self.run(&self.kubeconfig, arguments);
            if output.status.success() {
                return;
            }
            let reason = String::from_utf8_lossy(&output.stderr);
            assert!(std::time::Instant::now() < deadline, "{arguments:?}: {reason}");
        }
    }

    /// Asks the authorizer about a right, such as `delete pods`.
    fn may(&self, right: &str, namespace: &str) -> bool {
        let (verb, resource) = right.split_once(' ').expect("a verb and a resource");
        let output = self.run(&self.kubeconfig, &["-n", namespace, "auth", "can-i", verb, resource]);
        assert!(output.status.success() || output.stdout.starts_with(b"no"), "{output:?}");
        output.status.success()
    }

    fn is_no_longer_allowed(&self, arguments: &[&str]) {
        support::wait_until("the authorizer's word", || !self.run(&self.kubeconfig, arguments).status.success());
    }

    fn is_forbidden(&self, arguments: &[&str]) {
        assert_forbidden(arguments, &self.run(&self.kubeconfig, arguments));
    }

    fn creation_is_forbidden(&self, manifest: &str) {
        let file = tempfile::NamedTempFile::new_in(env!("CARGO_TARGET_TMPDIR")).expect("a file");
        std::fs::write(file.path(), manifest).expect("writing a manifest");
        let arguments = ["create", "--validate=false", "-f", &file.path().display().to_string()];
        assert_forbidden(&[manifest], &self.run(&self.kubeconfig, &arguments));
    }

    fn run(&self, kubeconfig: &Path, arguments: &[&str]) -> Output {
        self.cluster.try_kubectl_as(kubeconfig, arguments)
    }
}

fn assert_forbidden(what: &[&str], output: &Output) {
    let reason = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success() && reason.to_lowercase().contains("forbidden"), "{what:?}: {reason}");
}

const RBAC: &str = "rbac.authorization.k8s.io/v1";
/// The ClusterRole for keys.
const KEYS: &str = "sealblk-controller-keys";

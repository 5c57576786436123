//! The guard of a storage node holds a drain also while the guard is pending, and Karpenter waits for it.

use serde_json::{Value, json};
use support::cluster::Cluster;
use support::wait_until;

use super::controller::{Controller, DEPLOY, SYSTEM};
use super::tenant::{assert_success, stderr};

#[test]
fn pending_guard_is_not_evicted_while_it_has_a_budget() {
    let cluster = Cluster::shared();
    let controller = Controller::start(cluster, &[]);
    // As in the manifest, this webhook is not limited to the namespaces of the test.
    let everywhere = json!({ "webhooks": [{ "name": "evictions.sealblk.io", "namespaceSelector": null }] }).to_string();
    cluster.kubectl(&["patch", "validatingwebhookconfiguration", &controller.configuration, "--patch", &everywhere]);
    cluster.kubectl(&["apply", "--filename", &format!("{DEPLOY}/csi/guard.yaml")]);
    let metadata = json!({ "namespace": SYSTEM, "name": GUARD, "labels": { "guard": "pending" } });
    let template = cluster.get(SYSTEM, "podtemplate/sealblk-guard");
    let pod = cluster.create(
        &json!({ "apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": template["template"]["spec"] }),
    );
    assert_eq!(pod["status"]["phase"], "Pending");
    assert!(!is_skipped_by_karpenter(&pod), "{pod}");
    let closed = json!({ "minAvailable": 1, "selector": { "matchLabels": metadata["labels"] } });
    cluster.create(
        &json!({ "apiVersion": "policy/v1", "kind": "PodDisruptionBudget", "metadata": metadata, "spec": closed }),
    );

    let eviction = json!({ "apiVersion": "policy/v1", "kind": "Eviction", "metadata": metadata }).to_string();
    let evict = |query: &str| {
        let path = format!("/api/v1/namespaces/{SYSTEM}/pods/{GUARD}/eviction{query}");
        cluster.feed(&["create", "--raw", &path, "--filename", "-"], &eviction)
    };
    // The API server reads a new configuration with a short delay.
    wait_until("the webhook", || !evict("?dryRun=All").status.success());
    let refusal = stderr(&evict(""));
    assert!(refusal.contains("TooManyRequests") && refusal.contains("see the events of its node"), "{refusal}");

    cluster.delete(SYSTEM, &format!("pdb/{GUARD}"));
    assert_success(&evict(""));
    assert!(!cluster.exists(SYSTEM, &format!("pod/{GUARD}")));
}

/// Whether a pod may tolerate `karpenter.sh/disrupted:NoSchedule`. Karpenter neither evicts such a pod nor looks at its
/// budget: see `IsEvictable` in `pkg/utils/pod` of kubernetes-sigs/karpenter.
fn is_skipped_by_karpenter(pod: &Value) -> bool {
    let tolerations = pod["spec"]["tolerations"].as_array().expect("tolerations");
    tolerations.iter().any(|toleration| toleration["effect"] != "NoExecute")
}

const GUARD: &str = "sealblk-guard-pending";

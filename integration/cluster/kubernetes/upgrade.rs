//! The manifests of each released commit are upgraded by `kubectl apply`, and what its programs write gets through.
//!
//! `released/COMMIT.json` is what `kubectl kustomize` made of the commit's `deploy/`, `deploy/replicas` and `deploy/backup`,
//! without the descriptions in the schema.

use serde_json::{Value, json};
use support::cluster::Cluster;
use support::{releases, wait_until};

use super::controller::DEPLOY;

#[test]
fn released_manifests_are_upgraded_and_volumes_go_on() {
    let cluster = Cluster::start(&[]);
    cluster.kubectl(&["apply", "-f", &released("71dd0b3")]);
    let rules = format!("--patch-file={DEPLOY}/volume-rules.yaml");
    let protect = || cluster.kubectl(&["patch", "crd", "volumes.sealblk.io", "--type=json", &rules]);
    let members =
        json!([{"node": "node-a", "address": "10.0.0.1:7420"}, {"node": "node-b", "address": "10.0.0.2:7420"}]);
    let volume = json!({
        "apiVersion": "sealblk.io/v1alpha1", "kind": "Volume", "metadata": {"namespace": "default", "name": "disk"},
        "spec": {"size": "1Gi", "encrypted": false, "members": members, "writers": ["node-w"]},
    });
    wait_until("the kind Volume", || cluster.try_with_manifest("apply", &volume.to_string()).status.success());

    // Selectors of workloads, for instance, cannot change.
    cluster.kubectl(&["apply", "-k", DEPLOY]);
    protect();
    // `serve` of the first release goes on writing. The API server drops this field until it uses the new definition.
    let mut limited = volume.clone();
    limited["spec"]["limits"] = json!({"iops": 100});
    wait_until("the new definition", || {
        cluster.apply(&limited.to_string());
        cluster.get("default", "volumes/disk")["spec"]["limits"].is_object()
    });
    for number in 1..=2 {
        let mut status = status_of_first_release(number);
        if number == 2 {
            // Of a later version.
            status["view"]["later"] = json!({"a": 1});
            status["view"]["members"][1]["later"] = json!(true);
        }
        let patch = json!({ "status": status }).to_string();
        let patch = ["patch", "volume", "disk", "--subresource=status", "--type=merge", "-p", &patch];
        cluster.kubectl(&patch);
        assert_eq!(cluster.get("default", "volumes/disk")["status"], status);
    }

    // Paths of the first release. Fails if there is a difference.
    cluster.kubectl(&["diff", "-k", &format!("{DEPLOY}/replicas")]);
    cluster.kubectl(&["apply", "-k", &format!("{DEPLOY}/cert-manager/node-a")]);

    // Back, and again.
    let between = ["aad5bfd", "8ee7167", "55935a5", "8732e75", "de26e3ea"];
    for commit in between.into_iter().filter(|_| !releases::is_sample()).chain([releases::COMMIT]) {
        cluster.kubectl(&["apply", "-f", &released(commit)]);
        cluster.kubectl(&["apply", "--server-side", "--force-conflicts", "-k", DEPLOY]);
    }
    cluster.kubectl(&["diff", "--server-side", "--force-conflicts", "-k", DEPLOY]);
    cluster.kubectl(&["apply", "-k", &format!("{DEPLOY}/backup")]);
}

/// With every field that the first release writes.
fn status_of_first_release(number: u32) -> Value {
    let id = "c7b2d2a2-59f3-4bd1-a2ac-9d4a4a8ee6d4";
    let condition = json!({
        "type": "Ready", "status": "True", "reason": "EnoughCopies", "message": "1 of 2 copies are in sync",
        "lastTransitionTime": "2026-12-01T00:00:00Z", "observedGeneration": 1,
    });
    json!({
        "observedGeneration": 1, "inSync": "1/2", "conditions": [condition],
        "view": {
            "volume": id, "number": number, "writer": {"node": "node-w", "attachment": id},
            "members": [
                {"node": "node-a", "address": "10.0.0.1:7420", "zone": "a", "state": "InSync", "incarnation": id},
                {"node": "node-b", "address": "10.0.0.2:7420", "state": "Behind"},
            ],
            "failureMode": "alwayson", "leaseMilliseconds": 4000, "writers": ["node-w"],
        },
    })
}

fn released(commit: &str) -> String {
    format!("{}/cluster/kubernetes/released/{commit}.json", env!("CARGO_MANIFEST_DIR"))
}

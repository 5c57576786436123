//! Which pods of a lost node the controller deletes, and when. No kubelet runs here: `kubelet` has the whole story.

use std::process::Command;

use csi::messages::volume_capability::AccessMode;
use csi::messages::volume_capability::access_mode::Mode;
use rustix::process::{Signal, kill_process};
use serde_json::{Value, json};
use support::clones::{change, golden};
use support::cluster::Cluster;
use support::nodes::succeed;
use support::wait_until;

use super::fixture::{Fixture, server};
use super::guests::verify_during;
use super::proofs::await_proof;
use crate::kubernetes::controller::DEPLOY;
use crate::volumes::fixture::{NODES, name};

/// The node of the pods, which has no replica.
pub const LOST: usize = NODES;

/// A namespace with pods on the node [`LOST`].
pub struct Tenant<'a> {
    pub cluster: &'a Cluster,
    pub namespace: &'a str,
}

impl<'a> Tenant<'a> {
    pub fn of(fixture: &'a Fixture) -> Tenant<'a> {
        Tenant { cluster: &fixture.cluster.cluster, namespace: &fixture.cluster.namespace }
    }

    /// Makes a PVC that is bound to this volume.
    pub fn claim(&self, pvc: &str, driver: &str, id: &str) {
        self.claim_as("ReadWriteOnce", pvc, driver, id);
    }

    /// The same, with this access mode.
    pub fn claim_as(&self, mode: &str, pvc: &str, driver: &str, id: &str) {
        let size = json!({"storage": "1Gi"});
        let csi = json!({"driver": driver, "volumeHandle": id});
        self.cluster.create(&json!({
            "apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": pvc},
            "spec": {"accessModes": [mode], "capacity": size, "csi": csi},
        }));
        self.cluster.create(&json!({
            "apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"namespace": self.namespace, "name": pvc},
            "spec": {"accessModes": [mode], "resources": {"requests": size}, "volumeName": pvc},
        }));
    }

    pub fn start_pod(&self, pod: &str, label: Option<&str>, controller: Option<&str>, pvcs: &[&str]) {
        let owner = |kind| json!({"apiVersion": "apps/v1", "kind": kind, "name": pod, "uid": pod, "controller": true});
        let volumes: Value =
            pvcs.iter().map(|pvc| json!({"name": pvc, "persistentVolumeClaim": {"claimName": pvc}})).collect();
        self.cluster.create(&json!({
            "apiVersion": "v1", "kind": "Pod",
            "metadata": {
                "namespace": self.namespace, "name": pod,
                "labels": label.map(|value| json!({"storageos.com/fenced": value})),
                "ownerReferences": controller.map(|kind| [owner(kind)]),
            },
            "spec": {"nodeName": name(LOST), "containers": [{"name": "a", "image": "a"}], "volumes": volumes},
        }));
    }

    pub fn pods(&self) -> String {
        self.cluster.kubectl(&["-n", self.namespace, "get", "pods", "-o", "jsonpath={.items[*].metadata.name}"])
    }

    pub fn await_event(&self, pod: &str, text: &str) {
        let of_pod = format!("involvedObject.name={pod}");
        let events = || self.cluster.kubectl(&["-n", self.namespace, "get", "events", "--field-selector", &of_pod]);
        wait_until(text, || events().contains(text));
    }

    pub fn set_ready(&self, node: usize, status: &str) {
        let patch = json!({"status": {"conditions": [{"type": "Ready", "status": status}]}}).to_string();
        self.cluster.kubectl(&["patch", "node", &name(node), "--subresource=status", "-p", &patch]);
    }
}

#[test]
fn pod_moves_only_when_its_node_is_lost_to_all_and_its_volume_can_follow() {
    let mut fixture = Fixture::start();
    let id = fixture.create("pvc-1");
    let mut stage = fixture.stage_request(&id);
    stage.volume_capability.as_mut().unwrap().access_mode = Some(AccessMode { mode: Mode::SingleNodeWriter.into() });
    fixture.start_node(LOST).succeed::<()>("Node/NodeStageVolume", &stage);
    let tenant = Tenant::of(&fixture);
    tenant.cluster.create(&json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": name(LOST)}}));
    tenant.claim("ours", "csi.sealblk.io", &id);
    tenant.claim("foreign", "csi.example.com", &id);
    tenant.start_pod("labelled", Some("true"), Some("VirtualMachineInstance"), &["ours", "foreign"]);
    tenant.start_pod("unlabelled", None, Some("StatefulSet"), &["ours"]);
    tenant.start_pod("bare", None, None, &["ours"]);
    tenant.start_pod("daemon", Some("true"), Some("DaemonSet"), &["ours"]);
    tenant.start_pod("exempt", Some("false"), Some("StatefulSet"), &["ours"]);
    tenant.start_pod("foreign", Some("true"), Some("StatefulSet"), &["foreign"]);
    tenant.start_pod("mixed", None, Some("StatefulSet"), &["ours", "foreign"]);

    // Only the kubelet has stopped.
    tenant.set_ready(LOST, "Unknown");
    tenant.await_event("labelled", "the copies of PVC ours still hear from the node");
    await_proof(tenant.cluster, "pvc-1", "ServedProven", "False WriterNotReady");
    let status = await_status(&fixture, "/labelled: stays on node node-d, which is not ready: the copies of PVC ours");
    for (pod, reason) in [
        ("unlabelled", "the pod does not have the label"),
        ("bare", "the pod has no controller"),
        ("mixed", "PVC foreign is not sealblk's"),
    ] {
        assert!(status.contains(&format!("/{pod}: stays on node node-d, which is not ready: {reason}")), "{status}");
    }
    assert!(!status.contains("/daemon") && !status.contains("/foreign"), "{status}");
    tenant.set_ready(0, "Unknown");
    tenant.await_event("labelled", "too many nodes have vanished at once");
    kill_process(server(&fixture.disks(LOST)[0]).unwrap(), Signal::STOP).unwrap();
    // Of six nodes, two may vanish.
    for _ in 0..2 {
        fixture.add_storage_node();
    }
    assert_lists_show_the_cluster(&fixture);
    let tenant = Tenant::of(&fixture);
    tenant.await_event("labelled", "deleted, because Kubernetes and the copies of its volumes have lost node node-d");
    assert_eq!(tenant.pods(), "bare daemon exempt foreign mixed unlabelled");

    fixture.kill_driver(&format!("controller-{NODES}"));
    fixture.cluster.kill_replica(1);
    fixture.cluster.kill_replica(2);
    fixture.controller_options.push("--fence-all-pods".to_owned());
    fixture.start_controller();
    Tenant::of(&fixture).await_event("unlabelled", "PVC ours has too few copies in sync on other nodes");
    await_proof(&fixture.cluster.cluster, "pvc-1", "CopiesProven", "False Degraded");
    await_proof(&fixture.cluster.cluster, "pvc-1", "ServedProven", "False WritesWait");
    fixture.cluster.start_replica(1);
    let tenant = Tenant::of(&fixture);
    tenant.await_event("unlabelled", "deleted");
    assert_eq!(tenant.pods(), "bare daemon exempt foreign mixed");
}

#[test]
fn pod_moves_after_a_blackout_although_a_copy_has_to_catch_up() {
    let mut fixture = Fixture::start();
    let id = fixture.create("pvc-1");
    let mut content = golden();
    fixture.import(&id, &content);
    for node in 0..=NODES {
        fixture.start_node(node);
    }
    let mut guest = fixture.boot(LOST, &id);
    fixture.cluster.kill_replica(2);
    change(&mut guest, &mut content, 0);

    kill_process(server(&fixture.disks(LOST)[0]).unwrap(), Signal::STOP).unwrap();
    fixture.cluster.kill_replica(1);
    fixture.cluster.kill_replica(0);
    fixture.cluster.start_replica(0);
    fixture.cluster.start_replica(2);
    let tenant = Tenant::of(&fixture);
    tenant.cluster.create(&json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": name(LOST)}}));
    tenant.claim("ours", "csi.sealblk.io", &id);
    tenant.start_pod("labelled", Some("true"), Some("StatefulSet"), &["ours"]);
    tenant.set_ready(LOST, "Unknown");
    tenant.await_event("labelled", "deleted");

    verify_during(&mut fixture.boot(0, &id), content, || ());
}

mod tier_long {
    use super::*;

    #[test]
    fn new_leader_does_not_take_an_old_loss_for_a_new_one() {
        let mut fixture = Fixture::start();
        let id = fixture.create("pvc-1");
        fixture.drivers.remove(&format!("controller-{NODES}")).unwrap().terminate();
        let tenant = Tenant::of(&fixture);
        let long_ago = json!({"type": "Ready", "status": "Unknown", "lastTransitionTime": "2020-01-01T00:00:00Z"});
        tenant.cluster.create(&json!({
            "apiVersion": "v1", "kind": "Node", "metadata": {"name": "off"}, "status": {"conditions": [long_ago]},
        }));
        tenant.cluster.create(&json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": name(LOST)}}));
        tenant.claim("ours", "csi.sealblk.io", &id);
        tenant.start_pod("labelled", Some("true"), Some("StatefulSet"), &["ours"]);
        tenant.set_ready(LOST, "Unknown");
        await_status(&fixture, "node node-d, node off: is not ready, and sealblk-csi has not reported");

        fixture.start_controller();
        let tenant = Tenant::of(&fixture);
        tenant.await_event("labelled", "node node-d");
        let events = tenant.cluster.kubectl(&["-n", tenant.namespace, "get", "events"]);
        assert!(!events.contains("too many nodes"), "{events}");
        tenant.await_event("labelled", "deleted");
    }
}

/// Runs `sealblk status` with the account of the tools' pod until it prints this text, and returns all that it prints.
pub fn await_status(fixture: &Fixture, text: &str) -> String {
    let cluster = &fixture.cluster.cluster;
    cluster.kubectl(&["apply", "-f", &format!("{DEPLOY}/tools/permissions.yaml")]);
    let mut command = fixture.cluster.command("status");
    command.env("KUBECONFIG", cluster.kubeconfig("sealblk-system", "sealblk-tools"));
    fixture.cluster.identify(NODES, &mut command);
    let mut printed = String::new();
    wait_until(text, || {
        printed = String::from_utf8(command.output().unwrap().stdout).unwrap();
        printed.contains(text)
    });
    println!("{printed}");
    printed
}

fn assert_lists_show_the_cluster(fixture: &Fixture) {
    let in_cluster = |mut command: Command| {
        command.env("KUBECONFIG", fixture.cluster.cluster.kubeconfig("sealblk-system", "sealblk-csi"));
        fixture.cluster.identify(NODES, &mut command);
        command
    };
    let list = |command| String::from_utf8(succeed(&mut in_cluster(command)).stdout).unwrap();
    let [mut volumes, mut nodes] = ["volume", "node"].map(|noun| fixture.cluster.command(noun));
    volumes.args(["list", "--all"]);
    nodes.arg("list");
    let volumes = list(volumes);
    assert!(volumes.contains(&format!("{}/disk", fixture.cluster.namespace)) && volumes.contains("3/3"), "{volumes}");
    let nodes = list(nodes);
    assert_eq!(nodes.matches(" yes ").count(), NODES + 2, "{nodes}");
    // The exit status depends on the free space of this machine.
    let ask = || String::from_utf8(in_cluster(fixture.cluster.command("status")).output().unwrap().stdout).unwrap();
    let status = ask();
    assert_eq!(status.matches(" yes ").count(), NODES + 2, "{status}");
    assert!(status.contains("with all copies in sync") && !status.contains("does not answer"), "{status}");
    assert!(status.contains("none are scheduled"), "{status}");

    // An account that may not read the CronJob does not know that there is none.
    let kubectl = |words: &[&str]| fixture.cluster.cluster.kubectl(&[&["-n", "sealblk-system"], words].concat());
    let role: Value = serde_json::from_str(&kubectl(&["get", "role/sealblk-csi", "-o", "json"])).unwrap();
    let rule = role["rules"].as_array().unwrap().iter().position(|rule| rule["resources"][0] == "cronjobs").unwrap();
    let removal = json!([{"op": "remove", "path": format!("/rules/{rule}")}]).to_string();
    kubectl(&["patch", "role/sealblk-csi", "--type=json", "--patch", &removal]);
    wait_until("the problem of the CronJob", || {
        let status = ask();
        status.contains("backups of PVCs: cannot read the CronJob") && status.contains("with all copies in sync")
    });
}

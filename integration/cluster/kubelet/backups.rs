//! The CronJob and the pod of `deploy/backup`, used as the manual says.

use std::process::Command;

use serde_json::json;
use support::wait_until;

use super::fixture::{COMPONENT, FOLDER, Fixture};
use crate::kubernetes::commands::{documented, replaced, run_commands};
use crate::kubernetes::controller::SYSTEM;

/// Turns the nightly backups of the fixture's namespace on. Their target is a directory of the node `target_node`.
pub fn install(fixture: &Fixture, target_node: usize) {
    let cluster = &fixture.cluster;
    fixture.nodes[target_node].host.run("mkdir /srv/backups");
    cluster.apply(include_str!("target.yaml"));
    let commands = documented(PAGE, "## Use a directory");
    run_commands(cluster, &replaced(&commands, "-k deploy/backup", &format!("-k {FOLDER}/manifests/backup")));
    run_commands(cluster, &replaced(&documented(PAGE, "## 2. Choose the namespaces"), "vms", &fixture.namespace));
}

/// Takes the target away from the pod of the tools, which can then run on any node, and moves the pod to this node.
pub fn move_tools(fixture: &Fixture, node: &str) {
    let term = json!({"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "In", "values": [node]}]});
    let preferred = json!({"preferredDuringSchedulingIgnoredDuringExecution": [{"weight": 100, "preference": term}]});
    let volume = json!({"name": "backups", "persistentVolumeClaim": null, "emptyDir": {}});
    let patch = json!({"spec": {"template": {"spec": {"affinity": {"nodeAffinity": preferred}, "volumes": [volume]}}}});
    fixture.cluster.kubectl(&["-n", SYSTEM, "patch", "deployment/sealblk-tools", "-p", &patch.to_string()]);
    let nodes = ["-n", SYSTEM, "get", "pods", "-l", &format!("{COMPONENT}=tools"), "-o", "jsonpath={..spec.nodeName}"];
    wait_until("the tools on their new node", || fixture.cluster.kubectl(&nodes) == node);
}

/// Runs the CronJob now, and returns its log.
pub fn back_up(fixture: &Fixture) -> String {
    let commands = documented(PAGE, "## 4. Make the first backups");
    run_commands(&fixture.cluster, &replaced(&commands, "--timeout=12h", "--timeout=180s"))
}

/// Runs `sealblk` with these words in the pod of the tools, and returns what it prints. New PVCs are provisioned
/// meanwhile.
pub fn run_in_tools(fixture: &Fixture, words: &str) -> String {
    let output = fixture.sidecars().provision_during(&mut in_tools(fixture, words));
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).expect("text")
}

/// What `sealblk status` prints there once it has seen the cluster. Its exit status depends on this machine's free space.
pub fn status_in_tools(fixture: &Fixture) -> String {
    let mut printed = String::new();
    wait_until("a status within the time limit", || {
        printed = String::from_utf8(in_tools(fixture, "status").output().expect("kubectl").stdout).expect("text");
        println!("{printed}");
        printed.starts_with("NODE ")
    });
    printed
}

fn in_tools(fixture: &Fixture, words: &str) -> Command {
    let cluster = &fixture.cluster;
    cluster.kubectl(&["-n", SYSTEM, "rollout", "status", "deployment/sealblk-tools", "--timeout=180s"]);
    let mut exec = Command::new(cluster.kubectl_path());
    exec.env("KUBECONFIG", cluster.admin_kubeconfig());
    exec.args(["-n", SYSTEM, "exec", "deploy/sealblk-tools", "--", "sealblk"]).args(words.split(' '));
    exec
}

const PAGE: &str = "kubernetes/backup.md";

//! A namespace key changes only by a rotation.

use std::process::Command;

use serde_json::json;
use support::cluster::Cluster;
use support::nodes::succeed;
use support::paths::sealblk_program;
use support::wait_until;

use super::commands::{replaced, run_commands};
use super::controller::Controller;
use super::tenant::{NAMESPACE_KEY, assert_success, stderr};

#[test]
fn namespace_key_changes_only_by_a_rotation_or_on_insistence() {
    let cluster = Cluster::shared();
    let controller = Controller::start(cluster, &[]);
    let namespace = controller.namespace("own-key");
    let sealblk = |words: &str| {
        let mut command = Command::new(sealblk_program());
        command.args(words.split(' ')).env("KUBECONFIG", cluster.admin_kubeconfig());
        String::from_utf8(succeed(&mut command).stdout).expect("text")
    };
    let generate = || sealblk(&format!("key generate --namespace {namespace}"));
    assert_success(&cluster.feed(&["create", "-f", "-"], &generate()));
    let key = || cluster.get(&namespace, &format!("secret/{NAMESPACE_KEY}"))["data"]["key"].clone();
    let first = key();

    // The API server reads a new configuration with a short delay.
    wait_until("the webhook", || {
        !cluster.feed(&["apply", "--dry-run=server", "-f", "-"], &generate()).status.success()
    });
    let other = "BwcHBwcHBwcHBwcHBwcHBwcHBwcHBwcHBwcHBwcHBwc=";
    let patch = |patch: serde_json::Value| {
        cluster.try_kubectl(&[
            "-n",
            &namespace,
            "patch",
            "secret",
            NAMESPACE_KEY,
            "--type=merge",
            "-p",
            &patch.to_string(),
        ])
    };
    for data in [json!({"key": other}), json!({"key": null}), json!(null)] {
        assert!(stderr(&patch(json!({"data": data}))).contains("sealblk key rotate-namespace"), "{data}");
    }
    assert_success(&patch(json!({"metadata": {"labels": {"a": "b"}}})));
    assert_eq!(key(), first);

    // The examples of the help, except the one that writes a file.
    for command in ["generate", "rotate-namespace", "verify"] {
        let help = sealblk(&format!("key {command} --help"));
        let lines = help.split_once("Examples:\n").expect("examples").1.lines();
        let examples: Vec<&str> = lines
            .filter(|line| !line.contains("--output") && !line.contains("--kubeconfig") && !line.contains("--context"))
            .collect();
        run_commands(cluster, &replaced(&examples.join("\n"), "vms", &namespace));
    }
    assert_ne!(key(), first);

    let insisting =
        |key| patch(json!({"metadata": {"annotations": {"sealblk.io/replace-key": "1"}}, "data": {"key": key}}));
    assert_success(&insisting(json!(other)));
    assert!(!insisting(first).status.success(), "the annotation counts once");
}

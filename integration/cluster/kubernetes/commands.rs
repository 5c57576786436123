//! Commands of the documentation that people run when something is at stake: they work as they stand there.

use std::fs;
use std::process::Command;

use serde_json::json;
use support::cluster::Cluster;
use support::paths::sealblk_program;
use support::wait_until;

use super::admission::secret_name;
use super::controller::{Controller, DEPLOY, SYSTEM, await_key};
use super::protection::{managed, start_managed};
use super::tenant::assert_success;

/// The first commands after a text of a page.
pub fn documented(page: &str, after: &str) -> String {
    let text = fs::read_to_string(format!("{DEPLOY}/../docs/{page}")).expect("a page");
    let rest = text.split(after).nth(1).unwrap_or_else(|| panic!("{page} lacks: {after}"));
    rest.split("```sh\n").nth(1).and_then(|rest| rest.split("```").next()).expect("the commands").to_owned()
}

/// The commands with another text in one place.
pub fn replaced(commands: &str, from: &str, to: &str) -> String {
    assert!(commands.contains(from), "{from} is not in: {commands}");
    commands.replace(from, to)
}

/// Runs commands as the administrator, in the repository's folder. All must succeed. Returns what they print.
pub fn run_commands(cluster: &Cluster, commands: &str) -> String {
    let programs = [sealblk_program().into(), cluster.kubectl_path()];
    let path = programs.map(|program| program.parent().expect("a directory").display().to_string()).join(":");
    let mut command = Command::new("bash");
    command.args(["-euo", "pipefail", "-c", commands]).env("KUBECONFIG", cluster.admin_kubeconfig());
    command.env("PATH", format!("{path}:{}", std::env::var("PATH").expect("a path")));
    let output = command.current_dir(format!("{DEPLOY}/..")).output().expect("running the commands");
    assert_success(&output);
    String::from_utf8(output.stdout).expect("text")
}

mod tier_long {
    use super::*;

    /// Prevents claims and namespaces that hang for ever after the controller is gone.
    #[test]
    fn namespace_can_be_deleted_after_uninstalling() {
        let (cluster, _manager) = &start_managed();
        let mut controller = Controller::start(cluster, &[]);
        let [namespace, other] = ["removed", "kept"].map(|prefix| controller.namespace(prefix));
        controller.claim(&namespace, "disk");
        let secret = secret_name(&controller.claim(&other, "disk"));
        controller.remove_replica();
        // Not earlier: its webhook names a Service, which cannot be reached here.
        cluster.kubectl(&["apply", "-k", DEPLOY]);
        run_commands(cluster, &documented("kubernetes/install.md", "## 2. Delete the manifests"));
        cluster.kubectl(&["delete", "namespace", &namespace, "--timeout=180s"]);
        cluster.kubectl(&["-n", &other, "delete", "pvc", "disk", "--timeout=180s"]);
        assert!(cluster.get(&other, &format!("secret/{secret}"))["data"]["key"].is_string(), "the key is gone");
        assert!(!cluster.try_kubectl(&["get", "namespace", SYSTEM]).status.success());
    }

    /// An immutable Secret has to be made anew before its key can be wrapped again. Its claim exists all the time.
    #[test]
    fn immutable_secret_can_be_made_anew() {
        let cluster = managed();
        let controller = Controller::start(cluster, &[]);
        let namespace = controller.namespace("anew");
        let secret = secret_name(&controller.claim(&namespace, "disk"));
        let patch = json!({"immutable": true}).to_string();
        cluster.kubectl(&["-n", &namespace, "patch", "secret", &secret, "--type=merge", "-p", &patch]);
        let before = cluster.get(&namespace, &format!("secret/{secret}"));
        let commands = documented("kubernetes/keys.md", "## Recreate an immutable Secret");
        let commands = replaced(&commands, "-n vms", &format!("-n {namespace}"));
        let folder = tempfile::TempDir::new_in(env!("CARGO_TARGET_TMPDIR")).expect("a directory");
        let file = folder.path().join("key.json").display().to_string();
        run_commands(cluster, &replaced(&replaced(&commands, "NAME", &secret), "key.json", &file));

        let after = cluster.get(&namespace, &format!("secret/{secret}"));
        assert_eq!((&after["data"], after["immutable"].is_null()), (&before["data"], true));
        assert_ne!(after["metadata"]["uid"], before["metadata"]["uid"]);
        // The copy of the first Secret went with it.
        wait_until("the new copy", || {
            let copy =
                cluster.try_kubectl(&["-n", &namespace, "get", "secret", &format!("{secret}-text"), "-o", "json"]);
            String::from_utf8_lossy(&copy.stdout).contains(after["metadata"]["uid"].as_str().expect("a UID"))
        });
        await_key(cluster, &namespace, "disk");
    }
}

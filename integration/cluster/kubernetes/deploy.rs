//! The manifests of `deploy/` are complete: a claim gets a key after `kubectl apply -k deploy/`. The Helm chart is the same.

use std::path::Path;
use std::process::Command;
use std::time::Instant;

use serde_json::{Value, json};
use std::collections::BTreeSet;
use support::PATIENCE;
use support::cluster::Cluster;
use support::helm::Helm;
use support::nodes::fail;
use support::paths::sealblk_program;
use support::releases;
use tempfile::TempDir;

use super::admission::secret_name;
use super::commands::documented;
use super::controller::{
    CONTROLLER_ACCOUNT, DEPLOY, NODE_ACCOUNT, Replica, SYSTEM, await_key, bind_keys, claim, encrypted, start_process,
};
use super::tenant::{assert_success, stderr};

#[test]
fn manifests_deploy_working_controller() {
    let cluster = Cluster::start(&[]);
    cluster.kubectl(&["apply", "-k", DEPLOY]);
    let folder = TempDir::new_in(env!("CARGO_TARGET_TMPDIR")).expect("a directory");
    let _controller = start_controller(&cluster, folder.path());

    let namespace = cluster.namespace("deployed");
    create_claim(&cluster, &claim(&namespace, "disk", &encrypted(), Some("")));
    let secret = secret_name(&await_key(&cluster, &namespace, "disk"));
    cluster.get(&namespace, &format!("secret/{secret}"));
    bind_keys(&cluster, &namespace);
    let attached = Command::new(sealblk_program())
        .args(["volume", "create", "--size", "1M", "--key", &format!("pvc:{namespace}/disk"), "--kubeconfig"])
        .arg(cluster.kubeconfig(SYSTEM, NODE_ACCOUNT))
        .arg(folder.path().join("volume"))
        .output();
    assert_success(&attached.expect("running sealblk"));
}

/// Starts the controller after `kubectl apply -k deploy/`. No node runs the Deployment's pods, so this runs their command.
/// There is no network for the Service either, so the configuration has an address instead.
fn start_controller(cluster: &Cluster, folder: &Path) -> Replica {
    let deployment = cluster.get(SYSTEM, "deployment/sealblk-controller");
    let container = &deployment["spec"]["template"]["spec"]["containers"][0];
    assert_eq!(container["command"], json!(["sealblk"]));
    let arguments = container["args"].as_array().expect("arguments").iter();
    let mut arguments: Vec<_> = arguments.map(|argument| argument.as_str().expect("text").to_owned()).collect();
    assert_eq!(arguments.remove(0), "controller");
    arguments.retain(|argument| !argument.starts_with("--listen"));
    arguments.push("--service-name=127.0.0.1".to_owned());
    let account = cluster.kubeconfig(SYSTEM, CONTROLLER_ACCOUNT);
    let replica = start_process(&account, &arguments, folder);

    let url = format!("https://127.0.0.1:{}/validate", replica.port);
    let address = |index: usize| {
        let path = format!("/webhooks/{index}/clientConfig");
        [
            json!({"op": "remove", "path": format!("{path}/service")}),
            json!({"op": "add", "path": format!("{path}/url"), "value": url}),
        ]
    };
    let patch = Value::from([address(0), address(1)].concat()).to_string();
    cluster.kubectl(&["patch", "validatingwebhookconfiguration", "sealblk", "--type=json", "-p", &patch]);
    replica
}

/// Creates a claim as soon as the API server asks the controller.
pub fn create_claim(cluster: &Cluster, claim: &Value) {
    let deadline = Instant::now() + PATIENCE;
    loop {
        // The API server reads the configuration with a short delay, and until then denies such claims.
        let output = cluster.try_with_manifest("create", &claim.to_string());
        if output.status.success() {
            return;
        }
        assert!(Instant::now() < deadline, "{}", stderr(&output));
    }
}

#[test]
fn helm_chart_installs_the_manifests_and_its_removal_keeps_volumes() {
    let cluster = Cluster::start(&[]);
    let helm = Helm::new(&cluster);
    let chart = &helm.chart;
    helm.run(&["lint", "--strict", chart]);
    // On such a cluster the nodes' pods would never start.
    let refusal = fail(&mut helm.command(&["template", chart, "--kube-version", "1.28.0"]));
    assert!(refusal.contains("kubeVersion: >=1.29"), "{refusal}");
    assert!(fail(&mut helm.command(&["template", chart, "--set", "kubeletDir=/my kubelet"])).contains("schema"));
    // Release 0.7.0 has taken any value.
    let unknown =
        "fenceAllPod=true,csi.resources.limit.memory=1Gi,x-anchor.a=b,monitoring.enabled=true,defaultClass=no";
    let notes = helm.run(&["install", "sealblk", chart, "--dry-run=client", "--set", unknown]);
    assert!(notes.contains("no effect: csi.resources.limit fenceAllPod monitoring.enabled x-anchor"), "{notes}");
    for time in ["1w", "1y", "48h", "3660d", "7 days", "never", "0d", "12h", "11y", "1x", "soon"] {
        let values = format!("backup.enabled=true,backup.verify={time}");
        let is_rendered = helm.command(&["template", chart, "--set", &values]).output().unwrap().status.success();
        let mut job = std::process::Command::new(support::paths::sealblk_program());
        let is_taken = job.args(["backup", "pvcs", "--verify", time, "--help"]).output().unwrap().status.success();
        assert_eq!(is_rendered, is_taken, "{time}");
    }
    let keeps_none = "backup.enabled=true,backup.keepDaily=0,backup.keepWeekly=0";
    assert!(fail(&mut helm.command(&["template", chart, "--set", keeps_none])).contains("would keep no backup"));
    let as_typed = "backup.enabled=true,backup.verify=false,sidecarRegistry=mirror/";
    let rendered = helm.run(&["template", chart, "--set", as_typed]);
    assert!(rendered.contains("--verify=off") && rendered.contains("mirror/sig-storage"), "{rendered}");

    let namespace = ["--namespace", SYSTEM];
    // Without server-side apply, as Helm 3 does, which never takes a namespace that exists.
    let install = ["install", "sealblk", chart, "--create-namespace", "--server-side=false"];
    helm.run(&[&install, &namespace[..]].concat());
    let members = json!([{"node": "node-a", "address": "10.0.0.1:7420"}]);
    let volume = json!({
        "apiVersion": "sealblk.io/v1alpha1", "kind": "Volume", "metadata": {"namespace": "default", "name": "disk"},
        "spec": {"size": "1Gi", "members": members},
    });
    cluster.apply(&volume.to_string());
    helm.run(&[&["uninstall", "sealblk"], &namespace[..]].concat());
    assert_eq!(cluster.kubectl(&["get", "deployments,daemonsets", "-A", "-o", "name"]), "");
    cluster.kubectl(&["get", "volume/disk"]);

    // The release can be in another namespace than sealblk.
    let notes = helm.run(&["install", "sealblk", chart, "--take-ownership"]);
    assert!(!notes.contains("vmStateStorageClass"), "{notes}");
    // Fails if there is a difference.
    cluster.kubectl(&["diff", "-k", DEPLOY]);

    let values = [
        "image=here/sealblk:2,sidecarRegistry=mirror,defaultClass=true,imagePullSecrets[0].name=login",
        "csi.resources.limits.memory=1Gi,csi.nodeSelector.role=infra,csi.tolerations[0].operator=Exists",
        "backup.enabled=true,backup.schedule=30 1 * * *,backup.keepDaily=0,backup.persistentVolumeClaim=nfs",
    ];
    let notes = helm.run(&["upgrade", "sealblk", chart, "--set", &values.join(",")]);
    assert!(notes.contains("vmStateStorageClass") && notes.contains("scratchSpaceStorageClass"), "{notes}");
    let workloads = cluster.kubectl(&["get", "deployments,daemonsets", "-A", "-o", "json"]);
    let workloads: Value = serde_json::from_str(&workloads).expect("a list");
    for workload in workloads["items"].as_array().expect("workloads") {
        let pod = &workload["spec"]["template"]["spec"];
        assert_eq!(pod["imagePullSecrets"], json!([{"name": "login"}]), "{workload:#}");
        let containers = ["initContainers", "containers"].into_iter().filter_map(|kind| pod[kind].as_array()).flatten();
        for image in containers.map(|container| container["image"].as_str().expect("an image")) {
            assert!(image == "here/sealblk:2" || image.starts_with("mirror/"), "{image}");
        }
    }
    assert!(cluster.kubectl(&["get", "storageclass", "sealblk"]).contains("(default)"));
    assert!(!cluster.kubectl(&["get", "storageclass", "sealblk-ext4"]).contains("(default)"));
    assert_values_reach_their_pods(&cluster);
}

mod tier_long {
    use super::*;

    #[test]
    fn documented_helm_upgrades_bring_the_new_image_to_every_chart_up_to_the_last_release() {
        for commit in ["8732e75", "de26e3ea", releases::COMMIT] {
            let cluster = Cluster::start(&[]);
            let helm = Helm::new(&cluster);
            let released = helm.released(commit, "registry.example/sealblk");
            let new_image = format!("registry.example/sealblk:{}", env!("CARGO_PKG_VERSION"));
            let images = |kinds: &str| {
                let objects = cluster.kubectl(&["get", kinds, "-A", "-o", "jsonpath={..image}"]);
                objects.split(' ').filter(|image| image.contains("sealblk")).map(str::to_owned).collect::<BTreeSet<_>>()
            };
            helm.run(&["install", "sealblk", &released.chart]);
            cluster.kubectl(&["apply", "-k", &format!("{}/backup", released.deploy)]);

            let without_operator = "monitoring.podMonitor=false,monitoring.prometheusRule=false";
            helm.run_documented(
                &documented("kubernetes/monitoring.md", "## Collect metrics"),
                &["--set", without_operator],
            );
            assert_eq!(images("daemonsets"), BTreeSet::from([new_image.clone()]), "{commit}");
            helm.run(&["rollback", "sealblk"]);
            helm.run_documented(
                &documented("upgrade.md", "### With Helm"),
                &["--set", "backup.enabled=true,image=null"],
            );
            assert_eq!(images("daemonsets,deployments,cronjobs").len(), 1, "{commit}");

            // A tag of the user's own says nothing about the release.
            helm.run(&["uninstall", "sealblk"]);
            helm.run(&[
                "install",
                "sealblk",
                &released.chart,
                "--take-ownership",
                "--force-conflicts",
                "--set",
                "image=own:a",
            ]);
            let upgrade = ["upgrade", "sealblk", &helm.chart, "--reuse-values"];
            assert!(fail(&mut helm.command(&upgrade)).contains("is that of the earlier release"));
            helm.run(&[&upgrade[..], &["--set", "image=own:b"]].concat());
            helm.run(&upgrade);
        }
    }
}

fn assert_values_reach_their_pods(cluster: &Cluster) {
    let pod = &cluster.get(SYSTEM, "deployment/sealblk-csi")["spec"]["template"]["spec"];
    assert_eq!(pod["nodeSelector"], json!({"kubernetes.io/os": "linux", "role": "infra"}));
    assert_eq!(pod["tolerations"][2], json!({"operator": "Exists"}));
    let resources = json!({"requests": {"cpu": "10m", "memory": "64Mi"}, "limits": {"memory": "1Gi"}});
    assert_eq!(pod["containers"][1]["resources"], resources);

    let job = &cluster.get(SYSTEM, "cronjob/sealblk-backup")["spec"];
    assert_eq!(job["schedule"], "30 1 * * *");
    let tools = &cluster.get(SYSTEM, "deployment/sealblk-tools")["spec"];
    for pod in [&job["jobTemplate"]["spec"]["template"], &tools["template"]].map(Value::to_string) {
        assert!(pod.contains(r#""claimName":"nfs""#) && pod.contains("here/sealblk:2"), "{pod}");
    }
    assert!(job.to_string().contains(r#""--keep-daily=0","--keep-weekly=4""#), "{job}");
}

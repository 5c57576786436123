//! A real Prometheus, with the chart's PodMonitor and PrometheusRule. The test does what the Prometheus Operator would.

use std::collections::BTreeSet;
use std::fs;
use std::net::{Ipv4Addr, SocketAddr};
use std::process::Command;

use serde_json::{Value, json};
use support::cluster::Cluster;
use support::nodes::free_ports;
use support::process::Process;
use support::wait_until;
use tempfile::TempDir;

use super::fixture::{COPIES, Fixture};
use crate::kubernetes::controller::SYSTEM;
use crate::kubernetes::replicas::REPLICAS;

/// Killed on drop.
pub struct Prometheus {
    address: SocketAddr,
    _process: Process,
    _folder: TempDir,
}

/// Lets the cluster store the objects of the operator.
pub fn define_kinds(cluster: &Cluster) {
    for kind in ["PodMonitor", "PrometheusRule"] {
        let plural = format!("{}s", kind.to_lowercase());
        let name = format!("{plural}.monitoring.coreos.com");
        let schema = json!({"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": true}});
        cluster.create(&json!({
            "apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition", "metadata": {"name": name},
            "spec": {
                "group": "monitoring.coreos.com", "scope": "Namespaced", "names": {"kind": kind, "plural": plural},
                "versions": [{"name": "v1", "served": true, "storage": true, "schema": schema}],
            },
        }));
        cluster.kubectl(&["wait", "--for=condition=Established", &format!("crd/{name}")]);
    }
}

impl Prometheus {
    pub fn start(fixture: &Fixture) -> Prometheus {
        let folder = TempDir::new_in(env!("CARGO_TARGET_TMPDIR")).expect("a directory");
        let write = |file: &str, content: Value| fs::write(folder.path().join(file), content.to_string()).expect(file);
        write("rules.yml", spec_of(fixture, "prometheusrule"));
        let global = json!({"scrape_interval": "3s", "evaluation_interval": "3s"});
        let job = job_of(fixture, &spec_of(fixture, "podmonitor"));
        write("prometheus.yml", json!({"global": global, "rule_files": ["rules.yml"], "scrape_configs": [job]}));
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, free_ports(1)[0]));
        let mut command = Command::new("prometheus");
        command.args(["--config.file=prometheus.yml", "--storage.tsdb.path=data"]).current_dir(folder.path());
        command.arg(format!("--web.listen-address={address}"));
        Prometheus { address, _process: Process::start("prometheus", folder.path(), &mut command), _folder: folder }
    }

    /// Checks that each rule finds a series. A pod's device has failed before.
    pub fn assert_source_of_each_rule(&self, fixture: &Fixture) {
        // An exporter on each node, and two controllers.
        wait_until("all targets", || self.query("up{job='sealblk'}==1").len() == fixture.nodes.len() + 2);
        wait_until("the alert of the device", || !self.query("ALERTS{alertname='SealblkDeviceHasFailed'}").is_empty());
        assert_eq!(self.query("sealblk_filesystem_free_bytes{instance=~'node-.'}").len(), COPIES);
        let of_pvc = format!("sealblk_volume_writable{{namespace='{}',instance='node-a'}}", fixture.namespace);
        assert!(!self.query(&of_pvc).is_empty());

        assert_exporter_sees_no_disk(fixture);

        let declared = self.ask("metadata");
        let is_declared = |metric: &String| declared.get(metric).is_some();
        let groups = spec_of(fixture, "prometheusrule")["groups"].clone();
        for rule in
            groups.as_array().expect("groups").iter().flat_map(|group| group["rules"].as_array().expect("rules"))
        {
            let alert = rule["alert"].as_str().expect("a name");
            let metrics = metrics_in(rule["expr"].as_str().expect("an expression"));
            let has_source = if WITHOUT_LASTING_SERIES.contains(&alert) {
                metrics.iter().all(is_declared)
            } else {
                metrics.iter().any(|metric| !self.query(metric).is_empty())
            };
            let is_of_kube_state_metrics = metrics.iter().all(|metric| metric.starts_with("kube_cronjob_"));
            assert!(!metrics.is_empty() && (has_source || is_of_kube_state_metrics), "{alert}: {metrics:?}");
        }
    }

    /// The series of an expression without spaces.
    fn query(&self, expression: &str) -> Vec<Value> {
        self.ask(&format!("query?query={expression}"))["result"].as_array().cloned().unwrap_or_default()
    }

    /// The data of an answer. Null while Prometheus starts.
    fn ask(&self, path: &str) -> Value {
        let mut curl = Command::new("curl");
        curl.args(["--silent", "--globoff", "--noproxy", "*", &format!("http://{}/api/v1/{path}", self.address)]);
        let answer: Value = serde_json::from_slice(&curl.output().expect("curl").stdout).unwrap_or_default();
        answer["data"].clone()
    }
}

/// Checks that the process on the network is not root, and has neither the sockets and keys nor the copies.
fn assert_exporter_sees_no_disk(fixture: &Fixture) {
    let root = fixture.await_container(REPLICAS, "exporter", "exporter");
    let status = fs::read_to_string(root.join("proc/1/status")).expect("the status of its process");
    assert!(status.contains("Uid:\t65532\t"), "{status}");
    assert!(!root.join("run/sealblk").exists() && !root.join("var/lib/sealblk").exists());
}

fn spec_of(fixture: &Fixture, kind: &str) -> Value {
    let list = fixture.cluster.kubectl(&["-n", SYSTEM, "get", kind, "sealblk", "-o", "jsonpath={.spec}"]);
    serde_json::from_str(&list).expect("a spec")
}

/// The scrape job for a PodMonitor.
fn job_of(fixture: &Fixture, monitor: &Value) -> Value {
    let endpoint = &monitor["podMetricsEndpoints"][0];
    let keep = |label: &str, value: &Value| json!({"action": "keep", "source_labels": [label], "regex": value});
    let copy = |label: &str, target: &str| json!({"source_labels": [label], "target_label": target});
    let mut steps = vec![keep("__meta_kubernetes_pod_container_port_name", &endpoint["port"])];
    for (label, value) in monitor["selector"]["matchLabels"].as_object().expect("labels") {
        steps.push(keep(&meta_label(label), value));
    }
    steps.push(copy("__meta_kubernetes_namespace", "namespace"));
    steps.push(copy("__meta_kubernetes_pod_name", "pod"));
    steps.push(copy("__meta_kubernetes_pod_container_name", "container"));
    let own = endpoint["relabelings"].to_string();
    let own = own.replace("sourceLabels", "source_labels").replace("targetLabel", "target_label");
    steps.extend(serde_json::from_str::<Vec<Value>>(&own).expect("steps"));
    json!({
        "job_name": "podMonitor", "honor_labels": endpoint["honorLabels"],
        "static_configs": targets(fixture, &monitor["namespaceSelector"]["matchNames"]), "relabel_configs": steps,
    })
}

/// A target for each port of each pod in these namespaces. Debian's Prometheus cannot ask Kubernetes for them.
fn targets(fixture: &Fixture, namespaces: &Value) -> Vec<Value> {
    let list = |value: &Value| value.as_array().cloned().unwrap_or_default();
    let pods_of = |namespace: Value| list(&fixture.cluster.get(namespace.as_str().expect("a name"), "pods")["items"]);
    let mut targets = Vec::new();
    for pod in list(namespaces).into_iter().flat_map(pods_of) {
        let Some(address) = pod["status"]["podIP"].as_str() else { continue };
        for container in list(&pod["spec"]["containers"]) {
            for port in list(&container["ports"]) {
                let mut labels = json!({
                    "__meta_kubernetes_namespace": pod["metadata"]["namespace"],
                    "__meta_kubernetes_pod_name": pod["metadata"]["name"],
                    "__meta_kubernetes_pod_node_name": pod["spec"]["nodeName"],
                    "__meta_kubernetes_pod_container_name": container["name"],
                    "__meta_kubernetes_pod_container_port_name": port["name"],
                });
                for (label, value) in pod["metadata"]["labels"].as_object().expect("labels") {
                    labels[meta_label(label)] = value.clone();
                }
                targets.push(json!({"targets": [format!("{address}:{}", port["containerPort"])], "labels": labels}));
            }
        }
    }
    targets
}

fn meta_label(label: &str) -> String {
    format!("__meta_kubernetes_pod_label_{}", label.replace(['.', '/', '-'], "_"))
}

fn metrics_in(expression: &str) -> BTreeSet<String> {
    let words = expression.split(|letter: char| !letter.is_ascii_alphanumeric() && letter != '_');
    let is_metric = |word: &&str| word.starts_with("sealblk_") || word.starts_with("kube_") || *word == "up";
    words.filter(is_metric).map(str::to_owned).collect()
}

/// The rules whose metrics have no series until something has gone wrong, or only while a clone is filled. A target has to
/// declare these metrics.
const WITHOUT_LASTING_SERIES: [&str; 7] = [
    "SealblkOriginFails",
    "SealblkCopiesDiverged",
    "SealblkRepairWaits",
    "SealblkCopiesDiffer",
    "SealblkBlocksLost",
    "SealblkPartlyMeasured",
    "SealblkNotProven",
];

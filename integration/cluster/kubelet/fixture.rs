//! A cluster of four nodes with the Helm chart. Three of them keep copies.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::{Value, json};
use support::cluster::{Cluster, Program, binary};
use support::helm::Helm;
use support::nodes::succeed;
use support::paths::sealblk_program;
use support::{releases, wait_until};
use tempfile::TempDir;

use super::node::Node;
use super::{monitoring, registrar};
use crate::csi::client::Client;
use crate::csi::sidecars::{Sidecars, Volume};
use crate::kubernetes::controller::{DEPLOY, SYSTEM, await_key};
use crate::kubernetes::deploy::create_claim;
use crate::kubernetes::replicas::REPLICAS;

/// Fields are dropped in this order: processes first.
pub struct Fixture {
    pub nodes: Vec<Node>,
    _programs: [Program; 2],
    pub cluster: Cluster,
    pub namespace: String,
    /// What all nodes have.
    _layer: TempDir,
}

impl Fixture {
    /// Returns when every kubelet knows the driver, and both Deployments are available.
    pub fn start() -> Fixture {
        Fixture::start_with(None)
    }

    /// The same with the chart and the program of the last release, if that program is given.
    pub fn start_with(released: Option<&Path>) -> Fixture {
        Fixture::start_nodes(NODES, released)
    }

    /// A cluster that has only the nodes with copies.
    pub fn start_without_spare() -> Fixture {
        Fixture::start_nodes(COPIES, None)
    }

    fn start_nodes(count: usize, released: Option<&Path>) -> Fixture {
        let cluster = Cluster::start(&API_SERVER_FLAGS);
        let mut redirect = Command::new("iptables");
        redirect.args("--table nat --append PREROUTING --destination 10.0.0.1 --protocol tcp --dport 443".split(' '));
        succeed(redirect.args(["--jump", "REDIRECT", "--to-ports", &cluster.port().to_string()]));
        let programs = [cluster.start_controller_manager_with_grace(GRACE), cluster.start_scheduler()];
        let layer = TempDir::new_in(env!("CARGO_TARGET_TMPDIR")).expect("a directory for the nodes");
        let mut make = Command::new(Path::new(FOLDER).join("layer"));
        make.envs(released.map(|program| ("RELEASED", program)));
        succeed(make.arg(layer.path()).arg(binary("kubelet")).arg(sealblk_program()));
        let nodes = (0..count).map(|index| Node::boot(&cluster, index, layer.path())).collect();
        let namespace = cluster.namespace("vms");
        let fixture = Fixture { nodes, _programs: programs, cluster, namespace, _layer: layer };

        // As in a new cluster, whose first node is ready before the others.
        let later: Vec<&str> = fixture.nodes[1..].iter().map(|node| node.name.as_str()).collect();
        wait_until("the nodes", || fixture.cluster.try_kubectl(&[&["cordon"], &later[..]].concat()).status.success());
        fixture.certify_as_first_release(&fixture.nodes[0]);
        monitoring::define_kinds(&fixture.cluster);
        let helm = Helm::new(&fixture.cluster);
        let values = format!("{FOLDER}/values.yaml");
        let install = ["install", "sealblk", "--take-ownership", "--values", &values];
        if released.is_some() {
            let chart = helm.released(releases::COMMIT, "localhost/sealblk").chart;
            let version = chart.rsplit('-').next().and_then(|file| file.strip_suffix(".tgz")).expect("a version");
            fixture.tag_image("released", version);
            fixture.tag_image("test", env!("CARGO_PKG_VERSION"));
            helm.run(&[&install[..], &[&chart, "--set", &format!("image=localhost/sealblk:{version}")]].concat());
        } else {
            helm.run(&[&install[..], &[&helm.chart]].concat());
        }
        wait_until("the controllers on node-a", || fixture.nodes_of_controllers() == ["node-a"; 4]);
        fixture.cluster.kubectl(&[&["uncordon"], &later[..]].concat());
        for node in &fixture.nodes[..COPIES] {
            let label = "node-restriction.kubernetes.io/sealblk-replica=true";
            wait_until("a node", || {
                fixture.cluster.try_kubectl(&["label", "node", &node.name, label]).status.success()
            });
        }
        fixture.nodes.iter().for_each(registrar::register);
        wait_until(
            "controllers on different nodes",
            || matches!(&fixture.nodes_of_controllers()[..], [one, two, three, four] if one != two && three != four),
        );
        let all_serve = ["wait", "deployment", "--all", "--for=condition=Available", "--timeout=180s"];
        fixture.cluster.kubectl(&[&["-n", SYSTEM], &all_serve[..]].concat());
        fixture
    }

    fn tag_image(&self, present: &str, new: &str) {
        for node in &self.nodes {
            node.host
                .run(&format!("ctr --namespace k8s.io images tag localhost/sealblk:{present} localhost/sealblk:{new}"));
        }
    }

    /// The nodes of the pods `sealblk-controller`, and then those of the pods `sealblk-csi`.
    fn nodes_of_controllers(&self) -> Vec<String> {
        let selector = format!("{COMPONENT} in (csi, controller)");
        let nodes = self.cluster.kubectl(&[
            "-n",
            SYSTEM,
            "get",
            "pods",
            "-l",
            &selector,
            "-o",
            "jsonpath={.items[*].spec.nodeName}",
        ]);
        nodes.split_whitespace().map(str::to_owned).collect()
    }

    /// Gives a node a certificate of an administrator's authority, which is in a ConfigMap. So the others have to work
    /// with it.
    fn certify_as_first_release(&self, node: &Node) {
        let folder = TempDir::new_in(env!("CARGO_TARGET_TMPDIR")).expect("a directory");
        let mut bootstrap = Command::new(sealblk_program());
        succeed(bootstrap.args(["tls", "bootstrap", "--node", &node.name]).arg(folder.path()));
        let read = |file: &str| fs::read_to_string(folder.path().join(file)).expect("a file");
        node.host.run("mkdir --parents /etc/sealblk/tls");
        for (file, source) in [("tls.crt", "cert.pem"), ("tls.key", "key.pem")] {
            node.host.write(&format!("etc/sealblk/tls/{file}"), &read(&format!("{}/{source}", node.name)));
        }
        self.cluster.kubectl(&["apply", "-f", &format!("{DEPLOY}/replicas/namespace.yaml")]);
        let metadata = json!({"namespace": REPLICAS, "name": "sealblk-authorities"});
        let map =
            json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": {"ca.crt": read("ca.pem")}});
        self.cluster.apply(&map.to_string());
    }

    /// What the sidecars of the leading controller do.
    pub fn sidecars(&self) -> Sidecars<'_> {
        let mut root = None;
        wait_until("a controller that leads", || {
            root = self.leader().and_then(|pod| self.root_of(&pod, "csi"));
            root.is_some()
        });
        Sidecars { cluster: &self.cluster, driver: Client::new(&root.expect("its directory").join("csi/csi.sock")) }
    }

    /// The pod `sealblk-csi` that has the Lease, if that pod exists.
    pub fn leader(&self) -> Option<Value> {
        let lease = self.find(SYSTEM, "lease/sealblk-csi")?;
        let (pod, _) = lease["spec"]["holderIdentity"].as_str()?.split_once('_')?;
        self.find(SYSTEM, &format!("pod/{pod}"))
    }

    /// Reads an object that may not exist.
    pub fn find(&self, namespace: &str, what: &str) -> Option<Value> {
        serde_json::from_slice(&self.cluster.try_kubectl(&["-n", namespace, "get", what, "-o", "json"]).stdout).ok()
    }

    /// Creates a claim for a disk that several nodes can use, as KubeVirt needs it, and returns it when it has its key.
    pub fn claim(&self, name: &str) -> Value {
        let claim = json!({
            "apiVersion": "v1",
            "kind": "PersistentVolumeClaim",
            "metadata": {"namespace": self.namespace, "name": name, "labels": {"storageos.com/encryption": "true"}},
            "spec": {
                "accessModes": ["ReadWriteMany"],
                "resources": {"requests": {"storage": "128Mi"}},
                "storageClassName": "sealblk",
            },
        });
        create_claim(&self.cluster, &claim);
        await_key(&self.cluster, &self.namespace, name)
    }

    /// Starts a pod with a claim's disk on a node, and returns the disk's socket.
    pub fn start_pod(&self, pod: &str, node: usize, claim: &str) -> PathBuf {
        let object = json!({
            "apiVersion": "v1",
            "kind": "Pod",
            "metadata": {"namespace": self.namespace, "name": pod, "labels": {COMPONENT: pod}},
            "spec": {
                "nodeName": self.nodes[node].name,
                "terminationGracePeriodSeconds": 0,
                "containers": [{
                    "name": "machine", "image": "localhost/sleep:test",
                    "volumeMounts": [{"name": "disk", "mountPath": "/disk"}],
                }],
                "volumes": [{"name": "disk", "persistentVolumeClaim": {"claimName": claim}}],
            },
        });
        self.cluster.apply(&object.to_string());
        self.await_container(&self.namespace, pod, "machine").join("disk/blk")
    }

    /// Deletes a pod. Its disk must leave the node.
    pub fn delete_pod(&self, pod: &str, node: usize) {
        self.cluster.kubectl(&["-n", &self.namespace, "delete", "pod", pod]);
        wait_until("the disk's end on the node", || self.nodes[node].has_no_disk());
    }

    /// Waits until a container runs, and returns its root folder, as it is found from outside.
    pub fn await_container(&self, namespace: &str, component: &str, container: &str) -> PathBuf {
        let pods = ["-n", namespace, "-l", &format!("{COMPONENT}={component}")];
        let mut root = None;
        wait_until("a running container", || {
            self.cluster.kubectl(&[&["wait", "pod", "--for=condition=Ready", "--timeout=180s"], &pods[..]].concat());
            let pods = self.cluster.kubectl(&[&["get", "pods", "-o", "json"], &pods[..]].concat());
            let pods: Value = serde_json::from_str(&pods).expect("a list");
            root = self.root_of(&pods["items"][0], container);
            root.is_some()
        });
        root.expect("its directory")
    }

    /// The root folder of a pod's container, if that runs.
    fn root_of(&self, pod: &Value, container: &str) -> Option<PathBuf> {
        let status =
            pod["status"]["containerStatuses"].as_array()?.iter().find(|status| status["name"] == container)?;
        let node = self.nodes.iter().find(|node| pod["spec"]["nodeName"] == node.name.as_str())?;
        node.root_of(status["containerID"].as_str()?)
    }

    /// Whether Kubernetes lets a node read the key of a volume.
    pub fn has_key(&self, node: usize, volume: &Volume) -> bool {
        let get = ["-n", SYSTEM, "get", "secret", &volume.name];
        self.cluster.try_kubectl_as(&self.nodes[node].kubeconfig, &get).status.success()
    }

    /// How many folders with copies the nodes have.
    pub fn copies(&self) -> usize {
        let folders =
            self.nodes.iter().flat_map(|node| fs::read_dir(node.host.path("var/lib/sealblk")).expect("its directory"));
        folders.flatten().filter(|entry| entry.path().is_dir()).count()
    }
}

const API_SERVER_FLAGS: [&str; 5] = [
    "--bind-address=0.0.0.0",
    "--advertise-address=10.245.0.1",
    // Calls webhooks by the addresses of their pods: without a kube-proxy, Services have none.
    "--enable-aggregator-routing=true",
    "--enable-admission-plugins=ServiceAccount",
    // Nothing resolves the names of the nodes.
    "--kubelet-preferred-address-types=InternalIP",
];
/// For how long a node may be silent. A kubelet reports every ten seconds.
const GRACE: &str = "40s";
const NODES: usize = 4;
/// Of the class in `deploy/`, and the nodes that may have them.
pub const COPIES: usize = 3;
pub const COMPONENT: &str = "app.kubernetes.io/component";
pub const FOLDER: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/cluster/kubelet");

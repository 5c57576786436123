//! A cluster with three nodes, and a volume in it.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Arc, LazyLock};
use std::thread;
use std::time::{Duration, Instant};

use rustix::process::Signal;
use serde_json::{Value, json};

use crate::kubernetes::controller::deploy;
use crate::stories::{Outage, Site};
use support::PATIENCE;
use support::cluster::{Cluster, Request};
use support::nodes::{self, LocalNodes, PKI, free_ports};
pub use support::nodes::{Writer, fail, name, succeed};
use support::process::Process;

/// Fields are dropped in this order: processes first.
pub struct Fixture {
    nodes: LocalNodes,
    pub cluster: Arc<Cluster>,
    pub namespace: String,
    /// The kubeconfig of the nodes' account.
    kubeconfig: PathBuf,
    ports: Vec<u16>,
}

impl Fixture {
    /// Starts replicas, and creates a namespace with the volume's key. There is no volume yet. The tests of this process
    /// share the API server.
    pub fn start() -> Fixture {
        static SHARED: LazyLock<Arc<Cluster>> = LazyLock::new(start_cluster);
        Fixture::start_in(SHARED.clone())
    }

    /// The same with an API server of its own, for a test that stops it, counts its requests, or acts beyond a namespace.
    pub fn start_alone() -> Fixture {
        Fixture::start_in(start_cluster())
    }

    fn start_in(cluster: Arc<Cluster>) -> Fixture {
        let namespace = cluster.namespace("vms");
        let kubeconfig = cluster.kubeconfig("sealblk-system", "sealblk-node");
        let mut fixture =
            Fixture { nodes: LocalNodes::new(NODES), cluster, namespace, kubeconfig, ports: free_ports(NODES) };
        fixture.make_key();
        fixture.nodes.certify(PKI, (0..=NODES).map(name));
        (0..NODES).for_each(|node| fixture.start_replica(node));
        fixture
    }

    /// Creates the volume from its manifest.
    pub fn with_volume(self) -> Fixture {
        self.cluster.apply(&self.manifest().to_string());
        succeed(&mut self.create(&[]));
        self
    }

    /// The manifest of the volume.
    pub fn manifest(&self) -> Value {
        let member = |node: usize| json!({"node": name(node), "address": self.address(node)});
        json!({
            "apiVersion": "sealblk.io/v1alpha1",
            "kind": "Volume",
            "metadata": {"namespace": self.namespace, "name": VOLUME},
            "spec": {
                "size": "64Mi", "sectorSize": 4096, "key": {"secretName": SECRET},
                "members": (0..NODES).map(member).collect::<Vec<_>>(),
            },
        })
    }

    /// `sealblk volume create` as an administrator.
    pub fn create(&self, more: &[&str]) -> Command {
        let mut command = self.command("volume");
        command.args(["create", "--view", &self.volume()]).args(more);
        command.arg("--kubeconfig").arg(self.cluster.admin_kubeconfig());
        self.nodes.identify(0, &mut command);
        command
    }

    /// `sealblk volume delete` as an administrator.
    pub fn delete(&self) -> Command {
        let mut command = self.command("volume");
        command.args(["delete", &self.volume(), "--yes"]);
        command.arg("--kubeconfig").arg(self.cluster.admin_kubeconfig());
        self.nodes.identify(0, &mut command);
        command
    }

    /// `kubernetes:NAMESPACE/NAME` of the volume.
    pub fn volume(&self) -> String {
        format!("kubernetes:{}/{VOLUME}", self.namespace)
    }

    /// The kubeconfig of the nodes' account.
    pub fn kubeconfig(&self) -> &Path {
        &self.kubeconfig
    }

    /// Where the replica of a node listens.
    pub fn address(&self, node: usize) -> String {
        format!("127.0.0.1:{}", self.ports[node])
    }

    pub fn start_replica(&mut self, node: usize) {
        self.nodes.start_replica(node, self.command("replica"), &self.address(node));
    }

    /// The same with the program of release 0.8.0.
    pub fn start_released_replica(&mut self, node: usize) {
        let command = self.nodes.command_of(&support::releases::Release::V0_8.program(), "replica");
        self.nodes.start_replica(node, command, &self.address(node));
    }

    /// Starts the replica of a new node, and returns its number. The number [`NODES`] stays that of a node without one.
    pub fn add_node(&mut self) -> usize {
        let node = self.nodes.count().max(NODES + 1);
        self.nodes.make_room_for(node);
        self.ports.resize(node, 0);
        self.ports.extend(free_ports(1));
        self.nodes.certify(PKI, [name(node)]);
        self.start_replica(node);
        node
    }

    /// Kills a node's replica with SIGKILL.
    pub fn kill_replica(&mut self, node: usize) {
        self.nodes.kill_replica(node);
    }

    pub fn signal_replica(&self, node: usize, signal: Signal) {
        self.nodes.signal_replica(node, signal);
    }

    /// Kills all replicas, and starts them on other ports.
    pub fn move_replicas(&mut self) {
        // While the old ones are in use.
        self.ports = free_ports(NODES);
        (0..NODES).for_each(|node| self.kill_replica(node));
        (0..NODES).for_each(|node| self.start_replica(node));
    }

    /// Adds the options with a node's certificate.
    pub fn identify(&self, node: usize, command: &mut Command) {
        self.nodes.identify(node, command);
    }

    /// Starts a writer on a node and waits until a guest can connect.
    pub fn serve(&mut self, node: usize) -> Writer {
        self.begin_to_serve(node).serving()
    }

    pub fn begin_to_serve(&mut self, node: usize) -> Writer {
        self.begin_to_serve_with(node, &[])
    }

    fn begin_to_serve_with(&mut self, node: usize, arguments: &[&str]) -> Writer {
        let mut command = self.serve_command(node);
        command.args(arguments);
        self.nodes.begin_to_serve(node, command)
    }

    fn serve_command(&self, node: usize) -> Command {
        let mut command = self.command("serve");
        command.args(["--volume", &self.volume(), "--root", &name(node)]);
        command.arg("--kubeconfig").arg(&self.kubeconfig);
        command
    }

    /// The object as the API server has it.
    pub fn object(&self) -> Value {
        self.cluster.get(&self.namespace, &format!("volumes.sealblk.io/{VOLUME}"))
    }

    /// The columns of `kubectl get volumes`, by their headings.
    pub fn columns(&self) -> Vec<(String, String)> {
        let text = self.cluster.kubectl(&["-n", &self.namespace, "get", "volumes"]);
        let mut lines = text.lines().map(|line| line.split_whitespace().map(str::to_owned));
        let (heads, values) = (lines.next().expect("headings"), lines.next().expect("a volume"));
        heads.zip(values).collect()
    }

    /// The reasons of the volume's events, oldest first.
    pub fn events(&self) -> Vec<String> {
        let version = |event: &Value| event["metadata"]["resourceVersion"].as_str().map(str::parse::<u64>);
        let mut events = self.cluster.get(&self.namespace, "events")["items"].as_array().expect("events").clone();
        events.sort_by_key(|event| version(event).expect("a version").expect("a number"));
        assert!(events.iter().all(|event| event["involvedObject"]["name"] == VOLUME), "{events:#?}");
        events.iter().filter_map(|event| event["reason"].as_str()).map(str::to_owned).collect()
    }

    /// Waits until the volume's events, oldest first, have these reasons among them, in this order.
    pub fn await_events(&self, reasons: &[&str]) {
        let deadline = Instant::now() + PATIENCE;
        loop {
            let told = self.events();
            let mut rest = told.iter();
            if reasons.iter().all(|reason| rest.any(|other| other == reason)) {
                return;
            }
            assert!(Instant::now() < deadline, "not {reasons:?}: {told:?}");
            thread::sleep(Duration::from_millis(100));
        }
    }

    /// Waits until a column of `kubectl get volumes` has a value.
    pub fn await_column(&self, head: &str, value: &str) {
        let deadline = Instant::now() + PATIENCE;
        while !self.columns().contains(&(head.to_owned(), value.to_owned())) {
            assert!(Instant::now() < deadline, "{head} is not {value}: {:?}", self.columns());
            thread::sleep(Duration::from_millis(100));
        }
    }

    /// The status of a condition and since when it has that.
    pub fn condition(&self, kind: &str) -> (String, String) {
        let object = self.object();
        let conditions = object["status"]["conditions"].as_array().expect("conditions").clone();
        let found = conditions.into_iter().find(|condition| condition["type"] == kind).expect("the condition");
        let text = |field: &str| found[field].as_str().expect("text").to_owned();
        (text("status"), text("lastTransitionTime"))
    }

    /// The number of the current view.
    pub fn view_number(&self) -> u64 {
        self.object()["status"]["view"]["number"].as_u64().expect("a number")
    }

    /// How many requests the nodes have made, not counting events.
    pub fn asked(&self) -> usize {
        self.requests().len()
    }

    /// The nodes' requests with their status codes. Events are left out: they are sent at any time.
    pub fn requests(&self) -> Vec<String> {
        let user = "system:serviceaccount:sealblk-system:sealblk-node";
        let is_meant = |request: &Request| request.user == user && !request.uri.contains("/events");
        let requests = self.cluster.requests().into_iter().filter(is_meant);
        requests.map(|request| format!("{} {} {}", request.verb, request.uri, request.status)).collect()
    }

    /// The folder of the copy on a node.
    pub fn copy(&self, node: usize) -> PathBuf {
        let id = self.object()["status"]["view"]["volume"].as_str().expect("an id").to_owned();
        self.nodes.path(&name(node)).join(id)
    }

    /// Checks that every copy has the same bytes.
    pub fn assert_equal(&self) {
        nodes::assert_equal(&self.copy(0), (1..NODES).map(|node| self.copy(node)));
    }

    /// Starts a process with a node's certificate.
    pub fn start_on(&self, node: usize, what: &str, mut command: Command) -> Process {
        self.nodes.identify(node, &mut command);
        self.nodes.start(&format!("{what}-{}", name(node)), &mut command)
    }

    /// The folder in which a node's replica keeps its copies.
    pub fn copies(&self, node: usize) -> PathBuf {
        self.nodes.path(&name(node))
    }

    pub fn command(&self, subcommand: &str) -> Command {
        let mut command = self.nodes.command(subcommand);
        command.env_remove("KUBECONFIG").env_remove("KUBERNETES_SERVICE_HOST");
        command
    }

    /// Creates the volume's key, and lets the nodes read it.
    fn make_key(&self) {
        let manifest = String::from_utf8(succeed(self.command("key").arg("generate")).stdout).expect("a manifest");
        let volume_key = manifest.split("---\n").next().expect("a Secret");
        let mut secret: Value = serde_saphyr::from_str(volume_key).expect("a Secret");
        secret["metadata"] = json!({"namespace": self.namespace, "name": SECRET});
        self.cluster.apply(&secret.to_string());
        let (n, account) = (&self.namespace, "--serviceaccount=sealblk-system:sealblk-node");
        self.cluster.kubectl(&["-n", n, "create", "rolebinding", "keys", "--clusterrole=sealblk-keys", account]);
        let can = ["-n", n, "auth", "can-i", "get", &format!("secrets/{SECRET}")];
        let deadline = Instant::now() + PATIENCE;
        while !self.cluster.try_kubectl_as(&self.kubeconfig, &can).status.success() {
            assert!(Instant::now() < deadline, "what was granted is still denied");
        }
    }
}

impl Site for Fixture {
    fn serve(&mut self, node: usize) -> Writer {
        Fixture::serve(self, node)
    }

    fn take_over(&mut self, node: usize) -> Writer {
        self.begin_to_serve_with(node, &["--take-over"]).serving()
    }

    fn replace(&mut self, node: usize, writer: Writer) -> Writer {
        let command = self.serve_command(node);
        self.nodes.replace(node, command, writer)
    }

    fn start_replica(&mut self, node: usize) {
        Fixture::start_replica(self, node);
    }

    fn kill_replica(&mut self, node: usize) {
        Fixture::kill_replica(self, node);
    }

    fn await_in_sync(&self, _: &Writer, count: usize) {
        self.await_column("IN-SYNC", &format!("{count}/{NODES}"));
    }

    fn await_served_on(&self, _: &Writer, node: usize) {
        self.await_column("WRITER", &name(node));
    }

    fn assert_equal(&self) {
        Fixture::assert_equal(self);
    }

    fn has_folder(&self, node: usize) -> bool {
        self.copies(node).exists()
    }
}

/// The API server ends, and starts again.
pub const STOPPED: Outage<Fixture> =
    Outage { begin: |fixture| fixture.cluster.stop_api_server(), end: |fixture| fixture.cluster.start_api_server() };

/// The API server takes connections, and answers nothing.
pub const HUNG: Outage<Fixture> = Outage {
    begin: |fixture| fixture.cluster.signal_api_server(Signal::STOP),
    end: |fixture| fixture.cluster.signal_api_server(Signal::CONT),
};

/// Starts an API server that has `deploy/`.
fn start_cluster() -> Arc<Cluster> {
    let cluster = Cluster::start(&[]);
    deploy(&cluster);
    Arc::new(cluster)
}

/// The folder of the manifests.
pub fn deployed(file: &str) -> PathBuf {
    Path::new(DEPLOY).join(file)
}

/// Nodes that are members of the volume. One more is not.
pub const NODES: usize = 3;
pub const VOLUME: &str = "disk-0";
pub const SECRET: &str = "disk-0-key";
pub const DEPLOY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../deploy");

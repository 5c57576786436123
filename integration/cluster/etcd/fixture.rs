//! An etcd, and three nodes with certificates and replicas.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use admin::volume_status::CopyState;
use rustix::process::Signal;
use uuid::Uuid;
use view_store::etcd::{Endpoints, EtcdTls};

use support::nodes::{self, LocalNodes, PKI, free_ports, status, succeed};
pub use support::nodes::{Writer, name};
use support::process::Process;
use support::wait_until;

/// Fields are dropped in this order: processes first.
pub struct Fixture {
    etcd: Option<Process>,
    nodes: LocalNodes,
    /// The replicas' ports, and two for etcd.
    ports: Vec<u16>,
}

impl Fixture {
    /// Starts etcd, and sets up nodes whose replicas do not run yet.
    pub fn start() -> Fixture {
        let mut fixture = Fixture { etcd: None, nodes: LocalNodes::new(NODES), ports: free_ports(NODES + 2) };
        fixture.nodes.certify(PKI, (0..=NODES).map(name).chain(["etcd,127.0.0.1".to_owned()]));
        fixture.start_etcd();
        fixture
    }

    /// The same with running replicas, and a volume with a copy on each node.
    pub fn with_volume() -> Fixture {
        let mut fixture = Fixture::start();
        (0..NODES).for_each(|node| fixture.start_replica(node));
        let mut command = fixture.nodes.command("volume");
        command.args(["create", "--size", "64M", "--sector-size", "4096", "--key", "file:key"]);
        for node in 0..NODES {
            command.args(["--member", &format!("{}={}", name(node), fixture.address(node))]);
        }
        fixture.nodes.identify(0, &mut command);
        fixture.view(0, &mut command);
        succeed(&mut command);
        fixture
    }

    /// Starts etcd again after [`stop_etcd`](Self::stop_etcd), with its data.
    pub fn start_etcd(&mut self) {
        let [client, peer] = [NODES, NODES + 1].map(|index| self.ports[index]);
        let (client, peer) = (format!("https://127.0.0.1:{client}"), format!("http://127.0.0.1:{peer}"));
        let mut command = Command::new("etcd");
        command
            .args(["--data-dir", "etcd-data", "--listen-client-urls", &client, "--advertise-client-urls", &client])
            .args(["--listen-peer-urls", &peer, "--initial-advertise-peer-urls", &peer])
            .args(["--initial-cluster", &format!("default={peer}"), "--logger", "zap"])
            .args(["--cert-file", "pki/etcd/cert.pem", "--key-file", "pki/etcd/key.pem"])
            .args(["--client-cert-auth", "--trusted-ca-file", "pki/ca.pem"]);
        let mut process = self.nodes.start("etcd", &mut command);
        process.await_line("serving client traffic");
        self.etcd = Some(process);
    }

    /// Kills etcd with SIGKILL.
    pub fn stop_etcd(&mut self) {
        self.etcd.take().expect("it runs").kill();
    }

    pub fn signal_etcd(&self, signal: Signal) {
        self.etcd.as_ref().expect("it runs").signal(signal);
    }

    pub fn endpoints(&self) -> Endpoints {
        self.url().parse().expect("an address")
    }

    /// A node's client certificate for etcd, and the authority.
    pub fn tls(&self, node: usize) -> EtcdTls {
        let file = |file: &str| self.path(&format!("pki/{}/{file}.pem", name(node)));
        EtcdTls { authorities: Some(file("ca")), identity: Some((file("cert"), file("key"))) }
    }

    pub fn start_replica(&mut self, node: usize) {
        self.nodes.start_replica(node, self.nodes.command("replica"), &self.address(node));
    }

    /// Kills a node's replica with SIGKILL.
    pub fn kill_replica(&mut self, node: usize) {
        self.nodes.kill_replica(node);
    }

    /// Starts a writer on a node with a copy.
    pub fn begin_to_serve(&mut self, node: usize) -> Writer {
        let mut command = self.nodes.command("serve");
        command.arg(self.copy(node));
        self.begin_to_serve_as(node, command)
    }

    /// The same by the volume's id, with or without a copy.
    pub fn begin_to_serve_by_id(&mut self, node: usize, arguments: &[&str]) -> Writer {
        let mut command = self.nodes.command("serve");
        command.args(arguments);
        command.arg("--id").arg(self.copy(0).file_name().expect("its id")).args(["--root", &name(node)]);
        self.begin_to_serve_as(node, command)
    }

    fn begin_to_serve_as(&mut self, node: usize, mut command: Command) -> Writer {
        self.complete(node, &mut command);
        self.nodes.begin_to_serve(node, command)
    }

    /// Has another process take over from a writer on a node with a copy.
    pub fn replace(&mut self, node: usize, writer: Writer) -> Writer {
        let mut command = self.nodes.command("serve");
        command.arg(self.copy(node));
        self.complete(node, &mut command);
        self.nodes.replace(node, command, writer)
    }

    fn complete(&self, node: usize, command: &mut Command) {
        command.args(["--key", "file:key", "--peer-timeout", "2s"]);
        self.view(node, command);
    }

    /// Starts a writer on a node with a copy, and waits until a guest can connect.
    pub fn serve(&mut self, node: usize) -> Writer {
        self.begin_to_serve(node).serving()
    }

    /// The same, and replaces a writer whose guest runs.
    pub fn take_over(&mut self, node: usize) -> Writer {
        let mut command = self.nodes.command("serve");
        command.arg(self.copy(node)).arg("--take-over");
        self.begin_to_serve_as(node, command).serving()
    }

    /// Waits until the status of the writer on a node has this many copies in sync.
    pub fn await_in_sync(&self, node: usize, count: usize) {
        self.await_in_sync_at(&self.copy(node), count);
    }

    /// The same for the path of a copy or socket.
    pub fn await_in_sync_at(&self, place: &Path, count: usize) {
        wait_until(&format!("{count} copies are in sync"), || {
            let status = status(self.nodes.command("volume").arg("status").arg(place));
            status.members.iter().filter(|member| member.state == CopyState::InSync).count() == count
        });
    }

    /// Checks that every copy has the same bytes.
    pub fn assert_equal(&self) {
        nodes::assert_equal(&self.copy(0), (1..NODES).map(|node| self.copy(node)));
    }

    /// `sealblk volume delete` on a node.
    pub fn delete(&self, node: usize) -> Command {
        let id = self.copy(0).file_name().expect("its id").to_owned();
        let mut command = self.nodes.command("volume");
        command.arg("delete").arg(id).args(["--yes", "--key", "file:key"]);
        self.nodes.identify(node, &mut command);
        self.view(node, &mut command);
        command
    }

    /// Adds the options for the view in etcd, with the node's certificate.
    fn view(&self, node: usize, command: &mut Command) {
        command.args(["--view", &format!("etcd:{}", self.url()), "--etcd-ca", "pki/ca.pem"]);
        command.arg("--etcd-cert").arg(format!("pki/{}/cert.pem", name(node)));
        command.arg("--etcd-key").arg(format!("pki/{}/key.pem", name(node)));
    }

    /// Where etcd listens.
    pub fn url(&self) -> String {
        format!("https://127.0.0.1:{}", self.ports[NODES])
    }

    /// The only copy on a node.
    fn copy(&self, node: usize) -> PathBuf {
        let entries = fs::read_dir(self.path(&name(node))).expect("a node's directory");
        let is_copy =
            |path: &PathBuf| path.file_name().is_some_and(|name| Uuid::try_parse(&name.to_string_lossy()).is_ok());
        entries.map(|entry| entry.expect("an entry").path()).find(is_copy).expect("a copy")
    }

    fn address(&self, node: usize) -> String {
        format!("127.0.0.1:{}", self.ports[node])
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.nodes.path(name)
    }
}

/// Nodes that are members of the volume. One more is not.
pub const NODES: usize = 3;

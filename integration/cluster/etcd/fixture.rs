//! An etcd, and three nodes with certificates and replicas.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use admin::volume_status::{CopyState, ReplicationStatus};
use rustix::process::Signal;
use uuid::Uuid;
use view_store::etcd::{Endpoints, EtcdTls};

use support::nodes::{self, LocalNodes, PKI, free_ports, status, succeed};
pub use support::nodes::{Writer, name};
use support::process::Process;
use support::wait_until;

use crate::stories::{Outage, Site};

/// Fields are dropped in this order: processes first.
pub struct Fixture {
    etcd: Option<Process>,
    nodes: LocalNodes,
    /// The replicas' ports, and two for etcd.
    ports: Vec<u16>,
    /// How the next writers name the volume.
    pub naming: Naming,
}

/// A way to tell `serve` its volume.
pub enum Naming {
    /// By the folder of the node's copy.
    Folder,
    /// By the id, with or without a copy.
    Id,
}

impl Fixture {
    /// Starts etcd, and sets up nodes whose replicas do not run yet.
    pub fn start() -> Fixture {
        let ports = free_ports(NODES + 2);
        let mut fixture = Fixture { etcd: None, nodes: LocalNodes::new(NODES), ports, naming: Naming::Folder };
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

    /// Starts a writer on a node.
    pub fn begin_to_serve(&mut self, node: usize) -> Writer {
        let command = self.serve_command(node);
        self.nodes.begin_to_serve(node, command)
    }

    fn serve_command(&self, node: usize) -> Command {
        let mut command = self.nodes.command("serve");
        match self.naming {
            Naming::Folder => command.arg(self.copy(node)),
            Naming::Id => {
                command.arg("--id").arg(self.copy(0).file_name().expect("its id")).args(["--root", &name(node)])
            }
        };
        command.args(["--key", "file:key", "--peer-timeout", "2s"]);
        self.view(node, &mut command);
        command
    }

    fn status(&self, writer: &Writer) -> ReplicationStatus {
        status(self.nodes.command("volume").arg("status").arg(&writer.socket))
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

impl Site for Fixture {
    fn serve(&mut self, node: usize) -> Writer {
        self.begin_to_serve(node).serving()
    }

    fn take_over(&mut self, node: usize) -> Writer {
        let mut command = self.serve_command(node);
        command.arg("--take-over");
        self.nodes.begin_to_serve(node, command).serving()
    }

    fn replace(&mut self, node: usize, writer: Writer) -> Writer {
        let command = self.serve_command(node);
        self.nodes.replace(node, command, writer)
    }

    fn start_replica(&mut self, node: usize) {
        self.nodes.start_replica(node, self.nodes.command("replica"), &self.address(node));
    }

    fn kill_replica(&mut self, node: usize) {
        self.nodes.kill_replica(node);
    }

    fn await_in_sync(&self, writer: &Writer, count: usize) {
        wait_until(&format!("{count} copies are in sync"), || {
            self.status(writer).members.iter().filter(|member| member.state == CopyState::InSync).count() == count
        });
    }

    fn await_served_on(&self, writer: &Writer, node: usize) {
        wait_until("the writer in the status", || self.status(writer).writer == Some(name(node)));
    }

    fn assert_equal(&self) {
        nodes::assert_equal(&self.copy(0), (1..NODES).map(|node| self.copy(node)));
    }

    fn has_folder(&self, node: usize) -> bool {
        self.path(&name(node)).exists()
    }
}

/// etcd is killed, and starts again with its data.
pub const KILLED: Outage<Fixture> = Outage { begin: Fixture::stop_etcd, end: Fixture::start_etcd };

/// Nodes that are members of the volume. One more is not.
pub const NODES: usize = 3;

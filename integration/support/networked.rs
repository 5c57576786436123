//! Nodes with certificates and replicas, and a volume that has a copy on each.
//!
//! Node 0 is `node-a`, node 1 is `node-b`, and so on. Each has a folder for its copies and listens in its own
//! network; a writer may be started on any of them, over the copy there. The last nodes may have no copy and no
//! replica: a writer there stores nothing.

mod commands;

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::sync::Arc;
use std::thread;
use std::time::{Duration, Instant, SystemTime};

use admin::volume_status::{CopyState, ReplicationStatus, StatusSource};
use disk_format::RegionTableFile;
use model::View;
use process::wait::SHORT_WAITS;
use rcgen::{CertificateRevocationListParams, Issuer, KeyIdMethod, KeyPair, RevokedCertParams, SerialNumber};
use replication::region::{Regions, Row};
use rustix::fs::FlockOperation;
use rustix::process::Signal;
use tempfile::TempDir;
use uuid::Uuid;
use x509_parser::pem::parse_x509_pem;

use super::confined::confined;
use super::features::features;
use super::loopback::SmallMemory;
use super::mounted::Mounted;
use super::network::{Network, know_names};
use super::nodes::{self, LocalNodes, PKI};
pub use super::nodes::{Writer, name, succeed};
use super::process::Process;
use super::proxy::Proxy;
use crate::PATIENCE;
use crate::paths::sealblk_program;

/// How to set up nodes and their volume.
pub struct Plan {
    /// Nodes with a copy.
    pub nodes: usize,
    /// More nodes, whose replicas have none yet.
    pub spares: usize,
    /// More nodes, without replicas.
    pub diskless: usize,
    pub size_bytes: u64,
    pub sector_bytes: u32,
    pub failure_mode: &'static str,
    /// How long a new writer waits for nodes that it cannot reach.
    pub lease: &'static str,
    /// Whether nodes are given revocation lists.
    pub revocation: bool,
    /// Whether replicas run as in a container: with certificates in mounted folders, and without privileges.
    pub mounted: bool,
    /// Nodes without a copy that may write the volume, which is then not encrypted.
    pub writers: &'static [usize],
    pub encrypted: bool,
    /// Whether writers reach nodes through proxies.
    pub proxies: bool,
    /// Whether nodes are reached by names that the file `hosts` knows.
    pub named: bool,
    /// Whether processes wait as long as in production, for tests of what those waits protect.
    pub real_waits: bool,
}

/// The nodes, and the volume. Fields are dropped in this order: processes first.
pub struct Nodes {
    nodes: LocalNodes,
    /// One for each node, if there are any.
    proxies: Vec<Proxy>,
    pub network: Arc<Network>,
    volume: Uuid,
    regions: Regions,
    revocation: bool,
    /// For each node, the mounted folders of its certificate and of its authorities. Empty where nodes use the files of
    /// `tls bootstrap`.
    mounts: Vec<[Mounted; 2]>,
    encrypted: bool,
    named: bool,
    real_waits: bool,
    /// The socket of the newest writer of each node.
    monitors: Vec<PathBuf>,
    /// The program of each node.
    programs: Vec<PathBuf>,
    /// For each node that plays an earlier release, the newest version of the protocol that it speaks.
    protocols: Vec<Option<u16>>,
}

impl Plan {
    /// Three nodes, of which two must be in sync.
    pub const USUAL: Plan = Plan {
        nodes: 3,
        spares: 0,
        diskless: 0,
        size_bytes: 64 << 20,
        sector_bytes: 4096,
        failure_mode: "soft",
        lease: "3s",
        revocation: false,
        mounted: false,
        writers: &[],
        encrypted: true,
        proxies: false,
        named: false,
        real_waits: false,
    };
}

impl Nodes {
    /// Starts every replica and creates a volume.
    pub fn start(plan: &Plan) -> Nodes {
        Nodes::start_with(plan, Path::new(sealblk_program()))
    }

    /// The same with another release's program on all nodes.
    pub fn start_with(plan: &Plan, program: &Path) -> Nodes {
        let keepers = plan.nodes + plan.spares;
        let all = keepers + plan.diskless;
        let network = Arc::new(Network::new(all));
        let proxied = if plan.proxies { keepers } else { 0 };
        let proxies = (0..proxied).map(|node| Proxy::start(&network, node, PROXY_PORT, PORT)).collect();
        let mut nodes = Nodes {
            nodes: LocalNodes::new(keepers),
            proxies,
            network,
            volume: Uuid::nil(),
            regions: Regions::of(plan.size_bytes),
            revocation: plan.revocation,
            mounts: Vec::new(),
            encrypted: plan.encrypted,
            named: plan.named,
            real_waits: plan.real_waits,
            monitors: vec![PathBuf::new(); all],
            programs: vec![program.to_owned(); all],
            protocols: vec![None; all],
        };
        fs::create_dir(nodes.path("views")).expect("a directory for views");
        let hosts = (0..all).map(|node| format!("{} {}.test\n", nodes.network.address(node), name(node)));
        fs::write(nodes.path("hosts"), hosts.collect::<String>()).expect("a file of names");
        nodes.certify((0..all).collect::<Vec<_>>().as_slice());
        (keepers..all).for_each(|node| fs::create_dir(nodes.path(&name(node))).expect("a directory without copies"));
        (0..all).for_each(|node| nodes.revoke(node, &[]));
        if plan.mounted {
            (0..all).for_each(|node| nodes.mount(node));
        }
        (0..keepers).for_each(|node| nodes.start_replica(node));
        nodes.create_volume(plan);
        nodes
    }

    /// Makes new certificates for nodes.
    pub fn certify(&self, nodes: &[usize]) {
        self.certify_from(PKI, nodes);
    }

    /// The same, by the authority of another folder, which is made if it is not there.
    pub fn certify_from(&self, pki: &str, nodes: &[usize]) {
        self.nodes.certify(pki, nodes.iter().map(|&node| format!("{},{}", name(node), self.network.address(node))));
    }

    /// Gives a node mounted folders for its certificate and its authorities.
    fn mount(&mut self, node: usize) {
        let mounted = |what: &str| Mounted::create(self.path(&format!("{what}-{}", name(node))));
        let (tls, authorities) = (mounted("tls"), mounted("authorities"));
        self.nodes.identify_by(node, [tls.file("tls.crt"), tls.file("tls.key"), authorities.file("ca.crt")]);
        self.mounts.push([tls, authorities]);
        self.mount_certificate(node, PKI);
        self.mount_authorities(node, &[PKI]);
    }

    /// Puts the certificate and the key that a node has in a folder of an authority where the node looks for them.
    pub fn mount_certificate(&self, node: usize, pki: &str) {
        let read = |file: &str| fs::read(self.path(&format!("{pki}/{}/{file}", name(node)))).expect("its file");
        self.mounts[node][0].write(&[("tls.crt", read("cert.pem")), ("tls.key", read("key.pem"))]);
    }

    /// Makes a node trust the authorities of these folders and no others.
    pub fn mount_authorities(&self, node: usize, pkis: &[&str]) {
        let read = |pki: &&str| fs::read(self.path(&format!("{pki}/ca.pem"))).expect("an authority");
        self.mounts[node][1].write(&[("ca.crt", pkis.iter().flat_map(read).collect())]);
    }

    /// Gives a node a revocation list with the present certificates of other nodes.
    pub fn revoke(&self, node: usize, revoked: &[usize]) {
        let revoked: Vec<_> = revoked.iter().map(|&node| name(node)).collect();
        let list = revocation_list(&self.path(PKI), &revoked);
        let (new, old) = (self.path("crl.new"), self.path(&format!("pki/{}/crl.pem", name(node))));
        fs::write(&new, list).expect("writing a revocation list");
        fs::rename(new, old).expect("putting it into its place");
    }

    /// A file or folder of the nodes.
    pub fn path(&self, name: &str) -> PathBuf {
        self.nodes.path(name)
    }

    /// The 64 bytes of the volume's key.
    pub fn key(&self) -> Vec<u8> {
        nodes::key()
    }

    /// The folder of the copy on a node.
    pub fn copy(&self, node: usize) -> PathBuf {
        self.path(&name(node)).join(self.volume.to_string())
    }

    /// Starts a node's replica and waits until it listens.
    pub fn start_replica(&mut self, node: usize) {
        self.start_replica_with(node, &[]);
    }

    /// Starts a node's replica with further options.
    pub fn start_replica_with(&mut self, node: usize, options: &[&str]) {
        let mut command = self.command(node, "replica");
        if !self.mounts.is_empty() {
            // Such nodes run it in a container.
            command = confined(sealblk_program());
            command.arg("replica");
            self.network.enter(node, &mut command);
        }
        command.args(options);
        self.check_revocation(node, &mut command);
        self.nodes.start_replica(node, command, &self.listening(node));
    }

    /// Kills a node's replica as `kill -9` does.
    pub fn kill_replica(&mut self, node: usize) {
        self.nodes.kill_replica(node);
    }

    /// Moves the copies of a node to a tmpfs of this size, and restarts its replica.
    pub fn move_to_memory(&mut self, node: usize, bytes: u64) -> SmallMemory {
        self.kill_replica(node);
        let place = self.path(&name(node));
        let aside = self.path(&format!("aside-{node}"));
        fs::rename(&place, &aside).expect("moving the node's directory");
        fs::create_dir(&place).expect("a place to mount at");
        let memory = SmallMemory::mount(place.clone(), bytes);
        succeed(Command::new("cp").args(["--archive", "--sparse=always"]).arg(aside.join(".")).arg(&place));
        self.start_replica(node);
        memory
    }

    /// Ends a node's replica in order.
    pub fn stop_replica(&mut self, node: usize) {
        self.nodes.stop_replica(node);
    }

    /// Has everything that is started on a node from now on run this program.
    pub fn install(&mut self, node: usize, program: &Path) {
        self.programs[node] = program.to_owned();
    }

    /// Restarts a node's replica. It, and everything that is started on the node from now on, runs this program.
    pub fn restart_with_program(&mut self, node: usize, program: &Path) {
        self.install(node, program);
        self.stop_replica(node);
        self.start_replica(node);
    }

    /// Restarts a node's replica. It, and everything that is started on the node from now on, speaks no later version of the
    /// protocol than this one. `None` lifts the limit.
    pub fn restart_with_protocol(&mut self, node: usize, version_max: Option<u16>) {
        self.protocols[node] = version_max;
        self.stop_replica(node);
        self.start_replica(node);
    }

    /// The proxy in front of a node.
    pub fn proxy(&self, node: usize) -> &Proxy {
        &self.proxies[node]
    }

    /// A running replica.
    pub fn replica(&mut self, node: usize) -> &mut Process {
        self.nodes.replica(node)
    }

    /// `sealblk replica status` on a node.
    pub fn replica_status(&self, node: usize, arguments: &[&str]) -> Output {
        let mut command = self.command(node, "replica");
        command.args(["status", &name(node)]).args(arguments).output().expect("running sealblk")
    }

    /// Sends a node's replica a signal.
    pub fn signal_replica(&self, node: usize, signal: Signal) {
        self.nodes.signal_replica(node, signal);
    }

    /// Starts a writer on a node and waits until a guest can connect.
    pub fn serve(&mut self, node: usize, arguments: &[&str]) -> Writer {
        self.begin_to_serve(node, arguments).serving()
    }

    /// The same for a writer that tries to escape: see [`escape`](super::escape).
    pub fn serve_taken_over(&mut self, node: usize, folder: &Path) -> Writer {
        let mut command = self.serve_command(node, &[]);
        command.env("SEALBLK_ESCAPE", folder);
        self.serve_by(node, command).serving()
    }

    /// Starts a writer on a node, which replaces one whose guest runs, and waits until a guest can connect.
    pub fn take_over(&mut self, node: usize) -> Writer {
        self.serve(node, &["--take-over"])
    }

    /// Starts a writer on a node.
    pub fn begin_to_serve(&mut self, node: usize, arguments: &[&str]) -> Writer {
        let command = self.serve_command(node, arguments);
        self.serve_by(node, command)
    }

    /// The same; the arguments say which volume, and name its key.
    pub fn begin_to_serve_as(&mut self, node: usize, arguments: &[&str]) -> Writer {
        let command = self.serve_command_as(node, arguments);
        self.serve_by(node, command)
    }

    /// Starts a process that takes over from a writer on the same node.
    pub fn begin_to_replace(&mut self, node: usize, writer: &Writer, arguments: &[&str]) -> Writer {
        let command = self.serve_command(node, arguments);
        self.nodes.begin_to_replace(node, command, writer)
    }

    /// Has another process take over from a writer, which has to end well.
    pub fn replace(&mut self, node: usize, writer: Writer) -> Writer {
        let command = self.serve_command(node, &[]);
        self.nodes.replace(node, command, writer)
    }

    fn serve_by(&mut self, node: usize, command: Command) -> Writer {
        let writer = self.nodes.begin_to_serve(node, command);
        self.monitors[node] = writer.socket.clone();
        writer
    }

    fn serve_command(&self, node: usize, arguments: &[&str]) -> Command {
        if node < self.nodes.count() {
            let copy = self.copy(node).into_os_string().into_string().expect("text");
            return self.serve_command_as(node, &[&[copy.as_str()][..], key_of(self.encrypted), arguments].concat());
        }
        let id = self.volume.to_string();
        let volume = ["--id", &id, "--root", &name(node)];
        self.serve_command_as(node, &[&volume, key_of(self.encrypted), arguments].concat())
    }

    fn serve_command_as(&self, node: usize, arguments: &[&str]) -> Command {
        let mut command = self.command(node, "serve");
        command.args(["--view", "file:views", "--queues", "4"]).args(arguments);
        if !arguments.contains(&"--peer-timeout") {
            command.args(["--peer-timeout", PEER_TIMEOUT]);
        }
        self.check_revocation(node, &mut command);
        command
    }

    /// The argument of `sealblk volume` for a writer: the copy on its node, or without one the guest's socket.
    fn place(&self, node: usize) -> PathBuf {
        if node < self.nodes.count() { self.copy(node) } else { self.monitors[node].clone() }
    }

    /// Starts a process that serves the snapshot which the arguments name, and waits until a guest can connect.
    pub fn serve_snapshot(&mut self, node: usize, arguments: &[&str]) -> Writer {
        let mut command = self.command(node, "serve");
        command.args(["--view", "file:views"]).args(arguments);
        let mut server = self.nodes.begin_to_serve(node, command);
        server.await_socket();
        server
    }

    /// The `--member` argument for a node.
    pub fn member(&self, node: usize) -> String {
        format!("{}={}", name(node), self.reached(node))
    }

    /// The volume's status, from a node.
    pub fn status(&self, node: usize) -> ReplicationStatus {
        nodes::status(&mut self.ask_for_status(node))
    }

    /// The command that prints the volume's status on a node.
    pub fn ask_for_status(&self, node: usize) -> Command {
        let mut command = self.command(node, "volume");
        command.arg("status").arg(self.place(node));
        command
    }

    /// The volume's id.
    pub fn id(&self) -> Uuid {
        self.volume
    }

    /// The view as it is stored.
    pub fn stored_view(&self) -> Vec<u8> {
        fs::read(self.path("views").join(format!("{}.json", self.volume))).expect("the view")
    }

    /// The stored view, parsed.
    pub fn view(&self) -> View {
        let mut record: serde_json::Value = serde_json::from_slice(&self.stored_view()).expect("JSON");
        serde_json::from_value(record["view"].take()).expect("a view")
    }

    /// The features that the stored view names.
    pub fn view_features(&self) -> Vec<String> {
        features(&self.path("views").join(format!("{}.json", self.volume)))
    }

    /// Takes the sums from all copies, so that only a comparison finds damage.
    pub fn drop_sums(&self, node: usize) {
        self.volume(node, "set", &["--sums", "off"]).expect("a volume without sums");
    }

    /// Waits until the status of the writer on a node fulfils a condition.
    pub fn await_status(
        &self,
        node: usize,
        what: &str,
        is_so: impl Fn(&ReplicationStatus) -> bool,
    ) -> ReplicationStatus {
        let deadline = Instant::now() + PATIENCE;
        loop {
            let status = self.status(node);
            if is_so(&status) {
                return status;
            }
            assert!(Instant::now() < deadline, "not within {PATIENCE:?}: {what}:\n{status:#?}");
            thread::sleep(LOOK);
        }
    }

    /// Waits until the status at the path of a copy or socket fulfils a condition.
    pub fn await_status_at(&self, place: &Path, what: &str, is_so: impl Fn(&ReplicationStatus) -> bool) {
        let deadline = Instant::now() + PATIENCE;
        loop {
            let said = self.volume_at(0, place, "status", &["--json"]);
            let status = said
                .as_ref()
                .ok()
                .map(|text| serde_json::from_str::<ReplicationStatus>(text).expect("a status in JSON"));
            if status.is_some_and(|status| is_so(&status)) {
                return;
            }
            assert!(Instant::now() < deadline, "not within {PATIENCE:?}: {what}: {said:?}");
            thread::sleep(LOOK);
        }
    }

    /// Waits until a member has left the in-sync set.
    pub fn await_out_of_sync(&self, node: usize, member: usize) {
        let what = format!("{} is out of sync", name(member));
        self.await_status(node, &what, |status| {
            matches!(status.members[member].state, CopyState::Behind | CopyState::Resyncing)
        });
    }

    /// Waits until every copy is in sync and known to be equal, and until a writer has completed its claim.
    pub fn await_in_sync(&self, node: usize) {
        self.await_status(node, "all are in sync", |status| {
            let is_claiming = status.source == StatusSource::Writer && !status.writable;
            !is_claiming && status.members.iter().all(|member| member.state == CopyState::InSync && member.connected)
        });
    }

    /// Blocks every change of the view until the file is dropped.
    pub fn lock_view(&self) -> File {
        let file = File::open(self.path("views").join(format!("{}.lock", self.volume))).expect("the view's lock");
        rustix::fs::flock(&file, FlockOperation::LockExclusive).expect("the view's lock");
        file
    }

    /// Waits until no copy has an intent: all have flushed everything, and the writer has told them so.
    pub fn await_settled(&self, node: usize) {
        let has_copy = |node| self.nodes.has_replica(node) && self.copy(node).exists();
        self.await_status(node, "no region has an intent", |_| {
            (0..self.nodes.count()).all(|node| !has_copy(node) || self.intents(node) == 0)
        });
    }

    /// How many regions of a copy have an intent, as its table says.
    fn intents(&self, node: usize) -> usize {
        // Opens a copy of the table, as the process that has the volume holds the table itself.
        let folder = TempDir::new().expect("a directory for a copy of the table");
        fs::copy(self.copy(node).join("regions"), folder.path().join("regions")).expect("copying the table");
        let length = self.copy(node).join("data").metadata().expect("the copy's data").len();
        // A block device has no length here.
        let regions = Regions::of(length.max(self.regions.size_bytes()));
        let table = RegionTableFile::open(folder.path(), self.volume, regions.region_bytes(), regions.count());
        let table = table.expect("the table");
        table.rows().iter().filter(|&&bits| Row::from_bits(bits).intent).count()
    }

    /// Checks that every copy has the same bytes.
    pub fn assert_equal(&self) {
        self.assert_equal_with(&(1..self.nodes.count()).collect::<Vec<_>>());
    }

    /// Checks that the copies on these nodes equal the one on node 0.
    pub fn assert_equal_with(&self, nodes: &[usize]) {
        nodes::assert_equal(&self.copy(0), nodes.iter().map(|&node| self.copy(node)));
    }

    fn create_volume(&mut self, plan: &Plan) {
        let mut command = self.command(0, "volume");
        command.args([
            "create",
            "--size",
            &plan.size_bytes.to_string(),
            "--sector-size",
            &plan.sector_bytes.to_string(),
        ]);
        command.args(key_of(plan.encrypted)).args(["--view", "file:views", "--failure-mode", plan.failure_mode]);
        for &node in plan.writers {
            command.args(["--writer", &name(node)]);
        }
        command.args(["--lease", plan.lease]);
        for node in 0..plan.nodes {
            command.args(["--member", &format!("{}={}", name(node), self.reached(node))]);
        }
        self.nodes.identify(0, &mut command);
        self.check_revocation(0, &mut command);
        let output = succeed(&mut command);
        let text = String::from_utf8(output.stdout).expect("text");
        self.volume = text.split_whitespace().find_map(|word| word.parse().ok()).expect("created volume ID on ...");
    }

    fn command(&self, node: usize, subcommand: &str) -> Command {
        let mut command = self.nodes.command_of(&self.programs[node], subcommand);
        self.network.enter(node, &mut command);
        if self.real_waits {
            command.env_remove(SHORT_WAITS);
        }
        if let Some(version_max) = self.protocols[node] {
            command.env("SEALBLK_PROTOCOL_MAX", version_max.to_string());
        }
        if self.named {
            know_names(&mut command, &self.path("hosts"));
        }
        command
    }

    /// Makes every name lookup fail from now on.
    pub fn forget_names(&self) {
        fs::write(self.path("hosts"), "").expect("a file of names");
    }

    fn check_revocation(&self, node: usize, command: &mut Command) {
        if self.revocation {
            command.arg("--tls-crl").arg(format!("pki/{}/crl.pem", name(node)));
        }
    }

    /// The certificate that a node's replica presents to `openssl s_client`, in PEM.
    pub fn shown_certificate(&self, node: usize) -> String {
        let mut command = Command::new("openssl");
        command.args(["s_client", "-alpn", "sealblk/1", "-servername", &name(node), "-connect", &self.listening(node)]);
        self.network.enter(0, &mut command);
        let output = command.stdin(Stdio::null()).output().expect("running openssl");
        let text = String::from_utf8_lossy(&output.stdout).into_owned();
        let (begin, end) = (text.find("-----BEGIN CERT"), text.find(END_OF_CERTIFICATE));
        let (begin, end) = begin.zip(end).unwrap_or_else(|| panic!("no certificate: {text}"));
        text[begin..end + END_OF_CERTIFICATE.len()].to_owned()
    }

    /// The ports of a writer's connections with replicas.
    pub fn connections(&self, writer: &Writer) -> BTreeSet<u16> {
        let path = format!("/proc/{}/net/tcp", writer.process.pid());
        let text = fs::read_to_string(path).expect("the connections of its network");
        let port =
            |address: &str| address.split_once(':').map(|(_, port)| u16::from_str_radix(port, 16).expect("a port"));
        let established = text.lines().skip(1).map(|line| line.split_ascii_whitespace().collect::<Vec<_>>());
        let established = established.filter(|fields| fields[3] == ESTABLISHED && port(fields[2]) == Some(PORT));
        established.filter_map(|fields| port(fields[1])).collect()
    }

    fn listening(&self, node: usize) -> String {
        format!("{}:{PORT}", self.network.address(node))
    }

    /// The address at which other nodes reach a node.
    fn reached(&self, node: usize) -> String {
        let port = if self.proxies.is_empty() { PORT } else { PROXY_PORT };
        let address = self.network.address(node);
        if self.named { format!("{}.test:{port}", name(node)) } else { format!("{address}:{port}") }
    }
}

/// A revocation list of the authority of a folder, with the present certificates of these nodes.
pub fn revocation_list(pki: &Path, revoked: &[String]) -> String {
    let read = |file: &str| fs::read_to_string(pki.join(file)).unwrap_or_else(|error| panic!("{file}: {error}"));
    let key = KeyPair::from_pem(&read("ca-key.pem")).expect("the authority's key");
    let authority = Issuer::from_ca_cert_pem(&read("ca.pem"), key).expect("the authority");
    let now = SystemTime::now();
    let revoked = revoked.iter().map(|node| {
        let (_, pem) = parse_x509_pem(read(&format!("{node}/cert.pem")).as_bytes()).expect("PEM");
        let serial = pem.parse_x509().expect("a certificate").raw_serial().to_vec();
        RevokedCertParams {
            serial_number: SerialNumber::from_slice(&serial),
            revocation_time: now.into(),
            reason_code: None,
            invalidity_date: None,
        }
    });
    let parameters = CertificateRevocationListParams {
        this_update: now.into(),
        next_update: (now + HOUR).into(),
        crl_number: SerialNumber::from(1),
        issuing_distribution_point: None,
        revoked_certs: revoked.collect(),
        key_identifier_method: KeyIdMethod::Sha256,
    };
    parameters.signed_by(&authority).expect("a revocation list").pem().expect("PEM")
}

fn key_of(encrypted: bool) -> &'static [&'static str] {
    if encrypted { &["--key", "file:key"] } else { &["--no-encryption"] }
}

/// The protocol of versions 0.1 and 0.2.
pub const WITHOUT_NAMES: Option<u16> = Some(4);
/// The protocol of versions 0.3 and 0.4.
pub const WITHOUT_SNAPSHOTS: Option<u16> = Some(5);
/// The protocol of version 0.5.
pub const WITHOUT_CLONES: Option<u16> = Some(6);
/// The protocol of version 0.6.
pub const WITHOUT_UPKEEP: Option<u16> = Some(7);
/// How long a copy may take to answer before the volume goes on without it.
pub const PEER_TIMEOUT_TIME: Duration = Duration::from_secs(2);
const PEER_TIMEOUT: &str = "2s";
/// The arguments of a writer that must not give up a copy only because the machine is busy.
pub const PATIENT: [&str; 2] = ["--peer-timeout", "40s"];
const HOUR: Duration = Duration::from_secs(3600);
const LOOK: Duration = Duration::from_millis(60);
const PORT: u16 = 7420;
const END_OF_CERTIFICATE: &str = "-----END CERTIFICATE-----";
/// As `/proc/net/tcp` has it.
const ESTABLISHED: &str = "01";
const PROXY_PORT: u16 = 7421;

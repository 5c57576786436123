//! Nodes of a volume, as processes on one machine: a folder with certificates and a folder of copies for each, their
//! replicas, and the writers on them.
//!
//! Node 0 is `node-a`, node 1 is `node-b`, and so on.

use std::collections::BTreeMap;
use std::fs::{self, File, Permissions};
use std::net::TcpStream;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use admin::volume_status::ReplicationStatus;
use process::wait::SHORT_WAITS;
use rustix::process::Signal;
use tempfile::TempDir;

use super::pattern::pattern;
use super::process::Process;
use crate::paths::{scratch_folder, sealblk_program};

/// Fields are dropped in this order: processes first.
pub struct LocalNodes {
    replicas: Vec<Option<Process>>,
    folder: TempDir,
    sockets: TempDir,
    writers: usize,
    /// Certificate files of nodes that do not use those of `tls bootstrap`.
    identities: BTreeMap<usize, [PathBuf; 3]>,
}

/// A `sealblk serve` on a node.
pub struct Writer {
    pub process: Process,
    pub socket: PathBuf,
}

impl LocalNodes {
    /// Sets up nodes whose replicas do not run yet, and the file `key`.
    pub fn new(replicas: usize) -> LocalNodes {
        let nodes = LocalNodes {
            replicas: (0..replicas).map(|_| None).collect(),
            folder: TempDir::new_in(scratch_folder()).expect("a directory for the nodes"),
            sockets: TempDir::new().expect("a directory for sockets, whose paths have to be short"),
            writers: 0,
            identities: BTreeMap::new(),
        };
        (0..replicas).for_each(|node| fs::create_dir(nodes.path(&name(node))).expect("a directory for copies"));
        fs::write(nodes.path("key"), key()).expect("the key file");
        fs::set_permissions(nodes.path("key"), Permissions::from_mode(0o600)).expect("the key file's mode");
        nodes
    }

    /// Lets a node with a higher number than all others have a replica.
    pub fn make_room_for(&mut self, node: usize) {
        self.replicas.resize_with(node + 1, || None);
        fs::create_dir(self.path(&name(node))).expect("a directory for copies");
    }

    /// How many have a replica.
    pub fn count(&self) -> usize {
        self.replicas.len()
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    /// `sealblk SUBCOMMAND` in the folder, with [short waits](process::wait).
    pub fn command(&self, subcommand: &str) -> Command {
        self.command_of(Path::new(sealblk_program()), subcommand)
    }

    /// The same with another release's program.
    pub fn command_of(&self, program: &Path, subcommand: &str) -> Command {
        let mut command = Command::new(program);
        command.arg(subcommand).current_dir(self.folder.path()).env(SHORT_WAITS, "1");
        command
    }

    /// Starts a process in the folder, where its log is too.
    pub fn start(&self, name: &str, command: &mut Command) -> Process {
        Process::start(name, self.folder.path(), command.current_dir(self.folder.path()))
    }

    /// Makes new certificates, each for NAME or NAME,ADDRESS, by the authority of a folder, which is made if it is not
    /// there.
    pub fn certify(&self, pki: &str, nodes: impl IntoIterator<Item = String>) {
        let mut command = self.command("tls");
        command.args(["bootstrap", pki, "--renew"]);
        nodes.into_iter().for_each(|node| _ = command.args(["--node", &node]));
        succeed(&mut command);
    }

    /// Makes a node use these files: its certificate, its key, and its authorities.
    pub fn identify_by(&mut self, node: usize, files: [PathBuf; 3]) {
        self.identities.insert(node, files);
    }

    /// The files of a node's certificate, its key, and its authorities.
    pub fn identity(&self, node: usize) -> [PathBuf; 3] {
        let made = || ["cert", "key", "ca"].map(|file| format!("{PKI}/{}/{file}.pem", name(node)).into());
        self.identities.get(&node).cloned().unwrap_or_else(made)
    }

    /// Adds the options with a node's certificate.
    pub fn identify(&self, node: usize, command: &mut Command) {
        for (argument, file) in ["cert", "key", "ca"].into_iter().zip(self.identity(node)) {
            command.arg(format!("--tls-{argument}")).arg(file);
        }
    }

    /// Starts a node's replica with `command`, and waits until it listens.
    pub fn start_replica(&mut self, node: usize, mut command: Command, address: &str) {
        assert!(self.replicas[node].is_none(), "it runs already");
        command.args(["--root", &name(node), "--listen", address]);
        self.identify(node, &mut command);
        let mut process = self.start(&format!("replica-{}", name(node)), &mut command);
        process.await_line("listening on ");
        self.replicas[node] = Some(process);
    }

    /// A running replica.
    pub fn replica(&mut self, node: usize) -> &mut Process {
        self.replicas[node].as_mut().expect("it runs")
    }

    pub fn signal_replica(&self, node: usize, signal: Signal) {
        self.replicas[node].as_ref().expect("it runs").signal(signal);
    }

    /// Whether a replica was started and not killed.
    pub fn has_replica(&self, node: usize) -> bool {
        self.replicas[node].is_some()
    }

    /// Kills a node's replica with SIGKILL.
    pub fn kill_replica(&mut self, node: usize) {
        self.replicas[node].take().expect("it runs").kill();
    }

    /// Ends a node's replica in order.
    pub fn stop_replica(&mut self, node: usize) {
        self.replicas[node].take().expect("it runs").terminate();
    }

    /// Starts a writer on a node with `command`.
    pub fn begin_to_serve(&mut self, node: usize, command: Command) -> Writer {
        self.writers += 1;
        let socket = self.sockets.path().join(format!("{}.sock", self.writers));
        self.begin_to_serve_at(node, command, socket)
    }

    /// Starts a process that takes over from a writer on the same node.
    pub fn begin_to_replace(&mut self, node: usize, mut command: Command, writer: &Writer) -> Writer {
        command.arg("--replace");
        self.begin_to_serve_at(node, command, writer.socket.clone())
    }

    /// Has another process take over from a writer, which has to end well.
    pub fn replace(&mut self, node: usize, command: Command, mut writer: Writer) -> Writer {
        let successor = self.begin_to_replace(node, command, &writer);
        let status = writer.process.await_end();
        assert!(status.success(), "{status}:\n{}", writer.process.said());
        successor
    }

    fn begin_to_serve_at(&mut self, node: usize, mut command: Command, socket: PathBuf) -> Writer {
        command.arg("--socket").arg(&socket);
        self.identify(node, &mut command);
        let process = self.start(&format!("writer-{}", name(node)), &mut command);
        Writer { process, socket }
    }
}

impl Writer {
    /// Waits until a guest can connect.
    pub fn await_socket(&mut self) {
        self.process.await_that("serves", |_| self.socket.exists());
    }

    /// The same, of one that has just been started.
    pub fn serving(mut self) -> Writer {
        self.await_socket();
        self
    }
}

/// The name of a node.
pub fn name(node: usize) -> String {
    format!("node-{}", char::from(b'a' + node as u8))
}

/// The 64 bytes in the file `key`.
pub fn key() -> Vec<u8> {
    pattern(0x005e_a1b1, 64)
}

/// Free ports that no other test gets. They are below those that the kernel gives to connections, which could take them meanwhile.
pub fn free_ports(count: usize) -> Vec<u16> {
    const PORTS: Range<u16> = 12000..32000;
    let path = scratch_folder().join("last-port");
    let file = File::options().append(true).create(true).open(&path).expect("the file of ports");
    file.lock().expect("its lock");
    let last = fs::read_to_string(&path).ok().and_then(|text| text.parse().ok()).unwrap_or(PORTS.start);
    let is_free = |port: &u16| TcpStream::connect(("127.0.0.1", *port)).is_err();
    let ports: Vec<u16> = (last + 1..PORTS.end).chain(PORTS.start..last).filter(is_free).take(count).collect();
    fs::write(&path, ports.last().unwrap_or(&last).to_string()).expect("the file of ports");
    // A process that another thread starts has a copy of the descriptor for a moment.
    file.unlock().expect("its lock");
    ports
}

/// Runs a command that must succeed.
pub fn succeed(command: &mut Command) -> Output {
    let output = command.output().expect("running sealblk");
    assert!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
    output
}

/// Runs a command that must fail, and returns its error.
pub fn fail(command: &mut Command) -> String {
    let output = command.output().expect("running sealblk");
    assert!(!output.status.success(), "{command:?} has succeeded");
    String::from_utf8(output.stderr).expect("text")
}

/// Runs a `volume status` command and parses its output.
pub fn status(command: &mut Command) -> ReplicationStatus {
    serde_json::from_slice(&succeed(command.arg("--json")).stdout).expect("a status in JSON")
}

/// Checks that copies, given by their folders, have the same bytes as a first one.
pub fn assert_equal(first: &Path, others: impl IntoIterator<Item = PathBuf>) {
    for other in others {
        if let Some(offset) = first_difference(&first.join("data"), &other.join("data")) {
            panic!("the copies {} and {} differ at byte {offset}", first.display(), other.display());
        }
    }
}

fn first_difference(one: &Path, other: &Path) -> Option<u64> {
    let open = |path: &Path| File::open(path).unwrap_or_else(|error| panic!("{}: {error}", path.display()));
    let files = [one, other].map(open);
    let [length, other_length] = files.each_ref().map(|file| file.metadata().expect("a copy").len());
    assert_eq!(length, other_length, "the copies have different lengths");
    let mut offset = 0;
    loop {
        // Most of a copy is holes, which the kernel would have to fill with zeros.
        offset = files.iter().filter_map(|file| next_data(file, offset)).min()?;
        let [mine, theirs] = files.each_ref().map(|file| {
            let mut piece = vec![0; (length - offset).min(64 << 10) as usize];
            file.read_exact_at(&mut piece, offset).expect("reading a copy");
            piece
        });
        if mine != theirs {
            let at = mine.iter().zip(&theirs).position(|(mine, theirs)| mine != theirs)?;
            return Some(offset + at as u64);
        }
        offset += mine.len() as u64;
    }
}

/// A length that no file in `dir` can have. `None` if the file system has no such limit, as XFS.
pub fn impossible_length(dir: &Path) -> Option<u64> {
    let length = 64 << 40;
    tempfile::tempfile_in(dir).expect("a file").set_len(length).is_err().then_some(length)
}

fn next_data(file: &File, offset: u64) -> Option<u64> {
    match rustix::fs::seek(file, rustix::fs::SeekFrom::Data(offset)) {
        Err(rustix::io::Errno::NXIO) => None,
        found => Some(found.expect("searching a copy")),
    }
}

/// The folder of the authority of the nodes.
pub const PKI: &str = "pki";

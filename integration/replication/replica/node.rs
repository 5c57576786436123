//! `sealblk replica` processes, and the certificates of two nodes.

use std::io::{BufRead, BufReader};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Output, Stdio};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::thread;
use std::time::{Instant, SystemTime};

use rustix::process::{Pid, Resource, Rlimit, prlimit};
use support::PATIENCE;
use support::paths::sealblk_program;
use tempfile::TempDir;
use tls::{Configs, TlsPaths};

/// A folder with certificates of `sealblk tls bootstrap` for node-a and node-b, and one for copies.
pub struct TwoNodes {
    folder: TempDir,
}

impl TwoNodes {
    pub fn new() -> TwoNodes {
        let nodes = TwoNodes { folder: TempDir::new().unwrap() };
        nodes.certify();
        std::fs::create_dir(nodes.copies()).unwrap();
        nodes
    }

    /// Makes the authority, if there is none, and the certificates.
    pub fn certify(&self) {
        let made = sealblk(["tls", "bootstrap", "pki", "--node", "node-a", "--node", "node-b"], self.path());
        assert!(made.status.success(), "{}", String::from_utf8_lossy(&made.stderr));
    }

    pub fn path(&self) -> &Path {
        self.folder.path()
    }

    /// The folder of node-b's copies.
    pub fn copies(&self) -> PathBuf {
        self.path().join("copies")
    }

    /// The files of a node.
    pub fn files(&self, node: &str) -> TlsPaths {
        let file = |name: &str| self.path().join("pki").join(node).join(name);
        TlsPaths { cert: file("cert.pem"), key: file("key.pem"), ca: file("ca.pem"), crl: None }
    }

    /// How a node connects.
    pub fn configs(&self, node: &str) -> Configs {
        Configs::load(&self.files(node), SystemTime::now()).unwrap()
    }

    /// The command that keeps node-b's copies, listening on `address`.
    pub fn command(&self, address: &str) -> Command {
        self.command_with(address, &self.path().join("pki/node-b"))
    }

    /// The same with the certificate of another folder.
    pub fn command_with(&self, address: &str, tls: &Path) -> Command {
        let mut command = Command::new(sealblk_program());
        command.args(["replica", "--listen", address]).arg("--root").arg(self.copies());
        for file in ["cert", "key", "ca"] {
            command.arg(format!("--tls-{file}")).arg(tls.join(file).with_extension("pem"));
        }
        command.stdin(Stdio::null()).current_dir(self.path());
        command
    }

    /// The command that prints the status of node-b's replica.
    pub fn status(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new(sealblk_program());
        command.args(["replica", "status"]).arg(self.copies()).args(arguments).stdin(Stdio::null());
        command
    }
}

/// A running replica, which is killed on drop.
pub struct Node {
    child: Child,
    /// The lines of its log.
    lines: Receiver<String>,
    said: Vec<String>,
    address: SocketAddr,
}

impl Node {
    /// Starts it and waits until it listens.
    pub fn start(nodes: &TwoNodes) -> Node {
        Node::start_by(&mut nodes.command("127.0.0.1:0"))
    }

    /// The same with another command.
    pub fn start_by(command: &mut Command) -> Node {
        let mut child = command.stderr(Stdio::piped()).stdout(Stdio::null()).spawn().unwrap();
        let stderr = BufReader::new(child.stderr.take().unwrap());
        let (sender, lines) = mpsc::channel();
        thread::spawn(move || stderr.lines().map_while(Result::ok).try_for_each(|line| sender.send(line)));
        let address = SocketAddr::from(([127, 0, 0, 1], 0));
        let mut node = Node { child, lines, said: Vec::new(), address };
        node.await_address();
        node
    }

    /// Waits until it listens.
    pub fn await_address(&mut self) {
        let line = self.await_line("listening on ");
        self.address = line.rsplit(' ').next().unwrap().parse().unwrap();
    }

    /// The address from its log.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Sends it a signal.
    pub fn signal(&self, signal: i32) {
        let pid = i32::try_from(self.child.id()).unwrap();
        // SAFETY: no memory is involved; the child has not been waited for, so the id is its own.
        assert_eq!(unsafe { libc::kill(pid, signal) }, 0);
    }

    /// How much memory it has resident, and how many descriptors open.
    pub fn footprint(&self) -> (usize, usize) {
        let folder = Path::new("/proc").join(self.child.id().to_string());
        let status = std::fs::read_to_string(folder.join("status")).unwrap();
        let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:")).unwrap();
        let resident_kib: usize = line.trim().trim_end_matches(" kB").parse().unwrap();
        (resident_kib << 10, std::fs::read_dir(folder.join("fd")).unwrap().count())
    }

    /// Limits its number of file descriptors.
    pub fn limit_descriptors(&self, count: u64) {
        let pid = Pid::from_child(&self.child);
        let limit = Rlimit { current: Some(count), maximum: Some(count) };
        prlimit(Some(pid), Resource::Nofile, limit).expect("a lower limit");
    }

    /// The next line that has `part`.
    pub fn await_line(&mut self, part: &str) -> String {
        let deadline = Instant::now() + PATIENCE;
        loop {
            match self.lines.recv_timeout(deadline.saturating_duration_since(Instant::now())) {
                Ok(line) => {
                    self.said.push(line.clone());
                    if line.contains(part) {
                        return line;
                    }
                }
                Err(error) => panic!("no line with {part:?} ({error}); it has said:\n{}", self.said.join("\n")),
            }
        }
    }

    /// Kills it as `kill -9` does.
    pub fn kill(mut self) {
        self.child.kill().unwrap();
        self.child.wait().unwrap();
    }

    /// Sends SIGTERM and waits. Returns its exit status and log.
    pub fn terminate(mut self) -> (ExitStatus, String) {
        self.signal(libc::SIGTERM);
        let deadline = Instant::now() + PATIENCE;
        // Its standard error ends with it.
        loop {
            match self.lines.recv_timeout(deadline.saturating_duration_since(Instant::now())) {
                Ok(line) => self.said.push(line),
                Err(RecvTimeoutError::Disconnected) => break,
                Err(RecvTimeoutError::Timeout) => panic!("it does not end:\n{}", self.said.join("\n")),
            }
        }
        (self.child.wait().unwrap(), self.said.join("\n"))
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
        if thread::panicking() {
            self.said.extend(self.lines.iter());
            eprintln!("the replica has said:\n{}", self.said.join("\n"));
        }
    }
}

/// Runs a command to its end.
fn sealblk<const N: usize>(arguments: [&str; N], dir: &Path) -> Output {
    Command::new(sealblk_program()).args(arguments).current_dir(dir).stdin(Stdio::null()).output().unwrap()
}

//! A network for one test: each node in a network namespace of its own, and one more as the switch between them.
//!
//! Only networks are apart: files and unix sockets are those of the machine. A process is started inside a
//! namespace by [`Network::enter`]. Nothing has a name on the machine: a namespace lives as long as this process
//! holds it open or a process is in it, so even a test that is killed leaves nothing behind.
//!
//! Needs root, and the `ip` and `iptables` of the packages in `.ci/packages.txt`; without them a test fails.

use std::ffi::{CStr, CString};
use std::io;
use std::net::Ipv4Addr;
use std::os::fd::{AsFd, AsRawFd, FromRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;
use std::thread::{self, JoinHandle};

use rustix::thread::{LinkNameSpaceType, UnshareFlags, move_into_link_name_space, unshare_unsafe};

/// The nodes' namespaces, from node 0 on, and the switch.
pub struct Network {
    nodes: Vec<Namespace>,
    addresses: Vec<Ipv4Addr>,
    switch: Namespace,
}

/// A network namespace, held open.
struct Namespace(OwnedFd);

impl Network {
    /// Connects this many nodes.
    pub fn new(count: usize) -> Network {
        assert!(rustix::process::geteuid().is_root(), "networks of their own for nodes can only be made by root");
        let nodes = (0..count).map(|_| Namespace::new()).collect();
        let addresses = (0..count).map(|node| Ipv4Addr::new(10, 77, 0, node as u8 + 1)).collect();
        let network = Network { nodes, addresses, switch: Namespace::new() };
        network.switch.ip("link add switch type bridge");
        network.switch.ip("link set switch up");
        for (index, node) in network.nodes.iter().enumerate() {
            let place = format!("/proc/{}/fd/{}", std::process::id(), node.0.as_raw_fd());
            network.switch.ip(&format!("link add port{index} type veth peer name {INTERFACE} netns {place}"));
            network.switch.ip(&format!("link set port{index} master switch up"));
            node.ip(&format!("address add {}/24 dev {INTERFACE}", network.address(index)));
            node.ip(&format!("link set {INTERFACE} up"));
            node.ip("link set lo up");
        }
        network
    }

    /// The address of a node.
    pub fn address(&self, node: usize) -> Ipv4Addr {
        self.addresses[node]
    }

    /// Gives a node the other one of its two addresses.
    pub fn change_address(&mut self, node: usize) {
        self.nodes[node].ip(&format!("address flush dev {INTERFACE}"));
        self.addresses[node] = Ipv4Addr::from_bits(self.addresses[node].to_bits() ^ 0x80);
        self.nodes[node].ip(&format!("address add {}/24 dev {INTERFACE}", self.address(node)));
    }

    /// Takes a node off the switch, until [`Network::plug`].
    pub fn unplug(&self, node: usize) {
        self.switch.ip(&format!("link set port{node} nomaster"));
    }

    pub fn plug(&self, node: usize) {
        self.switch.ip(&format!("link set port{node} master switch"));
    }

    /// Makes a command start in a node's network.
    pub fn enter(&self, node: usize, command: &mut Command) {
        self.nodes[node].enter(command);
    }

    /// Runs `work` in a thread whose sockets are in the node's network.
    pub fn run_inside(&self, node: usize, work: impl FnOnce() + Send + 'static) -> JoinHandle<()> {
        let fd = self.nodes[node].0.try_clone().expect("another handle of the namespace");
        thread::spawn(move || {
            move_into_link_name_space(fd.as_fd(), Some(LinkNameSpaceType::Network)).expect("the node's namespace");
            work();
        })
    }

    /// Drops everything that `from` sends to `node`.
    pub fn deafen(&self, node: usize, from: usize) {
        let rule = format!("--wait --append INPUT --source {} --jump DROP", self.address(from));
        self.nodes[node].run("iptables", &rule);
    }

    /// Cuts the connection of two nodes in both directions.
    pub fn cut(&self, one: usize, other: usize) {
        self.deafen(one, other);
        self.deafen(other, one);
    }

    /// Cuts a node off from all others.
    pub fn isolate(&self, node: usize) {
        for other in (0..self.nodes.len()).filter(|&other| other != node) {
            self.cut(node, other);
        }
    }

    /// Drops frames to a node that are longer than 1500 bytes, as a port with a wrong MTU does.
    pub fn lose_large_frames(&self, node: usize) {
        self.nodes[node].run("iptables", "--wait --append INPUT --match length --length 1501:65535 --jump DROP");
    }

    /// Repairs all connections.
    pub fn heal(&self) {
        for node in &self.nodes {
            node.run("iptables", "--wait --flush INPUT");
        }
    }

    /// Bytes that have come to a node from the others.
    pub fn received_bytes(&self, node: usize) -> u64 {
        self.bytes(node, "rx")
    }

    /// Bytes that a node has sent to the others.
    pub fn sent_bytes(&self, node: usize) -> u64 {
        self.bytes(node, "tx")
    }

    fn bytes(&self, node: usize, direction: &str) -> u64 {
        let text = self.nodes[node].ip(&format!("-json -statistics link show {INTERFACE}"));
        let links: serde_json::Value = serde_json::from_str(&text).expect("ip prints JSON when asked to");
        links[0]["stats64"][direction]["bytes"].as_u64().expect("a count of bytes")
    }
}

impl Namespace {
    fn new() -> Namespace {
        let made = thread::spawn(|| {
            // SAFETY: only the network of this thread becomes another, and it ends at once; no memory and no
            // descriptor is unshared.
            unsafe { unshare_unsafe(UnshareFlags::NEWNET) }?;
            let path = c"/proc/thread-self/ns/net";
            // SAFETY: the path is a C string; a new descriptor is returned or -1.
            let fd = unsafe { libc::open(path.as_ptr(), libc::O_RDONLY | libc::O_CLOEXEC) };
            if fd < 0 {
                return Err(io::Error::last_os_error());
            }
            // SAFETY: the descriptor is new and has no other owner.
            Ok(Namespace(unsafe { OwnedFd::from_raw_fd(fd) }))
        });
        made.join().expect("the thread ends").expect("a network namespace")
    }

    fn enter(&self, command: &mut Command) {
        let fd = self.0.as_fd().try_clone_to_owned().expect("another handle of the namespace");
        let change = move || Ok(move_into_link_name_space(fd.as_fd(), Some(LinkNameSpaceType::Network))?);
        // SAFETY: the child does no more than one system call.
        unsafe { command.pre_exec(change) };
    }

    fn ip(&self, arguments: &str) -> String {
        self.run("ip", arguments)
    }

    /// Runs a program in the namespace, which must succeed, and returns its output.
    fn run(&self, program: &str, arguments: &str) -> String {
        let mut command = Command::new(program);
        command.args(arguments.split_whitespace());
        self.enter(&mut command);
        let output = command.output().unwrap_or_else(|error| panic!("{program} does not run: {error}"));
        let error = String::from_utf8_lossy(&output.stderr);
        assert!(output.status.success(), "{program} {arguments}: {error}");
        String::from_utf8(output.stdout).expect("text")
    }
}

/// Makes a command use another file as `/etc/hosts`.
pub fn know_names(command: &mut Command, hosts: &Path) {
    let hosts = CString::new(hosts.as_os_str().as_bytes()).expect("a path");
    let mount = |source: &CStr, target: &CStr, flags| {
        // SAFETY: all are C strings, or none where none is wanted.
        match unsafe { libc::mount(source.as_ptr(), target.as_ptr(), std::ptr::null(), flags, std::ptr::null()) } {
            0 => Ok(()),
            _ => Err(io::Error::last_os_error()),
        }
    };
    let change = move || {
        // SAFETY: the child has one thread, and its mounts are visible to it alone.
        unsafe { unshare_unsafe(UnshareFlags::NEWNS) }?;
        mount(c"none", c"/", libc::MS_REC | libc::MS_PRIVATE)?;
        mount(&hosts, c"/etc/hosts", libc::MS_BIND)
    };
    // SAFETY: the child does no more than three system calls.
    unsafe { command.pre_exec(change) };
}

/// The name of a node's network interface.
const INTERFACE: &str = "net";

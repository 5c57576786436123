//! The folder of a disk and the program that works in it, as on the machine of a user.
//!
//! Paths are relative to the folder. Nodes listen on the ports that the stored view names: a test is alone in its
//! network.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::thread;
use std::time::{Duration, Instant};

use rustix::mount::{MountPropagationFlags, UnmountFlags, mount_bind, mount_change, unmount};
use rustix::thread::{UnshareFlags, unshare_unsafe};
use serde_json::Value;
use support::PATIENCE;
use support::process::Process;
use tempfile::TempDir;
use uuid::Uuid;

/// Fields are dropped in this order: processes first.
pub struct Host {
    replicas: Vec<(&'static str, Process)>,
    program: PathBuf,
    folder: TempDir,
    /// For logs and sockets.
    scratch: TempDir,
    served: usize,
    /// Where commands run: in the folder, or in the fixed place that shows the folder.
    working_dir: PathBuf,
    /// Whether "the volume with copies" is the clone, and no longer its parent.
    is_turned_to_clone: bool,
    /// Where the view of a volume with copies is.
    pub views: Views,
}

pub enum Views {
    Folder,
    /// With the options for the place.
    Etcd(String),
    /// The same, for the object `vms/disk-0` and its clone `vms/clone`.
    Kubernetes(String),
}

/// A `sealblk serve` process.
pub struct Served {
    pub process: Process,
    pub socket: PathBuf,
}

impl Host {
    pub fn new(program: &Path) -> Host {
        let folder = TempDir::new_in(env!("CARGO_TARGET_TMPDIR")).expect("a directory for the disk");
        Host {
            replicas: Vec::new(),
            program: program.to_owned(),
            working_dir: folder.path().to_owned(),
            is_turned_to_clone: false,
            folder,
            scratch: TempDir::new().expect("a directory for sockets, whose paths have to be short"),
            served: 0,
            views: Views::Folder,
        }
    }

    /// Has the program see the folder under a path that is the same in every run. Clones in folders and their holds store absolute
    /// paths. Only this thread and its processes see the mount.
    pub fn move_to_fixed_place(&mut self) {
        // SAFETY: only the mounts and the working directory of this thread become its own; no memory and no descriptor is unshared.
        unsafe { unshare_unsafe(UnshareFlags::NEWNS) }.expect("a mount namespace");
        mount_change("/", MountPropagationFlags::PRIVATE | MountPropagationFlags::REC).expect("private mounts");
        mount_bind(self.folder(), FIXED_PLACE).unwrap_or_else(|error| panic!("mounting on {FIXED_PLACE}: {error}"));
        self.working_dir = FIXED_PLACE.into();
    }

    /// Makes the clone the volume with copies that all methods mean. The file `parent-id` tells it from its parent.
    pub fn turn_to_clone(&mut self) {
        self.is_turned_to_clone = true;
    }

    /// The id of the clone's parent.
    pub fn parent(&self) -> String {
        fs::read_to_string(self.path("parent-id")).expect("the id of the parent")
    }

    pub fn folder(&self) -> &Path {
        self.folder.path()
    }

    /// A folder for logs and sockets, which is not stored.
    pub fn scratch(&self) -> &Path {
        self.scratch.path()
    }

    pub fn path(&self, name: impl AsRef<Path>) -> PathBuf {
        self.folder.path().join(name)
    }

    /// The program with these arguments, which contain no spaces.
    pub fn command(&self, arguments: &str) -> Command {
        let mut command = Command::new(&self.program);
        command.current_dir(&self.working_dir).args(arguments.split_whitespace());
        command
    }

    /// Runs the program, which may fail. Returns its output, or its error.
    pub fn try_run(&self, arguments: &str) -> Result<String, String> {
        let output = self.command(arguments).output().expect("running the program");
        let text = |bytes| String::from_utf8(bytes).expect("text");
        if output.status.success() { Ok(text(output.stdout)) } else { Err(text(output.stderr)) }
    }

    /// Runs the program, which must succeed, and returns its output.
    pub fn run(&self, arguments: &str) -> String {
        self.try_run(arguments).unwrap_or_else(|error| panic!("sealblk {arguments}: {error}"))
    }

    /// Starts a node's replica, and waits until it listens.
    pub fn start_replica(&mut self, node: &'static str) {
        self.begin_replica(node);
        self.replica(node).await_line("listening on ");
    }

    /// Starts a node's replica.
    pub fn begin_replica(&mut self, node: &'static str) {
        fs::create_dir_all(self.path(node)).expect("a directory for copies");
        let command = format!("replica --root {node} --listen {} {}", address(node), tls(node));
        let process = Process::start(node, self.scratch.path(), &mut self.command(&command));
        self.replicas.push((node, process));
    }

    /// The nodes with a running replica.
    pub fn running(&self) -> Vec<&'static str> {
        self.replicas.iter().map(|(node, _)| *node).collect()
    }

    pub fn replica(&mut self, node: &str) -> &mut Process {
        let found = self.replicas.iter_mut().find(|(name, _)| *name == node);
        &mut found.unwrap_or_else(|| panic!("{node} runs no replica")).1
    }

    pub fn kill_replica(&mut self, node: &str) {
        self.take_replica(node).kill();
    }

    /// Ends all replicas in order.
    pub fn stop_replicas(&mut self) {
        self.replicas.drain(..).for_each(|(_, process)| process.terminate());
    }

    fn take_replica(&mut self, node: &str) -> Process {
        let at = self.replicas.iter().position(|(name, _)| *name == node).expect("it runs");
        self.replicas.remove(at).1
    }

    /// Serves a volume, and waits until a guest can connect.
    pub fn serve(&mut self, arguments: &str) -> Served {
        let mut served = self.begin_to_serve(arguments);
        served.process.await_that("has made its socket", |_| served.socket.exists());
        served
    }

    /// Begins to serve a volume.
    pub fn begin_to_serve(&mut self, arguments: &str) -> Served {
        self.served += 1;
        let socket = self.scratch.path().join(format!("{}.sock", self.served));
        let mut command = self.command(&format!("serve {arguments}"));
        command.arg("--socket").arg(&socket);
        let process = Process::start("serve", self.scratch.path(), &mut command);
        Served { process, socket }
    }

    /// The id of the volume with copies, which is the name of their folders.
    pub fn volume(&self) -> String {
        let folders = NODES.iter().filter_map(|node| fs::read_dir(self.path(node)).ok()).flatten();
        let names = folders.map(|folder| folder.expect("a copy").file_name().into_string().expect("text"));
        let parent = self.is_turned_to_clone.then(|| self.parent());
        let mut ids = names.filter(|name| Uuid::try_parse(name).is_ok());
        ids.find(|id| Some(id) != parent.as_ref()).expect("a copy")
    }

    /// The argument of `sealblk volume` that names the volume with copies, without options.
    pub fn argument(&self) -> String {
        match self.views {
            Views::Kubernetes(_) if self.is_turned_to_clone => "kubernetes:vms/clone".to_owned(),
            Views::Kubernetes(_) => "kubernetes:vms/disk-0".to_owned(),
            _ => self.volume(),
        }
    }

    /// The options that say where the view is.
    pub fn view(&self) -> String {
        match &self.views {
            Views::Folder => "--view file:views".to_owned(),
            Views::Etcd(options) => format!("--view {options}"),
            Views::Kubernetes(_) => format!("--view {}", self.object()),
        }
    }

    /// The volume's object in Kubernetes, as an argument, and the options for its cluster.
    pub fn object(&self) -> String {
        let Views::Kubernetes(options) = &self.views else { panic!("the view is elsewhere") };
        format!("{} {options}", self.argument())
    }

    /// The options that name the volume with copies.
    pub fn named(&self) -> String {
        match &self.views {
            Views::Kubernetes(_) => format!("--volume {}", self.object()),
            _ => format!("--id {} {}", self.volume(), self.view()),
        }
    }

    /// The arguments of `serve` for the volume with copies, on a node with or without one.
    pub fn on(&self, node: &str) -> String {
        let copy = format!("{node}/{}", self.volume());
        match &self.views {
            Views::Folder | Views::Etcd(_) if self.path(&copy).exists() => format!("{copy} {}", self.view()),
            _ => format!("{} --root {node}", self.named()),
        }
    }

    /// Waits until all copies are in sync, as the process on a node says that serves the volume.
    pub fn await_in_sync(&self, node: &str, copies: usize) {
        let (command, deadline) = (format!("volume status --json {node}/{}", self.volume()), Instant::now() + PATIENCE);
        loop {
            let said = self.try_run(&command).unwrap_or_else(|error| error);
            let status: Value = serde_json::from_str(&said).unwrap_or_default();
            let connected = |member: &&Value| member["state"] == "in-sync" && member["connected"] == true;
            let members = status["members"].as_array().into_iter().flatten();
            if status["in_sync"] == copies && members.filter(connected).count() == copies {
                return;
            }
            assert!(Instant::now() < deadline, "not within {PATIENCE:?}: {copies} copies are in sync: {said}");
            thread::sleep(LOOK);
        }
    }
}

impl Drop for Host {
    /// Frees the fixed place for the next disk of this thread.
    fn drop(&mut self) {
        if self.working_dir == Path::new(FIXED_PLACE) {
            unmount(FIXED_PLACE, UnmountFlags::DETACH).expect("unmounting the fixed place");
        }
    }
}

impl Served {
    /// Ends it in order.
    pub fn stop(self) {
        self.process.terminate();
    }
}

/// The address of a node's replica.
pub fn address(node: &str) -> String {
    let number = NODES.iter().position(|name| *name == node).expect("one of the nodes");
    format!("127.0.0.1:{}", PORT + number)
}

/// The options with a node's certificate.
pub fn tls(node: &str) -> String {
    format!("--tls-cert tls/{node}/cert.pem --tls-key tls/{node}/key.pem --tls-ca tls/ca.pem")
}

/// The nodes. The last one keeps no copy.
pub const NODES: [&str; 4] = ["node-a", "node-b", "node-c", "node-d"];
/// A folder that every host has, and that holds nothing which a test needs. Stored disks name it, so it never changes.
const FIXED_PLACE: &str = "/var/opt";
const PORT: usize = 7420;
/// The pause between two looks at the status.
const LOOK: Duration = Duration::from_millis(50);

//! A cluster with a driver, and requests that succeed.

use std::collections::HashMap;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use block_device::mapping::{Mapping, MappingState};
use csi::messages::volume_capability::access_mode::Mode;
use csi::messages::volume_capability::{AccessMode, AccessType, MountVolume};
use csi::messages::*;
use rustix::mount::{UnmountFlags, unmount};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::json;
use support::process::Process;
use support::{releases, wait_until};
use tempfile::TempDir;

use super::client::Client;
use crate::kubernetes::controller::DEPLOY;
use crate::volumes::fixture::{self, NODES, SECRET, name};

/// Fields are dropped in this order: processes first.
pub struct Fixture {
    pub drivers: HashMap<String, Process>,
    pub cluster: fixture::Fixture,
    /// For sockets, and for what a kubelet would have. Its path is short.
    folder: TempDir,
    /// The key as a kubelet gives it to the driver: base64 as text.
    pub secrets: HashMap<String, String>,
    /// The program of the drivers that are started next, if it is not that of all other processes.
    pub program: Option<PathBuf>,
    /// More options for the controllers that are started next.
    pub controller_options: Vec<String>,
}

impl Fixture {
    /// Starts nodes with replicas, and the driver's controller.
    pub fn start() -> Fixture {
        Fixture::start_with(&[])
    }

    /// The same, with more options for the controller.
    pub fn start_with(options: &[&str]) -> Fixture {
        let cluster = fixture::Fixture::start_alone();
        let secret = cluster.cluster.get(&cluster.namespace, &format!("secret/{SECRET}"));
        let secrets = serde_json::from_value(secret["data"].clone()).expect("its fields");
        let folder = TempDir::new().expect("a directory with a short path");
        let controller_options = options.iter().map(ToString::to_string).collect();
        let mut fixture =
            Fixture { drivers: HashMap::new(), cluster, folder, secrets, program: None, controller_options };
        (0..NODES).for_each(|node| fixture.register(node));
        fixture.start_controller();
        fixture
    }

    /// Creates the Node of a storage node.
    pub fn register(&self, node: usize) {
        let annotations = json!({"sealblk.io/replica-address": self.cluster.address(node)});
        let node = json!({
            "apiVersion": "v1", "kind": "Node",
            "metadata": {"name": name(node), "labels": {LABEL: "true"}, "annotations": annotations},
            "status": {"conditions": [{"type": "Ready", "status": "True"}]},
        });
        let created = self.cluster.cluster.try_with_manifest("create", &node.to_string());
        assert!(created.status.success(), "{created:?}");
    }

    /// Adds a storage node to the cluster, without a driver. Returns its number.
    pub fn add_storage_node(&mut self) -> usize {
        let node = self.cluster.add_node();
        self.register(node);
        node
    }

    /// The driver of a node, which runs.
    pub fn node(&self, node: usize) -> Client {
        Client::new(&self.path(&format!("node-{node}.sock")))
    }

    /// Starts the controller, with the account of `deploy/csi` and the certificate of a node without copies.
    pub fn start_controller(&mut self) -> Client {
        let kubeconfig = self.cluster.cluster.kubeconfig("sealblk-system", "sealblk-csi");
        self.start_driver("controller", NODES, &kubeconfig)
    }

    /// Starts another controller beside it, with the certificate of this node.
    pub fn start_other_controller(&mut self, node: usize) -> Client {
        let kubeconfig = self.cluster.cluster.kubeconfig("sealblk-system", "sealblk-csi");
        self.start_driver("controller", node, &kubeconfig)
    }

    /// Starts the controller of the last release beside it, with the certificate of the first node.
    pub fn start_released_controller(&mut self) {
        let kubeconfig = self.cluster.cluster.kubeconfig("sealblk-system", "sealblk-csi");
        let program = self.program.replace(releases::program());
        self.start_driver("controller", 0, &kubeconfig);
        self.program = program;
    }

    pub fn released_controller(&self) -> Client {
        Client::new(&self.path("controller-0.sock"))
    }

    /// `sealblk volume SUBCOMMAND` as an administrator, on the node without copies.
    pub fn administer(&self, subcommand: &str) -> Command {
        let mut command = self.cluster.command("volume");
        command.args([subcommand, "--kubeconfig"]).arg(self.cluster.cluster.admin_kubeconfig());
        self.cluster.identify(NODES, &mut command);
        command
    }

    /// `sealblk disk SUBCOMMAND` as in the pod `sealblk-tools`: with its account, and with the certificate in the defaults.
    pub fn in_tools(&self, subcommand: &str) -> Command {
        let cluster = &self.cluster.cluster;
        cluster.kubectl(&["apply", "-f", &format!("{DEPLOY}/tools/permissions.yaml")]);
        let mut command = self.cluster.command("volume");
        command.arg(subcommand).envs(self.environment_of_tools());
        command
    }

    /// The variables that give `sealblk` the account and the defaults of the pod `sealblk-tools`.
    pub fn environment_of_tools(&self) -> [(&'static str, PathBuf); 2] {
        let mut identified = self.cluster.command("status");
        self.cluster.identify(NODES, &mut identified);
        let folder = identified.get_current_dir().expect("a directory");
        let words: Vec<_> = identified.get_args().skip(1).map(|word| word.to_string_lossy()).collect();
        let mut defaults = String::new();
        for pair in words.chunks(2) {
            defaults += &format!("{}: {}\n", pair[0].trim_start_matches('-'), folder.join(&*pair[1]).display());
        }
        fs::write(self.path("defaults.yaml"), defaults).expect("the defaults");
        let kubeconfig = self.cluster.cluster.kubeconfig("sealblk-system", "sealblk-tools");
        [("KUBECONFIG", kubeconfig), ("SEALBLK_DEFAULTS", self.path("defaults.yaml"))]
    }

    /// Restarts all replicas at other addresses, which their nodes have then.
    pub fn move_replicas(&mut self) {
        self.cluster.move_replicas();
        for node in 0..NODES {
            let patch =
                json!({"metadata": {"annotations": {"sealblk.io/replica-address": self.cluster.address(node)}}});
            self.cluster.cluster.patch("", &format!("node/{}", name(node)), &patch);
        }
    }

    /// Starts the driver of a node.
    pub fn start_node(&mut self, node: usize) -> Client {
        let kubeconfig = self.cluster.kubeconfig().to_owned();
        self.start_driver("node", node, &kubeconfig)
    }

    /// The same with the credentials of the node's kubelet, as an installed driver has them.
    pub fn start_node_as_kubelet(&mut self, node: usize) -> Client {
        let kubeconfig = self.cluster.cluster.kubelet_kubeconfig(&name(node));
        self.start_driver("node", node, &kubeconfig)
    }

    fn start_driver(&mut self, mode: &str, node: usize, kubeconfig: &Path) -> Client {
        let socket = self.path(&format!("{mode}-{node}.sock"));
        let mut command = self.cluster.command("csi");
        command.args(["--mode", mode, "--endpoint", &format!("unix://{}", socket.display())]);
        command.arg("--run-dir").arg(self.run_dir(node)).args(["--root", &name(node)]);
        command.arg("--kubeconfig").arg(kubeconfig);
        if mode == "controller" {
            command.args(&self.controller_options);
        }
        if let Some(program) = &self.program {
            let arguments: Vec<_> = command.get_args().map(ToOwned::to_owned).collect();
            command = Command::new(program);
            command.args(arguments);
        }
        let mut process = self.cluster.start_on(node, mode, command);
        process.await_line("ready: answering");
        // An earlier one of this name is killed.
        self.drivers.insert(format!("{mode}-{node}"), process);
        Client::new(&socket)
    }

    /// Kills a driver as `kill -9` does.
    pub fn kill_driver(&mut self, name: &str) {
        self.drivers.remove(name).expect("it runs").kill();
    }

    /// Ends all processes of a storage node at once, and empties what it had in memory.
    pub fn cut_power(&mut self, node: usize) {
        self.kill_driver(&format!("node-{node}"));
        self.kill_disks(node);
        self.cluster.kill_replica(node);
        fs::remove_dir_all(self.run_dir(node)).expect("the node's disks are gone");
    }

    pub fn power_on(&mut self, node: usize) {
        self.cluster.start_replica(node);
        self.start_node_as_kubelet(node);
    }

    fn kill_disks(&self, node: usize) {
        for disk in self.disks(node) {
            let mapping = Mapping::new(disk.join("device"));
            if let MappingState::Working(device) = mapping.state() {
                device.stacked().into_iter().for_each(|twin| drop(twin.detach_when_unused()));
            }
            let _ = mapping.abandon();
            if let Some(process) = server(&disk) {
                let _ = kill_process(process, Signal::KILL);
            }
            let _ = unmount(&disk, UnmountFlags::DETACH);
        }
    }

    pub fn controller(&self) -> Client {
        Client::new(&self.path(&format!("controller-{NODES}.sock")))
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    /// The folder with the disks of a node.
    pub fn run_dir(&self, node: usize) -> PathBuf {
        self.path(&format!("run-{node}"))
    }

    /// The folders of the disks that a node has.
    pub fn disks(&self, node: usize) -> Vec<PathBuf> {
        fs::read_dir(self.run_dir(node)).into_iter().flatten().flatten().map(|entry| entry.path()).collect()
    }

    pub fn create_request(&self, name: &str) -> CreateVolumeRequest {
        let parameters = [
            ("storageos.com/encryption", "true"),
            ("sectorSize", "4096"),
            ("csi.storage.k8s.io/pvc/namespace", &self.cluster.namespace),
            ("csi.storage.k8s.io/pvc/name", "disk"),
        ];
        CreateVolumeRequest {
            name: name.to_owned(),
            capacity_range: Some(CapacityRange { required_bytes: SIZE, limit_bytes: 0 }),
            volume_capabilities: vec![capability()],
            parameters: parameters.map(|(name, value)| (name.to_owned(), value.to_owned())).into(),
            secrets: self.secrets.clone(),
            ..CreateVolumeRequest::default()
        }
    }

    /// Makes a volume and returns its id.
    pub fn create(&self, name: &str) -> String {
        let made: CreateVolumeResponse =
            self.controller().succeed("Controller/CreateVolume", &self.create_request(name));
        made.volume.expect("a volume").volume_id
    }

    pub fn stage_request(&self, id: &str) -> NodeStageVolumeRequest {
        NodeStageVolumeRequest {
            volume_id: id.to_owned(),
            staging_target_path: self.path("staging").display().to_string(),
            volume_capability: Some(capability()),
            secrets: self.secrets.clone(),
            ..Default::default()
        }
    }

    pub fn unstage_request(&self, id: &str) -> NodeUnstageVolumeRequest {
        let staging_target_path = self.path("staging").display().to_string();
        NodeUnstageVolumeRequest { volume_id: id.to_owned(), staging_target_path }
    }

    pub fn publish_request(&self, id: &str, target: &Path) -> NodePublishVolumeRequest {
        NodePublishVolumeRequest {
            volume_id: id.to_owned(),
            staging_target_path: self.path("staging").display().to_string(),
            target_path: target.display().to_string(),
            volume_capability: Some(capability()),
            readonly: false,
            ..Default::default()
        }
    }

    /// The names of the `Volume` objects.
    pub fn objects(&self) -> String {
        self.cluster.cluster.kubectl(&["get", "volumes.sealblk.io", "-A", "-o", "name"])
    }

    /// The folders of copies on all nodes, when no node is making one.
    pub fn copies(&self) -> Vec<PathBuf> {
        let found = || {
            let folders =
                (0..NODES).flat_map(|node| fs::read_dir(self.cluster.copies(node)).expect("a node's directory"));
            folders.flatten().map(|entry| entry.path()).filter(|path| path.is_dir()).collect::<Vec<_>>()
        };
        let is_draft = |path: &PathBuf| path.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(b"."));
        wait_until("the end of a copy's creation", || !found().iter().any(is_draft));
        found()
    }
}

impl Drop for Fixture {
    /// Ends the disks, which outlive the driver.
    fn drop(&mut self) {
        self.drivers.clear();
        // The first node that a test adds may have disks, too.
        (0..=NODES + 1).for_each(|node| self.kill_disks(node));
        for entry in fs::read_dir(self.folder.path()).into_iter().flatten().flatten() {
            let _ = unmount(entry.path(), UnmountFlags::DETACH);
        }
    }
}

/// The process that serves the disk in a folder: its lock is the standard input.
pub fn server(disk: &Path) -> Option<Pid> {
    let place = |path: &Path| fs::metadata(path).ok().map(|found| (found.dev(), found.ino()));
    let lock = place(&disk.join("lock"))?;
    let mut processes = fs::read_dir("/proc").ok()?.flatten();
    let process = processes.find(|process| place(&process.path().join("fd/0")) == Some(lock))?;
    Pid::from_raw(process.file_name().to_str()?.parse().ok()?)
}

/// A folder that several nodes write to, as KubeVirt needs it.
pub fn capability() -> VolumeCapability {
    VolumeCapability {
        access_type: Some(AccessType::Mount(MountVolume::default())),
        access_mode: Some(AccessMode { mode: Mode::MultiNodeMultiWriter.into() }),
    }
}

/// The size of new volumes in bytes.
pub const SIZE: i64 = 64 << 20;
/// The label of storage nodes.
pub const LABEL: &str = "node-restriction.kubernetes.io/sealblk-replica";

//! The manifests of `deploy/replicas`: a real API server accepts them, and a replica works with the command line of the
//! DaemonSet.
//!
//! In place of a kubelet, the test provides the mounted folders and the node's address, and drops the privileges that
//! the pod does not ask for.

use std::fs;
use std::net::{SocketAddr, TcpListener};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::sync::LazyLock;
use std::time::{Duration, Instant, SystemTime};

use disk_format::Superblock;
use replication_io::transport::describe;
use serde_json::{Value, json};
use support::cluster::{Cluster, Program};
use support::confined::confined;
use support::loopback::{BindMount, Frozen, LoopDevice, Mount};
use support::mounted::Mounted;
use support::paths::sealblk_program;
use support::pattern::pattern;
use support::{PATIENCE, wait_until};
use tempfile::TempDir;
use tls::{Configs, TlsPaths};
use uuid::Uuid;

use super::controller::DEPLOY;
use super::tenant::{assert_success, stderr};

#[test]
fn api_server_accepts_every_manifest() {
    let cluster = Cluster::start(&[]);
    cluster.kubectl(&["apply", "-k", DEPLOY]);
    cluster.kubectl(&["apply", "-f", &path("network-policies.yaml")]);
    cluster.kubectl(&["apply", "-f", &path("priority-quotas.yaml")]);
    for (namespace, object) in [
        (REPLICAS, "serviceaccount/sealblk-replica"),
        (REPLICAS, "daemonset/sealblk-replica"),
        (REPLICAS, "daemonset/sealblk-csi-node"),
        ("sealblk-system", "deployment/sealblk-csi"),
        (REPLICAS, "networkpolicy/sealblk-replica"),
        ("sealblk-system", "networkpolicy/sealblk-controller"),
        ("sealblk-system", "resourcequota/sealblk-critical"),
        (REPLICAS, "resourcequota/sealblk-critical"),
    ] {
        cluster.get(namespace, object);
    }
    for file in ["disruption-budget.yaml", "replicas/disruption-budget.yaml"] {
        let budget = documents(&read(file)).pop().expect("a budget");
        cluster.apply(&budget.to_string());
    }
}

/// The selectors and ports of each policy and budget match pods of the manifests.
#[test]
fn policy_and_budget_selectors_match_pods() {
    let controller = documents(&read("controller.yaml")).remove(0);
    let replica = documents(&read("replicas/daemonset.yaml")).remove(0);
    let labels = |workload: &Value| workload["spec"]["template"]["metadata"]["labels"].clone();
    for (quota, workload) in documents(&read("priority-quotas.yaml")).iter().zip([&controller, &replica]) {
        assert_eq!(quota["metadata"]["namespace"], workload["metadata"]["namespace"]);
        let classes = &quota["spec"]["scopeSelector"]["matchExpressions"][0]["values"];
        assert_eq!(classes[0], workload["spec"]["template"]["spec"]["priorityClassName"]);
    }
    let port = |workload: &Value| workload["spec"]["template"]["spec"]["containers"][0]["ports"][0].clone();
    let policies = documents(&read("network-policies.yaml"));
    let [of_controller, of_replica] = &policies[..] else { panic!("{policies:#?}") };

    for (workload, selecting) in [
        (&controller, &of_controller["spec"]["podSelector"]),
        (&replica, &of_replica["spec"]["podSelector"]),
        (&controller, &documents(&read("disruption-budget.yaml"))[0]["spec"]["selector"]),
        (&replica, &documents(&read("replicas/disruption-budget.yaml"))[0]["spec"]["selector"]),
    ] {
        let selected = selecting["matchLabels"].as_object().expect("labels");
        assert!(!selected.is_empty() && selected.iter().all(|(key, value)| labels(workload)[key] == *value));
    }
    assert_eq!(of_controller["metadata"]["namespace"], controller["metadata"]["namespace"]);
    assert_eq!(of_controller["spec"]["ingress"][0]["ports"][0]["port"], port(&controller)["name"]);
    assert_eq!(of_replica["metadata"]["namespace"], replica["metadata"]["namespace"]);
    assert_eq!(of_replica["spec"]["ingress"][0]["ports"][0]["port"], port(&replica)["containerPort"]);
    assert_eq!(of_replica["spec"]["egress"], json!([]));
}

#[test]
fn replica_runs_as_in_daemon_set() {
    let cluster = Cluster::shared();
    apply();
    let daemon_set = cluster.get(REPLICAS, "daemonset/sealblk-replica");
    let node = Node::new(&daemon_set);
    node.certify("node-b");
    let (status, log) = node.start().await_end();
    assert!(!status.success() && log.contains("the certificate is for node-b"), "a mix-up is found: {log}");
    node.certify(NODE);

    // Nothing answers yet, so neither probe does.
    for probe in ["livenessProbe", "readinessProbe"] {
        let output = node.probe(probe);
        assert!(!output.status.success() && stderr(&output).contains("no replica"), "{}", stderr(&output));
    }
    let mut replica = node.start();
    for probe in ["livenessProbe", "readinessProbe"] {
        node.await_probe(probe, &mut replica);
    }

    // Another node of the cluster can read the description of a volume that was created here.
    let tls = node.issued("node-a");
    let mut command = Command::new(sealblk_program());
    command.args(["volume", "create", "--size", "1M", "--key", "file:key", "--view", "file:views"]);
    command.arg("--member").arg(format!("node-a={}", node.address)).current_dir(node.folder.path());
    command.arg("--tls-cert").arg(&tls.cert).arg("--tls-key").arg(&tls.key).arg("--tls-ca").arg(&tls.ca);
    let made = command.output().expect("running sealblk");
    assert_success(&made);
    let made = String::from_utf8_lossy(&made.stdout);
    let volume: Uuid = made.split_whitespace().find_map(|word| word.parse().ok()).expect("the volume's id");
    assert!(replica.log().contains("threads engine"), "io_uring is forbidden:\n{}", replica.log());
    let ask = |paths: &TlsPaths, called: &str| {
        let configs = Configs::load(paths, SystemTime::now()).expect("the peer's certificate");
        let (address, called) = (node.address.to_string(), called.parse().expect("a name"));
        describe(&address, &called, &configs, volume, Instant::now() + PATIENCE)
    };
    let superblock = ask(&node.issued("node-b"), "node-a").expect("mutual TLS");
    assert_eq!(Superblock::parse(&superblock).expect("a superblock").id, volume);
    node.await_probe("readinessProbe", &mut replica);

    // A client that expects another node's name refuses the connection, and the replica refuses a client without a
    // certificate of the cluster.
    let refused = ask(&node.issued("node-b"), "node-c").expect_err("another name").to_string();
    assert!(refused.contains("node-c"), "{refused}");
    let stranger = Node::new(&daemon_set);
    let stranger = TlsPaths { ca: tls.ca, ..stranger.issued("node-b") };
    ask(&stranger, "node-a").expect_err("another authority");
    // The stranger may learn it first.
    wait_until("the refusal in its log", || replica.log().contains("is from another authority"));

    // The running process reloads a renewed certificate.
    node.certify(NODE);
    wait_until("the new certificate in use", || replica.log().contains("reloaded the certificate"));
    ask(&node.issued("node-b"), "node-a").expect("mutual TLS");

    let (status, log) = replica.terminate();
    assert!(status.success() && log.contains("all writes are on disk"), "{status}:\n{log}");
    assert!(!node.probe("livenessProbe").status.success());
}

mod tier_long {
    use super::*;

    #[test]
    fn probes_pass_beside_a_drive_that_hangs_or_is_gone() {
        apply();
        let node = Node::new(&Cluster::shared().get(REPLICAS, "daemonset/sealblk-replica"));
        node.certify(NODE);
        let drive = Mount::ext4(LoopDevice::attach(node.folder.path(), 256 << 20, 512), node.folder.path());
        let place = node.mounts[0].path().join("_drives/default/a");
        fs::create_dir_all(&place).unwrap();
        let mounted = BindMount::mount(&drive.path, &place);
        let mut replica = node.start();
        let mut probe_when = |is_faulty: bool| {
            wait_until("the drive's state", || {
                let Ok(Some(status)) = admin::client::replica_status(node.mounts[0].path()) else { return false };
                status.drives.iter().any(|drive| !drive.id.is_root() && drive.fault.is_some() == is_faulty)
            });
            for probe in ["livenessProbe", "readinessProbe"] {
                node.await_probe(probe, &mut replica);
            }
        };
        probe_when(false);
        let frozen = Frozen::freeze(&drive.path);
        probe_when(true);
        drop(frozen);
        probe_when(false);
        drop(mounted);
        probe_when(true);
    }
}

/// Applies `deploy/replicas` in the shared test cluster.
pub fn apply() {
    static DONE: LazyLock<String> = LazyLock::new(|| Cluster::shared().kubectl(&["apply", "-k", &path("replicas")]));
    assert!(DONE.contains("sealblk-replica"), "{}", *DONE);
}

/// A node that runs the pod of a DaemonSet.
struct Node {
    container: Value,
    /// Mount paths, with the numbers of their sources: the copies, and the certificate with its authorities.
    places: [(String, usize); 3],
    mounts: [Mounted; 2],
    address: SocketAddr,
    folder: TempDir,
}

impl Node {
    fn new(daemon_set: &Value) -> Node {
        let folder = TempDir::new_in(env!("CARGO_TARGET_TMPDIR")).expect("a directory for the node");
        let pod = &daemon_set["spec"]["template"]["spec"];
        let container = pod["containers"][0].clone();
        let mount = |name: &str| {
            let mounts = container["volumeMounts"].as_array().expect("mounts");
            let mount = mounts.iter().find(|mount| mount["name"] == name).expect("the mount");
            mount["mountPath"].as_str().expect("a path").to_owned()
        };
        let places = [("copies", 0), ("tls", 1), ("trusted", 1)].map(|(name, source)| (mount(name), source));
        let mounts = ["copies", "tls"].map(|name| Mounted::create(folder.path().join(name)));
        // The port that the DaemonSet names may be taken here.
        let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
        let address = listener.local_addr().expect("its address");
        fs::write(folder.path().join("key"), pattern(1, 64)).expect("a key");
        fs::set_permissions(folder.path().join("key"), fs::Permissions::from_mode(0o600)).expect("the key's mode");
        fs::create_dir(folder.path().join("views")).expect("a directory for views");
        Node { container, places, mounts, address, folder }
    }

    /// Mounts a new certificate with its key and authority.
    fn certify(&self, name: &str) {
        let issued = self.issued(name);
        let read = |path: &Path| fs::read(path).expect("a file of the authority's");
        let files = [("tls.crt", &issued.cert), ("tls.key", &issued.key), ("ca.crt", &issued.ca)];
        self.mounts[1].write(&files.map(|(name, path)| (name, read(path))));
    }

    /// A new certificate of the cluster's authority.
    fn issued(&self, name: &str) -> TlsPaths {
        let mut command = Command::new(sealblk_program());
        command.args(["tls", "bootstrap", "pki", "--renew", "--node", name]).current_dir(self.folder.path());
        assert_success(&command.output().expect("running sealblk"));
        let file = |file: &str| self.folder.path().join("pki").join(name).join(file);
        TlsPaths { cert: file("cert.pem"), key: file("key.pem"), ca: file("ca.pem"), crl: None }
    }

    /// The container's command and arguments, with the paths of this node.
    fn command(&self, words: &Value) -> Vec<String> {
        let words = words.as_array().expect("words").iter().map(|word| word.as_str().expect("text"));
        words.map(|word| self.here(word)).collect()
    }

    fn here(&self, word: &str) -> String {
        let port = format!("$(NODE_ADDRESS):{}", self.container["ports"][0]["containerPort"]);
        let mut word = word.replace(&port, &self.address.to_string()).replace("$(NODE_NAME)", NODE);
        for (place, source) in &self.places {
            let is_path = |start: usize| word[..start].is_empty() || word[..start].ends_with('=');
            if let Some(start) = word.find(place.as_str()).filter(|&start| is_path(start)) {
                word.replace_range(start..start + place.len(), &self.mounts[*source].path().display().to_string());
                break;
            }
        }
        word
    }

    /// A command with the container's privileges.
    fn confined(&self, words: &[String]) -> Command {
        let context = &self.container["securityContext"];
        let expected = json!({
            "runAsUser": 0, "runAsGroup": 0, "allowPrivilegeEscalation": false, "readOnlyRootFilesystem": true,
            "capabilities": { "drop": ["ALL"] }, "seccompProfile": { "type": "RuntimeDefault" },
        });
        assert_eq!(*context, expected, "what `confined` stands for");
        let (program, arguments) = words.split_first().expect("a program");
        assert_eq!(program, "sealblk");
        let mut command = confined(sealblk_program());
        command.args(arguments).stdin(Stdio::null()).env("RUST_LOG", "info");
        command
    }

    fn start(&self) -> Program {
        let field = |name: &str, path: &str| {
            let reference = json!({ "apiVersion": "v1", "fieldPath": path });
            json!({ "name": name, "valueFrom": { "fieldRef": reference } })
        };
        let mounts = self.container["volumeMounts"].as_array().expect("mounts");
        let state = mounts.iter().find(|mount| mount["name"] == "state").expect("a mount for the state");
        let state = json!({ "name": "STATE_DIRECTORY", "value": state["mountPath"] });
        let env = json!([field("NODE_NAME", "spec.nodeName"), field("NODE_ADDRESS", "status.hostIP"), state]);
        assert_eq!(self.container["env"], env, "what is put in its place here");
        let words = [self.command(&self.container["command"]), self.command(&self.container["args"])].concat();
        assert!(words.iter().all(|word| !word.contains('$')), "{words:?}");
        Program::start("replica", self.confined(&words), self.folder.path())
    }

    fn probe(&self, probe: &str) -> Output {
        let words = self.command(&self.container[probe]["exec"]["command"]);
        self.confined(&words).output().expect("running the probe")
    }

    fn await_probe(&self, probe: &str, replica: &mut Program) {
        let deadline = Instant::now() + PATIENCE;
        loop {
            let output = self.probe(probe);
            if output.status.success() {
                return;
            }
            replica.assert_alive();
            assert!(Instant::now() < deadline, "{probe}: {}\n{}", stderr(&output), replica.log());
            std::thread::sleep(Duration::from_millis(50));
        }
    }
}

fn path(file: &str) -> String {
    PathBuf::from(DEPLOY).join(file).display().to_string()
}

fn read(file: &str) -> String {
    fs::read_to_string(path(file)).unwrap_or_else(|error| panic!("{file}: {error}"))
}

fn documents(text: &str) -> Vec<Value> {
    serde_saphyr::from_multiple(text).expect("manifests")
}

/// The node that runs the pod.
const NODE: &str = "node-a";

/// The namespace that `deploy/replicas` makes.
pub const REPLICAS: &str = "sealblk-replicas";

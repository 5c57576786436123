//! The controller as in a cluster: one or more processes of `sealblk controller` with the ServiceAccount, the
//! permissions and the webhook configuration of `deploy/`, behind a load balancer.
//!
//! Two things differ from `deploy/`, because tests share a cluster without a network: the webhook configuration names an
//! address instead of a Service, and is for namespaces of one test only. Each controller gives keys to the claims of all
//! tests. So one that needs a controller to be away has a cluster of its own.

use std::collections::HashSet;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{LazyLock, Mutex};
use std::time::{Duration, Instant};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use process::wait::SHORT_WAITS;
use serde_json::{Value, json};
use support::PATIENCE;
use support::cluster::{Cluster, Program, binary, succeeded};
use support::paths::sealblk_program;
use support::wait_until;
use tempfile::TempDir;

use super::balancer::Balancer;
use super::https;

/// The namespace that `deploy/` makes, with the accounts in it.
pub const SYSTEM: &str = "sealblk-system";
pub const CONTROLLER_ACCOUNT: &str = "sealblk-controller";
pub const NODE_ACCOUNT: &str = "sealblk-node";

/// The source of the webhook's certificate.
pub enum Certificate {
    /// Files from the test. The configuration trusts their authority.
    Files(https::Pair),
    /// The controller, with this `--certificate-life`.
    Own(&'static str),
}

/// A controller for the claims in the test's namespaces.
pub struct Controller<'a> {
    pub cluster: &'a Cluster,
    /// The name of its webhook configurations.
    pub configuration: String,
    /// Its kubeconfig.
    pub kubeconfig: PathBuf,
    balancer: Balancer,
    replicas: Vec<Replica>,
    arguments: Vec<String>,
    folder: TempDir,
}

/// One process of it.
pub struct Replica {
    pub program: Program,
    pub port: u16,
}

impl<'a> Controller<'a> {
    /// One process, whose certificate is valid as long as the test takes.
    pub fn start(cluster: &'a Cluster, options: &[&str]) -> Controller<'a> {
        Controller::start_with(cluster, 1, https::Pair::make(Duration::from_secs(3600)).into(), options)
    }

    /// Several processes, with further options.
    pub fn start_with(
        cluster: &'a Cluster,
        count: usize,
        certificate: Certificate,
        options: &[&str],
    ) -> Controller<'a> {
        static COUNT: AtomicU32 = AtomicU32::new(0);
        permit(cluster);
        let configuration = format!("sealblk-{}", COUNT.fetch_add(1, Ordering::Relaxed));
        let folder = TempDir::new_in(env!("CARGO_TARGET_TMPDIR")).expect("a directory for the controller");
        let kubeconfig = cluster.kubeconfig(SYSTEM, CONTROLLER_ACCOUNT);
        let balancer = Balancer::start();
        let mut arguments: Vec<String> = options.iter().map(|&option| option.to_owned()).collect();
        let bundle = match &certificate {
            Certificate::Files(pair) => {
                pair.write(folder.path());
                for (option, file) in [("--tls-cert", "tls.crt"), ("--tls-key", "tls.key")] {
                    arguments.extend([option.to_owned(), folder.path().join(file).display().to_string()]);
                }
                Some(STANDARD.encode(&pair.authority))
            }
            Certificate::Own(life) => {
                permit_configuration(cluster, &configuration);
                let secret = format!("{SYSTEM}/{configuration}-tls");
                let own = ["--tls-secret", &secret, "--service-name", "127.0.0.1", "--certificate-life", life];
                arguments.extend(own.map(str::to_owned));
                arguments.extend(["--webhook-configuration".to_owned(), configuration.clone()]);
                None
            }
        };
        let kinds = ["ValidatingWebhookConfiguration", "MutatingWebhookConfiguration"];
        let mut objects: Vec<_> = kinds.iter().flat_map(|kind| deployed(kind)).collect();
        assert_eq!(objects.len(), 2);
        for object in &mut objects {
            object["metadata"]["name"] = configuration.as_str().into();
            for webhook in object["webhooks"].as_array_mut().expect("webhooks") {
                let path = webhook["clientConfig"]["service"]["path"].as_str().expect("a path");
                let url = format!("https://127.0.0.1:{}{path}", balancer.port());
                webhook["clientConfig"] = json!({ "url": url, "caBundle": bundle });
                webhook["namespaceSelector"] = json!({ "matchLabels": { LABEL: configuration } });
            }
        }
        apply(cluster, objects);
        let mut controller =
            Controller { cluster, configuration, kubeconfig, balancer, replicas: Vec::new(), arguments, folder };
        (0..count).for_each(|_| controller.add_replica());
        controller
    }

    /// Starts one more process, and waits until it is ready.
    pub fn add_replica(&mut self) {
        static COUNT: AtomicU32 = AtomicU32::new(0);
        let folder = self.folder.path().join(COUNT.fetch_add(1, Ordering::Relaxed).to_string());
        std::fs::create_dir(&folder).expect("a directory");
        let replica = start_process(&self.kubeconfig, &self.arguments, &folder);
        self.balancer.add(replica.port);
        self.replicas.push(replica);
    }

    /// Ends the oldest process with SIGTERM, as when a pod is replaced, and returns its log.
    pub fn remove_replica(&mut self) -> String {
        let replica = self.replicas.remove(0);
        self.balancer.remove(replica.port);
        let (status, log) = replica.program.terminate();
        assert!(status.success(), "{status}:\n{log}");
        log
    }

    /// The processes, oldest first.
    pub fn replicas(&self) -> &[Replica] {
        &self.replicas
    }

    /// The options of each process, except for its address and kubeconfig.
    pub fn arguments(&self) -> &[String] {
        &self.arguments
    }

    /// Waits until the controller's account may do something.
    pub fn await_permission(&self, what: &[&str]) {
        await_permission(self.cluster, &self.kubeconfig, what);
    }

    /// What all processes have written.
    pub fn log(&self) -> String {
        self.replicas.iter().map(|replica| replica.program.log()).collect()
    }

    /// A new namespace for which the API server calls this controller.
    pub fn namespace(&self, prefix: &str) -> String {
        let namespace = self.cluster.namespace(prefix);
        self.cluster.patch(
            "",
            &format!("namespace/{namespace}"),
            &json!({"metadata": {"labels": {LABEL: self.configuration}}}),
        );
        namespace
    }

    /// The folder where `tls.crt` and `tls.key` are, if they are files.
    pub fn folder(&self) -> &Path {
        self.folder.path()
    }

    /// Creates a claim that asks for encryption, and waits for its key. Returns the claim.
    pub fn claim(&self, namespace: &str, name: &str) -> Value {
        let output = self.try_claim(namespace, name, &encrypted(), Some(""));
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        await_key(self.cluster, namespace, name)
    }

    /// Creates a claim. That may fail.
    pub fn try_claim(&self, namespace: &str, name: &str, metadata: &Value, class: Option<&str>) -> Output {
        self.cluster.try_with_manifest("create", &claim(namespace, name, metadata, class).to_string())
    }
}

/// Waits until a claim has its key, and returns the claim.
pub fn await_key(cluster: &Cluster, namespace: &str, name: &str) -> Value {
    let mut claim = Value::Null;
    wait_until("a key", || {
        claim = cluster.get(namespace, &format!("pvc/{name}"));
        condition(&claim, "sealblk.io/KeyReady")["status"] == "True"
    });
    claim
}

/// Has the controller compare a claim with its Secret now, and not within a minute.
pub fn touch(cluster: &Cluster, namespace: &str, name: &str) {
    let patch = json!({"metadata": {"labels": {"touched": uuid::Uuid::new_v4()}}});
    cluster.patch(namespace, &format!("pvc/{name}"), &patch);
}

/// Waits until the controller has seen that the Secret of a claim is being deleted, and has decided what to do.
pub fn await_deletion_noticed(cluster: &Cluster, namespace: &str, name: &str) {
    let claim = format!("pvc/{name}");
    touch(cluster, namespace, name);
    wait_until("the controller's word on the deleted Secret", || {
        let told = condition(&cluster.get(namespace, &claim), "sealblk.io/KeyReady");
        told["message"].to_string().contains("this Secret was deleted")
    });
}

/// Waits until a claim tells why it has no key, and returns reason and message.
pub fn await_obstacle(cluster: &Cluster, namespace: &str, name: &str, text: &str) -> String {
    let deadline = Instant::now() + PATIENCE;
    loop {
        let condition = condition(&cluster.get(namespace, &format!("pvc/{name}")), "sealblk.io/KeyReady");
        let told = ["reason", "message"].map(|field| condition[field].as_str().unwrap_or_default()).join(": ");
        if told.contains(text) && !told.starts_with("KeyFound") {
            return told;
        }
        assert!(Instant::now() < deadline, "not {text}, but: {told}");
        std::thread::sleep(Duration::from_millis(100));
    }
}

/// A condition of an object, or null.
pub fn condition(object: &Value, name: &str) -> Value {
    let mut conditions = object["status"]["conditions"].as_array().into_iter().flatten();
    conditions.find(|condition| condition["type"] == name).cloned().unwrap_or_default()
}

/// A claim; `metadata` may have labels and annotations.
pub fn claim(namespace: &str, name: &str, metadata: &Value, class: Option<&str>) -> Value {
    let mut claim = json!({
        "apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": metadata,
        "spec": { "accessModes": ["ReadWriteOnce"], "resources": { "requests": { "storage": "1Gi" } } },
    });
    claim["metadata"]["namespace"] = namespace.into();
    claim["metadata"]["name"] = name.into();
    if let Some(class) = class {
        claim["spec"]["storageClassName"] = class.into();
    }
    claim
}

/// Metadata of a claim that asks for encryption.
pub fn encrypted() -> Value {
    json!({ "labels": { "storageos.com/encryption": "true" } })
}

/// Starts a process of the controller, and waits until it is ready.
pub fn start_process(kubeconfig: &Path, arguments: &[String], folder: &Path) -> Replica {
    let mut command = Command::new(sealblk_program());
    command.args(["controller", "--listen", "127.0.0.1:0", "--drain", "500ms", "--kubeconfig"]).arg(kubeconfig);
    command.args(arguments).env("RUST_LOG", "info").env(SHORT_WAITS, "1").env_remove("KUBECONFIG");
    let mut program = Program::start("controller", command, folder);
    let deadline = Instant::now() + PATIENCE;
    let mut port = None;
    while !port.is_some_and(|port| https::get(port, "/readyz").is_ok_and(|answer| answer.contains(" 200 "))) {
        program.assert_alive();
        assert!(Instant::now() < deadline, "the controller is not ready:\n{}", program.log());
        std::thread::sleep(Duration::from_millis(50));
        let log = program.log();
        let address = log.split("serving reviews on 127.0.0.1:").nth(1).and_then(|rest| rest.lines().next());
        port = address.and_then(|port| port.trim().parse().ok());
    }
    Replica { program, port: port.expect("a port") }
}

/// The objects of a kind that `kubectl apply -k deploy/` makes.
pub fn deployed(kind: &str) -> Vec<Value> {
    manifests().iter().filter(|object| object["kind"] == kind).cloned().collect()
}

/// Does what `kubectl apply -k deploy/` does, in a tenth of its processor time, and waits until there can be volumes.
pub fn deploy(cluster: &Cluster) {
    apply(cluster, manifests().to_vec());
    wait_until("the kind Volume", || {
        condition(&cluster.get("", "crd/volumes.sealblk.io"), "Established")["status"] == "True"
    });
}

fn manifests() -> &'static [Value] {
    static OBJECTS: LazyLock<Vec<Value>> = LazyLock::new(|| {
        let arguments = ["kustomize", DEPLOY];
        let manifests = Command::new(binary("kubectl")).args(arguments).output().expect("running kubectl");
        serde_saphyr::from_multiple(&succeeded(&arguments, manifests)).expect("manifests")
    });
    &OBJECTS
}

/// Makes the accounts of `deploy/` with their permissions, once for a cluster.
fn permit(cluster: &Cluster) {
    static DONE: Mutex<Option<HashSet<String>>> = Mutex::new(None);
    let mut done = DONE.lock().expect("the clusters");
    if !done.get_or_insert_default().insert(cluster.url()) {
        return;
    }
    let kinds = ["Namespace", "ServiceAccount", "ClusterRole", "ClusterRoleBinding", "Role", "RoleBinding"];
    apply(cluster, kinds.iter().flat_map(|kind| deployed(kind)).collect());
    let kubeconfig = cluster.kubeconfig(SYSTEM, CONTROLLER_ACCOUNT);
    for (verb, resource) in [("list", "persistentvolumeclaims"), ("create", "secrets")] {
        await_permission(cluster, &kubeconfig, &[verb, resource, "--all-namespaces"]);
    }
}

/// Grants for one more webhook configuration what `deploy/` grants for its own.
fn permit_configuration(cluster: &Cluster, configuration: &str) {
    let is_it = |object: &Value| object["metadata"]["name"] == "sealblk-controller-webhooks";
    let mut objects: Vec<_> = ["ClusterRole", "ClusterRoleBinding"].iter().flat_map(|kind| deployed(kind)).collect();
    objects.retain(is_it);
    assert_eq!(objects.len(), 2);
    for object in &mut objects {
        object["metadata"]["name"] = configuration.into();
    }
    objects[0]["rules"][0]["resourceNames"] = json!([configuration]);
    objects[1]["roleRef"]["name"] = configuration.into();
    apply(cluster, objects);
    let resource = format!("validatingwebhookconfigurations/{configuration}");
    await_permission(cluster, &cluster.kubeconfig(SYSTEM, CONTROLLER_ACCOUNT), &["patch", &resource]);
}

fn apply(cluster: &Cluster, objects: Vec<Value>) {
    cluster.apply(&json!({ "apiVersion": "v1", "kind": "List", "items": objects }).to_string());
}

/// Lets the nodes' account read the keys of a namespace, as the documentation says.
pub fn bind_keys(cluster: &Cluster, namespace: &str) {
    let account = format!("--serviceaccount={SYSTEM}:{NODE_ACCOUNT}");
    cluster.kubectl(&["-n", namespace, "create", "rolebinding", "keys", "--clusterrole=sealblk-keys", &account]);
    let node = cluster.kubeconfig(SYSTEM, NODE_ACCOUNT);
    await_permission(cluster, &node, &["get", "secrets", "-n", namespace]);
}

/// The authorizer applies a new permission with a short delay.
fn await_permission(cluster: &Cluster, kubeconfig: &Path, what: &[&str]) {
    let deadline = Instant::now() + PATIENCE;
    while !cluster.try_kubectl_as(kubeconfig, &[&["auth", "can-i"], what].concat()).status.success() {
        assert!(Instant::now() < deadline, "what was granted is still denied: {what:?}");
    }
}

impl From<https::Pair> for Certificate {
    fn from(pair: https::Pair) -> Certificate {
        Certificate::Files(pair)
    }
}

/// The folder of the manifests.
pub const DEPLOY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../deploy");

/// The label of a namespace with the name of its webhook configuration.
const LABEL: &str = "sealblk-test";

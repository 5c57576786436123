//! A real Kubernetes API: etcd and kube-apiserver, over TLS, with RBAC on and every request in the
//! audit log. Nodes, a controller manager and a scheduler run only where a test starts them. Other tests do themselves what those
//! would do.

pub mod api;
mod audit;
mod certificates;
pub mod kms;
mod programs;
mod tokens;

use std::fs;
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Output, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{LazyLock, Mutex, OnceLock};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};
use tempfile::TempDir;

use api::Api;
pub use audit::Request;
use certificates::Authority;

use crate::PATIENCE;
use crate::nodes::free_ports;
use crate::paths::scratch_folder;
pub use programs::Program;

/// One cluster. Its processes end with it, or with this process.
pub struct Cluster {
    folder: TempDir,
    port: u16,
    etcd_url: String,
    peer_url: String,
    authority: Authority,
    api_server_flags: Vec<String>,
    api_server: Mutex<Option<Program>>,
    etcd: Mutex<Option<Program>>,
    api: OnceLock<Api>,
}

impl Cluster {
    /// The cluster that the tests of this process share. A test keeps to namespaces of its own.
    pub fn shared() -> &'static Cluster {
        static SHARED: LazyLock<Cluster> = LazyLock::new(|| Cluster::start(&[]));
        &SHARED
    }

    /// A cluster of its own, for a test that stops the API server or starts it with other flags, such
    /// as `--max-requests-inflight=1`.
    pub fn start(api_server_flags: &[&str]) -> Cluster {
        let folder = TempDir::new_in(scratch_folder()).expect("a directory for the cluster");
        let [port, etcd_port, peer_port] = free_ports(3).try_into().expect("three ports");
        let etcd_url = format!("http://127.0.0.1:{etcd_port}");
        let peer_url = format!("http://127.0.0.1:{peer_port}");
        let etcd = Mutex::new(Some(start_etcd(folder.path(), &etcd_url, &peer_url)));
        let cluster = Cluster {
            authority: Authority::make(folder.path()),
            port,
            etcd_url,
            peer_url,
            api_server_flags: api_server_flags.iter().map(|&flag| flag.to_owned()).collect(),
            api_server: Mutex::new(None),
            etcd,
            api: OnceLock::new(),
            folder,
        };
        fs::write(cluster.path("audit-policy.yaml"), AUDIT_POLICY).expect("writing the audit policy");
        cluster.write_kubeconfig_of("admin", "system:masters", &cluster.admin_kubeconfig());
        cluster.start_api_server();
        cluster
    }

    /// Starts the API server after [`Cluster::stop_api_server`], and waits until it is ready.
    pub fn start_api_server(&self) {
        let mut command = Command::new(binary("kube-apiserver"));
        command
            .arg(format!("--etcd-servers={}", self.etcd_url))
            .args(["--bind-address=127.0.0.1", &format!("--secure-port={}", self.port)])
            .arg(format!("--cert-dir={}", self.path("generated").display()))
            .arg(format!("--tls-cert-file={}", self.authority.server.certificate.display()))
            .arg(format!("--tls-private-key-file={}", self.authority.server.key.display()))
            .arg(format!("--client-ca-file={}", self.ca().display()))
            .arg(format!("--service-account-issuer={}", tokens::ISSUER))
            .arg(format!("--service-account-key-file={}", self.authority.tokens.public.display()))
            .arg(format!("--service-account-signing-key-file={}", self.authority.tokens.private.display()))
            // Those of a usual cluster, by which a kubelet may read what its pods need.
            .arg("--authorization-mode=Node,RBAC")
            .arg("--enable-admission-plugins=NodeRestriction")
            // For the containers of drivers, which every distribution allows.
            .arg("--allow-privileged=true")
            .arg("--service-cluster-ip-range=10.0.0.0/24")
            .arg(format!("--audit-policy-file={}", self.path("audit-policy.yaml").display()))
            .arg(format!("--audit-log-path={}", self.path("audit.log").display()))
            .args(&self.api_server_flags);
        if !self.api_server_flags.iter().any(|flag| flag.ends_with("=ServiceAccount")) {
            // There is no controller manager, which would make each namespace's default account.
            command.arg("--disable-admission-plugins=ServiceAccount");
        }
        let mut api_server = self.api_server.lock().expect("the API server's state");
        assert!(api_server.is_none(), "the API server runs already");
        let program = api_server.insert(Program::start("kube-apiserver", command, self.folder.path()));
        let deadline = Instant::now() + PATIENCE;
        loop {
            let Err(reason) = self.api().readiness() else { return };
            program.assert_alive();
            assert!(Instant::now() < deadline, "the API server did not start: {reason}\n{}", program.log());
            std::thread::sleep(Duration::from_millis(100));
        }
    }

    /// Starts Kubernetes' own controllers: they delete what is in a deleted namespace or has lost its owner, bind claims, and
    /// let go of deleted claims that no pod uses.
    pub fn start_controller_manager(&self) -> Program {
        // Nodes that only a test keeps are always ready.
        self.start_controller_manager_with_grace("1h")
    }

    /// The same, where a node that is silent for the time `grace` is no longer ready.
    pub fn start_controller_manager_with_grace(&self, grace: &str) -> Program {
        let mut command = Command::new(binary("kube-controller-manager"));
        command
            .arg("--kubeconfig")
            .arg(self.admin_kubeconfig())
            .arg(format!("--service-account-private-key-file={}", self.authority.tokens.private.display()))
            .arg(format!("--root-ca-file={}", self.ca().display()))
            .args(["--leader-elect=false", "--bind-address=127.0.0.1"])
            .arg(format!("--node-monitor-grace-period={grace}"))
            .arg(format!("--secure-port={}", free_ports(1)[0]))
            .arg(format!("--cert-dir={}", self.path("controller-manager").display()));
        Program::start("kube-controller-manager", command, self.folder.path())
    }

    /// Starts Kubernetes' own scheduler, which chooses nodes for pods.
    pub fn start_scheduler(&self) -> Program {
        let mut command = Command::new(binary("kube-scheduler"));
        command
            .arg("--kubeconfig")
            .arg(self.admin_kubeconfig())
            .args(["--leader-elect=false", "--bind-address=127.0.0.1"])
            .arg(format!("--secure-port={}", free_ports(1)[0]));
        Program::start("kube-scheduler", command, self.folder.path())
    }

    /// Stops the API server. Connections to its port are refused.
    pub fn stop_api_server(&self) {
        let program = self.api_server.lock().expect("the API server's state").take();
        drop(program.expect("a running API server"));
    }

    /// Sends the API server a signal, such as SIGSTOP and SIGCONT.
    pub fn signal_api_server(&self, signal: Signal) {
        let api_server = self.api_server.lock().expect("the API server's state");
        let pid = api_server.as_ref().expect("a running API server").pid();
        let pid = Pid::from_raw(pid as i32).expect("a process id");
        kill_process(pid, signal).expect("a signal to it");
    }

    /// Stops etcd for a while, so that requests pile up in the API server.
    pub fn pause_store(&self, time: Duration) {
        self.while_store_pauses(|| std::thread::sleep(time));
    }

    /// Copies etcd's data into a new folder, as a backup of the control plane does.
    pub fn save_store(&self, backup: &Path) {
        self.while_store_pauses(|| copy_folder(&self.etcd_folder(), backup));
    }

    /// Restarts the control plane with the data of [`Cluster::save_store`]. All resource versions go back.
    pub fn restore_store(&self, backup: &Path) {
        self.stop_api_server();
        let mut etcd = self.etcd.lock().expect("etcd's state");
        *etcd = None;
        fs::remove_dir_all(self.etcd_folder()).expect("deleting etcd's data");
        copy_folder(backup, &self.etcd_folder());
        *etcd = Some(start_etcd(self.folder.path(), &self.etcd_url, &self.peer_url));
        self.start_api_server();
    }

    fn while_store_pauses(&self, work: impl FnOnce()) {
        let etcd = self.etcd.lock().expect("etcd's state");
        let pid = Pid::from_raw(etcd.as_ref().expect("a running etcd").pid() as i32).expect("a process id");
        kill_process(pid, Signal::STOP).expect("a signal to etcd");
        work();
        kill_process(pid, Signal::CONT).expect("a signal to etcd");
    }

    /// What the API server has logged since it was last started.
    pub fn api_server_log(&self) -> String {
        let api_server = self.api_server.lock().expect("the API server's state");
        api_server.as_ref().expect("a running API server").log()
    }

    /// The program that the other functions run, for scripts that need it.
    pub fn kubectl_path(&self) -> PathBuf {
        binary("kubectl")
    }

    /// Where the API server listens.
    pub fn url(&self) -> String {
        format!("https://127.0.0.1:{}", self.port)
    }

    /// The port of [`Cluster::url`].
    pub fn port(&self) -> u16 {
        self.port
    }

    /// The certificate of the authority that the API server's certificate comes from.
    pub fn ca(&self) -> &Path {
        &self.authority.certificate
    }

    /// The folder where etcd keeps everything.
    pub fn etcd_folder(&self) -> PathBuf {
        self.path("etcd")
    }

    /// Every request that the API server has finished, oldest first.
    pub fn requests(&self) -> Vec<Request> {
        audit::read(&self.path("audit.log"))
    }

    /// An administrator's kubeconfig.
    pub fn admin_kubeconfig(&self) -> PathBuf {
        self.path("admin.kubeconfig")
    }

    /// The kubeconfig of a node's kubelet.
    pub fn kubelet_kubeconfig(&self, node: &str) -> PathBuf {
        let path = self.path(&format!("{node}.kubeconfig"));
        self.write_kubeconfig_of(&format!("system:node:{node}"), "system:nodes", &path);
        path
    }

    /// A new namespace, whose name begins with `prefix`.
    pub fn namespace(&self, prefix: &str) -> String {
        static COUNT: AtomicU32 = AtomicU32::new(0);
        let name = format!("{prefix}-{}", COUNT.fetch_add(1, Ordering::Relaxed));
        self.create(&json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name}}));
        name
    }

    /// A new ServiceAccount, which may do nothing yet.
    pub fn service_account(&self, namespace: &str, name: &str) {
        let metadata = json!({"namespace": namespace, "name": name});
        self.create(&json!({"apiVersion": "v1", "kind": "ServiceAccount", "metadata": metadata}));
    }

    /// A token of a ServiceAccount, valid for an hour.
    pub fn token(&self, namespace: &str, service_account: &str) -> String {
        tokens::request(self, namespace, service_account, None)
    }

    /// A kubeconfig with the token that a new pod of a ServiceAccount has on a node.
    pub fn kubeconfig_of_pod(&self, namespace: &str, service_account: &str, node: &str) -> PathBuf {
        // What every namespace lets in.
        let confined = json!({"allowPrivilegeEscalation": false, "capabilities": {"drop": ["ALL"]}});
        let pod = json!({
            "apiVersion": "v1", "kind": "Pod", "metadata": {"generateName": "test-", "namespace": namespace},
            "spec": {
                "serviceAccountName": service_account, "nodeName": node,
                "containers": [{"name": "test", "image": "test", "securityContext": confined}],
                "securityContext": {"runAsNonRoot": true, "seccompProfile": {"type": "RuntimeDefault"}},
            },
        });
        let pod = self.create(&pod);
        let field = |name: &str| pod["metadata"][name].as_str().expect("text");
        let bound = (field("name"), field("uid"));
        self.kubeconfig_in(namespace, &tokens::request(self, namespace, service_account, Some(bound)))
    }

    /// A token of a ServiceAccount, signed as the API server signs them, that ran out an hour ago.
    pub fn expired_token(&self, namespace: &str, service_account: &str) -> String {
        tokens::expired(self, &self.authority.tokens.private, namespace, service_account)
    }

    /// A kubeconfig with a fresh token of a ServiceAccount, and its namespace.
    pub fn kubeconfig(&self, namespace: &str, service_account: &str) -> PathBuf {
        self.kubeconfig_in(namespace, &self.token(namespace, service_account))
    }

    /// A kubeconfig with this token.
    pub fn kubeconfig_with_token(&self, token: &str) -> PathBuf {
        self.kubeconfig_in("default", token)
    }

    fn kubeconfig_in(&self, namespace: &str, token: &str) -> PathBuf {
        static COUNT: AtomicU32 = AtomicU32::new(0);
        let path = self.path(&format!("token-{}.kubeconfig", COUNT.fetch_add(1, Ordering::Relaxed)));
        self.write_kubeconfig(&path, namespace, &format!("token: {token}"));
        path
    }

    /// Runs kubectl as the administrator. It must succeed. Returns its output.
    pub fn kubectl(&self, arguments: &[&str]) -> String {
        succeeded(arguments, self.try_kubectl(arguments))
    }

    /// The same for a command that may fail.
    pub fn try_kubectl(&self, arguments: &[&str]) -> Output {
        self.kubectl_command().args(arguments).output().expect("running kubectl")
    }

    /// Runs kubectl as a ServiceAccount. It may fail.
    pub fn try_kubectl_as(&self, kubeconfig: &Path, arguments: &[&str]) -> Output {
        kubectl_with(kubeconfig).args(arguments).output().expect("running kubectl")
    }

    /// Creates or changes the objects of a manifest.
    pub fn apply(&self, manifest: &str) -> String {
        succeeded(&["apply"], self.try_with_manifest("apply", manifest))
    }

    /// Does the same as `kubectl VERB -f` with a manifest. It may fail.
    pub fn try_with_manifest(&self, verb: &str, manifest: &str) -> Output {
        let write = match verb {
            "create" => Api::create,
            "apply" => Api::apply,
            _ => return self.feed(&[verb, "-f", "-"], manifest),
        };
        let documents: Vec<Value> = serde_saphyr::from_multiple(manifest).expect("YAML");
        let objects = documents.iter().flat_map(|document| match &document["items"] {
            Value::Array(items) => items.as_slice(),
            _ => std::slice::from_ref(document),
        });
        let (mut stdout, mut stderr) = (String::new(), String::new());
        for object in objects {
            let text = |value: &Value| value.as_str().expect("text").to_owned();
            match write(self.api(), object) {
                Ok(made) => {
                    stdout +=
                        &format!("{}/{} done\n", text(&object["kind"]).to_lowercase(), text(&made["metadata"]["name"]))
                }
                Err(status) => stderr += &format!("Error from server ({}): {}\n", status.reason, status.message),
            }
        }
        let status = ExitStatus::from_raw(if stderr.is_empty() { 0 } else { 1 << 8 });
        Output { status, stdout: stdout.into(), stderr: stderr.into() }
    }

    /// Creates an object, and returns it as it is stored.
    pub fn create(&self, object: &Value) -> Value {
        self.api().create(object).unwrap_or_else(|status| panic!("creating {object}: {}", status.message))
    }

    /// An object such as `pvc/disk`, or the list of all objects of a kind.
    pub fn get(&self, namespace: &str, what: &str) -> Value {
        self.api().get(namespace, what).unwrap_or_else(|status| panic!("getting {what}: {}", status.message))
    }

    /// Whether there is such an object.
    pub fn exists(&self, namespace: &str, what: &str) -> bool {
        match self.api().get(namespace, what) {
            Err(status) if !status.is_not_found() => panic!("getting {what}: {}", status.message),
            found => found.is_ok(),
        }
    }

    /// Changes an object by a JSON merge patch.
    pub fn patch(&self, namespace: &str, what: &str, patch: &Value) {
        let patched = self.api().change("PATCH", namespace, what, patch);
        patched.unwrap_or_else(|status| panic!("patching {what}: {}", status.message));
    }

    /// Deletes an object. Its finalizers may keep it.
    pub fn delete(&self, namespace: &str, what: &str) {
        let deleted = self.api().change("DELETE", namespace, what, &json!({}));
        deleted.unwrap_or_else(|status| panic!("deleting {what}: {}", status.message));
    }

    fn api(&self) -> &Api {
        self.api.get_or_init(|| Api::new(&self.admin_kubeconfig()))
    }

    /// Runs kubectl as the administrator with `input` on standard input.
    pub fn feed(&self, arguments: &[&str], input: &str) -> Output {
        use std::io::Write;

        let mut command = self.kubectl_command();
        command.args(arguments).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = command.spawn().expect("running kubectl");
        let mut stdin = child.stdin.take().expect("a piped stdin");
        stdin.write_all(input.as_bytes()).expect("writing to kubectl");
        drop(stdin);
        child.wait_with_output().expect("waiting for kubectl")
    }

    fn kubectl_command(&self) -> Command {
        kubectl_with(&self.admin_kubeconfig())
    }

    fn write_kubeconfig_of(&self, user: &str, group: &str, path: &Path) {
        let pair = self.authority.client(user, Some(group));
        let (certificate, key) = (pair.certificate.display(), pair.key.display());
        self.write_kubeconfig(
            path,
            "default",
            &format!("client-certificate: \"{certificate}\", client-key: \"{key}\""),
        );
    }

    fn write_kubeconfig(&self, path: &Path, namespace: &str, user: &str) {
        let (url, ca) = (self.url(), self.ca().display());
        let text = format!(
            "apiVersion: v1\nkind: Config\ncurrent-context: test\n\
             clusters: [{{name: test, cluster: {{server: \"{url}\", certificate-authority: \"{ca}\"}}}}]\n\
             contexts: [{{name: test, context: {{cluster: test, user: test, namespace: {namespace}}}}}]\n\
             users: [{{name: test, user: {{{user}}}}}]\n"
        );
        fs::write(path, text).expect("writing a kubeconfig");
    }

    fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }
}

fn start_etcd(folder: &Path, url: &str, peer_url: &str) -> Program {
    let mut etcd = Command::new(binary("etcd"));
    etcd.arg("--data-dir")
        .arg(folder.join("etcd"))
        .args(["--listen-client-urls", url, "--advertise-client-urls", url])
        .args(["--listen-peer-urls", peer_url, "--initial-advertise-peer-urls", peer_url])
        .args(["--initial-cluster", &format!("default={peer_url}")]);
    Program::start("etcd", etcd, folder)
}

fn copy_folder(from: &Path, to: &Path) {
    crate::nodes::succeed(Command::new("cp").arg("--archive").arg(from).arg(to));
}

/// Returns the output of a run that must have succeeded.
pub fn succeeded(arguments: &[&str], output: Output) -> String {
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "kubectl {}: {stderr}", arguments.join(" "));
    String::from_utf8(output.stdout).expect("kubectl prints text")
}

fn kubectl_with(kubeconfig: &Path) -> Command {
    let mut command = Command::new(binary("kubectl"));
    // Its cache of what the server knows would be shared by all clusters of the same port.
    let cache = kubeconfig.with_extension("cache");
    command.arg("--kubeconfig").arg(kubeconfig).arg("--cache-dir").arg(cache).stdin(Stdio::null());
    command
}

/// One of the programs that `.ci/kubernetes` fetches or finds.
pub fn binary(name: &str) -> PathBuf {
    static FOLDER: LazyLock<PathBuf> = LazyLock::new(|| {
        let output = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../.ci/kubernetes"))
            .stderr(Stdio::inherit())
            .output()
            .expect("running .ci/kubernetes");
        assert!(output.status.success(), ".ci/kubernetes failed");
        PathBuf::from(String::from_utf8(output.stdout).expect("a path").trim())
    });
    FOLDER.join(name)
}

/// Logs the metadata of each request, without its body.
const AUDIT_POLICY: &str = "apiVersion: audit.k8s.io/v1
kind: Policy
omitStages: [RequestReceived]
rules: [{level: Metadata}]
";

//! `sealblk key rotate-namespace` while volumes are attached, and `sealblk key verify`.

use std::path::PathBuf;
use std::process::{Child, Command, Output, Stdio};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Barrier};
use std::thread;
use std::time::Instant;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};
use support::PATIENCE;
use support::cluster::{Cluster, succeeded};
use support::guest::Guest;
use support::paths::sealblk_program;
use support::serving::Serving;
use tempfile::TempDir;

use super::proxy::{Gate, Proxy};
use super::tenant::{NAMESPACE_KEY, altered, assert_success, bytes, run, stderr};

#[test]
fn concurrent_rotations_converge_under_attaches() {
    let cluster = Cluster::shared();
    let tenant = Volumes::new(cluster, "rotations");
    // The guest has a volume of its own, because a volume in use cannot be exported.
    let (secret, directory) = &tenant.volumes[1];
    let served = directory.with_file_name("served");
    let key = format!("--key=kubernetes:{}/{secret}", tenant.namespace);
    assert_success(&sealblk(cluster, &["volume", "create", served.to_str().unwrap(), "--size=1M", &key]));
    let kubeconfig = format!("--kubeconfig={}", cluster.admin_kubeconfig().display());
    let serving = Serving::start(&served, &[&key, &kubeconfig]);
    let mut guest = Guest::connect(serving.socket());
    guest.stay();
    guest.write(0, &[1; 4096]);
    for _ in 0..5 {
        let before = tenant.secrets();
        let start = Barrier::new(3);
        thread::scope(|scope| {
            let rotate = || {
                start.wait();
                assert_success(&sealblk(cluster, &["key", "rotate-namespace", &tenant.namespace]));
            };
            let runs = [scope.spawn(rotate), scope.spawn(rotate)];
            start.wait();
            while !runs.iter().all(|run| run.is_finished()) {
                tenant.assert_attachable();
            }
        });
        assert_replaced(&before, &tenant.secrets());
        assert_success(&sealblk(cluster, &["key", "verify", &tenant.namespace]));
    }
    guest.write(4096, &[2; 4096]);
    assert!(guest.read(0, 8192) == [[1; 4096], [2; 4096]].concat());
}

#[test]
fn rotation_reports_damaged_key_and_continues() {
    let cluster = Cluster::shared();
    let tenant = Volumes::new(cluster, "damaged");
    let (damaged, directory) = tenant.volumes[1].clone();
    let secret = get(cluster, &tenant.namespace, &damaged);
    let mut vuk = bytes(&secret, "vuk");
    vuk[40] ^= 1;
    let whole = secret["data"]["vuk"].clone();
    let patch = |vuk: Value| {
        let patch = json!({"data": {"vuk": vuk}}).to_string();
        cluster.kubectl(&["-n", &tenant.namespace, "patch", "secret", &damaged, "--type=merge", "-p", &patch]);
    };
    patch(encoded(&vuk));

    let report = sealblk(cluster, &["key", "verify", &tenant.namespace]);
    assert_eq!(report.status.code(), Some(1));
    let text = String::from_utf8_lossy(&report.stdout).into_owned();
    let line = text.lines().find(|line| line.starts_with(&damaged)).expect("a line for each Secret");
    assert!(line.contains("`vuk`") && line.contains("wrapped"), "{text}");
    assert_eq!(text.lines().filter(|line| line.ends_with("ok")).count(), tenant.volumes.len() - 1, "{text}");
    let report = sealblk(cluster, &["key", "verify", &tenant.namespace, "--json"]);
    let report: Value = serde_json::from_slice(&report.stdout).expect("JSON");
    assert_eq!(report["volume_keys"].as_array().map(Vec::len), Some(tenant.volumes.len()));

    // The same if the next rotation starts before the repair.
    for _ in 0..2 {
        let before = tenant.secrets();
        tenant.assert_rotated_without(&damaged, "`vuk`");
        assert_ne!(bytes(&before[0], "key"), bytes(&tenant.secrets()[0], "key"), "the namespace has its old key");
        for (secret, directory) in tenant.volumes.iter().filter(|(secret, _)| *secret != damaged) {
            assert_success(&tenant.attach(secret, directory));
        }
        assert!(!tenant.attach(&damaged, &directory).status.success());
    }

    // The copy still opens with the first namespace key, which is kept until the next rotation.
    patch(whole);
    tenant.assert_attachable();
    assert_success(&sealblk(cluster, &["key", "rotate-namespace", &tenant.namespace]));
    tenant.assert_no_old_keys();
    tenant.assert_attachable();
    assert_success(&sealblk(cluster, &["key", "verify", &tenant.namespace]));
}

#[test]
fn rotation_skips_immutable_secret() {
    let cluster = Cluster::shared();
    let tenant = Volumes::new(cluster, "immutable");
    let (immutable, _) = tenant.volumes[1].clone();
    let patch = |secret: &str, patch: &Value| {
        let patch = patch.to_string();
        cluster.kubectl(&["-n", &tenant.namespace, "patch", "secret", secret, "--type=merge", "-p", &patch]);
    };
    patch(&immutable, &json!({"immutable": true}));
    let first_key = bytes(&tenant.secrets()[0], "key");
    for _ in 0..2 {
        let before = tenant.secrets();
        tenant.assert_rotated_without(&immutable, "immutable");
        let after = tenant.secrets();
        assert_ne!(bytes(&before[0], "key"), bytes(&after[0], "key"), "the namespace has its old key");
        // Only the key that is still needed is kept, however often the others are replaced.
        assert_eq!(bytes(&after[0], "old"), first_key);
        assert_eq!(before[2]["data"], after[2]["data"], "an immutable Secret has changed");
        assert_ne!(before[3]["data"]["vuk"], after[3]["data"]["vuk"], "another volume key is wrapped as before");
        tenant.assert_attachable();
    }
    let verified = sealblk(cluster, &["key", "verify", &tenant.namespace]);
    assert_success(&verified);
    assert!(String::from_utf8_lossy(&verified.stdout).contains("old namespace keys"), "{verified:?}");

    // Recreated without `immutable`, as documented, it is wrapped again like any other.
    let secret = get(cluster, &tenant.namespace, &immutable);
    cluster.kubectl(&["-n", &tenant.namespace, "delete", "secret", &immutable]);
    let metadata = json!({"name": immutable, "namespace": tenant.namespace, "labels": secret["metadata"]["labels"]});
    let anew = json!({"apiVersion": "v1", "kind": "Secret", "metadata": metadata, "data": secret["data"]});
    cluster.apply(&anew.to_string());
    assert_success(&sealblk(cluster, &["key", "rotate-namespace", &tenant.namespace]));
    tenant.assert_no_old_keys();
    tenant.assert_attachable();
}

mod tier_long {
    use super::*;

    #[test]
    fn rotation_interrupted_at_any_request_resumes() {
        let cluster = Cluster::shared();
        let tenant = Volumes::new(cluster, "rotation");
        let mut stops = 0;
        for allowed in 1.. {
            assert!(allowed < 100, "the rotation does not come to an end");
            let before = tenant.secrets();
            let gate = Arc::new(Gate::default());
            let seen = Arc::new(AtomicUsize::new(0));
            let (held, counter) = (gate.clone(), seen.clone());
            // A request is at least one piece, so there is a stop after every request.
            let proxy = Proxy::start(cluster.port(), move || {
                if counter.fetch_add(1, Ordering::SeqCst) >= allowed {
                    held.pass();
                }
            });
            let admin = cluster.admin_kubeconfig();
            let kubeconfig = altered(&admin, &format!("through-{allowed}"), &cluster.url(), &proxy.url());
            let mut rotation = spawn(&["key", "rotate-namespace", &tenant.namespace], kubeconfig);
            let finished = ends_before(&mut rotation, || seen.load(Ordering::SeqCst) > allowed);
            rotation.kill().expect("killing the rotation");
            let output = rotation.wait_with_output().expect("the rotation's end");
            gate.open();
            tenant.assert_attachable();
            if finished {
                assert_success(&output);
                assert_replaced(&before, &tenant.secrets());
                break;
            }
            stops += 1;
            assert_success(&sealblk(cluster, &["key", "rotate-namespace", &tenant.namespace]));
            assert_replaced(&before, &tenant.secrets());
            tenant.assert_attachable();
        }
        // The namespace's key and the volume keys are read and written, and looked at once more.
        assert!(stops >= 4 + tenant.volumes.len(), "only {stops} stops");
    }

    /// More volume keys than one list request returns, among other Secrets: some are so large that a page holds fewer,
    /// and one has a field of a volume key.
    #[test]
    fn rotation_of_many_volumes() {
        const COUNT: usize = 520;
        let cluster = Cluster::shared();
        let tenant = Volumes::new(cluster, "many");
        let data = get(cluster, &tenant.namespace, &tenant.volumes[1].0)["data"].clone();
        let next = AtomicUsize::new(0);
        thread::scope(|scope| {
            for _ in 0..8 {
                scope.spawn(|| {
                    while let number @ 0..COUNT = next.fetch_add(1, Ordering::Relaxed) {
                        let metadata = json!({"name": format!("copy-{number}"), "namespace": tenant.namespace});
                        cluster
                            .create(&json!({"apiVersion": "v1", "kind": "Secret", "metadata": metadata, "data": data}));
                    }
                });
            }
        });
        let large = json!({"release": STANDARD.encode(vec![b'x'; 900 << 10])});
        let others = (0..5).map(|number| (format!("copy-99-{number}"), large.clone()));
        for (name, data) in others.chain([("copy-hmac-token".to_owned(), json!({"hmac": STANDARD.encode("a token")}))])
        {
            let metadata = json!({"name": name, "namespace": tenant.namespace});
            cluster.create(&json!({"apiVersion": "v1", "kind": "Secret", "metadata": metadata, "data": data}));
        }
        let all = COUNT + tenant.volumes.len();
        let output = sealblk(cluster, &["key", "rotate-namespace", &tenant.namespace]);
        assert_success(&output);
        let text = String::from_utf8_lossy(&output.stdout).into_owned();
        assert!(text.contains(&format!("{all} volume keys wrapped under the new key\n")), "{text}");
        let output = sealblk(cluster, &["key", "verify", &tenant.namespace]);
        assert_success(&output);
        let text = String::from_utf8_lossy(&output.stdout).into_owned();
        assert!(text.contains(&format!("{all} volume keys, 0 of them ")), "{text}");
        tenant.assert_attachable();
    }
}

/// Volumes with keys in one namespace. The first key exists in the clear too, the others only wrapped.
struct Volumes<'a> {
    cluster: &'a Cluster,
    namespace: String,
    /// Secret and folder of each.
    volumes: Vec<(String, PathBuf)>,
    _folder: TempDir,
}

impl<'a> Volumes<'a> {
    fn new(cluster: &'a Cluster, prefix: &str) -> Volumes<'a> {
        let namespace = cluster.namespace(prefix);
        let folder = TempDir::new_in(env!("CARGO_TARGET_TMPDIR")).expect("a directory for volumes");
        let in_cluster = format!("kubernetes:{namespace}/{NAMESPACE_KEY}");
        let wrapped = ["--wrapped-only", "--namespace-key", &in_cluster];
        let mut tenant = Volumes { cluster, namespace, volumes: Vec::new(), _folder: folder };
        for (index, further) in [&[][..], &wrapped, &wrapped].into_iter().enumerate() {
            let arguments = [&["key", "generate", "--namespace", &tenant.namespace][..], further].concat();
            // Without a key from the cluster, --kubeconfig would be refused.
            let manifest = if further.is_empty() { run(&arguments) } else { sealblk(cluster, &arguments) };
            assert_success(&manifest);
            let applied = cluster.feed(&["apply", "-f", "-"], &String::from_utf8(manifest.stdout).expect("a manifest"));
            let printed = succeeded(&["apply"], applied);
            let mut names = printed.lines().filter_map(|line| line.strip_prefix("secret/")?.split(' ').next());
            let secret = names.find(|name| *name != NAMESPACE_KEY).expect("a volume key").to_owned();
            let directory = tenant._folder.path().join(index.to_string());
            let path = directory.to_str().expect("a path in UTF-8");
            let key = format!("kubernetes:{}/{secret}", tenant.namespace);
            assert_success(&sealblk(cluster, &["volume", "create", path, "--size", "1M", "--key", &key]));
            tenant.volumes.push((secret, directory));
        }
        tenant
    }

    /// Opens each volume with its key.
    fn assert_attachable(&self) {
        for (secret, directory) in &self.volumes {
            assert_success(&self.attach(secret, directory));
        }
    }

    fn attach(&self, secret: &str, directory: &std::path::Path) -> Output {
        let path = directory.to_str().expect("a path in UTF-8");
        let key = format!("kubernetes:{}/{secret}", self.namespace);
        sealblk(self.cluster, &["volume", "export", path, "/dev/null", "--key", &key])
    }

    /// Rotates the namespace's key. Every volume key but one is wrapped again, and an error names that one.
    fn assert_rotated_without(&self, secret: &str, reason: &str) {
        let output = sealblk(self.cluster, &["key", "rotate-namespace", &self.namespace]);
        let text = String::from_utf8_lossy(&output.stdout).into_owned();
        assert_eq!(output.status.code(), Some(1), "{text}");
        assert!(stderr(&output).contains("1 volume keys"), "{}", stderr(&output));
        let line = text.lines().find(|line| line.starts_with(secret)).unwrap_or_else(|| panic!("no line: {text}"));
        assert!(line.contains(reason) && !line.contains("API server"), "{line}");
        assert!(text.contains(&format!("; {} volume keys wrapped", self.volumes.len() - 1)), "{text}");
    }

    fn assert_no_old_keys(&self) {
        let secret = &self.secrets()[0];
        assert!(secret["data"]["old"].is_null() && secret["data"]["next"].is_null(), "{}", secret["metadata"]);
    }

    /// The namespace's Secret and those of the volumes.
    fn secrets(&self) -> Vec<Value> {
        let names = std::iter::once(NAMESPACE_KEY).chain(self.volumes.iter().map(|(secret, _)| secret.as_str()));
        names.map(|name| get(self.cluster, &self.namespace, name)).collect()
    }
}

/// Checks that the namespace has a new key and no other, and that every volume key is wrapped with it and unchanged.
fn assert_replaced(before: &[Value], after: &[Value]) {
    assert_ne!(bytes(&before[0], "key"), bytes(&after[0], "key"), "the namespace has its old key");
    assert!(after[0]["data"]["next"].is_null(), "the rotation is not finished");
    for (before, after) in before.iter().zip(after).skip(1) {
        for field in ["iv", "vuk", "hmac"] {
            assert_ne!(before["data"][field], after["data"][field], "{field} is the old one");
        }
        assert_eq!(before["data"]["key"], after["data"]["key"]);
    }
}

/// Whether a process ends before something happens.
fn ends_before(process: &mut Child, happened: impl Fn() -> bool) -> bool {
    let deadline = Instant::now() + PATIENCE;
    loop {
        if process.try_wait().expect("the process's state").is_some() {
            return true;
        }
        if happened() {
            return false;
        }
        assert!(Instant::now() < deadline, "neither came");
        thread::sleep(std::time::Duration::from_millis(1));
    }
}

fn sealblk(cluster: &Cluster, arguments: &[&str]) -> Output {
    let child = spawn(arguments, cluster.admin_kubeconfig());
    child.wait_with_output().expect("running sealblk")
}

fn spawn(arguments: &[&str], kubeconfig: PathBuf) -> Child {
    let mut command = Command::new(sealblk_program());
    command.args(arguments).arg("--kubeconfig").arg(kubeconfig);
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().expect("running sealblk")
}

fn get(cluster: &Cluster, namespace: &str, secret: &str) -> Value {
    cluster.get(namespace, &format!("secret/{secret}"))
}

fn encoded(bytes: &[u8]) -> Value {
    use base64::Engine;
    base64::engine::general_purpose::STANDARD.encode(bytes).into()
}

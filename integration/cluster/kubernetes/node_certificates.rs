//! Nodes get their certificates from the controller: `sealblk tls request` with the token of a pod, and `sealblk controller`
//! with the options and permissions of `deploy/`.
//!
//! Each test has a cluster of its own, because a controller answers the requests of the whole cluster.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::thread;
use std::time::{Duration, SystemTime};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use openssl::ec::{EcGroup, EcKey};
use openssl::hash::MessageDigest;
use openssl::nid::Nid;
use openssl::pkey::PKey;
use openssl::stack::Stack;
use openssl::x509::extension::SubjectAlternativeName;
use openssl::x509::{X509, X509Req};
use serde_json::{Value, json};
use support::cluster::{Cluster, Program};
use support::paths::sealblk_program;
use support::wait_until;
use tempfile::TempDir;
use tls::authority::{Authority, Life, SigningRequest};
use tls::{Configs, TlsPaths};

use super::controller::{Controller, SYSTEM, start_process};
use super::replicas::REPLICAS;
use super::tenant::{assert_success, stderr};

#[test]
fn pod_gets_a_certificate_for_its_own_node_only() {
    let cluster = Cluster::start(&[]);
    let nodes = Nodes::new(&cluster);
    let _controller = Controller::start(&cluster, &options());
    // The longest name that a node can have.
    let long = [&"a".repeat(63), &"b".repeat(63), &"c".repeat(63), &"d".repeat(61)].map(String::as_str).join(".");
    for node in ["node-a", "node-b", &long] {
        assert_eq!(nodes.certified(node).names.iter().collect::<Vec<_>>(), [node]);
    }
    let service = cluster.kubeconfig_of_pod(SYSTEM, "sealblk-csi", "node-a");
    assert_success(&nodes.request("sealblk-csi", &service));
    assert!(nodes.configs("sealblk-csi").names.has("sealblk-csi"));

    // A node that was taken over, tokens that are no pod's, and other accounts.
    let pod = cluster.kubeconfig_of_pod(REPLICAS, NODE_ACCOUNT, "node-a");
    assert!(nodes.refusal("node-c", &pod).contains("is from node-a and must be for the DNS name node-a only"));
    assert!(nodes.refusal("sealblk-csi-2", &service).contains("is from sealblk-csi"));
    let unbound = cluster.kubeconfig(REPLICAS, NODE_ACCOUNT);
    assert!(nodes.refusal("node-d", &unbound).contains("does not say which node"));
    cluster.service_account(REPLICAS, "other");
    let account = format!("--serviceaccount={REPLICAS}:other");
    cluster.kubectl(&["create", "clusterrolebinding", "other", "--clusterrole=sealblk-certificates", &account]);
    let role = ["--role=sealblk-certificates", &account];
    cluster.kubectl(&[&["-n", SYSTEM, "create", "rolebinding", "other"][..], &role].concat());
    let other = cluster.kubeconfig_of_pod(REPLICAS, "other", "node-e");
    assert!(nodes.refusal("node-e", &other).contains("gets no certificate of a node"));

    // The API server refuses a certificate for this one, and the controller does not try again and again.
    let manifest = nodes.folder.path().join("request.json");
    fs::write(&manifest, mislabelled_request("node-a").to_string()).expect("writing a manifest");
    let manifest = manifest.to_str().expect("a path in UTF-8");
    assert_success(&cluster.try_kubectl_as(&pod, &["create", "-f", manifest]));
    let answer = ["get", "csr", "mislabelled", "-o", "jsonpath={.status.conditions[*].type}"];
    wait_until("the answer", || cluster.kubectl(&answer) == "Approved Failed");

    nodes.replicate(["node-a", "node-b"]);
}

/// Two controllers start at the same time, one can be killed between any two requests, and the Secret can be lost.
#[test]
fn cluster_never_gets_a_second_authority_by_itself() {
    let cluster = Cluster::start(&[]);
    let nodes = Nodes::new(&cluster);
    let controller = Controller::start(&cluster, &[]);
    let arguments: Vec<String> = controller.arguments().iter().cloned().chain(options().map(str::to_owned)).collect();
    let start = |name: &str| {
        fs::create_dir(nodes.folder(name)).expect("a directory");
        start_process(&controller.kubeconfig, &arguments, &nodes.folder(name)).program
    };
    let both = thread::scope(|scope| {
        let starts = ["first", "second"].map(|name| scope.spawn(move || start(name)));
        starts.map(|start| start.join().expect("a controller"))
    });
    nodes.certified("node-a");
    let log = both.each_ref().map(Program::log).concat();
    assert_eq!(log.matches("created the authority").count(), 1, "{log}");
    let secret = cluster.get(SYSTEM, AUTHORITY);
    let (certificate, _) = authority(&secret);
    assert_eq!(cluster.get(SYSTEM, AUTHORITIES)["data"]["ca.crt"], certificate);
    drop(both);

    // As after a restore without Secrets. A request waits, and is approved but not signed.
    cluster.kubectl(&["-n", SYSTEM, "delete", AUTHORITY]);
    let pod = cluster.kubeconfig_of_pod(REPLICAS, NODE_ACCOUNT, "node-b");
    let waiting = nodes.start("node-b", &pod);
    let pending = || {
        cluster.kubectl(&["get", "csr", "-o", "name"]).lines().find(|name| name.contains("node-b-")).map(str::to_owned)
    };
    wait_until("the request", || pending().is_some());
    cluster.kubectl(&["certificate", "approve", &pending().expect("a request")]);
    let third = start("third");
    wait_until("the complaint", || third.log().contains("is lost: restore it from a backup"));
    assert!(!cluster.try_kubectl(&["-n", SYSTEM, "get", AUTHORITY]).status.success(), "another authority was made");

    let mut restored = secret.clone();
    for field in ["uid", "resourceVersion", "creationTimestamp"] {
        restored["metadata"].as_object_mut().expect("metadata").remove(field);
    }
    cluster.apply(&restored.to_string());
    let (status, log) = waiting.await_end();
    assert!(status.success(), "{log}");
    nodes.replicate(["node-a", "node-b"]);

    // As after a controller that was killed when it had made the Secret.
    drop(third);
    cluster.kubectl(&["-n", SYSTEM, "delete", AUTHORITIES]);
    let _fourth = start("fourth");
    nodes.certified("node-c");
    assert_eq!(cluster.get(SYSTEM, AUTHORITIES)["data"]["ca.crt"], certificate);
}

#[test]
fn certificates_are_renewed_early_and_after_a_change_of_the_authority() {
    let cluster = Cluster::start(&[]);
    let nodes = Nodes::new(&cluster);
    let mut controller = Controller::start(&cluster, &options());
    let first = nodes.certified("node-a").not_after;
    let read = || fs::read_to_string(nodes.paths("node-a").cert).expect("a certificate");
    let fresh = read();
    nodes.certified("node-a");
    assert_eq!(read(), fresh, "a good certificate stays");

    // The disk of the node has been cloned.
    fs::create_dir(nodes.folder("node-g")).expect("a directory");
    for file in ["tls.crt", "tls.key", "ca.crt"] {
        fs::copy(nodes.folder("node-a").join(file), nodes.folder("node-g").join(file)).expect("a copy");
    }
    assert!(nodes.certified("node-g").names.has("node-g"));

    // A third of its life is over.
    let now = SystemTime::now();
    let (certificate, key) = authority(&cluster.get(SYSTEM, AUTHORITY));
    let old = Authority::from_pem(&certificate, &key).expect("the authority");
    let (key, request) = SigningRequest::create("node-a").expect("a request");
    let request = SigningRequest::from_pem(request.as_bytes()).expect("a request");
    let life = Life { begin: now - 11 * DAY, end: now + 19 * DAY };
    let aged = old.sign(&request, "node-a", "sealblk.io/node", life).expect("a certificate");
    fs::write(nodes.paths("node-a").key, key.as_bytes()).expect("writing the key");
    fs::write(nodes.paths("node-a").cert, aged).expect("writing the certificate");
    assert!(nodes.certified("node-a").not_after >= first);

    // Another authority signs nothing before nodes trust it.
    let next = Authority::create(Life::from_now(now, 100 * DAY)).expect("an authority");
    let data = json!({ "tls.crt": STANDARD.encode(next.certificate()), "tls.key": STANDARD.encode(&*next.key()) });
    cluster.kubectl(&["-n", SYSTEM, "patch", AUTHORITY, "-p", &json!({ "data": data }).to_string()]);
    controller.add_replica();
    drop(controller.remove_replica());
    wait_until("the complaint", || controller.log().contains("nodes do not trust the authority"));
    let trusted = json!({ "data": { "ca.crt": certificate + next.certificate() } });
    cluster.kubectl(&["-n", SYSTEM, "patch", AUTHORITIES, "-p", &trusted.to_string()]);
    wait_until("the announcement", || cluster.get(SYSTEM, AUTHORITIES)["data"]["signing.crt"] == next.certificate());
    nodes.certified("node-a");
    let issuer = X509::from_pem(next.certificate().as_bytes()).and_then(|issuer| issuer.public_key());
    let renewed = X509::from_pem(read().as_bytes()).expect("a certificate");
    assert!(renewed.verify(&issuer.expect("its key")).expect("a signature"), "it is from the old authority");
}

/// In the first release, administrators made the certificates, and the authority was in a ConfigMap beside the
/// replicas.
#[test]
fn nodes_with_certificates_of_the_first_release_work_with_others() {
    let cluster = Cluster::start(&[]);
    let nodes = Nodes::new(&cluster);
    let _controller = Controller::start(&cluster, &options());
    let life = Life::from_now(SystemTime::now(), 100 * DAY);
    let [old, next] = [(); 2].map(|()| Authority::create(life).expect("an authority"));
    let publish = |trusted: &str| {
        let metadata = json!({ "namespace": REPLICAS, "name": "sealblk-authorities" });
        let map =
            json!({ "apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": { "ca.crt": trusted } });
        cluster.apply(&map.to_string());
    };
    let certify = |node: &str, authority: &Authority| {
        let issued = authority.issue(&[node.to_owned()], life).expect("a certificate");
        fs::create_dir_all(nodes.folder(node)).expect("a directory");
        fs::write(nodes.paths(node).cert, &issued.certificate).expect("writing the certificate");
        fs::write(nodes.paths(node).key, issued.key.as_bytes()).expect("writing the key");
        issued.certificate
    };
    let read = |node: &str| fs::read_to_string(nodes.paths(node).ca).expect("the authorities");

    // Other nodes would refuse it.
    publish(old.certificate());
    certify("node-b", &next);
    let requester = nodes.start("node-b", &cluster.kubeconfig_of_pod(REPLICAS, NODE_ACCOUNT, "node-b"));
    wait_until("the complaint", || requester.log().contains("other nodes do not trust"));
    assert!(!nodes.paths("node-b").ca.exists());
    drop(requester);

    // The authority is being replaced.
    publish(&format!("{}{}", old.certificate(), next.certificate()));
    let certificate = certify("node-a", &old);
    for node in ["node-a", "node-b", "node-c"] {
        nodes.certified(node);
        assert_eq!(read(node).matches("BEGIN CERTIFICATE").count(), 3, "{node}");
    }
    assert_eq!(fs::read_to_string(nodes.paths("node-a").cert).expect("the certificate"), certificate);
    for pair in [["node-a", "node-b"], ["node-b", "node-c"], ["node-c", "node-a"]] {
        nodes.replicate(pair);
    }
    certify("node-a", &next);
    publish(next.certificate());
    for node in ["node-a", "node-c"] {
        nodes.certified(node);
        assert!(!read(node).contains(old.certificate()), "{node} still trusts the old authority");
    }

    // A file that an administrator has put there stays.
    fs::write(nodes.paths("node-b").ca, next.certificate()).expect("writing the authority");
    nodes.certified("node-b");
    assert_eq!(read("node-b"), next.certificate());
}

/// The clock of a controller can be wrong, and a person can make a mistake in the ConfigMap. The test signs in the controller's
/// place.
#[test]
fn node_keeps_what_works_if_the_next_certificate_or_authority_does_not() {
    let cluster = Cluster::start(&[]);
    let nodes = Nodes::new(&cluster);
    drop(Controller::start(&cluster, &options()));
    let now = SystemTime::now();
    let authority = Authority::create(Life::from_now(now, 100 * DAY)).expect("an authority");
    let publish = |trusted: &str| {
        let data = json!({ "ca.crt": trusted, "signing.crt": authority.certificate() });
        let metadata = json!({ "namespace": SYSTEM, "name": "sealblk-authorities" });
        cluster
            .apply(&json!({ "apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": data }).to_string());
    };
    publish(authority.certificate());
    // A third of its life is over.
    let (key, request) = SigningRequest::create("node-a").expect("a request");
    let request = SigningRequest::from_pem(request.as_bytes()).expect("a request");
    let life = Life { begin: now - 11 * DAY, end: now + 19 * DAY };
    let aged = authority.sign(&request, "node-a", "sealblk.io/node", life).expect("a certificate");
    fs::create_dir(nodes.folder("node-a")).expect("a directory");
    let paths = nodes.paths("node-a");
    let files = [(&paths.key, key.to_string()), (&paths.cert, aged), (&paths.ca, authority.certificate().to_owned())];
    files.iter().for_each(|(path, content)| fs::write(path, content).expect("writing a file"));
    let assert_unchanged = || {
        for (path, content) in &files {
            assert_eq!(fs::read_to_string(path).expect("a file"), *content, "{}", path.display());
        }
        assert_eq!(fs::read_dir(nodes.folder("node-a")).expect("the directory").count(), 3);
    };

    let pod = cluster.kubeconfig_of_pod(REPLICAS, NODE_ACCOUNT, "node-a");
    let requester = nodes.start("node-a", &pod);
    let pending = || cluster.kubectl(&["get", "csr", "-o", "name"]).trim().to_owned();
    wait_until("the request", || !pending().is_empty());
    let name = pending();
    cluster.kubectl(&["certificate", "approve", &name]);
    let sent = cluster.get("default", &name)["spec"]["request"].as_str().map(|text| STANDARD.decode(text));
    let sent = sent.expect("a request").expect("base64");
    let later = Life { begin: now + DAY, end: now + 30 * DAY };
    let request = SigningRequest::from_pem(&sent).expect("a request");
    let early = authority.sign(&request, "node-a", "sealblk.io/node", later).expect("a certificate");
    let status = json!({ "status": { "certificate": STANDARD.encode(early) } }).to_string();
    cluster.kubectl(&["patch", &name, "--subresource=status", "--type=merge", "-p", &status]);
    wait_until("the complaint", || requester.log().contains("cannot be used"));
    assert_unchanged();
    drop(requester);

    // Valid PEM of something else, and an authority that nodes get no certificates of.
    let other = Authority::create(Life::from_now(now, 100 * DAY)).expect("an authority");
    for trusted in ["nonsense", other.certificate()] {
        publish(trusted);
        let requester = nodes.start("node-a", &pod);
        wait_until("the complaint", || requester.log().contains("sealblk-authorities"));
        assert_unchanged();
    }
}

/// The folders in which nodes have their certificates.
struct Nodes<'a> {
    cluster: &'a Cluster,
    folder: TempDir,
}

impl<'a> Nodes<'a> {
    fn new(cluster: &'a Cluster) -> Nodes<'a> {
        Nodes { cluster, folder: TempDir::new_in(env!("CARGO_TARGET_TMPDIR")).expect("a directory") }
    }

    /// Has a pod of the node get a certificate if that is necessary, and loads it.
    fn certified(&self, node: &str) -> Configs {
        assert_success(&self.request(node, &self.cluster.kubeconfig_of_pod(REPLICAS, NODE_ACCOUNT, node)));
        self.configs(node)
    }

    fn configs(&self, node: &str) -> Configs {
        Configs::load(&self.paths(node), SystemTime::now()).expect("a usable certificate")
    }

    fn request(&self, name: &str, kubeconfig: &Path) -> Output {
        self.command(name, kubeconfig).output().expect("running sealblk")
    }

    fn start(&self, name: &str, kubeconfig: &Path) -> Program {
        Program::start("request", self.command(name, kubeconfig), self.folder.path())
    }

    /// The reason for which there is no certificate.
    fn refusal(&self, name: &str, kubeconfig: &Path) -> String {
        let requester = self.start(name, kubeconfig);
        wait_until("the refusal", || requester.log().contains("was refused"));
        assert!(!self.paths(name).cert.exists());
        requester.log()
    }

    fn command(&self, name: &str, kubeconfig: &Path) -> Command {
        fs::create_dir_all(self.folder(name)).expect("a directory");
        let mut command = Command::new(sealblk_program());
        command.args(["tls", "request", "--once", "--name", name, "--kubeconfig"]).arg(kubeconfig);
        command.arg(self.folder(name)).env("RUST_LOG", "info").env_remove("KUBECONFIG");
        command
    }

    /// Makes a volume with copies on these nodes. The first one is its writer, and connects to the others.
    fn replicate(&self, nodes: [&str; 2]) {
        let tls = |command: &mut Command, node: &str| {
            let TlsPaths { cert, key, ca, .. } = self.paths(node);
            command.arg("--tls-cert").arg(cert).arg("--tls-key").arg(key).arg("--tls-ca").arg(ca);
        };
        let replicas = nodes.map(|node| {
            let mut command = Command::new(sealblk_program());
            command.args(["replica", "--root", ".", "--listen", "127.0.0.1:0", "--node", node]).env("RUST_LOG", "info");
            tls(&mut command, node);
            (node, Program::start("replica", command, &self.folder(node)))
        });
        let folder = TempDir::new_in(self.folder.path()).expect("a directory");
        fs::create_dir(folder.path().join("views")).expect("a directory for views");
        let mut key = Command::new(sealblk_program());
        key.args(["key", "generate", "--output", "key.yaml"]).current_dir(folder.path());
        assert_success(&key.output().expect("running sealblk"));

        let mut command = Command::new(sealblk_program());
        command.args(["volume", "create", "--size", "1M", "--key", "file:key.yaml", "--view", "file:views"]);
        for (node, replica) in &replicas {
            wait_until("the replica", || replica.log().contains("listening on "));
            let log = replica.log();
            let address = log.split("listening on ").nth(1).and_then(|rest| rest.lines().next()).expect("an address");
            command.arg("--member").arg(format!("{node}={address}"));
        }
        tls(&mut command, nodes[0]);
        let made = command.current_dir(folder.path()).output().expect("running sealblk");
        assert!(made.status.success(), "{}\n{}", stderr(&made), replicas.map(|(_, replica)| replica.log()).concat());
    }

    fn folder(&self, node: &str) -> PathBuf {
        self.folder.path().join(node)
    }

    fn paths(&self, node: &str) -> TlsPaths {
        let file = |name| self.folder(node).join(name);
        TlsPaths { cert: file("tls.crt"), key: file("tls.key"), ca: file("ca.crt"), crl: None }
    }
}

/// The options of `deploy/controller.yaml` that are about nodes.
pub fn options() -> [&'static str; 4] {
    static MANIFEST: &str = include_str!("../../../deploy/controller.yaml");
    ["--node-authority=", "--node-account=", "--service-account=", "--tool-accounts="].map(|option| {
        let mut arguments = MANIFEST.lines().filter_map(|line| line.trim().strip_prefix("- "));
        arguments.find(|argument| argument.starts_with(option)).expect("an argument of the controller")
    })
}

/// A request for a key over P-384, with a signature as it belongs to P-256.
fn mislabelled_request(node: &str) -> Value {
    let group = EcGroup::from_curve_name(Nid::SECP384R1).expect("a curve");
    let key = EcKey::generate(&group).and_then(PKey::from_ec_key).expect("a key");
    let mut request = X509Req::builder().expect("a request");
    request.set_pubkey(&key).expect("room for the key");
    let name = SubjectAlternativeName::new().dns(node).build(&request.x509v3_context(None)).expect("a name");
    let mut extensions = Stack::new().expect("a list");
    extensions.push(name).expect("room for the name");
    request.add_extensions(&extensions).expect("room for the extension");
    request.sign(&key, MessageDigest::sha256()).expect("a signature");
    let request = request.build().to_pem().expect("PEM");
    signing_request(&json!({ "name": "mislabelled" }), &request)
}

/// The object with a request in PEM.
pub fn signing_request(metadata: &Value, request: &[u8]) -> Value {
    let usages = ["digital signature", "client auth", "server auth"];
    json!({
        "apiVersion": "certificates.k8s.io/v1", "kind": "CertificateSigningRequest", "metadata": metadata,
        "spec": { "signerName": "sealblk.io/node", "request": STANDARD.encode(request), "usages": usages },
    })
}

/// Certificate and key of the authority in a Secret.
fn authority(secret: &Value) -> (String, String) {
    let field = |name: &str| {
        let value = STANDARD.decode(secret["data"][name].as_str().expect("a field")).expect("base64");
        String::from_utf8(value).expect("PEM")
    };
    (field("tls.crt"), field("tls.key"))
}

const AUTHORITY: &str = "secret/sealblk-authority";
const AUTHORITIES: &str = "configmap/sealblk-authorities";
pub const NODE_ACCOUNT: &str = "sealblk-csi-node";
const DAY: Duration = Duration::from_secs(24 * 3600);

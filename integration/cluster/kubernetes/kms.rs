//! Encryption at rest with a key management service: only with its help can the keys in etcd be read.

use std::fs;
use std::path::Path;
use std::process::Command;

use support::cluster::Cluster;
use support::cluster::kms::KmsPlugin;
use support::guest::Guest;
use support::nodes::{LocalNodes, PKI, name};
use support::paths::sealblk_program;
use support::search::Traces;
use support::serving::Serving;
use support::wait_until;
use tempfile::TempDir;

use super::admission::secret_name;
use super::controller::{Controller, DEPLOY, NODE_ACCOUNT, SYSTEM, await_key, await_obstacle, bind_keys, encrypted};
use super::tenant::{assert_success, bytes, stderr};

/// A version of the protocol between the API server and the plugin.
#[derive(Clone, Copy, PartialEq, Eq)]
enum KmsVersion {
    /// The API server asks the plugin about each Secret.
    V1,
    /// The API server asks the plugin for one key, under which it encrypts Secrets by itself until it is started again.
    V2,
}

impl KmsVersion {
    fn name(self) -> &'static str {
        match self {
            KmsVersion::V1 => "v1",
            KmsVersion::V2 => "v2",
        }
    }
}

#[test]
fn kms_v2_encrypts_secrets_in_etcd() {
    assert_secrets_are_encrypted(KmsVersion::V2);
}

fn assert_secrets_are_encrypted(version: KmsVersion) {
    let folder = TempDir::new().expect("a directory for the plugin");
    let mut plugin = KmsPlugin::start();
    let cluster = cluster_with(&plugin, version, folder.path());
    let controller = Controller::start(&cluster, &[]);
    let namespace = controller.namespace("kms");
    let folder = TempDir::new_in(env!("CARGO_TARGET_TMPDIR")).expect("a directory for a volume");
    let volume = |command: &[&str], patience: &str, further: &[&str]| {
        Command::new(sealblk_program())
            .args(command)
            .args(["--key", &format!("pvc:{namespace}/disk"), "--key-timeout", patience, "--kubeconfig"])
            .arg(cluster.kubeconfig(SYSTEM, NODE_ACCOUNT))
            .arg(folder.path().join("volume"))
            .args(further)
            .output()
            .expect("running sealblk")
    };

    let is_always_asked = version == KmsVersion::V1;
    let sealed = plugin.encryptions();
    let secret = secret_name(&controller.claim(&namespace, "disk"));
    bind_keys(&cluster, &namespace);
    let expected = if is_always_asked { sealed + 2 } else { 1 };
    assert!(plugin.encryptions() >= expected, "the plugin was not asked to seal Secrets");
    let key = bytes(&cluster.get(&namespace, &format!("secret/{secret}")), "key");
    let etcd = everything_in(&cluster.etcd_folder());
    assert!(holds(&etcd, format!("/registry/secrets/{namespace}/{secret}").as_bytes()));
    assert!(holds(&etcd, format!("k8s:enc:kms:{}:test:", version.name()).as_bytes()));
    assert_eq!(Traces::of(&[&key]).count(&etcd), 0, "a part of the key is there");
    let opened = plugin.decryptions();
    assert_success(&volume(&["volume", "create", "--size", "1M"], "5s", &[]));
    assert!(plugin.decryptions() > opened || !is_always_asked, "the plugin was not asked to open the Secret");

    let source = format!("--key=pvc:{namespace}/disk");
    let kubeconfig = format!("--kubeconfig={}", cluster.kubeconfig(SYSTEM, NODE_ACCOUNT).display());
    let serving = Serving::start(&folder.path().join("volume"), &[&source, &kubeconfig]);
    let mut guest = Guest::connect(serving.socket());
    guest.write(0, &[1; 4096]);
    plugin.stop();
    guest.write(4096, &[2; 4096]);
    assert!(guest.read(0, 8192) == [[1; 4096], [2; 4096]].concat());
    drop(guest);
    serving.terminate();
    if !is_always_asked {
        cluster.apply(&fs::read_to_string(format!("{DEPLOY}/volumes.yaml")).expect("a manifest"));
        // Without the driver's Lease, the cluster has no keys to judge.
        let metadata = serde_json::json!({"namespace": SYSTEM, "name": "sealblk-csi"});
        cluster.create(
            &serde_json::json!({"apiVersion": "coordination.k8s.io/v1", "kind": "Lease", "metadata": metadata}),
        );
        let nodes = LocalNodes::new(1);
        nodes.certify(PKI, [name(0)]);
        let mut status = nodes.command("status");
        nodes.identify(0, &mut status);
        status.env("KUBECONFIG", cluster.admin_kubeconfig());
        wait_until("a status that names the KMS", || {
            let output = status.output().expect("running sealblk");
            !output.status.success() && String::from_utf8_lossy(&output.stdout).contains("its KMS provider fails")
        });
        assert_success(&volume(&["volume", "export"], "5s", &["/dev/null"]));
        controller.claim(&namespace, "late");
        return;
    }
    let refused = volume(&["volume", "export"], "5s", &["/dev/null"]);
    let reason = stderr(&refused);
    assert_eq!(refused.status.code(), Some(1), "{reason}");
    assert!(reason.contains(plugin.socket()), "no word of the plugin: {reason}");
    assert_success(&controller.try_claim(&namespace, "late", &encrypted(), Some("")));
    await_obstacle(&cluster, &namespace, "late", plugin.socket());

    plugin.resume();
    // The API server waits longer and longer before it dials the plugin again, up to two minutes.
    assert_success(&volume(&["volume", "export"], "150s", &["/dev/null"]));
    await_key(&cluster, &namespace, "late");
}

/// The counter-check: the search does find an unprotected key.
#[test]
fn secrets_in_etcd_are_plaintext_without_kms() {
    let cluster = Cluster::shared();
    let controller = Controller::start(cluster, &[]);
    let namespace = controller.namespace("no-kms");
    let secret = secret_name(&controller.claim(&namespace, "disk"));
    let key = bytes(&cluster.get(&namespace, &format!("secret/{secret}")), "key");
    assert!(Traces::of(&[&key]).count(&everything_in(&cluster.etcd_folder())) > 0);
}

mod tier_long {
    use super::*;

    #[test]
    fn kms_v1_encrypts_secrets_in_etcd() {
        assert_secrets_are_encrypted(KmsVersion::V1);
    }
}

fn cluster_with(plugin: &KmsPlugin, version: KmsVersion, folder: &Path) -> Cluster {
    // A cache, which only version 1 has, would let the server answer without the plugin.
    let cache = if version == KmsVersion::V1 { ", cachesize: -1" } else { "" };
    let configuration = format!(
        "apiVersion: apiserver.config.k8s.io/v1\nkind: EncryptionConfiguration\nresources:\n\
         - resources: [secrets]\n  providers:\n  \
         - kms: {{apiVersion: {}, name: test, endpoint: \"{}\", timeout: 1s{cache}}}\n",
        version.name(),
        plugin.endpoint()
    );
    let path = folder.join("encryption.yaml");
    fs::write(&path, configuration).expect("writing the configuration");
    Cluster::start(&[&format!("--encryption-provider-config={}", path.display()), "--feature-gates=KMSv1=true"])
}

/// The content of every file under a folder, one after the other.
fn everything_in(folder: &Path) -> Vec<u8> {
    let mut content = Vec::new();
    for entry in fs::read_dir(folder).expect("a directory") {
        let entry = entry.expect("an entry");
        if entry.file_type().expect("the entry's type").is_dir() {
            content.extend(everything_in(&entry.path()));
        } else {
            content.extend(fs::read(entry.path()).expect("a file"));
        }
    }
    content
}

fn holds(content: &[u8], wanted: &[u8]) -> bool {
    content.windows(wanted.len()).any(|window| window == wanted)
}

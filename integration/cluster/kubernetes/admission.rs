//! A claim that asks for encryption gets a key, and one that asks for something impossible is refused.

use std::process::{Command, Output};
use std::thread;

use keys::cluster::ClusterClient;
use kubernetes::Access;
use serde_json::{Value, json};
use support::cluster::Cluster;
use support::paths::sealblk_program;
use tempfile::TempDir;

use super::controller::{
    Certificate, Controller, NODE_ACCOUNT, SYSTEM, await_key, await_obstacle, bind_keys, claim, encrypted,
};
use super::https::Pair;
use super::tenant::{NAMESPACE_KEY, assert_success, bytes, stderr};

#[test]
fn labelled_claim_gets_key() {
    let cluster = Cluster::shared();
    let controller = Controller::start(cluster, &[]);
    for (form, fields) in [("clear", &["hmac", "iv", "key", "vuk"][..]), ("wrapped", &["hmac", "iv", "vuk"])] {
        let namespace = controller.namespace("claims");
        let labels = json!({"storageos.com/encryption": "true", "sealblk.io/key-form": form});
        assert_success(&controller.try_claim(&namespace, "disk", &json!({"labels": labels}), PRESENT));
        let claim = await_key(cluster, &namespace, "disk");
        let annotations = &claim["metadata"]["annotations"];
        assert_eq!(annotations["storageos.com/encryption-secret-namespace"], namespace.as_str());
        let name = secret_name(&claim);
        let id = name.strip_prefix("storageos-volume-key-").expect("the name of a volume key");
        assert_eq!(uuid::Uuid::parse_str(id).expect("a UUID").get_version_num(), 4);

        let secret = cluster.get(&namespace, &format!("secret/{name}"));
        assert_eq!(secret["metadata"]["labels"]["storageos.com/pvc"], "disk");
        assert_eq!(secret["metadata"]["labels"]["app.kubernetes.io/managed-by"], "sealblk");
        let held: Vec<_> = secret["data"].as_object().expect("the data").keys().map(String::as_str).collect();
        assert_eq!(held, fields);
        let namespace_secret = cluster.get(&namespace, &format!("secret/{NAMESPACE_KEY}"));
        assert_eq!(bytes(&namespace_secret, "key").len(), 32);

        // The kubelet hands over only text. For a wrapped key it takes two Secrets.
        assert_text_copy(cluster, &namespace, &secret);
        if form == "wrapped" {
            assert_text_copy(cluster, &namespace, &namespace_secret);
        }

        // A host beside the cluster reads the key itself, after it was allowed to.
        let folder = TempDir::new_in(env!("CARGO_TARGET_TMPDIR")).expect("a directory for a volume");
        let attach = || {
            Command::new(sealblk_program())
                .args(["volume", "create", "--size", "1M", "--key", &format!("pvc:{namespace}/disk"), "--kubeconfig"])
                .arg(cluster.kubeconfig(SYSTEM, NODE_ACCOUNT))
                .arg(folder.path().join("volume"))
                .output()
                .expect("running sealblk")
        };
        let refused = attach();
        assert!(!refused.status.success() && stderr(&refused).contains("does not allow"), "{}", stderr(&refused));
        bind_keys(cluster, &namespace);
        assert_success(&attach());

        // After a rotation the copies still fit each other.
        assert_success(&sealblk(cluster, &["key", "rotate-namespace", &namespace]));
        assert_text_copy(cluster, &namespace, &cluster.get(&namespace, &format!("secret/{name}")));
        if form == "wrapped" {
            assert_text_copy(cluster, &namespace, &cluster.get(&namespace, &format!("secret/{NAMESPACE_KEY}")));
        }
    }
}

/// The test acts as a controller that has read a Secret just before a rotation, and goes on just after it.
#[test]
fn outdated_secret_does_not_replace_its_newer_text_copy() {
    let cluster = Cluster::shared();
    let controller = Controller::start(cluster, &[]);
    let namespace = controller.namespace("overtaken");
    let name = secret_name(&controller.claim(&namespace, "disk"));
    let access = Access { kubeconfig: Some(cluster.admin_kubeconfig()), context: None };
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    runtime.block_on(async {
        let of_secret = namespace.parse().expect("a namespace");
        let name = name.parse().expect("a name");
        let mut client = ClusterClient::open(&access, support::PATIENCE).await.expect("a client");
        let outdated = client.secret(&of_secret, &name).await.expect("the Secret");
        assert_success(&sealblk(cluster, &["key", "rotate-namespace", &namespace]));
        client.refresh_text(&of_secret, &name, &outdated, true).await.expect("no error");
    });
    assert_text_copy(cluster, &namespace, &cluster.get(&namespace, &format!("secret/{name}")));
}

/// The copy of a Secret has the Secret's values in base64, and goes with it.
fn assert_text_copy(cluster: &Cluster, namespace: &str, secret: &Value) {
    let name = secret["metadata"]["name"].as_str().expect("a name");
    let copy = cluster.get(namespace, &format!("secret/{name}-text"));
    let owner = &copy["metadata"]["ownerReferences"][0];
    assert_eq!((&owner["kind"], &owner["uid"]), (&json!("Secret"), &secret["metadata"]["uid"]));
    let fields = secret["data"].as_object().expect("the data");
    assert_eq!(copy["data"].as_object().expect("the data").len(), fields.len());
    for (field, value) in fields {
        assert_eq!(bytes(&copy, field), value.as_str().expect("text").as_bytes(), "{field}");
    }
}

#[test]
fn concurrent_claims_share_one_namespace_key() {
    let cluster = Cluster::shared();
    let pair = Pair::make(std::time::Duration::from_secs(3600));
    let controller = Controller::start_with(cluster, 2, Certificate::Files(pair), &[]);
    let namespace = controller.namespace("twenty");
    thread::scope(|scope| {
        for number in 0..20 {
            let (controller, namespace) = (&controller, &namespace);
            scope.spawn(move || {
                // Every second key exists only wrapped, and opens with no other namespace key.
                let form = if number % 2 == 0 { "clear" } else { "wrapped" };
                let labels = json!({"storageos.com/encryption": "1", "sealblk.io/key-form": form});
                let name = format!("disk-{number}");
                assert_success(&controller.try_claim(namespace, &name, &json!({"labels": labels}), PRESENT));
            });
        }
    });
    let mut named: Vec<_> =
        (0..20).map(|n| secret_name(&await_key(cluster, &namespace, &format!("disk-{n}")))).collect();
    named.sort();
    let secrets = keys(cluster, &namespace);
    let names = secrets.iter().map(|secret| secret["metadata"]["name"].as_str().expect("a name").to_owned());
    let (namespace_keys, mut volume_keys): (Vec<_>, Vec<_>) = names.partition(|name| name == NAMESPACE_KEY);
    volume_keys.sort();
    assert_eq!((namespace_keys.len(), volume_keys.len()), (1, 20));
    assert_eq!(volume_keys, named);
    assert_verified(cluster, &namespace, 20);
}

#[test]
fn keys_created_during_rotation_open_afterwards() {
    let cluster = Cluster::shared();
    let pair = Pair::make(std::time::Duration::from_secs(3600));
    let controller = Controller::start_with(cluster, 2, Certificate::Files(pair), &[]);
    let namespace = controller.namespace("rotated");
    controller.claim(&namespace, "first");
    let labels = json!({"storageos.com/encryption": "true", "sealblk.io/key-form": "wrapped"});
    thread::scope(|scope| {
        let makers = [0, 1].map(|maker| {
            let (controller, namespace, labels) = (&controller, &namespace, &labels);
            scope.spawn(move || {
                for number in 0..15 {
                    let name = format!("disk-{maker}-{number}");
                    assert_success(&controller.try_claim(namespace, &name, &json!({"labels": labels}), PRESENT));
                    await_key(cluster, namespace, &name);
                }
            })
        });
        while !makers.iter().all(|maker| maker.is_finished()) {
            assert_success(&sealblk(cluster, &["key", "rotate-namespace", &namespace]));
        }
    });
    assert_verified(cluster, &namespace, 31);
}

#[test]
fn claims_without_label_pass_and_invalid_labels_are_denied() {
    let cluster = Cluster::shared();
    let controller = Controller::start(cluster, &[]);
    let namespace = controller.namespace("asking");
    class(cluster, "asking-ours", "csi.sealblk.io", "true");
    class(cluster, "asking-theirs", "example.com/csi", "true");
    class(cluster, "asking-nonsense", "csi.storageos.com", "maybe");
    class(cluster, "asking-storageos", "csi.storageos.com", "true");
    let label = |value: &str| json!({"labels": {"storageos.com/encryption": value}});
    let plain = json!({});
    let old_class = |name: &str| {
        let mut metadata = encrypted();
        metadata["annotations"] = json!({"volume.beta.kubernetes.io/storage-class": name});
        metadata
    };
    let cases = [
        ("plain", &plain, None, Ok(false)),
        ("label-false", &label("F"), None, Ok(false)),
        ("label-true", &label("T"), PRESENT, Ok(true)),
        ("label-but-no-class", &label("true"), None, Err("no default StorageClass")),
        ("label-but-no-name-of-a-class", &old_class("../../secrets"), None, Err("StorageClass")),
        ("label-but-no-such-class", &label("true"), Some("asking-nobody"), Err("asking-nobody")),
        ("label-nonsense", &label("yes"), None, Err("`yes`")),
        ("class", &plain, Some("asking-ours"), Ok(true)),
        ("class-but-not-the-claim", &label("false"), Some("asking-storageos"), Ok(false)),
        ("no-encryption-by-the-driver", &label("false"), Some("asking-ours"), Err("only encrypted volumes")),
        ("class-of-others", &plain, Some("asking-theirs"), Ok(false)),
        ("label-but-class-of-others", &label("true"), Some("asking-theirs"), Err("example.com/csi")),
        ("no-label-and-no-such-class", &plain, Some("asking-nobody"), Ok(false)),
        ("class-nonsense", &plain, Some("asking-nonsense"), Err("`maybe`")),
        ("claim-over-class-nonsense", &label("true"), Some("asking-nonsense"), Ok(true)),
    ];
    let mut with_key = 0;
    for (name, metadata, class, expected) in cases {
        let output = controller.try_claim(&namespace, name, metadata, class);
        match expected {
            Ok(has_key) => {
                assert_success(&output);
                if has_key {
                    await_key(cluster, &namespace, name);
                    with_key += 1;
                }
            }
            Err(value) => {
                assert!(!output.status.success(), "{name}");
                assert!(stderr(&output).contains(value) && stderr(&output).contains("storageos.com/encryption"));
            }
        }
    }
    // Those keys and the namespace's. The last case gets a key, so the controller has seen the others.
    assert_eq!(keys(cluster, &namespace).len(), with_key + 1);
}

/// In a cluster of its own: there is only one default class for all namespaces.
#[test]
fn default_storage_class_matches_kubernetes() {
    let cluster = Cluster::start(&["--disable-admission-plugins=ServiceAccount,DefaultStorageClass"]);
    let controller = Controller::start(&cluster, &[]);
    let namespace = controller.namespace("defaults");
    let is_default = json!({"storageclass.kubernetes.io/is-default-class": "true"});
    class(&cluster, "old", "csi.sealblk.io", "false");
    annotate(&cluster, "old", &is_default);
    assert_success(&controller.try_claim(&namespace, "before", &json!({}), None));
    thread::sleep(std::time::Duration::from_millis(1100));
    class(&cluster, "new", "csi.sealblk.io", "true");
    annotate(&cluster, "new", &json!({"storageclass.beta.kubernetes.io/is-default-class": "true"}));
    assert_success(&controller.try_claim(&namespace, "after", &json!({}), None));
    assert_success(&controller.try_claim(&namespace, "named", &json!({}), Some("old")));
    assert_success(&controller.try_claim(&namespace, "none", &json!({}), Some("")));
    let beta = json!({"annotations": {"volume.beta.kubernetes.io/storage-class": "old"}});
    assert_success(&controller.try_claim(&namespace, "named-in-the-old-way", &beta, None));
    await_key(&cluster, &namespace, "after");
    // Without a label, a claim of an existing volume gets no key.
    for name in ["none", "before", "named", "named-in-the-old-way"] {
        assert!(!has_key_after(&cluster, &controller, &namespace, name), "{name}");
    }
}

/// Whether a claim has a key after the controller has given one to a later claim.
fn has_key_after(cluster: &Cluster, controller: &Controller<'_>, namespace: &str, name: &str) -> bool {
    controller.claim(namespace, &format!("later-than-{name}"));
    let claim = cluster.get(namespace, &format!("pvc/{name}"));
    claim["metadata"]["annotations"]["storageos.com/encryption-secret-name"].is_string()
}

/// The controller never makes a key under a name that a claim came with: there may be data under the key that had it.
#[test]
fn named_secret_is_awaited_and_validated() {
    let cluster = Cluster::shared();
    let controller = Controller::start(cluster, &[]);
    let namespace = controller.namespace("named");
    let made = secret_name(&controller.claim(&namespace, "one"));
    let made = cluster.get(&namespace, &format!("secret/{made}"));
    let claim = |name: &str, secret: &str| {
        let mut metadata = encrypted();
        metadata["annotations"] = json!({"storageos.com/encryption-secret-name": secret});
        controller.try_claim(&namespace, name, &metadata, PRESENT)
    };
    let secret = |name: &str, change: Value| {
        let mut secret =
            json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": name, "namespace": namespace}});
        secret["data"] = made["data"].clone();
        for (field, value) in change.as_object().expect("fields") {
            secret["data"][field] = value.clone();
        }
        secret["data"].as_object_mut().expect("the data").retain(|_, value| !value.is_null());
        cluster.apply(&secret.to_string());
    };
    secret("no-iv", json!({"iv": null}));
    secret("other-hmac", json!({"hmac": made["data"]["iv"]}));
    secret("short-key", json!({"key": made["data"]["iv"]}));
    secret("does-not-open", json!({"key": null, "iv": made["data"]["hmac"]}));
    for (name, reason) in [
        ("no-iv", "`iv`"),
        ("other-hmac", "`hmac`"),
        ("short-key", "`key`"),
        ("does-not-open", "wrapped under another key"),
        ("mine", "does not exist"),
    ] {
        assert_success(&claim(&format!("names-{name}"), name));
        let told = await_obstacle(cluster, &namespace, &format!("names-{name}"), reason);
        assert!(told.starts_with(&format!("KeyAwaited: {name}: ")), "{told}");
    }
    for bad in [NAMESPACE_KEY, "Not_A_Name"] {
        let refused = claim("refused", bad);
        assert!(
            !refused.status.success() && stderr(&refused).contains("encryption-secret-name"),
            "{}",
            stderr(&refused)
        );
    }

    // Once the Secret is there, the claim has its key. A second claim may share it.
    secret("mine", json!({}));
    assert_eq!(secret_name(&await_key(cluster, &namespace, "names-mine")), "mine");
    assert_success(&claim("two", "mine"));
    let two = await_key(cluster, &namespace, "two");
    assert_eq!(two["metadata"]["annotations"]["storageos.com/encryption-secret-namespace"], namespace.as_str());
    assert_eq!(cluster.get(&namespace, "secret/mine")["data"], made["data"]);

    // A Secret that is being deleted goes with the claims that have it, and is no key for another one.
    cluster.kubectl(&["-n", &namespace, "delete", "secret", "mine", "--wait=false"]);
    assert_success(&claim("three", "mine"));
    await_obstacle(cluster, &namespace, "three", "is being deleted");
}

#[test]
fn lost_namespace_key_is_never_replaced() {
    let cluster = Cluster::shared();
    let controller = Controller::start(cluster, &[]);
    let namespace = controller.namespace("lost");
    controller.claim(&namespace, "one");
    let key = cluster.get(&namespace, &format!("secret/{NAMESPACE_KEY}"));
    cluster.kubectl(&["-n", &namespace, "delete", "secret", NAMESPACE_KEY]);
    let before = keys(cluster, &namespace).len();
    assert_success(&controller.try_claim(&namespace, "two", &encrypted(), PRESENT));
    await_obstacle(cluster, &namespace, "two", "restore it");
    assert_eq!(keys(cluster, &namespace).len(), before);

    let metadata = json!({"name": NAMESPACE_KEY, "namespace": namespace});
    let secret = json!({"apiVersion": "v1", "kind": "Secret", "metadata": metadata, "data": key["data"]});
    cluster.apply(&secret.to_string());
    await_key(cluster, &namespace, "two");
    assert_eq!(cluster.get(&namespace, &format!("secret/{NAMESPACE_KEY}"))["data"], key["data"]);

    // If an administrator has destroyed it on purpose, the controller makes another once no claim is left with a key that
    // was wrapped under it.
    cluster.kubectl(&["-n", &namespace, "delete", "secret", NAMESPACE_KEY]);
    assert_success(&controller.try_claim(&namespace, "three", &encrypted(), PRESENT));
    await_obstacle(cluster, &namespace, "three", "restore it");
    delete_claims(cluster, &namespace, &["one", "two"]);
    await_key(cluster, &namespace, "three");
    assert_ne!(cluster.get(&namespace, &format!("secret/{NAMESPACE_KEY}"))["data"], key["data"]);
}

#[test]
fn dry_run_creates_nothing_and_denies_the_same() {
    let cluster = Cluster::shared();
    let controller = Controller::start(cluster, &[]);
    let namespace = controller.namespace("dry");
    let dry = |metadata: &Value| {
        let claim = claim(&namespace, "disk", metadata, PRESENT).to_string();
        cluster.feed(&["create", "--dry-run=server", "-o", "json", "-f", "-"], &claim)
    };
    assert_success(&dry(&encrypted()));
    assert!(!dry(&json!({"labels": {"storageos.com/encryption": "perhaps"}})).status.success());
    for kind in ["secret", "role", "rolebinding", "pvc"] {
        assert_eq!(list(cluster, &namespace, kind).len(), 0, "a dry run made a {kind}");
    }
}

#[test]
fn webhook_down_blocks_only_labelled_claims() {
    let cluster = Cluster::shared();
    let mut controller = Controller::start(cluster, &[]);
    let namespace = controller.namespace("down");
    controller.remove_replica();
    let refused = controller.try_claim(&namespace, "asks", &encrypted(), PRESENT);
    assert!(!refused.status.success(), "a claim was admitted without a key");
    assert!(stderr(&refused).contains("encryption.sealblk.io"), "{}", stderr(&refused));
    assert_success(&controller.try_claim(&namespace, "plain", &json!({}), None));
    assert_eq!(list(cluster, &namespace, "pvc").len(), 1);
    controller.add_replica();
    assert_success(&controller.try_claim(&namespace, "asks", &encrypted(), PRESENT));
}

/// Generated claim names, and names that are too long for a label.
#[test]
fn claim_with_longest_name_gets_key() {
    let cluster = Cluster::shared();
    let controller = Controller::start(cluster, &[]);
    let namespace = controller.namespace("names");
    let mut generated = claim(&namespace, "", &encrypted(), PRESENT);
    generated["metadata"].as_object_mut().expect("metadata").remove("name");
    generated["metadata"]["generateName"] = "disk-".into();
    assert_success(&cluster.feed(&["create", "-f", "-"], &generated.to_string()));
    assert_success(&controller.try_claim(&namespace, "long-".repeat(30).trim_end_matches('-'), &encrypted(), PRESENT));
    for claim in list(cluster, &namespace, "pvc") {
        await_key(cluster, &namespace, claim["metadata"]["name"].as_str().expect("a name"));
    }
    assert_verified(cluster, &namespace, 2);
}

fn assert_verified(cluster: &Cluster, namespace: &str, keys: usize) {
    let output = sealblk(cluster, &["key", "verify", namespace]);
    assert_success(&output);
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    assert!(text.contains(&format!("{keys} volume keys, 0 of them cannot be decrypted")), "{text}");
}

fn sealblk(cluster: &Cluster, arguments: &[&str]) -> Output {
    let mut command = Command::new(sealblk_program());
    command.args(arguments).arg("--kubeconfig").arg(cluster.admin_kubeconfig());
    command.output().expect("running sealblk")
}

/// Makes a class of this provisioner, with this value of the parameter.
pub fn class(cluster: &Cluster, name: &str, provisioner: &str, encryption: &str) {
    let class = json!({
        "apiVersion": "storage.k8s.io/v1", "kind": "StorageClass", "metadata": {"name": name},
        "provisioner": provisioner, "parameters": {"storageos.com/encryption": encryption},
    });
    cluster.apply(&class.to_string());
}

fn annotate(cluster: &Cluster, class: &str, annotations: &Value) {
    let patch = json!({"metadata": {"annotations": annotations}}).to_string();
    cluster.kubectl(&["patch", "storageclass", class, "--type=merge", "-p", &patch]);
}

/// The class name for claims of existing volumes: no StorageClass of the shared cluster applies.
const PRESENT: Option<&str> = Some("");

/// The Secret that a claim's annotation names.
pub fn secret_name(claim: &Value) -> String {
    let name = &claim["metadata"]["annotations"]["storageos.com/encryption-secret-name"];
    name.as_str().unwrap_or_else(|| panic!("no annotation: {claim}")).to_owned()
}

/// The Secrets of a namespace with keys, without their copies in text.
pub fn keys(cluster: &Cluster, namespace: &str) -> Vec<Value> {
    let mut secrets = list(cluster, namespace, "secret");
    secrets.retain(|secret| secret["type"] == "Opaque");
    secrets
}

/// Deletes claims for good. The plugin StorageObjectInUseProtection gives them a finalizer, which a controller manager
/// would take away.
fn delete_claims(cluster: &Cluster, namespace: &str, names: &[&str]) {
    cluster.kubectl(&[&["-n", namespace, "delete", "pvc", "--wait=false"], names].concat());
    let patch = r#"{"metadata":{"$deleteFromPrimitiveList/finalizers":["kubernetes.io/pvc-protection"]}}"#;
    for name in names {
        cluster.kubectl(&["-n", namespace, "patch", "pvc", name, "-p", patch]);
        cluster.kubectl(&["-n", namespace, "wait", "--for=delete", &format!("pvc/{name}"), "--timeout=180s"]);
    }
}

pub fn list(cluster: &Cluster, namespace: &str, kind: &str) -> Vec<Value> {
    cluster.get(namespace, kind)["items"].as_array().expect("items").clone()
}

//! Disks with copies whose view is in Kubernetes, as the object `Volume`, or in etcd.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{LazyLock, Mutex};
use std::{env, fs, thread};

use serde_json::{Value, json};
use support::cluster::Cluster;
use support::network::Network;
use support::process::Process;

use crate::clones::check_and_delete_clone_with_copies;
use crate::copies::{KEY, check, check_without_encryption, start_replicas};
use crate::host::{Host, NODES, Views, tls};
use crate::making::Replicated;
use crate::making::clones::with_copies_of_deleted_parent;
use crate::{with_each, with_each_in};

#[test]
fn view_in_kubernetes() {
    with_each_in("copies-in-kubernetes", in_cluster_network, |host| {
        let cluster = restore_objects(host, &["object.json"]);
        check(host, &NODES[..3], KEY);
        start_replicas(host, &NODES[..3]);
        host.run(&format!("volume delete {} {KEY} --yes {}", host.object(), tls("node-a")));
        let object = cluster.try_kubectl(&["--namespace", "vms", "get", "volumes.sealblk.io/disk-0"]);
        assert!(!object.status.success(), "the object is still there");
    });
}

/// The hold is an annotation of the parent's object.
#[test]
fn deleted_parent_in_kubernetes_goes_with_its_clone() {
    with_each_in("copies-clone-in-kubernetes", in_cluster_network, |host| {
        let cluster = restore_objects(host, &["object.json", "clone.json"]);
        check_and_delete_clone_with_copies(host);
        assert_eq!(cluster.kubectl(&["--namespace", "vms", "get", "volumes.sealblk.io", "--output", "name"]), "");
    });
}

/// The value in etcd is the file of a folder.
#[test]
fn view_in_etcd() {
    with_each("copies", |host| {
        let (client, peer) = ("http://127.0.0.1:2379", "http://127.0.0.1:2380");
        let mut etcd = Command::new("etcd");
        etcd.args(["--data-dir", "etcd", "--listen-client-urls", client, "--advertise-client-urls", client])
            .args(["--listen-peer-urls", peer, "--initial-advertise-peer-urls", peer])
            .args(["--initial-cluster", &format!("default={peer}"), "--logger", "zap"]);
        let mut etcd = Process::start("etcd", host.folder(), etcd.current_dir(host.folder()));
        etcd.await_line("serving client traffic");
        let volume = host.volume();
        let view = fs::read(host.path(format!("views/{volume}.json"))).expect("the view");
        fs::remove_dir_all(host.path("views")).expect("removing the directory of views");
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
        let put = async {
            let mut client = etcd_client::Client::connect([client], None).await?;
            client.put(format!("/sealblk/views/{volume}"), view, None).await
        };
        runtime.block_on(put).expect("the view in etcd");
        host.views = Views::Etcd(format!("etcd:{client}"));
        check(host, &NODES[..3], KEY);
    });
}

mod tier_long {
    use super::*;

    /// An earlier view names the nodes that may write the volume, and today's definition of `Volume` has no field for
    /// them.
    #[test]
    fn view_in_kubernetes_without_encryption() {
        with_each_in("copies-in-kubernetes-not-encrypted", in_cluster_network, |host| {
            let _cluster = restore_objects(host, &["object.json"]);
            check_without_encryption(host);
        });
    }
}

/// Makes a disk whose view is in Kubernetes.
pub fn make(host: &mut Host, options: &str) {
    let cluster = start_cluster_of_release(host);
    Replicated::start(host, options, &[""; 3]).stop(host);
    save_object(&cluster, "disk-0", &host.path("object.json"));
}

/// Makes a clone of a deleted parent, with both views in Kubernetes.
pub fn make_clone(host: &mut Host) {
    let cluster = start_cluster_of_release(host);
    with_copies_of_deleted_parent(host);
    save_object(&cluster, "disk-0", &host.path("object.json"));
    save_object(&cluster, "clone", &host.path("clone.json"));
}

/// With `STORE_CRD` from `stored/make`, the cluster has the definition of `Volume` of that version.
fn start_cluster_of_release(host: &mut Host) -> Cluster {
    let definition = env::var_os("STORE_CRD").map_or_else(|| Path::new(DEPLOY).join("volumes.yaml"), PathBuf::from);
    fs::copy(definition, host.path("volumes.yaml")).expect("the definition of Volume");
    start_cluster(host)
}

fn save_object(cluster: &Cluster, name: &str, file: &Path) {
    let object = cluster.get("vms", &format!("volumes.sealblk.io/{name}"));
    fs::write(file, format!("{object:#}\n")).expect("writing the object");
}

/// Starts a cluster that has the objects of these files, and then today's definition of `Volume` in the place of the one of then.
fn restore_objects(host: &mut Host, files: &[&str]) -> Cluster {
    let cluster = start_cluster(host);
    for file in files {
        restore_object(&cluster, &host.path(file));
    }
    define(&cluster, &Path::new(DEPLOY).join("volumes.yaml"));
    cluster
}

fn restore_object(cluster: &Cluster, file: &Path) {
    let object = fs::read(file).expect("the object");
    let mut object: Value = serde_json::from_slice(&object).expect("the object");
    let metadata = object["metadata"].as_object_mut().expect("metadata");
    metadata.retain(|name, _| ["namespace", "name", "finalizers", "annotations", "labels"].contains(&name.as_str()));
    // The server takes no status of a new object.
    let mut created = cluster.create(&object);
    created["status"] = object["status"].take();
    let name = object["metadata"]["name"].as_str().expect("a name");
    let path = format!("/apis/sealblk.io/v1alpha1/namespaces/vms/volumes/{name}/status");
    let output = cluster.feed(&["replace", "--raw", &path, "-f", "-"], &created.to_string());
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}

/// One thread starts the programs of all clusters, and they are in its network. So all tests with a cluster share one
/// network, and take turns.
pub fn in_cluster_network(work: Box<dyn FnOnce() + Send>) -> thread::Result<()> {
    static NETWORK: LazyLock<Mutex<Network>> = LazyLock::new(|| Network::new(1).into());
    NETWORK.lock().expect("the network").run_inside(0, work).join()
}

/// Starts a cluster that knows the kind `Volume` as the file `volumes.yaml` defines it.
fn start_cluster(host: &mut Host) -> Cluster {
    // There is no route from which the server could find its address.
    let cluster = Cluster::start(&["--advertise-address=10.77.0.1"]);
    cluster.create(&json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "vms"}}));
    define(&cluster, &host.path("volumes.yaml"));
    host.views = Views::Kubernetes(format!("--kubeconfig {}", cluster.admin_kubeconfig().display()));
    cluster
}

fn define(cluster: &Cluster, definition: &Path) {
    cluster.kubectl(&["apply", "--server-side", "--force-conflicts", "-f", definition.to_str().expect("text")]);
    cluster.kubectl(&["wait", "--for=condition=Established", "--timeout=180s", "crd/volumes.sealblk.io"]);
}

const DEPLOY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../deploy");
